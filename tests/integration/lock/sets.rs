//! `lock_all`: several locks that are acquired, renewed, lost and released together.

use std::collections::BTreeSet;

use redlatch::{Error, LockManager, LossReason, OwnerToken, Retry};
use tokio::{join, time::sleep};

use crate::support::{
    Events, Fixture, Monitor, Proxy, RecordedEvent, eventually, everywhere, millis, on_servers,
    poll_times, secs, with_timeout,
};

everywhere!(
    lock_all_acquires_and_releases_every_key,
    dropped_set_releases_every_key,
    set_has_increasing_fencing_token_per_key,
    set_keys_are_sorted_and_deduplicated,
    lock_all_fails_and_releases_others_when_one_key_is_held,
    lock_all_waits_for_last_key,
    waiting_set_extends_acquired_keys,
    wait_timeout_applies_to_whole_set,
    sets_in_opposite_order_do_not_deadlock,
    cancelled_lock_all_leaves_no_keys,
    set_is_lost_when_one_lock_is_lost,
    set_extend_extends_every_lock,
    set_is_lost_when_work_blocks_past_expiry,
    set_run_returns_lost_when_key_deleted_before_release,
    set_run_renews_and_returns_output,
    set_run_releases_every_key,
    set_release_reports_lost_key,
    empty_set_is_config_error,
    invalid_set_request_fails_before_sending_commands,
    chosen_owner_applies_to_every_key,
    failed_lock_all_ignores_min_hold,
    released_set_keeps_every_key_for_min_hold,
    set_max_hold_ends_all_locks_together,
    set_can_be_awaited_and_split_into_guards,
);

on_servers!(set_locks_are_renewed_in_one_batch, waiting_set_restarts_after_late_extend);

const KEYS: [&str; 3] = ["a", "b", "c"];

async fn lock_all_acquires_and_releases_every_key(fixture: Fixture) {
    let set = fixture.manager().lock_all(KEYS).acquire().await.unwrap();
    for key in KEYS {
        assert!(fixture.holder(key).await.is_some());
    }
    assert!(set.is_valid() && set.remaining() > secs(300));
    set.release().await.unwrap();
    wait_until_all_free(&fixture).await;
}

async fn dropped_set_releases_every_key(fixture: Fixture) {
    drop(fixture.manager().lock_all(KEYS).try_acquire().await.unwrap());
    wait_until_all_free(&fixture).await;
}

async fn set_has_increasing_fencing_token_per_key(fixture: Fixture) {
    let manager = fixture.manager();
    let before = manager.lock("b").await.unwrap();
    let token = before.fencing_token();
    before.release().await.unwrap();
    let set = manager.lock_all(KEYS).acquire().await.unwrap();
    assert!(set.fencing_token("b").unwrap() > token);
    assert_eq!(set.fencing_token("d"), None);
    let status = manager.inspect("c").await.unwrap();
    assert_eq!(set.fencing_token("c"), status.fencing_token());
}

async fn set_keys_are_sorted_and_deduplicated(fixture: Fixture) {
    let set = fixture.manager().lock_all(["c", "a", "b", "a"]).acquire().await.unwrap();
    assert!(set.keys().eq(KEYS));
    assert!(set.fencing_tokens().map(|(key, _)| key).eq(KEYS));
}

async fn lock_all_fails_and_releases_others_when_one_key_is_held(fixture: Fixture) {
    let manager = fixture.manager();
    let other = fixture.manager().lock("b").await.unwrap();
    let request = manager.lock_all(KEYS);
    let error = request.try_acquire().await.unwrap_err();
    assert!(error.is_contended() && error.key() == Some("b"), "{error:?}");
    eventually("the first key is released", async || fixture.holder("a").await.is_none()).await;
    let request = manager.lock_all(KEYS).retry(Retry::never());
    let error = request.acquire().await.unwrap_err();
    assert!(error.is_contended() && error.key() == Some("b"), "{error:?}");
    other.release().await.unwrap();
    wait_until_all_free(&fixture).await;
}

async fn lock_all_waits_for_last_key(fixture: Fixture) {
    let other = fixture.manager().lock("c").await.unwrap();
    let request = fixture.manager().lock_all(KEYS);
    let waiting = tokio::spawn(request.acquire());
    eventually("the set has acquired the free keys", async || fixture.holder("a").await.is_some())
        .await;
    let token = other.fencing_token();
    other.release().await.unwrap();
    let set = with_timeout(waiting).await.unwrap().unwrap();
    assert!(set.fencing_token("c").unwrap() > token);
}

