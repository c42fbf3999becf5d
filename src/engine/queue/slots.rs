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
    released: Vec<Option<u64>>,
    looks: u64,
}

/// How one of the locks stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Slot {
    #[default]
    Unknown,
    /// It was released, or nobody had it at the last look.
    Free,
    /// Somebody has it, with this value under the key, and until then, as far as either is known.
    Taken { value: Option<OwnerToken>, until: Option<Instant> },
}

impl Slots {
    pub(crate) fn new(keys: &[Arc<Key>]) -> Arc<Self> {
        let slots = vec![Slot::Unknown; keys.len()];
        let released = vec![None; keys.len()];
        let state = Mutex::new(SlotTable { slots, released, looks: 0 });
        Arc::new(Self { names: keys.iter().map(|key| key.name.clone()).collect(), state })
    }

    pub(super) fn names(&self) -> &[Arc<str>] {
        &self.names
    }

    /// Notes that the lock with this fencing token was released. Returns whether that is new.
    pub(super) fn release(&self, name: &str, token: u64) -> bool {
        let place = self.place(name);
        place.is_some_and(|place| lock(&self.state).released[place].replace(token) != Some(token))
    }

    /// Notes that a lock may be had.
    pub(super) fn free(&self, name: &str) {
        self.place(name).into_iter().for_each(|place| self.set(place, Slot::Free));
    }

    fn place(&self, name: &str) -> Option<usize> {
        self.names.binary_search_by(|other| (**other).cmp(name)).ok()
    }

    pub(crate) fn set(&self, place: usize, slot: Slot) {
        lock(&self.state).slots[place] = slot;
    }

    /// The places of those that stand so.
    pub(crate) fn find(&self, is_so: impl Fn(&Slot) -> bool) -> Vec<usize> {
        let state = lock(&self.state);
        let found = state.slots.iter().enumerate().filter(|(_, slot)| is_so(slot));
        found.map(|(place, _)| place).collect()
    }

    /// Notes what lies under a key. Returns whether it is known to lie there until after that time.
    pub(crate) fn note_value(&self, place: usize, found: OwnerToken, after: Instant) -> bool {
        let slot = &mut lock(&self.state).slots[place];
        if let Slot::Taken { value: Some(value), until: Some(until) } = slot
            && *value == found
            && *until > after
        {
            return true;
        }
        *slot = Slot::Taken { value: Some(found), until: None };
        false
    }

    /// Notes when a lock that is taken ends. `None`: nobody knows.
    pub(crate) fn note_end(&self, place: usize, end: Option<Instant>) {
        if let Slot::Taken { until, .. } = &mut lock(&self.state).slots[place] {
            *until = end;
        }
    }

    /// The taken lock that ends first: its place, what lies under its key, and when it ends.
    pub(crate) fn soonest(&self) -> Option<(usize, Option<OwnerToken>, Option<Instant>)> {
        let state = lock(&self.state);
        let taken = state.slots.iter().enumerate().filter_map(|(place, slot)| match slot {
            Slot::Taken { value, until } => Some((place, value, *until)),
            Slot::Unknown | Slot::Free => None,
        });
        let soonest = taken.min_by_key(|(_, _, until)| (until.is_none(), *until));
        soonest.map(|(place, value, until)| (place, value.clone(), until))
    }

    /// How many looks there were so far.
    pub(crate) fn looks(&self) -> u64 {
        lock(&self.state).looks
    }

    /// Begins another look. What was free at the last may have been taken since.
    pub(crate) fn look(&self) {
        let mut state = lock(&self.state);
        state.looks += 1;
        for slot in state.slots.iter_mut().filter(|slot| **slot == Slot::Free) {
            *slot = Slot::Unknown;
        }
    }
}
