//! `LockManager::try_extend`, which extends a lock by its key and owner token.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::try_join_all;
use redlatch::{Error, LockManager, LockRequest, OwnerToken};

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Trace, advance_clock, eventually, everywhere, on_servers,
    poll_times, pool_node, secs, wait_until_all_reply, with_timeout,
};

everywhere!(
    every_kind_of_lock_is_extended_and_keeps_its_tokens,
    shorter_ttl_does_not_shorten_lock,
    released_lock_is_not_revived,
    lock_of_other_owner_is_not_extended,
    done_kept_and_shared_keys_are_not_extended,
    existing_guard_keeps_its_deadline_and_its_drop_releases,
    invalid_arguments_and_closed_manager_are_refused,
    call_logs_one_extend_and_no_new_lock,
);

on_servers!(
    foreign_lock_is_extended,
    key_without_expiry_gets_one,
    fencing_counter_outlives_extended_lock,
    lock_without_fencing_counter_gets_none,
    cancelled_call_does_not_release_lock,
    drop_of_guard_during_call_releases_lock,
    value_with_mark_is_not_extended_as_owner_token
);

/// Far below [`LONG_TTL`], to which the tests extend.
const SHORT_TTL: Duration = secs(100);

async fn forgotten(fixture: &Fixture, request: LockRequest) -> OwnerToken {
    let guard = request.ttl(SHORT_TTL).await.unwrap();
    fixture.wait_until_set(guard.key()).await;
    guard.into_ticket().owner_token().clone()
}

/// Leaves a fencing counter with an attempt ID, which the next lock does not write unless it is fenced.
async fn use_and_release(fixture: &Fixture, key: &str) {
    let manager = fixture.manager();
    let guard = manager.lock(key).owner(OwnerToken::random()).await.unwrap();
    fixture.wait_until_set(key).await;
    guard.release().await.unwrap();
    fixture.wait_until_deleted(key).await;
}

fn fenced_and_unfenced_manager(fixture: &Fixture) -> [LockManager; 2] {
    [fixture.manager(), fixture.builder().unfenced().build().unwrap()]
}

async fn expires_in(fixture: &Fixture, key: &str) -> Duration {
    fixture.manager().inspect(key).await.unwrap().expires_in().unwrap()
}

async fn assert_extends(fixture: &Fixture, manager: &LockManager, key: &str, owner: &OwnerToken) {
    let before = fixture.manager().inspect(key).await.unwrap();
    let valid_for = manager.try_extend(key, owner, LONG_TTL).await.unwrap();
    assert!(LONG_TTL / 2 < valid_for && valid_for < LONG_TTL, "{key}: {valid_for:?}");
    let after = fixture.manager().inspect(key).await.unwrap();
    assert!(after.expires_in() > Some(SHORT_TTL), "{key}");
    assert_eq!((after.owner_token(), after.fencing_token()), (Some(owner), before.fencing_token()));
}

async fn assert_not_held(fixture: &Fixture, key: &str, owner: &OwnerToken) {
    for manager in fenced_and_unfenced_manager(fixture) {
        assert_matches!(manager.try_extend(key, owner, LONG_TTL).await, Err(Error::NotHeld { .. }));
    }
}

async fn every_kind_of_lock_is_extended_and_keeps_its_tokens(fixture: Fixture) {
    let holder = fixture.manager();
    for (n, manager) in fenced_and_unfenced_manager(&fixture).iter().enumerate() {
        use_and_release(&fixture, &format!("used:{n}")).await;
        for kind in ["generated", "named", "chosen", "chosen at random", "unfenced", "used"] {
            let key = format!("{kind}:{n}");
            let request = holder.lock(&key);
            let request = match kind {
                "named" => request.holder("web-1"),
                "chosen" => request.owner(OwnerToken::new("job-7").unwrap()),
                "chosen at random" => request.owner(OwnerToken::random()),
                "unfenced" | "used" => request.unfenced(),
                _ => request,
            };
            let owner = forgotten(&fixture, request).await;
            assert_extends(&fixture, manager, &key, &owner).await;
            manager.release(&key, &owner).await.unwrap();
        }
    }
}

async fn foreign_lock_is_extended(fixture: Fixture) {
    let owner = OwnerToken::new("theirs").unwrap();
    for (n, manager) in fenced_and_unfenced_manager(&fixture).iter().enumerate() {
        let keys = [format!("new:{n}"), format!("used:{n}")];
        use_and_release(&fixture, &keys[1]).await;
        for key in &keys {
            for server in fixture.servers() {
                assert!(server.foreign_lock(key, owner.as_str(), SHORT_TTL));
            }
            assert_extends(&fixture, manager, key, &owner).await;
        }
    }
}