async fn waiting_set_extends_acquired_keys(fixture: Fixture) {
    let other = fixture.manager().lock("c").ttl(secs(600)).await.unwrap();
    let ttl = secs(1);
    let waiting = tokio::spawn(fixture.manager().lock_all(KEYS).ttl(ttl).acquire());
    eventually("the set has acquired the free keys", async || fixture.holder("b").await.is_some())
        .await;
    let (first, start) = (fixture.holder("a").await, tokio::time::Instant::now());
    assert!(first.is_some());
    eventually("three TTLs pass", async || {
        assert_eq!(fixture.holder("a").await, first);
        start.elapsed() > ttl * 3
    })
    .await;
    other.release().await.unwrap();
    let set = with_timeout(waiting).await.unwrap().unwrap();
    assert!(set.is_valid());
    assert_eq!(fixture.holder("a").await, first);
}

/// Every node replies to the extend, but too late. That is a loss, after which `lock_all` starts over. An outage would
/// make it fail instead.
async fn waiting_set_restarts_after_late_extend(fixture: Fixture) {
    let other = fixture.manager().lock("c").ttl(secs(600)).await.unwrap();
    let proxies: Vec<_> = fixture.servers().iter().map(Proxy::start).collect();
    let builder = LockManager::quorum(proxies.iter().map(Proxy::url));
    let manager = builder.node_timeout(secs(10)).build().unwrap();
    let (ttl, start) = (secs(1), tokio::time::Instant::now());
    let waiting = tokio::spawn(manager.lock_all(["a", "c"]).ttl(ttl).acquire());
    eventually("the set has extended the first key", async || {
        start.elapsed() > ttl && fixture.holder("a").await.is_some()
    })
    .await;
    proxies.iter().for_each(Proxy::hold_replies);
    fixture.wait_until_deleted("a").await;
    proxies.iter().for_each(Proxy::heal);
    eventually("the set has reacquired the first key", async || {
        fixture.holder("a").await.is_some()
    })
    .await;
    other.release().await.unwrap();
    let set = with_timeout(waiting).await.unwrap().unwrap();
    assert!(set.keys().eq(["a", "c"]));
}

async fn wait_timeout_applies_to_whole_set(fixture: Fixture) {
    let _other = fixture.manager().lock("c").await.unwrap();
    let request = fixture.manager().lock_all(KEYS).wait_timeout(secs(1));
    let error = with_timeout(request.acquire()).await.unwrap_err();
    let Error::WaitTimeout { key, waited, .. } = error else { panic!("{error:?}") };
    assert!(key == "c" && waited >= secs(1), "{waited:?}");
}

async fn sets_in_opposite_order_do_not_deadlock(fixture: Fixture) {
    let transfer = |keys: [&'static str; 2]| {
        let manager = fixture.manager();
        tokio::spawn(async move {
            for _ in 0..20 {
                let set = manager.lock_all(keys).acquire().await.unwrap();
                set.release().await.unwrap();
            }
        })
    };
    for transfer in [transfer(["a", "b"]), transfer(["b", "a"])] {
        with_timeout(transfer).await.unwrap();
    }
    wait_until_all_free(&fixture).await;
}

async fn cancelled_lock_all_leaves_no_keys(fixture: Fixture) {
    for polls in 1..12 {
        let other = fixture.manager().lock("c").await.unwrap();
        let request = fixture.manager().lock_all(KEYS);
        let done = with_timeout(poll_times(polls, request.acquire()));
        // `poll_times` stalls if the future is not woken again, so cancel it after a timeout.
        let _ended = tokio::time::timeout(millis(100), done).await;
        other.release().await.unwrap();
        wait_until_all_free(&fixture).await;
    }
}

async fn set_is_lost_when_one_lock_is_lost(fixture: Fixture) {
    let owner = OwnerToken::new("us").unwrap();
    let request = fixture.manager().lock_all(KEYS).ttl(secs(600)).owner(owner.clone());
    let set = request.auto_renew_every(millis(50)).acquire().await.unwrap();
    fixture.delete("b", &owner).await;
    assert_eq!(with_timeout(set.lost()).await, LossReason::Taken);
    assert!(!set.is_valid() && set.remaining().is_zero());
    with_timeout(set.warn_before(millis(1))).await;
    let error = with_timeout(set.while_held(std::future::pending::<()>())).await.unwrap_err();
    assert!(error.is_lost() && error.key() == Some("b"), "{error:?}");
}

