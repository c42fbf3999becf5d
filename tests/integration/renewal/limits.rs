//! `max_hold` and `progress_timeout` turn renewal on. The tests use in-memory nodes on a paused clock.

use std::time::Duration;

use redlatch::{LockGuard, LockManager, Node, OwnerToken};
use tokio::time::sleep;

use crate::support::{Events, secs};

const TTL: Duration = secs(10);
const LIMIT: Duration = secs(100);

/// Takes a lock in each way that gives a fixed lease unless the request has the option `$limit`.
macro_rules! lock_with_limit {
    ($limit:ident) => {{
        let builder = || LockManager::single(Node::in_memory());
        let fixed = builder().ttl(TTL).build().unwrap();
        let renewed = builder().renewed_ttl(TTL).build().unwrap();
        let request = |key| renewed.lock(key).$limit(LIMIT);
        let extended = request("extended").await.unwrap();
        extended.extend(TTL).await.unwrap();
        let owner = OwnerToken::new("worker-7").unwrap();
        let mut guards = vec![
            extended,
            request("owned").owner(owner).acquire_or_extend().await.unwrap(),
            request("ttl last").ttl(TTL).await.unwrap(),
            renewed.lock("ttl first").ttl(TTL).$limit(LIMIT).await.unwrap(),
            fixed.lock("builder").$limit(LIMIT).try_acquire().await.unwrap(),
            fixed.lock("reader").shared().$limit(LIMIT).await.unwrap(),
            fixed.semaphore("permit", 1).$limit(LIMIT).await.unwrap(),
        ];
        guards.extend(fixed.lock_all(["a", "b"]).$limit(LIMIT).await.unwrap().into_guards());
        guards
    }};
}

fn valid_keys(guards: &[LockGuard]) -> Vec<&str> {
    guards.iter().filter(|guard| guard.is_valid()).map(LockGuard::key).collect()
}

async fn assert_renewed_until_limit(guards: &[LockGuard]) {
    sleep(LIMIT.saturating_sub(secs(1))).await;
    assert_eq!(valid_keys(guards), guards.iter().map(LockGuard::key).collect::<Vec<_>>());
    sleep(TTL + secs(1)).await;
    assert_eq!(valid_keys(guards), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn max_hold_turns_renewal_on() {
    assert_renewed_until_limit(&lock_with_limit!(max_hold)).await;
}

#[tokio::test(start_paused = true)]
async fn progress_timeout_turns_renewal_on() {
    assert_renewed_until_limit(&lock_with_limit!(progress_timeout)).await;
}

#[tokio::test(start_paused = true)]
async fn stop_renewal_makes_lock_with_limit_a_fixed_lease() {
    let mut guards = lock_with_limit!(max_hold);
    guards.extend(lock_with_limit!(progress_timeout));
    guards.iter().for_each(LockGuard::stop_renewal);
    sleep(TTL).await;
    assert_eq!(valid_keys(&guards), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn limits_keep_interval_of_auto_renew_every() {
    let request = LockManager::in_memory().lock("k").auto_renew_every(secs(1));
    let guard = request.max_hold(LIMIT).progress_timeout(LIMIT).await.unwrap();
    sleep(secs(5)).await;
    assert!(guard.remaining() > secs(28), "{guard:?}");
}

#[tokio::test(start_paused = true)]
async fn callback_does_not_turn_renewal_on() {
    let events = Events::default();
    let request = LockManager::in_memory().lock("k").ttl(TTL).on_renewal(events.callback());
    let guard = request.await.unwrap();
    sleep(TTL).await;
    assert!(!guard.is_valid());
    assert_eq!(events.all(), []);
}
