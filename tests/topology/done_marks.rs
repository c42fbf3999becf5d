//! `complete` on a Redis Cluster, after another client has released the lock. The release script must not take that release for
//! an earlier try of its own command.

use std::{assert_matches, time::Duration};

use redlatch::{Error, LockGuard, LockManager, OwnerToken};

use crate::cluster_fixture::Cluster;
use crate::support::{LONG_TTL, with_timeout};

#[tokio::test]
async fn complete_after_release_by_key_is_not_held() {
    assert_complete_fails_after(async |other, guard| {
        other.release(guard.key(), guard.owner_token()).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn complete_after_release_by_other_guard_is_not_held() {
    assert_complete_fails_after(async |other, guard| {
        join(other, guard, Duration::ZERO).await.release().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn complete_after_release_by_other_guard_with_min_hold_is_not_held() {
    assert_complete_fails_after(async |other, guard| {
        join(other, guard, LONG_TTL).await.release().await.unwrap();
        assert!(other.inspect(guard.key()).await.unwrap().is_held(), "the key is kept");
    })
    .await;
}

/// Calls `release` with another manager, so that the guard is still valid when it completes.
async fn assert_complete_fails_after(release: impl AsyncFn(&LockManager, &LockGuard)) {
    let cluster = Cluster::with_masters(1);
    let (holder, other) = (cluster.manager(), cluster.manager());
    let chosen = holder.lock("chosen").owner(OwnerToken::new("ann").unwrap());
    let mut results = Vec::new();
    for request in [holder.lock("random"), chosen] {
        let guard = with_timeout(request.acquire()).await.unwrap();
        let key = guard.key().to_owned();
        with_timeout(release(&other, &guard)).await;
        assert!(guard.is_valid(), "{key}");
        results.push(with_timeout(guard.complete(LONG_TTL)).await);
        assert!(!with_timeout(other.inspect(&key)).await.unwrap().is_done(), "{key}");
    }
    assert_matches!(results[..], [Err(Error::NotHeld { .. }), Err(Error::NotHeld { .. })]);
}

/// Returns a second guard of the same lock.
async fn join(manager: &LockManager, guard: &LockGuard, min_hold: Duration) -> LockGuard {
    let request = manager.lock(guard.key()).owner(guard.owner_token().clone());
    request.min_hold(min_hold).acquire_or_extend().await.unwrap()
}
