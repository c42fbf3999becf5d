//! Acquiring a lock: mutual exclusion, waiting, retries and the resulting errors.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::{assert_matches, sync::Arc};

use futures_util::future::{join, poll_immediate};
use redlatch::{Error, LockManager, OwnerToken, Retry};
use tokio::task::JoinSet;

use crate::support::{Fixture, eventually, everywhere, millis, secs, with_timeout};

everywhere!(
    acquire_stores_owner_token,
    awaiting_request_acquires_lock,
    guard_reports_key_ttl_and_validity,
    ttl_defaults_to_manager_setting,
    try_acquire_fails_while_other_manager_holds_lock,
    try_acquire_fails_while_same_manager_holds_lock,
    different_keys_do_not_exclude_each_other,
    released_lock_can_be_reacquired,
    waiter_acquires_after_release,
    waiter_acquires_after_expiry,
    acquire_uses_chosen_owner_token,
    each_request_gets_unique_owner_token,
    contending_acquires_are_mutually_exclusive,
    acquire_fails_after_wait_timeout,
    zero_wait_timeout_makes_one_attempt,
    retries_exhausted_has_last_error_as_source,
    retry_never_makes_one_attempt,
    retry_from_fn_is_called_for_each_delay,
    refused_attempt_leaves_no_keys,
);

async fn acquire_stores_owner_token(fixture: Fixture) {
    let guard = fixture.manager().lock("k").acquire().await.unwrap();
    let holder = fixture.holder("k").await;
    assert_eq!(holder.as_deref(), Some(guard.owner_token().as_str()));
}

async fn awaiting_request_acquires_lock(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    assert!(guard.is_valid());
}

async fn guard_reports_key_ttl_and_validity(fixture: Fixture) {
    let ttl = secs(50);
    let before = tokio::time::Instant::now();
    let guard = fixture.manager().lock("k").ttl(ttl).acquire().await.unwrap();
    assert_eq!((guard.key(), guard.ttl()), ("k", ttl));
    assert!(guard.valid_until() > before && guard.valid_until() < before + ttl);
    assert!(!guard.remaining().is_zero() && guard.remaining() < ttl);
}

async fn ttl_defaults_to_manager_setting(fixture: Fixture) {
    let manager = fixture.builder().ttl(secs(77)).build().unwrap();
    let guard = manager.lock("k").await.unwrap();
    assert_eq!(guard.ttl(), secs(77));
}

async fn try_acquire_fails_while_other_manager_holds_lock(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(60)).await.unwrap();
    let error = fixture.manager().lock("k").try_acquire().await.unwrap_err();
    let Error::AlreadyHeld { key, retry_after, .. } = &error else {
        panic!("{error:?}");
    };
    let retry_after = retry_after.expect("the holder's TTL is known");
    assert_eq!(key, "k");
    assert!(!retry_after.is_zero() && retry_after <= secs(60));
    assert!(error.is_contended() && !error.is_unavailable() && !error.is_timeout());
}

async fn try_acquire_fails_while_same_manager_holds_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let _guard = manager.lock("k").await.unwrap();
    let error = manager.clone().lock("k").try_acquire().await.unwrap_err();
    assert_matches!(error, Error::AlreadyHeld { .. });
}

async fn different_keys_do_not_exclude_each_other(fixture: Fixture) {
    let manager = fixture.manager();
    let _a = manager.lock("a").try_acquire().await.unwrap();
    let _b = manager.lock("b").try_acquire().await.unwrap();
}

async fn released_lock_can_be_reacquired(fixture: Fixture) {
    let (one, other) = (fixture.manager(), fixture.manager());
    one.lock("k").await.unwrap().release().await.unwrap();
    let _guard = other.lock("k").try_acquire().await.unwrap();
}

async fn waiter_acquires_after_release(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let waiter = tokio::spawn(fixture.manager().lock("k").acquire());
    tokio::time::sleep(millis(20)).await;
    assert!(!waiter.is_finished(), "the lock is held");
    guard.release().await.unwrap();
    let _guard = with_timeout(waiter).await.unwrap().unwrap();
}

async fn waiter_acquires_after_expiry(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(millis(500)).await.unwrap();
    guard.forget();
    let _guard = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
}

async fn acquire_uses_chosen_owner_token(fixture: Fixture) {
    let owner = OwnerToken::new("worker-7").unwrap();
    let guard = fixture.manager().lock("k").owner(owner.clone()).await.unwrap();
    assert_eq!(guard.owner_token(), &owner);
    assert_eq!(fixture.holder("k").await.as_deref(), Some("worker-7"));
}

async fn each_request_gets_unique_owner_token(fixture: Fixture) {
    let manager = fixture.manager();
    let a = manager.lock("a").await.unwrap();
    let b = manager.lock("b").await.unwrap();
    assert_ne!(a.owner_token(), b.owner_token());
}

async fn contending_acquires_are_mutually_exclusive(fixture: Fixture) {
    let (inside, entries) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        let manager = fixture.manager();
        for _ in 0..3 {
            tasks.spawn(enter_repeatedly(
                manager.clone(),
                Arc::clone(&inside),
                Arc::clone(&entries),
            ));
        }
    }
    with_timeout(tasks.join_all()).await;
    assert_eq!(entries.load(Ordering::SeqCst), 9 * ENTRIES);
}

