//! A fixture with 100 waiters on one key, spread over four managers as if in four processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redlatch::LockManager;
use tokio::task::JoinSet;

use crate::support::LONG_TTL;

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
