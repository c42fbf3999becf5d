//! Slots: what those who wait for any of the same locks know of them together.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::{
    rt::lock,
    types::{key::Key, token::OwnerToken},
};

/// The locks of a group, in its order.
///
/// What is known of them is hearsay, since other processes take locks without telling. So it says which to try first, and
/// never that there is none.
#[derive(Debug)]
pub(crate) struct Slots {
    names: Box<[Arc<str>]>,
    state: Mutex<SlotTable>,
}

#[derive(Debug)]
struct SlotTable {
    slots: Vec<Slot>,
    /// The fencing token under which each was released last.
    last_released: Vec<Option<u64>>,
    scan_count: u64,
}

/// How one of the locks stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Slot {
    #[default]
    Unknown,
    /// It was released, or nobody had it at the last look.
    Free,
    /// Somebody has it, with this value under the key, and until then, as far as either is known.
    Taken { value: Option<OwnerToken>, expires_at: Option<Instant> },
}

impl Slots {
    pub(crate) fn new(keys: &[Arc<Key>]) -> Arc<Self> {
        let slots = vec![Slot::Unknown; keys.len()];
        let last_released = vec![None; keys.len()];
        let state = Mutex::new(SlotTable { slots, last_released, scan_count: 0 });
        Arc::new(Self { names: keys.iter().map(|key| key.name.clone()).collect(), state })
    }

    pub(super) fn names(&self) -> &[Arc<str>] {
        &self.names
    }

    /// Notes that the lock with this fencing token was released. Returns whether that is new.
    pub(super) fn record_release(&self, name: &str, token: u64) -> bool {
        let index = self.index(name);
        index.is_some_and(|index| {
            lock(&self.state).last_released[index].replace(token) != Some(token)
        })
    }

    /// Notes that a lock may be had.
    pub(super) fn mark_free(&self, name: &str) {
        self.index(name).into_iter().for_each(|index| self.set(index, Slot::Free));
    }

    fn index(&self, name: &str) -> Option<usize> {
        self.names.binary_search_by(|other| (**other).cmp(name)).ok()
    }

    pub(crate) fn set(&self, index: usize, slot: Slot) {
        lock(&self.state).slots[index] = slot;
    }

    /// The places of those that stand so.
    pub(crate) fn find(&self, predicate: impl Fn(&Slot) -> bool) -> Vec<usize> {
        let state = lock(&self.state);
        let found = state.slots.iter().enumerate().filter(|(_, slot)| predicate(slot));
        found.map(|(index, _)| index).collect()
    }

    /// Notes what lies under a key. Returns whether it is known to lie there until after that time.
    pub(crate) fn record_value(&self, index: usize, found: OwnerToken, after: Instant) -> bool {
        let slot = &mut lock(&self.state).slots[index];
        if let Slot::Taken { value: Some(value), expires_at: Some(expires_at) } = slot
            && *value == found
            && *expires_at > after
        {
            return true;
        }
        *slot = Slot::Taken { value: Some(found), expires_at: None };
        false
    }

    /// Notes when a lock that is taken ends. `None`: nobody knows.
    pub(crate) fn record_expiry(&self, index: usize, expiry: Option<Instant>) {
        if let Slot::Taken { expires_at, .. } = &mut lock(&self.state).slots[index] {
            *expires_at = expiry;
        }
    }

    /// The taken lock that ends first: its place, what lies under its key, and when it ends.
    pub(crate) fn earliest_expiry(&self) -> Option<(usize, Option<OwnerToken>, Option<Instant>)> {
        let state = lock(&self.state);
        let taken = state.slots.iter().enumerate().filter_map(|(index, slot)| match slot {
            Slot::Taken { value, expires_at } => Some((index, value, *expires_at)),
            Slot::Unknown | Slot::Free => None,
        });
        let earliest_expiry =
            taken.min_by_key(|(_, _, expires_at)| (expires_at.is_none(), *expires_at));
        earliest_expiry.map(|(index, value, expires_at)| (index, value.clone(), expires_at))
    }

    /// How many looks there were so far.
    pub(crate) fn scan_count(&self) -> u64 {
        lock(&self.state).scan_count
    }

    /// Begins another look. What was free at the last may have been taken since.
    pub(crate) fn begin_scan(&self) {
        let mut state = lock(&self.state);
        state.scan_count += 1;
        for slot in state.slots.iter_mut().filter(|slot| **slot == Slot::Free) {
            *slot = Slot::Unknown;
        }
    }
}
