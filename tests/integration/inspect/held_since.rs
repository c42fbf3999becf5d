//! `LockStatus::held_since`: when a lock was acquired, as seen by other clients.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use redlatch::OwnerToken;

use crate::support::{
    Fixture, Proxy, Server, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

everywhere!(
    held_since_is_time_of_acquire,
    extend_does_not_change_held_since,
    held_since_is_none_for_unfenced_lock_after_fenced_lock,
    held_since_is_none_for_kept_and_done_keys,
    held_since_is_none_for_chosen_owner,
);

on_servers!(
    held_since_is_none_for_foreign_lock_after_fenced_lock,
    held_since_is_none_when_counter_is_far_ahead_of_clock,
    held_since_is_known_when_counter_is_slightly_ahead_of_clock,
);

/// Waits until every server has the key, then returns `held_since` as a separate manager sees it.
async fn since(fixture: &Fixture) -> Option<SystemTime> {
    fixture.wait_until_set("k").await;
    fixture.manager().inspect("k").await.unwrap().held_since()
}

async fn held_since_is_time_of_acquire(fixture: Fixture) {
    for holder in [None, Some("db1")] {
        let (manager, before) = (fixture.manager(), SystemTime::now() - millis(1));
        let request = manager.lock("k");
        let request = if let Some(holder) = holder { request.holder(holder) } else { request };
        let guard = request.await.unwrap();
        let after = SystemTime::now();
        let since = since(&fixture).await.unwrap();
        assert!(since >= before && since <= after, "{before:?} {since:?} {after:?}");
        guard.release().await.unwrap();
        fixture.wait_until_empty("k").await;
    }
}

async fn extend_does_not_change_held_since(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let before = since(&fixture).await;
    guard.extend(secs(600)).await.unwrap();
    assert!(before.is_some());
    assert_eq!(since(&fixture).await, before);
}

async fn held_since_is_none_for_unfenced_lock_after_fenced_lock(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").await.unwrap().release().await.unwrap();
    fixture.wait_until_empty("k").await;
    let _guard = manager.lock("k").unfenced().await.unwrap();
    assert_eq!(since(&fixture).await, None);
}

async fn held_since_is_none_for_kept_and_done_keys(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("kept").min_hold(secs(600)).await.unwrap().release().await.unwrap();
    manager.lock("done").await.unwrap().complete(secs(600)).await.unwrap();
    for key in ["kept", "done"] {
        let status = manager.inspect(key).await.unwrap();
        assert!(status.is_held());
        assert_eq!(status.held_since(), None, "{key}");
    }
}

async fn held_since_is_none_for_chosen_owner(fixture: Fixture) {
    let owner = OwnerToken::new("worker-7").unwrap();
    let _guard = fixture.manager().lock("k").owner(owner).await.unwrap();
    assert_eq!(since(&fixture).await, None);
}

async fn held_since_is_none_for_foreign_lock_after_fenced_lock(fixture: Fixture) {
    fixture.manager().lock("k").await.unwrap().release().await.unwrap();
    fixture.wait_until_empty("k").await;
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "0123456789abcdef0123456789abcdef", secs(600)));
    }
    assert_eq!(since(&fixture).await, None);
}

/// Sets each server's fencing counter ahead of the current time, as a client with a fast clock would.
fn set_counters_ahead(fixture: &Fixture, by: Duration) {
    let ahead = (SystemTime::now() + by).duration_since(UNIX_EPOCH).unwrap().as_micros();
    for server in fixture.servers() {
        server.command(&["SET", "{k}:fence", &ahead.to_string()]);
    }
}

async fn held_since_is_none_when_counter_is_far_ahead_of_clock(fixture: Fixture) {
    set_counters_ahead(&fixture, secs(3_600));
    let _guard = fixture.manager().lock("k").await.unwrap();
    assert_eq!(since(&fixture).await, None);
}

async fn held_since_is_known_when_counter_is_slightly_ahead_of_clock(fixture: Fixture) {
    set_counters_ahead(&fixture, secs(20));
    let before = SystemTime::now() - secs(2);
    let _guard = fixture.manager().lock("k").await.unwrap();
    let since = since(&fixture).await.unwrap();
    assert!(since >= before && since <= SystemTime::now(), "{before:?} {since:?}");
}

/// The servers' counters differ, so the attempt must raise a majority to the highest one before it holds the lock.
#[tokio::test]
async fn inspect_does_not_report_own_unfinished_attempt_as_holder() {
    let fixture = Fixture::with_servers(3);
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.build().unwrap();
    manager.inspect("k").await.unwrap();
    for (server, counter) in fixture.servers().iter().zip(["8000000000000000", "7000000000000000"])
    {
        server.command(&["SET", "{k}:fence", counter]);
    }
    fixture.servers().iter().for_each(Server::reset_calls);
    proxies.iter().for_each(Proxy::hold_replies);
    let mut acquire = tokio::spawn(manager.lock("k").acquire());
    fixture.wait_until_set("k").await;
    let observer = manager.clone();
    let inspection = tokio::spawn(async move { observer.inspect("k").await });
    eventually("every server has run the acquire and the inspect", async || {
        fixture.servers().iter().all(|server| server.script_calls() >= 2)
    })
    .await;
    // Delivers the replies, but holds back the raise commands that they trigger.
    proxies.iter().for_each(Proxy::hold_requests);
    proxies.iter().for_each(Proxy::resume_replies);
    let status = with_timeout(inspection).await.unwrap().unwrap();
    assert!(!acquire.is_finished(), "the acquire is still raising the counters");
    assert!(status.votes().iter().all(|vote| vote.owner_token().is_some()), "{status:?}");
    assert!(!status.is_held(), "{status:?}");
    proxies.iter().for_each(Proxy::heal);
    let guard = with_timeout(&mut acquire).await.unwrap().unwrap();
    let status = with_timeout(manager.inspect("k")).await.unwrap();
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
}