async fn set_extend_extends_every_lock(fixture: Fixture) {
    let set = fixture.manager().lock_all(KEYS).ttl(secs(30)).acquire().await.unwrap();
    set.extend(secs(600)).await.unwrap();
    assert!(set.remaining() > secs(300));
    set.try_extend(secs(1_200)).await.unwrap();
    assert!(set.remaining() > secs(600));
}

async fn set_run_renews_and_returns_output(fixture: Fixture) {
    let request = fixture.manager().lock_all(KEYS).ttl(secs(1));
    let held = async |set: &redlatch::LockSet| {
        let start = tokio::time::Instant::now();
        eventually("the set is renewed beyond two TTLs", async || {
            set.valid_until() > start + secs(2)
        })
        .await;
        set.keys().count()
    };
    assert_eq!(with_timeout(request.run(held)).await.unwrap(), 3);
}

async fn set_run_releases_every_key(fixture: Fixture) {
    let run = fixture.manager().lock_all(KEYS).run(async |set| set.keys().count());
    assert_eq!(with_timeout(run).await.unwrap(), 3);
    wait_until_all_free(&fixture).await;
}

async fn set_is_lost_when_work_blocks_past_expiry(fixture: Fixture) {
    let manager = fixture.manager_without_stall_check();
    let set = manager.lock_all(KEYS).ttl(secs(1)).auto_renew().acquire().await.unwrap();
    let error =
        set.while_held(async { fixture.block_until_other_acquires("b") }).await.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    drop(set);
    let request = fixture.manager_without_stall_check().lock_all(KEYS).ttl(secs(1));
    let error = request.run(async |_| fixture.block_until_other_acquires("c")).await.unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    wait_until_all_free(&fixture).await;
}

async fn set_run_returns_lost_when_key_deleted_before_release(fixture: Fixture) {
    let owner = OwnerToken::new("us").unwrap();
    let request = fixture.manager().lock_all(KEYS).ttl(secs(600)).owner(owner.clone());
    let error = request.run(async |_| fixture.delete("b", &owner).await).await.unwrap_err();
    assert!(error.is_lost() && error.key() == Some("b"), "{error:?}");
    wait_until_all_free(&fixture).await;
}

async fn set_release_reports_lost_key(fixture: Fixture) {
    let owner = OwnerToken::new("us").unwrap();
    let set = fixture.manager().lock_all(KEYS).owner(owner.clone()).acquire().await.unwrap();
    fixture.delete("b", &owner).await;
    let error = set.release().await.unwrap_err();
    assert!(error.is_not_held() && error.key() == Some("b"), "{error:?}");
    wait_until_all_free(&fixture).await;
}

async fn empty_set_is_config_error(fixture: Fixture) {
    let none: [&str; 0] = [];
    assert!(fixture.manager().lock_all(none).acquire().await.unwrap_err().is_config());
    assert!(fixture.manager().lock_all(none).try_acquire().await.unwrap_err().is_config());
}

async fn invalid_set_request_fails_before_sending_commands(fixture: Fixture) {
    let monitors: Vec<Monitor> = fixture.servers().iter().map(Monitor::start).collect();
    let request = || fixture.manager().lock_all(["a", &"k".repeat(513)]);
    assert!(request().acquire().await.unwrap_err().is_config());
    assert!(request().try_acquire().await.unwrap_err().is_config());
    let request = fixture.manager().lock_all(KEYS).ttl(secs(30)).auto_renew_every(secs(60));
    assert!(request.acquire().await.unwrap_err().is_config());
    assert!(monitors.iter().all(|monitor| monitor.commands().is_empty()));
}

async fn chosen_owner_applies_to_every_key(fixture: Fixture) {
    let owner = OwnerToken::new("us").unwrap();
    let _set = fixture.manager().lock_all(KEYS).owner(owner).acquire().await.unwrap();
    for key in KEYS {
        assert_eq!(fixture.holder(key).await.as_deref(), Some("us"));
    }
}

