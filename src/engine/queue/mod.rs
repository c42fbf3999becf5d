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
use super::outage::{Health, Outage};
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
    next_waiter: u64,
    news: Signals,
    /// The fencing token of the lock that was released last.
    released: Option<u64>,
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
    number: u64,
    /// There once it has had to wait, until it is woken.
    waker: Option<Waker>,
    /// It tries to take one of several locks, while the next tries another.
    is_aside: bool,
}

impl Queues {
    /// Takes a place at the end of the queue of those who want the one key, or any of the several: see [`queue_name`].
    pub(crate) fn stand(self: &Arc<Self>, name: &Arc<str>, keys: &[Arc<Key>]) -> Place {
        let mut state = lock(&self.state);
        let queue = state.join(name, keys);
        let waiter = queue.next_waiter;
        let arrival = queue.news;
        let is_first = queue.head().is_none();
        queue.next_waiter += 1;
        queue.waiters.push_back(Waiter { number: waiter, waker: None, is_aside: false });
        drop(state);
        Place {
            queues: self.clone(),
            queue: name.clone(),
            waiter,
            is_first,
            arrival,
            has_left: false,
        }
    }

    /// Notes that the lock with this fencing token was released, and wakes the head of the queue: for the first
    /// who tells it, and once more `at_first`, for the node that the head will ask first.
    pub(crate) fn released(&self, key: &str, token: u64, at_first: impl Fn() -> bool) {
        let mut state = lock(&self.state);
        state.observers.tell(key, Some(token));
        state.each_about(key, |queue| {
            let is_new = match &queue.slots {
                Some(slots) => slots.release(key, token),
                None => queue.released.replace(token) != Some(token),
            };
            if is_new {
                queue.news.note(Signal::Release);
            } else if !at_first() {
                return;
            }
            queue.slots.iter().for_each(|slots| slots.free(key));
            queue.signal(Signal::Notice);
        });
    }

    /// Has the head of the queue look once more: something may have been missed.
    pub(crate) fn doubt(&self, key: &str) {
        let mut state = lock(&self.state);
        state.observers.tell(key, None);
        state.each_about(key, |queue| queue.signal(Signal::Doubt));
    }

    /// Has the heads of all queues look that wait for a node to come back.
    pub(crate) fn recovered(&self) {
        for queue in lock(&self.state).in_order() {
            queue.signal(Signal::Recovery);
        }
    }

    /// Notes what a round for `key` that began then says of the nodes.
    pub(crate) fn note(&self, key: &Key, began: Instant, health: &Health) {
        match health {
            Health::Answering => lock(&self.state).mended(&key.name),
            Health::Out(shortage) => {
                lock(&self.state)
                    .failed(&key.name, Outage { began, shortage: (**shortage).clone() });
            }
            Health::Unfit | Health::Unknown => {}
        }
    }

    /// The outage that lasts, if somebody in this queue has met it.
    pub(crate) fn outage(&self, queue: &str) -> Option<Outage> {
        lock(&self.state).outage_of(queue).cloned()
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).queues.is_empty()
    }

    /// Sends everybody away: nothing is to be had here any more.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        state.in_order().into_iter().for_each(WaitQueue::wake_all);
        state.observers.tell_all();
    }
}

impl QueueTable {
    /// In the order of the keys, so that what follows can be repeated.
    fn in_order(&mut self) -> Vec<&mut WaitQueue> {
        let mut queues: Vec<_> = self.queues.iter_mut().collect();
        queues.sort_unstable_by_key(|(key, _)| *key);
        queues.into_iter().map(|(_, queue)| queue).collect()
    }

