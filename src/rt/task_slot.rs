//! Tasks that another thread can watch and end, even while their runtime is stalled.
//!
//! `JoinHandle::abort` leaves it to the task's runtime to drop the future. So the future is kept in a shared slot, and the
//! runtime gets only a wrapper that polls it.

use std::{
    fmt, mem,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use futures_util::future::BoxFuture;

use super::lock;

/// The future of a task. It is never polled or dropped under the mutex.
pub(crate) struct TaskSlot(Mutex<SlotState>);

enum SlotState {
    /// The future waits for its next poll. `was_polled` is whether one has ended since the last probe.
    Idle {
        future: BoxFuture<'static, ()>,
        waker: Waker,
        was_polled: bool,
    },
    Polling,
    Ended,
}

/// The future that polls a slot. Dropping it, as a runtime shutdown does, ends the slot.
pub(crate) struct SlotTask(Arc<TaskSlot>);

/// What a task has done since the previous probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    Polled,
    NotPolled,
    /// A poll is in progress, so the future cannot be dropped now.
    Polling,
}

impl TaskSlot {
    /// Wakes the task. The result describes the time before that.
    pub(crate) fn probe(&self) -> Probe {
        let (waker, was_polled) = match &mut *lock(&self.0) {
            SlotState::Idle { waker, was_polled, .. } => (waker.clone(), mem::take(was_polled)),
            SlotState::Polling => return Probe::Polling,
            SlotState::Ended => return Probe::NotPolled,
        };
        waker.wake();
        if was_polled { Probe::Polled } else { Probe::NotPolled }
    }

    /// Drops the future: on this thread, or else at the end of the poll that is in progress.
    pub(crate) fn end(&self) {
        let state = mem::replace(&mut *lock(&self.0), SlotState::Ended);
        if let SlotState::Idle { waker, .. } = state {
            // The wrapper must finish too, or it would stay until its runtime shuts down.
            waker.wake();
        }
    }
}

impl SlotTask {
    pub(crate) fn new(future: impl Future<Output = ()> + Send + 'static) -> Self {
        // The spawn schedules the first poll, which has a whole interval between two probes like any other.
        let state = SlotState::Idle {
            future: Box::pin(future),
            waker: Waker::noop().clone(),
            was_polled: true,
        };
        Self(Arc::new(TaskSlot(Mutex::new(state))))
    }

    pub(crate) const fn slot(&self) -> &Arc<TaskSlot> {
        &self.0
    }
}

impl Future for SlotTask {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let TaskSlot(state) = &*self.0;
        let previous = mem::replace(&mut *lock(state), SlotState::Polling);
        let SlotState::Idle { mut future, mut waker, .. } = previous else {
            return Poll::Ready(());
        };
        if future.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        waker.clone_from(cx.waker());
        let mut state = lock(state);
        if matches!(*state, SlotState::Ended) {
            drop(state);
            return Poll::Ready(());
        }
        *state = SlotState::Idle { future, waker, was_polled: true };
        Poll::Pending
    }
}

impl Drop for SlotTask {
    fn drop(&mut self) {
        self.0.end();
    }
}

impl fmt::Debug for TaskSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskSlot").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, sync::OnceLock};

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn probe_fails_until_next_poll() {
        let mut task = SlotTask::new(pending());
        for _ in 0..2 {
            assert_eq!(
                [task.slot().probe(), task.slot().probe()],
                [Probe::Polled, Probe::NotPolled]
            );
            assert!((&mut task).now_or_never().is_none());
        }
        let slot = task.slot().clone();
        drop(task);
        assert_eq!(slot.probe(), Probe::NotPolled);
    }

    #[test]
    fn end_drops_future_without_poll() {
        let owned = Arc::new(());
        let clone = owned.clone();
        let task = SlotTask::new(async move { drop(clone) });
        task.slot().end();
        assert_eq!(Arc::strong_count(&owned), 1);
        assert!(task.now_or_never().is_some());
    }

    #[test]
    fn task_in_poll_is_reported_as_such_and_ends_after_that_poll() {
        let own_slot = Arc::new(OnceLock::<Arc<TaskSlot>>::new());
        let clone = own_slot.clone();
        let mut task = SlotTask::new(async move {
            let slot = clone.get().unwrap();
            assert_eq!([slot.probe(), slot.probe()], [Probe::Polling; 2]);
            slot.end();
            pending::<()>().await;
        });
        own_slot.set(task.slot().clone()).unwrap();
        assert!((&mut task).now_or_never().is_some());
        assert_eq!(Arc::strong_count(&own_slot), 1);
    }
}
