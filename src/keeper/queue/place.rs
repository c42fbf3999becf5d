//! A place in a queue.

use std::{collections::hash_map::Entry, future::poll_fn, sync::Arc, task::Poll};

use tokio::time::Instant;

use super::{
    Queues, WaitQueue,
    signals::{Event, LocalHolder, Signal, Signals},
    slots::Slots,
};
use crate::rt::lock;

/// A place in a queue. Dropping it leaves the queue, and the next moves up.
#[derive(Debug)]
pub(crate) struct Place {
    pub(super) queues: Arc<Queues>,
    /// Its name.
    pub(super) queue: Arc<str>,
    pub(super) waiter: u64,
    pub(super) has_left: bool,
    /// Whether nobody was waiting for a turn before.
    pub(crate) is_first: bool,
    /// What had been heard when the place was taken.
    pub(crate) arrival: Signals,
}

impl Place {
    /// Waits for something to happen, or for an outage to begin or end since that time. Nothing more happens once
    /// the manager is closed.
    ///
    /// No wake-up is lost: the waiter looks and leaves its waker under the mutex under which things happen.
    pub(crate) fn wait(&self, event: Event, outage: Option<Instant>) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let mut state = lock(&self.queues.state);
            let began = state.outage_of(&self.queue).map(|outage| outage.began);
            if state.has_happened(event, self) || began != outage {
                return Poll::Ready(());
            }
            if let Some(queue) = state.queues.get_mut(&*self.queue)
                && let Some(position) = queue.position(self.waiter)
            {
                queue.waiters[position].waker = Some(cx.waker().clone());
            }
            Poll::Pending
        })
    }

    /// Whether that has happened, or the manager is closed.
    pub(crate) fn has_happened(&self, event: Event) -> bool {
        lock(&self.queues.state).has_happened(event, self)
    }

    /// When the outage began that lasts, if there is one.
    pub(crate) fn outage_began(&self) -> Option<Instant> {
        lock(&self.queues.state).outage_of(&self.queue).map(|outage| outage.began)
    }

    /// What was heard so far. A waiter that asks before an attempt misses nothing after it.
    pub(crate) fn news(&self) -> Signals {
        self.read(|queue| queue.news).unwrap_or_default()
    }

    /// Tells the next in the queue that the lock was taken, so that it need not ask at once.
    pub(crate) fn leave_to(mut self, holder: LocalHolder) {
        self.leave(Some(holder));
    }

    /// What the one before in this queue left behind, if it took the lock and nothing was heard since.
    pub(crate) fn holder(&self) -> Option<LocalHolder> {
        self.read(|queue| {
            queue.holder.filter(|holder| !queue.news.has_any(&[Signal::Release], holder.seen))
        })?
    }

    /// What is known of the locks of the group, if it waits for one.
    pub(crate) fn slots(&self) -> Option<Arc<Slots>> {
        self.read(|queue| queue.slots.clone()).flatten()
    }

    /// Steps aside, so that the next has its turn, or back to where it stood.
    pub(crate) fn step(&self, aside: bool) {
        if let Some(queue) = lock(&self.queues.state).queues.get_mut(&*self.queue)
            && let Some(position) = queue.position(self.waiter)
        {
            queue.waiters[position].is_aside = aside;
            if aside {
                queue.wake_head();
            }
        }
    }

    fn read<T>(&self, read: impl FnOnce(&WaitQueue) -> T) -> Option<T> {
        lock(&self.queues.state).queues.get(&*self.queue).map(read)
    }

    fn leave(&mut self, holder: Option<LocalHolder>) {
        self.has_left = true;
        let mut state = lock(&self.queues.state);
        let Entry::Occupied(mut entry) = state.queues.entry(self.queue.clone()) else { return };
        let queue = entry.get_mut();
        if queue.waiters.len() == 1 {
            if let Some(slots) = entry.remove().slots {
                state.dissolve(&self.queue, &slots);
            }
            return;
        }
        let was_head = queue.is_head(self.waiter);
        // A lock that was taken out of turn may be long over when the next moves up.
        queue.holder = holder.filter(|_| was_head).or(queue.holder);
        let left = queue.position(self.waiter).and_then(|position| queue.waiters.remove(position));
        // A waiter that is dropped while it stands aside gives back what the next may have seen as taken.
        if left.is_some_and(|left| left.is_aside) {
            queue.signal(Signal::Notice);
        } else if was_head {
            queue.wake_head();
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if !self.has_left {
            self.leave(None);
        }
    }
}
