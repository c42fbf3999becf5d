//! A fixture with 100 waiters on one key, spread over four managers as if in four processes, and a check of shared
//! locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redlatch::LockManager;
use tokio::task::JoinSet;

use crate::support::{LONG_TTL, eventually, with_timeout};

/// The waiter tasks, and the number of them that currently hold the lock.
pub(crate) struct Contenders {
    waiters: JoinSet<redlatch::Result<()>>,
    holders: Arc<AtomicUsize>,
}

impl Contenders {
    /// Spawns the waiters. Each acquires and releases `key` once.
    pub(crate) fn spawn(key: &str, manager: impl Fn() -> LockManager) -> Self {
        let (mut waiters, holders) = (JoinSet::new(), Arc::<AtomicUsize>::default());
        for _ in 0..4 {
            let manager = manager();
            for _ in 0..25 {
                let request = manager.lock(key).ttl(LONG_TTL);
                waiters.spawn(hold_once(request, holders.clone()));
            }
        }
        Self { waiters, holders }
    }

    /// Waits until every waiter has held the lock.
    pub(crate) async fn join_all(mut self) {
        let mut acquired = 0;
        while let Some(waiter) = self.waiters.join_next().await {
            waiter.expect("a waiter does not panic").expect("every waiter gets the lock");
            acquired += 1;
        }
        assert_eq!((acquired, self.holders.load(Ordering::SeqCst)), (100, 0));
    }
}

async fn hold_once(
    request: redlatch::LockRequest,
    holders: Arc<AtomicUsize>,
) -> redlatch::Result<()> {
    let guard = request.acquire().await?;
    assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two waiters hold the lock at once");
    tokio::task::yield_now().await;
    holders.fetch_sub(1, Ordering::SeqCst);
    guard.release().await
}

/// Lets two readers hold `key`, a writer wait for them and keep a third reader out, and the writer then get the lock.
pub(crate) async fn assert_readers_share_lock(manager: &LockManager, key: &str) {
    let reader = || manager.lock(key).ttl(LONG_TTL).shared();
    let readers = [reader().await, reader().await].map(|guard| guard.expect("the key is free"));
    let writer = tokio::spawn(manager.lock(key).acquire());
    eventually("the writer keeps new readers out", async || {
        reader().try_acquire().await.is_err_and(|error| error.is_contended())
    })
    .await;
    for guard in readers {
        guard.extend(2 * LONG_TTL).await.expect("the reader holds the lock");
        assert!(!writer.is_finished());
        guard.release().await.expect("the reader holds the lock");
    }
    let guard = with_timeout(writer).await.expect("the writer does not panic");
    guard.expect("the readers have left").release().await.expect("the writer holds the lock");
}