async fn enter_repeatedly(manager: LockManager, inside: Arc<AtomicBool>, entries: Arc<AtomicU32>) {
    for _ in 0..ENTRIES {
        let request = manager.lock("k").retry(Retry::jittered(millis(0), millis(10)));
        let guard = request.ttl(secs(600)).acquire().await.unwrap();
        assert!(!inside.swap(true, Ordering::SeqCst), "two holders at once");
        tokio::task::yield_now().await;
        entries.fetch_add(1, Ordering::SeqCst);
        assert!(inside.swap(false, Ordering::SeqCst), "two holders at once");
        guard.release().await.unwrap();
    }
}

async fn acquire_fails_after_wait_timeout(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    // Long enough for a reply to arrive on a busy machine, so that the error's source is `AlreadyHeld`.
    let request = fixture.manager().lock("k").wait_timeout(secs(1));
    let error = with_timeout(request.acquire()).await.unwrap_err();
    let Error::WaitTimeout { key, attempts, waited, source, .. } = &error else {
        panic!("{error:?}");
    };
    assert_eq!(key, "k");
    assert!(*attempts >= 1 && *waited >= secs(1), "{error:?}");
    assert_matches!(**source, Error::AlreadyHeld { .. });
    assert!(error.is_timeout() && error.is_contended() && !error.is_unavailable());
}

async fn zero_wait_timeout_makes_one_attempt(fixture: Fixture) {
    let manager = fixture.manager();
    let request = || manager.lock("k").wait_timeout(millis(0));
    let _guard = request().acquire().await.expect("the first attempt succeeds on a free key");
    let error = with_timeout(request().acquire()).await.unwrap_err();
    assert_matches!(error, Error::WaitTimeout { attempts: 1, .. });
}

async fn retries_exhausted_has_last_error_as_source(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let retry = Retry::jittered(millis(1), millis(1)).max_retries(3);
    let request = fixture.manager().lock("k").retry(retry);
    let error = with_timeout(request.acquire()).await.unwrap_err();
    let Error::RetriesExhausted { key, attempts, source, .. } = &error else {
        panic!("{error:?}");
    };
    assert_eq!((key.as_str(), *attempts), ("k", 4));
    assert_matches!(**source, Error::AlreadyHeld { .. });
    assert!(error.is_contended() && !error.is_timeout() && !error.is_unavailable());
}

async fn retry_never_makes_one_attempt(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let request = fixture.manager().lock("k").retry(Retry::never());
    let error = with_timeout(request.acquire()).await.unwrap_err();
    assert_matches!(error, Error::RetriesExhausted { attempts: 1, .. });
}

async fn retry_from_fn_is_called_for_each_delay(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let calls = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&calls);
    let retry = Retry::from_fn(move |n| {
        assert_eq!(
            counter.fetch_add(1, Ordering::SeqCst) + 1,
            n,
            "retries are numbered consecutively from 1"
        );
        millis(1)
    });
    let request = fixture.manager().lock("k").retry(retry.max_retries(4));
    with_timeout(request.acquire()).await.unwrap_err();
    assert_eq!(calls.load(Ordering::SeqCst), 4);
}

async fn refused_attempt_leaves_no_keys(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").await.unwrap();
    for _ in 0..10 {
        fixture.manager().lock("k").try_acquire().await.unwrap_err();
    }
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn zero_retry_delay_does_not_starve_runtime() {
    let fixture = Fixture::in_memory(1);
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    let retry = Retry::jittered(millis(0), millis(0)).max_retries(u32::MAX);
    let waiter = tokio::spawn(manager.lock("k").retry(retry).acquire());
    tokio::time::sleep(millis(20)).await;
    guard.release().await.unwrap();
    eventually("the waiter acquires the lock", async || waiter.is_finished()).await;
}

/// Safety rule 4: the restarted server has lost the key, so its vote and a late vote from another server must not form
/// a majority.
#[tokio::test]
async fn vote_from_server_restarted_before_quorum_is_discarded() {
    let fixture = Fixture::with_servers(3);
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.build().unwrap();
    assert!(manager.ping().await.iter().all(|node| node.round_trip().is_ok()));
    proxies[1].drop_requests();
    proxies[2].hold_replies();
    let restart = async {
        eventually("two servers have granted the lock", async || fixture.lock_keys().len() == 2)
            .await;
        let connections = proxies[0].accepted();
        fixture.servers()[0].restart();
        eventually("the manager reconnects to the restarted server", async || {
            // The manager only reconnects when it has a command to send.
            drop(poll_immediate(manager.ping()).await);
            proxies[0].accepted() > connections
        })
        .await;
        proxies[2].heal();
        proxies[1].disconnect_all();
    };
    // A chosen owner is not retried after a closed connection, so the error is that of the first attempt.
    let request = manager.lock("k").owner(OwnerToken::new("me").unwrap());
    let (acquired, ()) = with_timeout(join(request.try_acquire(), restart)).await;
    let error = acquired.unwrap_err();
    assert!(error.is_unavailable(), "{error}");
    let restarted = error.node_errors().iter().find(|it| proxies[0].url().ends_with(it.node()));
    let cause = restarted.and_then(std::error::Error::source).map(ToString::to_string);
    assert_eq!(cause.as_deref(), Some("the connection was closed after its vote"), "{error}");
}

/// How many times each task enters the critical section.
const ENTRIES: u32 = 20;
