//! Queues: this process' waiters for a key stand in a queue, and only its head asks the nodes.
//!
//! A place in a queue.
//!
//! Signals: the reasons to look at a key again, and how often each was heard.

pub(crate) mod observers;
pub(crate) mod slots;

use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    future::poll_fn,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
    task::{Poll, Waker},
};

use tokio::time::Instant;

use self::{observers::Observers, slots::Slots};
use super::outage::{Outage, QuorumHealth};
use crate::{
    rt::lock,
    types::key::{Key, MAX_KEY_LEN},
};

/// The queues of a manager, one for each key that somebody waits for, and for each group of keys of which any will do.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    state: Mutex<QueueTable>,
}

#[derive(Debug, Default)]
struct QueueTable {
    queues: HashMap<Arc<str>, WaitQueue>,
    /// The names of the groups' queues, by each key of the group.
    groups: HashMap<Arc<str>, Vec<Arc<str>>>,
    observers: Observers,
    closed: bool,
    /// There since the last round, for whatever key, that a majority answered.
    outage: Option<Box<Outage>>,
}

#[derive(Debug, Default)]
struct WaitQueue {
    /// Who waits, in the order of arrival.
    waiters: VecDeque<Waiter>,
    next_waiter_id: u64,
    signal_counts: SignalCounts,
    /// The fencing token of the lock that was released last.
    last_released: Option<u64>,
    /// The locks of a group.
    slots: Option<Arc<Slots>>,
    /// Somebody of this queue holds the lock.
    holder: Option<LocalHolder>,
    /// The same as the manager's, but only rounds for this key end it: a cluster may be without some of its keys.
    outage: Option<Box<Outage>>,
}

/// A waiter's number, and what wakes it.
#[derive(Debug)]
struct Waiter {
    id: u64,
    /// There once it has had to wait, until it is woken.
    waker: Option<Waker>,
    /// It tries to take one of several locks, while the next tries another.
    is_yielded: bool,
}

impl Queues {
    /// Takes a place at the end of the queue of those who want the one key, or any of the several: see [`queue_name`].
    pub(crate) fn enqueue(self: &Arc<Self>, name: &Arc<str>, keys: &[Arc<Key>]) -> QueueGuard {
        let mut state = lock(&self.state);
        let queue = state.get_or_create(name, keys);
        let waiter_id = queue.next_waiter_id;
        let initial_counts = queue.signal_counts;
        let is_first = queue.head().is_none();
        queue.next_waiter_id += 1;
        queue.waiters.push_back(Waiter { id: waiter_id, waker: None, is_yielded: false });
        drop(state);
        QueueGuard {
            queues: self.clone(),
            queue: name.clone(),
            waiter_id,
            is_first,
            initial_counts,
            has_left: false,
        }
    }

    /// Notes that the lock with this fencing token was released, and wakes the head of the queue: for the first
    /// who tells it, and once more `at_first`, for the node that the head will ask first.
    pub(crate) fn on_released(&self, key: &str, token: u64, is_from_probe_node: impl Fn() -> bool) {
        let mut state = lock(&self.state);
        state.observers.notify(key, Some(token));
        state.for_each_queue(key, |queue| {
            let is_new = match &queue.slots {
                Some(slots) => slots.record_release(key, token),
                None => queue.last_released.replace(token) != Some(token),
            };
            if is_new {
                queue.signal_counts.record(Signal::Release);
            } else if !is_from_probe_node() {
                return;
            }
            queue.slots.iter().for_each(|slots| slots.mark_free(key));
            queue.signal(Signal::MaybeFree);
        });
    }

    /// Has the head of the queue look once more: something may have been missed.
    pub(crate) fn resync(&self, key: &str) {
        let mut state = lock(&self.state);
        state.observers.notify(key, None);
        state.for_each_queue(key, |queue| queue.signal(Signal::Resync));
    }

