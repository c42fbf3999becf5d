//! A tokio clock that advances only while the test's thread runs.

use std::thread::sleep;

use tokio::task::spawn_blocking;
use tokio::time::advance;

use super::notices::without_timers;
use super::wait::millis;

/// Awaits `future` while tokio's clock advances in steps of 1 ms, and no faster than real time. A stall of this thread on a
/// loaded machine then does not use up the time for resends or retries.
pub(crate) async fn with_stepped_clock<F: Future>(future: F) -> F::Output {
    let steps = async {
        loop {
            sleep_in_real_time().await;
            advance(millis(1)).await;
        }
    };
    without_timers(async {
        tokio::select! {
            output = future => output,
            never = steps => never,
        }
    })
    .await
}

/// Lets the other tasks run for 1 ms without using tokio's clock.
pub(crate) async fn sleep_in_real_time() {
    spawn_blocking(|| sleep(millis(1))).await.expect("the sleep does not panic");
}