/// The locks of a set are renewed together, even if they were acquired at different times.
async fn set_locks_are_renewed_in_one_batch(fixture: Fixture) {
    let (events, manager) = (Events::default(), fixture.manager());
    let held = manager.lock(KEYS[2]).acquire().await.unwrap();
    let request = manager.lock_all(KEYS).ttl(secs(600)).on_renewal(events.callback());
    let release = async {
        sleep(millis(200)).await;
        held.release().await.unwrap();
    };
    let (set, ()) = join!(request.auto_renew_every(millis(500)).acquire(), release);
    let set = set.unwrap();
    let renewed_together = async || {
        events.wait_for_renewals(3).await;
        let renewed = events.all().into_iter().rev().filter_map(|event| match event {
            RecordedEvent::Renewed { key, valid_until } => Some((key, valid_until)),
            _ => None,
        });
        let (keys, deadlines): (BTreeSet<_>, BTreeSet<_>) = renewed.take(3).unzip();
        keys.len() == 3 && deadlines.len() == 1
    };
    eventually("all locks are renewed in one batch", renewed_together).await;
    assert!(set.is_valid());
}

async fn failed_lock_all_ignores_min_hold(fixture: Fixture) {
    let other = fixture.manager().lock("b").await.unwrap();
    let manager = fixture.manager();
    let request = || manager.lock_all(KEYS).min_hold(secs(600));
    assert!(request().try_acquire().await.unwrap_err().is_contended());
    let waited = with_timeout(request().wait_timeout(millis(50)).acquire()).await;
    assert!(waited.unwrap_err().is_timeout());
    other.release().await.unwrap();
    wait_until_all_free(&fixture).await;
}

async fn released_set_keeps_every_key_for_min_hold(fixture: Fixture) {
    let set = fixture.manager().lock_all(KEYS).ttl(secs(6_000)).min_hold(secs(600)).await.unwrap();
    set.release().await.unwrap();
    for key in KEYS {
        let left = fixture.manager().inspect(key).await.unwrap().expires_in().unwrap();
        assert!(left > secs(300) && left <= secs(600), "{left:?}");
    }
}

/// `max_hold` starts when the last lock of the set is acquired, however long that took.
async fn set_max_hold_ends_all_locks_together(fixture: Fixture) {
    let other = fixture.manager().lock("c").ttl(secs(2)).await.unwrap();
    let request = fixture.manager().lock_all(KEYS).ttl(secs(1)).max_hold(millis(1_500));
    let set = with_timeout(request.auto_renew().acquire()).await.unwrap();
    assert!(!other.is_valid());
    let latest = tokio::time::Instant::now() + millis(1_500);
    with_timeout(set.lost()).await;
    for guard in set.into_guards() {
        assert!(guard.valid_until() <= latest);
        assert!(
            guard.valid_until() + millis(1_000) > latest,
            "every lock is renewed until max_hold"
        );
    }
}

async fn set_can_be_awaited_and_split_into_guards(fixture: Fixture) {
    let manager = fixture.manager();
    let guards = manager.lock_all(KEYS).await.unwrap().into_guards();
    let [a, b, c] = <[_; 3]>::try_from(guards).unwrap();
    let adopted = manager.adopt(b.into_ticket()).await.unwrap();
    assert!(a.is_valid() && adopted.is_valid() && adopted.key() == "b");
    c.release().await.unwrap();
    assert!(fixture.holder("c").await.is_none() && fixture.holder("a").await.is_some());
}

/// Each wait is shorter than the interval at which the set extends its keys, but together they exceed the TTL.
#[tokio::test(start_paused = true)]
async fn waiting_set_extends_keys_across_several_short_waits() {
    let fixture = Fixture::in_memory(3);
    let manager = fixture.manager();
    for (index, key) in ["b", "c", "d", "e"].into_iter().enumerate() {
        let ttl = secs(9) * (u32::try_from(index).unwrap() + 1);
        manager.lock(key).ttl(ttl).await.unwrap().forget();
    }
    let keys = ["a", "b", "c", "d", "e"];
    let set = fixture.manager().lock_all(keys).ttl(secs(30)).acquire().await.unwrap();
    assert!(set.is_valid() && set.remaining() > secs(28));
}

async fn wait_until_all_free(fixture: &Fixture) {
    for key in KEYS {
        fixture.wait_until_empty(key).await;
    }
}