    /// Has the heads of all queues look that wait for a node to come back.
    pub(crate) fn on_reconnected(&self) {
        for queue in lock(&self.state).sorted_queues() {
            queue.signal(Signal::Reconnected);
        }
    }

    /// Notes what a round for `key` that began then says of the nodes.
    pub(crate) fn record_health(&self, key: &Key, started: Instant, health: &QuorumHealth) {
        match health {
            QuorumHealth::Available => lock(&self.state).clear_outage(&key.name),
            QuorumHealth::Outage(summary) => {
                lock(&self.state)
                    .record_outage(&key.name, Outage { started, summary: (**summary).clone() });
            }
            QuorumHealth::PermanentFailure | QuorumHealth::Unknown => {}
        }
    }

    /// The outage that lasts, if somebody in this queue has met it.
    pub(crate) fn outage(&self, queue: &str) -> Option<Outage> {
        lock(&self.state).outage_for(queue).cloned()
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).queues.is_empty()
    }

    /// Sends everybody away: nothing is to be had here any more.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        state.sorted_queues().into_iter().for_each(WaitQueue::wake_all);
        state.observers.notify_all();
    }
}

impl QueueTable {
    /// In the order of the keys, so that what follows can be repeated.
    fn sorted_queues(&mut self) -> Vec<&mut WaitQueue> {
        let mut queues: Vec<_> = self.queues.iter_mut().collect();
        queues.sort_unstable_by_key(|(key, _)| *key);
        queues.into_iter().map(|(_, queue)| queue).collect()
    }

    /// The queue of this name, and that of its group if it is a new one.
    fn get_or_create(&mut self, name: &Arc<str>, keys: &[Arc<Key>]) -> &mut WaitQueue {
        let Self { queues, groups, .. } = self;
        queues.entry(name.clone()).or_insert_with(|| {
            let group = if keys.len() > 1 { keys } else { &[] };
            for key in group {
                groups.entry(key.name.clone()).or_default().push(name.clone());
            }
            let slots = Some(group).filter(|group| !group.is_empty()).map(Slots::new);
            WaitQueue { slots, ..WaitQueue::default() }
        })
    }

    /// Forgets the keys of a group in whose queue nobody stands.
    fn remove_group(&mut self, name: &Arc<str>, slots: &Slots) {
        for key in slots.names() {
            if let Entry::Occupied(mut groups) = self.groups.entry(key.clone()) {
                groups.get_mut().retain(|group| group != name);
                if groups.get().is_empty() {
                    groups.remove();
                }
            }
        }
    }

    /// Goes through the queues of those who want this key, alone or as one of a group.
    fn for_each_queue(&mut self, key: &str, mut visit: impl FnMut(&mut WaitQueue)) {
        let Self { queues, groups, .. } = self;
        queues.get_mut(key).into_iter().for_each(&mut visit);
        for group in groups.get(key).into_iter().flatten() {
            queues.get_mut(group).into_iter().for_each(&mut visit);
        }
    }

    fn clear_outage(&mut self, key: &str) {
        self.outage = None;
        self.for_each_queue(key, |queue| queue.outage = None);
    }

    /// Notes a round that no majority answered. Those who wait for the key learn of the first.
    fn record_outage(&mut self, key: &str, outage: Outage) {
        let is_first = update_outage(&mut self.outage, outage.clone());
        let mut is_first_for_key = false;
        self.for_each_queue(key, |queue| {
            if update_outage(&mut queue.outage, outage.clone()) {
                is_first_for_key = true;
                queue.wake_all();
            }
        });
        if is_first && is_first_for_key {
            // The others look whether it is theirs too. If this key alone is out, they do so once.
            for queue in self.sorted_queues() {
                queue.signal(Signal::Resync);
            }
        }
    }

