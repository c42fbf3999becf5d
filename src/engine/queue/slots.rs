//! The cached state of a group of locks, shared by the `lock_any` or semaphore waiters in one queue.
//!
//! A *slot* is one lock of the group, identified by its index; it is unrelated to Redis Cluster hash slots. A *scan*
//! reads the state of many of the locks from the nodes.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::time::Instant;

use super::recent::{NoticeAge, RecentReleases, Source};
use crate::{
    rt::lock,
    types::{key::Key, token::OwnerToken},
};

/// The last known state of each lock in a group, in key order.
///
/// The cache can be stale, because acquires by other processes are not announced. It is only used to choose which lock
/// to try first: a request is never refused without querying the nodes.
#[derive(Debug)]
pub(crate) struct Slots {
    /// The names of the locks, sorted. A name's position is its slot index.
    names: Box<[Arc<str>]>,
    state: Mutex<SlotTable>,
}

#[derive(Debug)]
struct SlotTable {
    slots: Vec<Slot>,
    /// One entry for each lock.
    recent_releases: Vec<RecentReleases>,
    /// For each lock, when a notice or a scan last showed that it had changed hands.
    changed_at: Vec<Option<Instant>>,
    scan_count: u64,
    last_scan_at: Option<Instant>,
}

/// The last known state of one lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Slot {
    #[default]
    Unknown,
    /// The lock was released, or was free at the last scan.
    Free,
    /// The lock is held. The value of its key and its expiry are set if known.
    Taken { value: Option<OwnerToken>, expires_at: Option<Instant> },
}

impl Slots {
    pub(crate) fn new(keys: &[Arc<Key>]) -> Arc<Self> {
        let slots = vec![Slot::Unknown; keys.len()];
        let recent_releases = vec![RecentReleases::default(); keys.len()];
        let changed_at = vec![None; keys.len()];
        let state = Mutex::new(SlotTable {
            slots,
            recent_releases,
            changed_at,
            scan_count: 0,
            last_scan_at: None,
        });
        Arc::new(Self { names: keys.iter().map(|key| key.name.clone()).collect(), state })
    }

    pub(super) fn names(&self) -> &[Arc<str>] {
        &self.names
    }

    /// Records a release notice for the lock `name`.
    pub(super) fn record_release(&self, name: &str, release_id: u64, source: Source) -> NoticeAge {
        let record =
            |index: usize| lock(&self.state).recent_releases[index].record(release_id, source);
        self.index(name).map_or(NoticeAge::Stale, record)
    }

    pub(super) fn mark_free(&self, name: &str) {
        let Some(index) = self.index(name) else { return };
        let mut state = lock(&self.state);
        state.slots[index] = Slot::Free;
        state.changed_at[index] = Some(Instant::now());
    }

    pub(crate) fn is(&self, index: usize, slot: &Slot) -> bool {
        lock(&self.state).slots[index] == *slot
    }

    /// The indices of the taken locks, each with the time at which it was last seen to change hands.
    pub(crate) fn taken_with_last_change(&self) -> Vec<(usize, Option<Instant>)> {
        let state = lock(&self.state);
        let is_taken = |index: &usize| matches!(state.slots[*index], Slot::Taken { .. });
        (0..state.slots.len())
            .filter(is_taken)
            .map(|index| (index, state.changed_at[index]))
            .collect()
    }

    pub(crate) fn index(&self, name: &str) -> Option<usize> {
        self.names.binary_search_by(|other| (**other).cmp(name)).ok()
    }

    pub(crate) fn set(&self, index: usize, slot: Slot) {
        lock(&self.state).slots[index] = slot;
    }

    /// The indices of the slots that match `predicate`.
    pub(crate) fn find(&self, predicate: impl Fn(&Slot) -> bool) -> Vec<usize> {
        let state = lock(&self.state);
        let found = state.slots.iter().enumerate().filter(|(_, slot)| predicate(slot));
        found.map(|(index, _)| index).collect()
    }

    /// Records that a scan found the lock held, with the key value `found`. Returns whether the cache already has that
    /// value with an expiry later than `min_expiry`. If not, the cached expiry is cleared and the caller must fetch the
    /// TTL.
    pub(crate) fn record_value(
        &self,
        index: usize,
        found: OwnerToken,
        min_expiry: Instant,
    ) -> bool {
        let SlotTable { slots, changed_at, .. } = &mut *lock(&self.state);
        if let Slot::Taken { value: Some(value), expires_at } = &slots[index] {
            if *value != found {
                changed_at[index] = Some(Instant::now());
            } else if *expires_at > Some(min_expiry) {
                return true;
            }
        }
        slots[index] = Slot::Taken { value: Some(found), expires_at: None };
        false
    }

    /// Records when a taken lock expires, or `None` if that is unknown.
    pub(crate) fn record_expiry(&self, index: usize, expiry: Option<Instant>) {
        if let Slot::Taken { expires_at, .. } = &mut lock(&self.state).slots[index] {
            *expires_at = expiry;
        }
    }

    /// The index, value and expiry of the taken lock that expires first. Unknown expiries sort last.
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

    /// The number of scans started so far.
    pub(crate) fn scan_count(&self) -> u64 {
        lock(&self.state).scan_count
    }

    pub(crate) fn last_scan_age(&self) -> Option<Duration> {
        lock(&self.state).last_scan_at.map(|started| started.elapsed())
    }

    /// Starts a scan. Free slots become unknown, because they may have been taken since they were cached.
    pub(crate) fn begin_scan(&self) {
        let mut state = lock(&self.state);
        state.scan_count += 1;
        state.last_scan_at = Some(Instant::now());
        for slot in state.slots.iter_mut().filter(|slot| **slot == Slot::Free) {
            *slot = Slot::Unknown;
        }
    }
}
