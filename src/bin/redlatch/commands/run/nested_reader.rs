//! Lets a reader go before a waiting writer if an [enclosing](crate::enclosing) process is a reader of the same key.
//!
//! The writer waits for the enclosing reader, which waits for this one, so yielding would deadlock. The nested reader
//! takes a lease of its own, so it stays protected if it outlives the enclosing one.

use std::time::Duration;

use redlatch::{LockGuard, LockManager, LockRequest};
use tokio::{select, time::sleep};

use super::not_acquired::NotAcquired;
use crate::{enclosing::EnclosingLocks, exit};

/// Most acquires succeed within this time, and so need no check for an enclosing reader.
const INITIAL_DELAY: Duration = Duration::from_millis(100);
/// How often the check is repeated, because an outage may have made it fail.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `ordinary`, the acquire that yields to writers, and meanwhile tries to take `request` beside an enclosing
/// reader of `key`. All time limits and errors are those of `ordinary`.
pub(super) async fn acquire(
    ordinary: impl Future<Output = Result<LockGuard, NotAcquired>>,
    request: &LockRequest,
    key: &str,
    manager: &LockManager,
) -> Result<LockGuard, NotAcquired> {
    let enclosing = EnclosingLocks::from_env();
    if enclosing.is_empty() {
        return ordinary.await;
    }
    let try_nested = async || {
        manager.inspect(key).await.ok().filter(|status| enclosing.has_reader(status))?;
        request.clone().try_acquire_ignoring_turn().await.ok()
    };
    let poll_nested = async {
        sleep(INITIAL_DELAY).await;
        loop {
            if let Some(guard) = try_nested().await {
                return guard;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = select! {
        biased;
        result = ordinary => result,
        guard = poll_nested => Ok(guard),
    };
    match result {
        // A request that does not wait is usually refused before the first check.
        Err(NotAcquired::Failure(failure)) if failure.code() == exit::HELD => {
            try_nested().await.ok_or(NotAcquired::Failure(failure))
        }
        result => result,
    }
}