async fn key_without_expiry_gets_one(fixture: Fixture) {
    for server in fixture.servers() {
        server.command(&["SET", "k", "theirs"]);
    }
    assert_extends(&fixture, &fixture.manager(), "k", &OwnerToken::new("theirs").unwrap()).await;
}

async fn fencing_counter_outlives_extended_lock(fixture: Fixture) {
    let builder = || fixture.builder().fencing_retention(SHORT_TTL);
    let (fenced, unfenced) = (builder().build().unwrap(), builder().unfenced().build().unwrap());
    let chosen = |key| fenced.lock(key).owner(OwnerToken::new("job-7").unwrap());
    for (manager, request, key) in [
        (&fenced, fenced.lock("a"), "a"),
        (&fenced, chosen("b"), "b"),
        (&unfenced, chosen("c"), "c"),
    ] {
        let (owner, fence) = (forgotten(&fixture, request).await, format!("{{{key}}}:fence"));
        assert!(!fixture.pttl_exceeds(&fence, LONG_TTL), "{key}");
        manager.try_extend(key, &owner, LONG_TTL).await.unwrap();
        eventually("every server has extended the counter", async || {
            fixture.pttl_exceeds(&fence, LONG_TTL)
        })
        .await;
    }
}

async fn lock_without_fencing_counter_gets_none(fixture: Fixture) {
    let (servers, foreign_owner) = (fixture.servers(), OwnerToken::new("theirs").unwrap());
    for (n, manager) in fenced_and_unfenced_manager(&fixture).iter().enumerate() {
        let (unfenced, foreign) = (format!("unfenced:{n}"), format!("foreign:{n}"));
        let owner = forgotten(&fixture, manager.lock(&unfenced).unfenced()).await;
        for server in servers {
            assert!(server.foreign_lock(&foreign, foreign_owner.as_str(), SHORT_TTL));
        }
        for (key, owner) in [(&unfenced, &owner), (&foreign, &foreign_owner)] {
            manager.try_extend(key, owner, LONG_TTL).await.unwrap();
            eventually("every server has extended the key", async || {
                fixture.pttl_exceeds(key, SHORT_TTL)
            })
            .await;
            let fence = format!("{{{key}}}:fence");
            assert!(servers.iter().all(|server| server.get(&fence).is_none()), "{key}");
        }
    }
}

#[tokio::test]
async fn lock_is_extended_through_pools() {
    for server_count in [1, 3] {
        let fixture = Fixture::with_servers(server_count);
        let pools = fixture.servers().iter().map(|server| pool_node(&server.url()));
        let manager = LockManager::quorum(pools).node_timeout(MAX_WAIT).build().unwrap();
        let owner = forgotten(&fixture, manager.lock("k")).await;
        assert_extends(&fixture, &manager, "k", &owner).await;
    }
}

#[tokio::test]
async fn unfenced_manager_needs_no_permission_for_fence() {
    let fixture = Fixture::with_servers(1);
    let url = fixture.servers()[0].create_user("app", "secret", &["~k", "&*", "+@all"]);
    let manager = LockManager::single(url).unfenced().node_timeout(MAX_WAIT).build().unwrap();
    let owner = forgotten(&fixture, manager.lock("k")).await;
    assert_extends(&fixture, &manager, "k", &owner).await;
}

async fn shorter_ttl_does_not_shorten_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let owner = forgotten(&fixture, manager.lock("k")).await;
    manager.try_extend("k", &owner, LONG_TTL).await.unwrap();
    assert!(manager.try_extend("k", &owner, SHORT_TTL).await.unwrap() < SHORT_TTL);
    assert!(expires_in(&fixture, "k").await > SHORT_TTL);
}

async fn released_lock_is_not_revived(fixture: Fixture) {
    let manager = fixture.manager();
    for request in [manager.lock("k"), manager.lock("k").owner(OwnerToken::new("me").unwrap())] {
        let owner = forgotten(&fixture, request).await;
        manager.release("k", &owner).await.unwrap();
        assert_not_held(&fixture, "k", &owner).await;
        fixture.wait_until_empty("k").await;
    }
}

async fn lock_of_other_owner_is_not_extended(fixture: Fixture) {
    forgotten(&fixture, fixture.manager().lock("k")).await;
    for other in [OwnerToken::random(), OwnerToken::new("other").unwrap()] {
        assert_not_held(&fixture, "k", &other).await;
    }
    assert!(expires_in(&fixture, "k").await <= SHORT_TTL);
}

