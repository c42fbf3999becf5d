//! Checks that a release notice wakes a waiter.
//!
//! Whatever its retry policy, a waiter also makes attempts on timers and after it has subscribed. So these helpers
//! freeze tokio's clock, and let the waiter finish its attempts before the release. Only a notice can then wake it.

use std::pin::pin;
use std::thread::spawn;
use std::time::Duration;

use redlatch::{LockGuard, LockManager};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::wait::{MAX_WAIT, with_frozen_clock};

/// More round trips than a waiter needs to finish an attempt, and then another one for its new subscription.
const SETTLE_ROUND_TRIPS: usize = 20;

/// Runs `waiter`, a request of `manager`, until it has `subscribed` and sleeps. Then runs `release`, and returns the
/// output of `waiter`. Panics unless the release wakes it.
///
/// `release` must reach all nodes before it returns, as [`release_on_all_nodes`] does. An attempt that overtook the
/// release would need a timer to be repeated.
pub(crate) async fn woken_by_release<F: Future>(
    manager: &LockManager,
    waiter: F,
    subscribed: impl Future<Output = ()>,
    release: impl Future<Output = ()>,
) -> F::Output {
    let mut waiter = pin!(waiter);
    while_waiting(&mut waiter, subscribed).await;
    without_timers(async {
        while_waiting(&mut waiter, settle(manager)).await;
        release.await;
        waiter.await
    })
    .await
}

/// Releases a guard of `manager`, and also waits for the nodes beyond the majority.
pub(crate) async fn release_on_all_nodes(manager: &LockManager, guard: LockGuard) {
    guard.release().await.expect("the lock is still held");
    // A node runs the commands of a connection in order.
    drop(manager.ping().await);
}

/// Polls `waiter` until `step` has finished. Panics if `waiter` finishes first.
pub(crate) async fn while_waiting(waiter: impl Future, step: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        _ = waiter => panic!("the waiter has finished before the release"),
        () = step => {}
    }
}

/// Lets the waiters of `manager` finish the attempts that need no timer. Counts round trips instead of time, so that
/// load makes no difference. On a cluster, they go to the master of the key `k`.
pub(crate) async fn settle(manager: &LockManager) {
    for _ in 0..SETTLE_ROUND_TRIPS {
        manager.inspect("k").await.expect("the nodes reply");
        yield_now().await;
    }
}

/// Awaits `future` on a frozen clock, where `with_timeout` and `eventually` do not work. Panics after [`MAX_WAIT`] of
/// real time.
pub(crate) async fn without_timers<F: Future>(future: F) -> F::Output {
    without_timers_within(MAX_WAIT, future).await
}

/// Like [`without_timers`], for thousands of requests. They need seconds of CPU time, and a test may get only a small share
/// of a core.
pub(crate) async fn bulk_without_timers<F: Future>(future: F) -> F::Output {
    without_timers_within(8 * MAX_WAIT, future).await
}

async fn without_timers_within<F: Future>(limit: Duration, future: F) -> F::Output {
    let (_done, wait_until_done) = std::sync::mpsc::channel::<()>();
    let (time_out, timed_out) = oneshot::channel();
    spawn(move || time_out.send(wait_until_done.recv_timeout(limit)));
    tokio::select! {
        biased;
        output = with_frozen_clock(future) => output,
        _ = timed_out => panic!("no progress without timers; a release notice or a reply may be missing"),
    }
}
