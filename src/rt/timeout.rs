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

const PARTS: u32 = 4;
/// Instants have an end, but a wait may have none.
const LONGEST: Duration = Duration::from_secs(86_400 * 365);

/// Waits for `work`, unless it takes so long.
pub(crate) fn unless_silent<F: Future>(
    longest: Duration,
    work: F,
) -> impl Future<Output = Option<F::Output>> {
    attend(work, longest, None, || false)
}

/// Waits for `work`, until then at the most. Whenever it has taken `longest` again, `goes_on` says whether to wait on.
pub(crate) fn attend<F: Future, G: FnMut() -> bool>(
    work: F,
    longest: Duration,
    until: Option<Instant>,
    goes_on: G,
) -> Attended<F, G> {
    let part = longest.min(LONGEST) / PARTS;
    let timer = sleep_until(end_of_part(part, until));
    Attended { work, timer, part, parts: 0, until, goes_on }
}

/// Something that is waited for with one timer and without an `async` block, which would take twice the room: thousands may
/// wait.
#[pin_project]
pub(crate) struct Attended<F, G> {
    #[pin]
    work: F,
    #[pin]
    timer: Sleep,
    part: Duration,
    /// How many are over.
    parts: u32,
    until: Option<Instant>,
    goes_on: G,
}

impl<F: Future, G: FnMut() -> bool> Future for Attended<F, G> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        loop {
            if let Poll::Ready(output) = this.work.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            ready!(this.timer.as_mut().poll(cx));
            *this.parts += 1;
            let is_over = this.until.is_some_and(|until| until <= Instant::now());
            if is_over || this.parts.is_multiple_of(PARTS) && !(this.goes_on)() {
                return Poll::Ready(None);
            }
            this.timer.as_mut().reset(end_of_part(*this.part, *this.until));
        }
    }
}

fn end_of_part(part: Duration, until: Option<Instant>) -> Instant {
    let end = Instant::now() + part;
    until.map_or(end, |until| until.min(end))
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
        let began = Instant::now();
        assert_eq!(unless_silent(SECOND, pin!(pending::<()>())).await, None);
        assert!(began.elapsed() >= SECOND && began.elapsed() < SECOND + SECOND / 10);
    }

    #[tokio::test(start_paused = true)]
    async fn what_arrives_while_the_thread_is_blocked_is_in_time() {
        let (answer, mut answered) = oneshot::channel();
        let blocked = async {
            advance(100 * SECOND).await;
            answer.send(()).unwrap();
        };
        let waits = unless_silent(SECOND, Pin::new(&mut answered));
        let (heard, ()) = tokio::join!(biased; waits, blocked);
        assert_eq!(heard, Some(Ok(())));
    }
}