    /// The queue of this name, and that of its group if it is a new one.
    fn join(&mut self, name: &Arc<str>, keys: &[Arc<Key>]) -> &mut WaitQueue {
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
    fn dissolve(&mut self, name: &Arc<str>, slots: &Slots) {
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
    fn each_about(&mut self, key: &str, mut each: impl FnMut(&mut WaitQueue)) {
        let Self { queues, groups, .. } = self;
        queues.get_mut(key).into_iter().for_each(&mut each);
        for group in groups.get(key).into_iter().flatten() {
            queues.get_mut(group).into_iter().for_each(&mut each);
        }
    }

    fn mended(&mut self, key: &str) {
        self.outage = None;
        self.each_about(key, |queue| queue.outage = None);
    }

    /// Notes a round that no majority answered. Those who wait for the key learn of the first.
    fn failed(&mut self, key: &str, outage: Outage) {
        let is_first = last_longer(&mut self.outage, outage.clone());
        let mut is_first_here = false;
        self.each_about(key, |queue| {
            if last_longer(&mut queue.outage, outage.clone()) {
                is_first_here = true;
                queue.wake_all();
            }
        });
        if is_first && is_first_here {
            // The others look whether it is theirs too. If this key alone is out, they do so once.
            for queue in self.in_order() {
                queue.signal(Signal::Doubt);
            }
        }
    }

    /// The outage that somebody of this queue has met. It may have begun before, with rounds for other keys; but those alone
    /// are no reason to give up: the nodes may have been back at once, with nobody to notice.
    fn outage_of(&self, queue: &str) -> Option<&Outage> {
        // Without a queue, only the manager's outage is known.
        let Some(queue) = self.queues.get(queue) else { return self.outage.as_deref() };
        let met = queue.outage.as_deref()?;
        self.outage.as_deref().into_iter().chain([met]).min_by_key(|outage| outage.began)
    }

    fn has_happened(&self, event: Event, place: &Place) -> bool {
        let Some(queue) = self.queues.get(&*place.queue).filter(|_| !self.closed) else {
            return true;
        };
        match event {
            Event::Turn => queue.is_head(place.waiter),
            Event::Signals { seen, wake_on } => queue.news.has_any(wake_on, seen),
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
fn last_longer(known: &mut Option<Box<Outage>>, latest: Outage) -> bool {
    match known {
        Some(known) => {
            known.shortage = latest.shortage;
            false
        }
        None => {
            *known = Some(latest.into());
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
    fn signal(&mut self, reason: Signal) {
        self.news.note(reason);
        self.wake_head();
    }

    fn wake_all(&mut self) {
        self.waiters.iter_mut().for_each(Waiter::wake);
    }

    fn wake_head(&mut self) {
        if let Some(head) = self.waiters.iter_mut().find(|waiter| !waiter.is_aside) {
            head.wake();
        }
    }

    /// The first of those who wait for their turn.
    fn head(&self) -> Option<&Waiter> {
        self.waiters.iter().find(|waiter| !waiter.is_aside)
    }

    fn is_head(&self, waiter: u64) -> bool {
        self.head().is_some_and(|head| head.number == waiter)
    }

    fn position(&self, waiter: u64) -> Option<usize> {
        self.waiters.binary_search_by_key(&waiter, |waiter| waiter.number).ok()
    }
}

/// A place in a queue. Dropping it leaves the queue, and the next moves up.
#[derive(Debug)]
pub(crate) struct Place {
    queues: Arc<Queues>,
    /// Its name.
    queue: Arc<str>,
    waiter: u64,
    has_left: bool,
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

/// A reason for a waiter to look again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    /// A lock was released. Each release counts once, however many nodes tell of it.
    Release,
    /// The key may be free now: a release is new, or has reached the node that is asked first.
    Notice,
    /// A notice may have been missed.
    Doubt,
    /// A node that had failed has a connection again. It stands last, and so tells [`Signals`] how many there are.
    Recovery,
}

/// How often each reason was heard. A waiter copies this before it asks the nodes, and so can tell what it has missed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Signals([u64; Signal::Recovery as usize + 1]);

impl Signals {
    const fn note(&mut self, reason: Signal) {
        self.0[reason as usize] += 1;
    }

    /// Whether one of these reasons was heard since `seen` was copied.
    pub(crate) fn has_any(self, reasons: &[Signal], seen: Self) -> bool {
        reasons.iter().any(|&reason| self.0[reason as usize] > seen.0[reason as usize])
    }

    /// Takes one reason as seen, as far as `later` has heard it.
    pub(crate) const fn catch_up(mut self, reason: Signal, later: Self) -> Self {
        self.0[reason as usize] = later.0[reason as usize];
        self
    }
}

/// What a waiter waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// To be the head of the queue.
    Turn,
    /// One of these reasons, beyond what it has seen.
    Signals { seen: Signals, wake_on: &'static [Signal] },
}

/// What is known of the lock's holder.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalHolder {
    /// When its lock ends at the latest, if nobody extends it.
    pub(crate) until: Instant,
    /// What had been heard when it took the lock.
    pub(crate) seen: Signals,
}

#[cfg(test)]
mod tests;