async fn done_kept_and_shared_keys_are_not_extended(fixture: Fixture) {
    let manager = fixture.manager();
    let done = manager.lock("done").ttl(SHORT_TTL).await.unwrap();
    let kept = manager.lock("kept").ttl(SHORT_TTL).min_hold(SHORT_TTL).await.unwrap();
    let reader = manager.lock("shared").ttl(SHORT_TTL).shared().await.unwrap();
    let locks =
        [&done, &kept, &reader].map(|guard| (guard.key().to_owned(), guard.owner_token().clone()));
    done.complete(SHORT_TTL).await.unwrap();
    kept.release().await.unwrap();
    for (key, owner) in &locks {
        assert_not_held(&fixture, key, owner).await;
        assert!(expires_in(&fixture, key).await < 2 * SHORT_TTL, "{key}");
    }
}

/// `inspect` returns the whole value if no owner token follows its mark.
async fn value_with_mark_is_not_extended_as_owner_token(fixture: Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "\u{1}\u{1}", SHORT_TTL));
    }
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_done());
    assert_not_held(&fixture, "k", status.owner_token().unwrap()).await;
}

async fn cancelled_call_does_not_release_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let owner = forgotten(&fixture, manager.lock("k")).await;
    let mut polls = 1;
    while with_timeout(poll_times(polls, manager.try_extend("k", &owner, LONG_TTL))).await.is_none()
    {
        polls += 1;
    }
    assert!(polls > 2, "no call was cancelled in its second round trip");
    assert_eq!(manager.close().await, 0);
    assert_eq!(fixture.holder("k").await.as_deref(), Some(owner.as_str()));
}

async fn existing_guard_keeps_its_deadline_and_its_drop_releases(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(SHORT_TTL).await.unwrap();
    fixture.wait_until_set("k").await;
    let calls = (0..50).map(|_| manager.try_extend("k", guard.owner_token(), LONG_TTL));
    try_join_all(calls).await.unwrap();
    assert!(guard.is_valid() && guard.remaining() < SHORT_TTL);
    drop(guard);
    fixture.wait_until_empty("k").await;
}

async fn drop_of_guard_during_call_releases_lock(fixture: Fixture) {
    // Otherwise the release overtakes the extend, which is resent after `NOSCRIPT`.
    fixture.preload_scripts().await;
    let manager = fixture.manager();
    for polls in 1.. {
        let guard = manager.lock("k").await.unwrap();
        let owner = guard.owner_token().clone();
        let mut call = Box::pin(manager.try_extend("k", &owner, LONG_TTL));
        if with_timeout(poll_times(polls, &mut call)).await.is_some() {
            assert!(polls > 2, "no guard was dropped in the second round trip");
            break;
        }
        wait_until_all_reply(&manager).await;
        drop(guard);
        assert_matches!(call.await, Err(Error::NotHeld { .. }), "after {polls} polls");
        fixture.wait_until_empty("k").await;
    }
}

async fn invalid_arguments_and_closed_manager_are_refused(fixture: Fixture) {
    let (manager, owner) = (fixture.manager(), OwnerToken::random());
    for (key, ttl) in [("", LONG_TTL), ("k", Duration::ZERO), ("k", Duration::MAX)] {
        assert!(manager.try_extend(key, &owner, ttl).await.unwrap_err().is_config());
    }
    manager.close().await;
    assert_matches!(manager.try_extend("k", &owner, LONG_TTL).await, Err(Error::Closed));
}

async fn call_logs_one_extend_and_no_new_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let owner = forgotten(&fixture, manager.lock("k")).await;
    let trace = Trace::start();
    manager.try_extend("k", &owner, LONG_TTL).await.unwrap();
    manager.try_extend("k", &OwnerToken::random(), LONG_TTL).await.unwrap_err();
    manager.close().await;
    let events = trace.events().into_iter().filter(|event| event.name != "redlatch::node");
    let messages: Vec<_> = events.map(|event| event.fields["message"].clone()).collect();
    assert_eq!(messages, ["lock extended"]);
    assert!(trace.spans().is_empty() && !trace.text().contains(owner.as_str()));
}

/// A call that waited for the third server would end only at the node timeout.
#[tokio::test]
async fn call_does_not_wait_for_hung_minority() {
    let fixture = Fixture::with_servers(3);
    let manager = fixture.builder().node_timeout(2 * MAX_WAIT).build().unwrap();
    let owner = forgotten(&fixture, manager.lock("k")).await;
    fixture.servers()[2].pause();
    with_timeout(manager.try_extend("k", &owner, LONG_TTL)).await.unwrap();
    let other = with_timeout(manager.try_extend("k", &OwnerToken::random(), LONG_TTL)).await;
    assert_matches!(other, Err(Error::NotHeld { .. }));
}