    /// The outage that somebody of this queue has met. It may have begun before, with rounds for other keys; but those alone
    /// are no reason to give up: the nodes may have been back at once, with nobody to notice.
    fn outage_for(&self, queue: &str) -> Option<&Outage> {
        // Without a queue, only the manager's outage is known.
        let Some(queue) = self.queues.get(queue) else { return self.outage.as_deref() };
        let local = queue.outage.as_deref()?;
        self.outage.as_deref().into_iter().chain([local]).min_by_key(|outage| outage.started)
    }

    fn is_ready(&self, event: Event, queue_guard: &QueueGuard) -> bool {
        let Some(queue) = self.queues.get(&*queue_guard.queue).filter(|_| !self.closed) else {
            return true;
        };
        match event {
            Event::Turn => queue.is_head(queue_guard.waiter_id),
            Event::Signal { seen, wake_on } => queue.signal_counts.has_new(wake_on, seen),
        }
    }
}

/// The name of the queue for the one key, or for any of the several. That of a group is longer than any key.
pub(crate) fn queue_name(keys: &[Arc<Key>]) -> Arc<str> {
    if let [key] = keys {
        return key.name.clone();
    }
    let mut hasher = DefaultHasher::new();
    keys.iter().for_each(|key| key.name.hash(&mut hasher));
    format!("any of {:x} {:>width$}", hasher.finish(), keys.len(), width = MAX_KEY_LEN).into()
}

/// Notes that an outage lasts. Returns whether it is new; else it goes on as it began.
fn update_outage(current: &mut Option<Box<Outage>>, latest: Outage) -> bool {
    match current {
        Some(current) => {
            current.summary = latest.summary;
            false
        }
        None => {
            *current = Some(latest.into());
            true
        }
    }
}

impl Waiter {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl WaitQueue {
    /// Gives the head a reason to look.
    fn signal(&mut self, signal: Signal) {
        self.signal_counts.record(signal);
        self.wake_head();
    }

    fn wake_all(&mut self) {
        self.waiters.iter_mut().for_each(Waiter::wake);
    }

    fn wake_head(&mut self) {
        if let Some(head) = self.waiters.iter_mut().find(|waiter| !waiter.is_yielded) {
            head.wake();
        }
    }

    /// The first of those who wait for their turn.
    fn head(&self) -> Option<&Waiter> {
        self.waiters.iter().find(|waiter| !waiter.is_yielded)
    }

    fn is_head(&self, waiter_id: u64) -> bool {
        self.head().is_some_and(|head| head.id == waiter_id)
    }

