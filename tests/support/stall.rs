//! Checks of a manager whose runtime stalls, for every kind of node.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use redlatch::{LockGuard, LockManager, LockRequest, RenewalEvent};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::trace::Trace;
use super::wait::{LONG_TTL, block_until, eventually, poll_times, secs, with_timeout};

/// A manager moves about 4 s after the last renewal, which leaves a loaded machine over a second to connect.
pub(crate) const STALL_TTL: Duration = secs(6);

const DEDICATED_THREAD: &str = "redlatch";

/// The names of the threads on which a lock's renewals were reported.
#[derive(Clone, Default)]
pub(crate) struct RenewalThreads(Arc<Mutex<BTreeSet<String>>>);

impl RenewalThreads {
    pub(crate) fn record(&self, request: LockRequest) -> LockRequest {
        let names = self.0.clone();
        request.on_renewal(move |_: &RenewalEvent| {
            names.lock().unwrap().insert(thread::current().name().unwrap().to_owned());
        })
    }

    pub(crate) fn clear(&self) {
        self.0.lock().unwrap().clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().unwrap().is_empty()
    }

    /// Waits for the report of the first renewal. The guard must still be held, because the deadline moves before that
    /// report, and a released lock gets none.
    pub(crate) fn includes_dedicated(&self) -> bool {
        block_until("a renewal is reported", || !self.is_empty());
        self.0.lock().unwrap().contains(DEDICATED_THREAD)
    }
}

/// The `cause` of each move that has been logged. The trace must be global.
pub(crate) fn move_causes(trace: &Trace) -> Vec<String> {
    let mut events = trace.events();
    events.retain(|event| {
        event.fields["message"].contains("background work continues on a dedicated thread")
    });
    events.iter().map(|event| event.fields.get("cause").cloned().unwrap_or_default()).collect()
}

pub(crate) fn renewed(manager: &LockManager, key: &str) -> LockRequest {
    manager.lock(key).ttl(STALL_TTL).auto_renew()
}

/// Blocks this thread until a lock has outlived its current deadline. Panics if the lock is lost.
pub(crate) fn block_past_deadline(valid_until: impl Fn() -> Instant) {
    let deadline = valid_until();
    block_until("the deadline has passed", || Instant::now() > deadline);
    assert!(valid_until() > Instant::now(), "the lock was not renewed");
}

/// Blocks this thread until the next renewal of `guard`.
pub(crate) fn block_until_next_renewal(guard: &LockGuard) {
    let deadline = guard.valid_until();
    block_until("the lock is renewed or lost", || {
        guard.valid_until() > deadline || !guard.is_valid()
    });
    assert!(guard.is_valid(), "the lock was not renewed");
}

/// Blocks the current-thread runtime beyond a lock's deadline. The lock must be kept, and `manager` must work afterwards.
pub(crate) async fn assert_lock_outlives_stall(manager: &LockManager, rival: &LockManager) {
    let guard = with_timeout(renewed(manager, "k").acquire()).await.expect("the key is free");
    block_past_deadline(|| guard.valid_until());
    let refused = rival.lock("k").try_acquire().await.expect_err("the lock is held");
    assert!(refused.is_contended(), "{refused}");
    with_timeout(guard.release()).await.expect("the lock is still held");
    drop(with_timeout(manager.lock("k").acquire()).await.expect("the key is free"));
}

/// Blocks the current-thread runtime while acquires are at each step of their way through redis-rs, and cancels them
/// after the move. `lock_keys` must then become empty.
pub(crate) async fn assert_acquires_cancelled_during_stall_leave_no_keys(
    manager: &LockManager,
    lock_keys: impl Fn() -> Vec<String>,
) {
    let guard = with_timeout(renewed(manager, "{k}held").acquire()).await.expect("the key is free");
    let mut acquires = Vec::new();
    for step in 0..6 {
        yield_now().await;
        let mut acquire =
            Box::pin(manager.lock(format!("{{k}}{step}")).ttl(LONG_TTL).try_acquire());
        assert!(poll_times(1, &mut acquire).await.is_none());
        acquires.push(acquire);
    }
    block_until_next_renewal(&guard);
    drop(acquires);
    // The releases on the new connection are now ahead of the acquires that redis-rs has not written yet.
    block_until_next_renewal(&guard);
    let deadline = guard.valid_until();
    eventually("the old connection has had time to write", async || guard.valid_until() > deadline)
        .await;
    with_timeout(guard.release()).await.expect("the lock is still held");
    eventually("no key is left", async || lock_keys().is_empty()).await;
}