/// The call returns before the slow node has refused the script's hash, or has replied to the health check of an idle connection.
/// If the extend were not sent after that, the lock would soon be on a bare majority.
#[tokio::test]
async fn slow_node_is_extended_after_call_has_returned() {
    for is_idle in [false, true] {
        let fixture = Fixture::with_servers(3);
        let (proxies, builder) = fixture.proxied();
        let manager = builder.node_timeout(2 * MAX_WAIT).build().unwrap();
        let owner = forgotten(&fixture, manager.lock("k")).await;
        wait_until_all_reply(&manager).await;
        if is_idle {
            fixture.preload_scripts().await;
            advance_clock(secs(6)).await;
        }
        proxies[2].hold_replies();
        with_timeout(manager.try_extend("k", &owner, LONG_TTL)).await.unwrap();
        proxies[2].resume_replies();
        eventually("every server has extended the key", async || {
            fixture.pttl_exceeds("k", SHORT_TTL)
        })
        .await;
    }
}

#[cfg(feature = "test-util")]
mod with_faults {
    use redlatch::{Faults, Node};
    use tokio::time::{Instant, sleep, timeout};

    use super::*;
    use crate::support::millis;

    async fn forgotten_lock(node_count: usize) -> (LockManager, Vec<Faults>, OwnerToken) {
        let (nodes, faults): (Vec<_>, _) =
            (0..node_count).map(|_| Node::in_memory_with_faults()).unzip();
        let manager = LockManager::quorum(nodes).build().unwrap();
        let ticket = manager.lock("k").ttl(secs(5)).await.unwrap().into_ticket();
        (manager, faults, ticket.owner_token().clone())
    }

    #[tokio::test(start_paused = true)]
    async fn call_takes_two_round_trips_and_subtracts_second_and_drift_from_ttl() {
        let (manager, faults, owner) = forgotten_lock(3).await;
        faults[0].delay(millis(20));
        faults[1].delay(millis(100));
        faults[2].hang();
        let started = Instant::now();
        let valid_for = manager.try_extend("k", &owner, secs(10)).await.unwrap();
        assert_eq!((started.elapsed(), valid_for), (millis(200), millis(10_000 - 100 - 102)));
    }

    #[tokio::test(start_paused = true)]
    async fn outage_fails_call_without_retry_and_next_call_succeeds() {
        for node_count in [1, 3] {
            let (manager, faults, owner) = forgotten_lock(node_count).await;
            faults[node_count / 2..].iter().for_each(Faults::down);
            let started = Instant::now();
            assert!(manager.try_extend("k", &owner, secs(5)).await.unwrap_err().is_unavailable());
            assert_eq!(started.elapsed(), Duration::ZERO);
            faults.iter().for_each(Faults::up);
            manager.try_extend("k", &owner, secs(5)).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reply_after_requested_ttl_fails_call_and_keeps_lock() {
        let (manager, faults, owner) = forgotten_lock(1).await;
        faults[0].delay(millis(200));
        let result = manager.try_extend("k", &owner, millis(100)).await;
        assert_matches!(result, Err(Error::ValidityExpired { .. }));
        sleep(secs(1)).await;
        assert!(manager.inspect("k").await.unwrap().is_held());
    }

    #[tokio::test(start_paused = true)]
    async fn call_cancelled_in_either_round_trip_does_not_release_lock() {
        for cancel_after in [millis(50), millis(150)] {
            let (manager, faults, owner) = forgotten_lock(3).await;
            faults.iter().for_each(|node| node.delay(millis(100)));
            timeout(cancel_after, manager.try_extend("k", &owner, secs(5))).await.unwrap_err();
            sleep(secs(1)).await;
            assert_eq!(manager.inspect("k").await.unwrap().owner_token(), Some(&owner));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lock_that_vanishes_between_round_trips_is_not_revived() {
        let (manager, faults, owner) = forgotten_lock(1).await;
        faults[0].delay(millis(100));
        let lose = async {
            sleep(millis(50)).await;
            faults[0].lose("k");
        };
        let (result, ()) = tokio::join!(manager.try_extend("k", &owner, secs(5)), lose);
        assert_matches!(result, Err(Error::NotHeld { .. }));
        assert!(!manager.inspect("k").await.unwrap().is_held());
    }
}