    fn position(&self, waiter: u64) -> Option<usize> {
        self.waiters.binary_search_by_key(&waiter, |waiter| waiter.id).ok()
    }
}

/// A place in a queue. Dropping it leaves the queue, and the next moves up.
#[derive(Debug)]
pub(crate) struct QueueGuard {
    queues: Arc<Queues>,
    /// Its name.
    queue: Arc<str>,
    waiter_id: u64,
    has_left: bool,
    /// Whether nobody was waiting for a turn before.
    pub(crate) is_first: bool,
    /// What had been heard when the place was taken.
    pub(crate) initial_counts: SignalCounts,
}

impl QueueGuard {
    /// Waits for something to happen, or for an outage to begin or end since that time. Nothing more happens once
    /// the manager is closed.
    ///
    /// No wake-up is lost: the waiter looks and leaves its waker under the mutex under which things happen.
    pub(crate) fn wait(&self, event: Event, outage: Option<Instant>) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let mut state = lock(&self.queues.state);
            let started = state.outage_for(&self.queue).map(|outage| outage.started);
            if state.is_ready(event, self) || started != outage {
                return Poll::Ready(());
            }
            if let Some(queue) = state.queues.get_mut(&*self.queue)
                && let Some(position) = queue.position(self.waiter_id)
            {
                queue.waiters[position].waker = Some(cx.waker().clone());
            }
            Poll::Pending
        })
    }

    /// Whether that has happened, or the manager is closed.
    pub(crate) fn is_ready(&self, event: Event) -> bool {
        lock(&self.queues.state).is_ready(event, self)
    }

    /// When the outage began that lasts, if there is one.
    pub(crate) fn outage_since(&self) -> Option<Instant> {
        lock(&self.queues.state).outage_for(&self.queue).map(|outage| outage.started)
    }

    /// What was heard so far. A waiter that asks before an attempt misses nothing after it.
    pub(crate) fn signal_counts(&self) -> SignalCounts {
        self.read(|queue| queue.signal_counts).unwrap_or_default()
    }

    /// Tells the next in the queue that the lock was taken, so that it need not ask at once.
    pub(crate) fn leave_as_holder(mut self, holder: LocalHolder) {
        self.leave(Some(holder));
    }

    /// What the one before in this queue left behind, if it took the lock and nothing was heard since.
    pub(crate) fn holder(&self) -> Option<LocalHolder> {
        self.read(|queue| {
            queue
                .holder
                .filter(|holder| !queue.signal_counts.has_new(&[Signal::Release], holder.seen))
        })?
    }

    /// What is known of the locks of the group, if it waits for one.
    pub(crate) fn slots(&self) -> Option<Arc<Slots>> {
        self.read(|queue| queue.slots.clone()).flatten()
    }

    /// Steps aside, so that the next has its turn, or back to where it stood.
    pub(crate) fn set_yielded(&self, yielded: bool) {
        if let Some(queue) = lock(&self.queues.state).queues.get_mut(&*self.queue)
            && let Some(position) = queue.position(self.waiter_id)
        {
            queue.waiters[position].is_yielded = yielded;
            if yielded {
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
                state.remove_group(&self.queue, &slots);
            }
            return;
        }
        let was_head = queue.is_head(self.waiter_id);
        // A lock that was taken out of turn may be long over when the next moves up.
        queue.holder = holder.filter(|_| was_head).or(queue.holder);
        let removed =
            queue.position(self.waiter_id).and_then(|position| queue.waiters.remove(position));
        // A waiter that is dropped while it stands aside gives back what the next may have seen as taken.
        if removed.is_some_and(|removed| removed.is_yielded) {
            queue.signal(Signal::MaybeFree);
        } else if was_head {
            queue.wake_head();
        }
    }
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        if !self.has_left {
            self.leave(None);
        }
    }
}

/// A reason for a waiter to look again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    /// A lock was released. Each release counts once, however many nodes tell of it.
    Release,
    /// The key may be free now: a release is new, or has reached the node that is asked first.
    MaybeFree,
    /// A notice may have been missed.
    Resync,
    /// A node that had failed has a connection again. It stands last, and so tells [`SignalCounts`] how many there are.
    Reconnected,
}

/// How often each reason was heard. A waiter copies this before it asks the nodes, and so can tell what it has missed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SignalCounts([u64; Signal::Reconnected as usize + 1]);

impl SignalCounts {
    const fn record(&mut self, signal: Signal) {
        self.0[signal as usize] += 1;
    }

    /// Whether one of these reasons was heard since `seen` was copied.
    pub(crate) fn has_new(self, signals: &[Signal], seen: Self) -> bool {
        signals.iter().any(|&signal| self.0[signal as usize] > seen.0[signal as usize])
    }

    /// Takes one reason as seen, as far as `later` has heard it.
    pub(crate) const fn mark_seen(mut self, signal: Signal, current: Self) -> Self {
        self.0[signal as usize] = current.0[signal as usize];
        self
    }
}

/// What a waiter waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// To be the head of the queue.
    Turn,
    /// One of these reasons, beyond what it has seen.
    Signal { seen: SignalCounts, wake_on: &'static [Signal] },
}

/// What is known of the lock's holder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalHolder {
    /// When its lock ends at the latest, if nobody extends it.
    pub(crate) max_expiry: Instant,
    /// What had been heard when it took the lock.
    pub(crate) seen: SignalCounts,
}

#[cfg(test)]
mod tests;
