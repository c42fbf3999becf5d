//! Silence: when a node that does not answer has had its time.
//!
//! The time is counted in parts, one after the other. Where the runtime is held up, because a thread is blocked or the machine
//! is busy, that costs one part, however long it takes: what has arrived meanwhile is read before the next is over.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use pin_project::pin_project;
use tokio::time::{Instant, Sleep, sleep_until};

const SLICES: u32 = 4;
/// Instants have an end, but a wait may have none.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400 * 365);

/// Waits for `work`, unless it takes so long.
pub(crate) fn stall_tolerant_timeout<F: Future>(
    timeout: Duration,
    future: F,
) -> impl Future<Output = Option<F::Output>> {
    timeout_with_tick(future, timeout, None, || false)
}

/// Waits for `work`, until then at the most. Whenever it has taken `longest` again, `goes_on` says whether to wait on.
pub(crate) fn timeout_with_tick<F: Future, G: FnMut() -> bool>(
    future: F,
    timeout: Duration,
    deadline: Option<Instant>,
    keep_waiting: G,
) -> TickTimeout<F, G> {
    let slice = timeout.min(MAX_TIMEOUT) / SLICES;
    let timer = sleep_until(slice_end(slice, deadline));
    TickTimeout { future, timer, slice, elapsed_slices: 0, deadline, keep_waiting }
}

/// Something that is waited for with one timer and without an `async` block, which would take twice the room: thousands may
/// wait.
#[pin_project]
pub(crate) struct TickTimeout<F, G> {
    #[pin]
    future: F,
    #[pin]
    timer: Sleep,
    slice: Duration,
    /// How many are over.
    elapsed_slices: u32,
    deadline: Option<Instant>,
    keep_waiting: G,
}

impl<F: Future, G: FnMut() -> bool> Future for TickTimeout<F, G> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        loop {
            if let Poll::Ready(output) = this.future.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            ready!(this.timer.as_mut().poll(cx));
            *this.elapsed_slices += 1;
            let is_expired = this.deadline.is_some_and(|deadline| deadline <= Instant::now());
            if is_expired || this.elapsed_slices.is_multiple_of(SLICES) && !(this.keep_waiting)() {
                return Poll::Ready(None);
            }
            this.timer.as_mut().reset(slice_end(*this.slice, *this.deadline));
        }
    }
}

fn slice_end(slice: Duration, deadline: Option<Instant>) -> Instant {
    let end = Instant::now() + slice;
    deadline.map_or(end, |deadline| deadline.min(end))
}

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin};

    use tokio::{
        sync::oneshot,
        time::{Instant, advance},
    };

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn who_does_not_answer_has_its_time() {
        let started = Instant::now();
        assert_eq!(stall_tolerant_timeout(SECOND, pin!(pending::<()>())).await, None);
        assert!(started.elapsed() >= SECOND && started.elapsed() < SECOND + SECOND / 10);
    }

    #[tokio::test(start_paused = true)]
    async fn what_arrives_while_the_thread_is_blocked_is_in_time() {
        let (sender, mut receiver) = oneshot::channel();
        let blocked = async {
            advance(100 * SECOND).await;
            sender.send(()).unwrap();
        };
        let wait = stall_tolerant_timeout(SECOND, Pin::new(&mut receiver));
        let (result, ()) = tokio::join!(biased; wait, blocked);
        assert_eq!(result, Some(Ok(())));
    }
}
