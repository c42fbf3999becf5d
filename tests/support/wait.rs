//! Waiting for conditions and driving futures step by step.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use redlatch::LockManager;
use tokio::time::{Instant, advance, pause, resume, sleep, timeout};

/// The upper limit for any wait in a test, far above what a loaded machine needs.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(30);

/// A TTL that cannot elapse within [`MAX_WAIT`], so that a test for a release cannot pass because the key expired.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(20 * MAX_WAIT.as_secs());

/// Waits until `condition` is true. Panics after [`MAX_WAIT`].
pub(crate) async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < MAX_WAIT, "never came true: {description}");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Like [`eventually`], but blocks the thread.
pub(crate) fn block_until(description: &str, condition: impl Fn() -> bool) {
    let start = std::time::Instant::now();
    while !condition() {
        assert!(start.elapsed() < MAX_WAIT, "never came true: {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Waits until every node replies to a ping, including the slowest, which an acquire does not wait for.
pub(crate) async fn wait_until_all_reply(manager: &LockManager) {
    eventually("every node replies", async || {
        manager.ping().await.iter().all(|node| node.round_trip().is_ok())
    })
    .await;
}

/// Advances tokio's clock. The time passes for the crate, but not for real servers.
pub(crate) async fn advance_clock(duration: Duration) {
    pause();
    advance(duration).await;
    resume();
}

/// Awaits `future` while tokio's clock stands still, so that no timeout of the crate elapses on a slow machine.
/// It has no deadline, so tests use `without_timers`.
pub(super) async fn with_frozen_clock<F: Future>(future: F) -> F::Output {
    // A paused clock does not auto-advance while a blocking task runs.
    let (_done, wait_until_done) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || wait_until_done.recv());
    pause();
    let output = future.await;
    resume();
    output
}

/// Awaits `future`. Panics after [`MAX_WAIT`].
pub(crate) async fn with_timeout<F: Future>(future: F) -> F::Output {
    timeout(MAX_WAIT, future).await.expect("the future must end in bounded time")
}

/// Polls `future` at most `polls` times, once per wake-up, then drops it. Returns `None` if it did not complete.
pub(crate) async fn poll_times<F: Future>(polls: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut done = 0;
    poll_fn(|context| {
        if done == polls {
            return Poll::Ready(None);
        }
        done += 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if done == polls => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}

/// Waits with a finer resolution than tokio's millisecond timer, yielding to other tasks meanwhile.
pub(crate) async fn spin(duration: Duration) {
    let start = std::time::Instant::now();
    while start.elapsed() < duration {
        tokio::task::yield_now().await;
    }
}

pub(crate) const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(crate) const fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}
