//! The safety checker. It tracks the holders of each key, and reports a violation if a writer's guard is valid together
//! with any other guard of the key, or if fencing tokens are out of order. A writer's token must exceed all earlier
//! ones, and a reader's must exceed those of earlier writers.
//!
//! A lost guard never becomes valid again. So if two existing guards are both valid when checked one after the other,
//! they were both valid at the time of the first check.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use redlatch::{FencingToken, LockGuard};
use tokio::time::Instant;

#[derive(Default)]
pub struct Checker {
    keys: Mutex<HashMap<String, KeyState>>,
    next_hold_id: AtomicU64,
    violations: AtomicU64,
    reader_overlaps: AtomicU64,
}

/// The latest holders and fencing tokens that workers have reported for a key.
#[derive(Default)]
struct KeyState {
    /// Either the latest writer, or all readers since that writer.
    holders: HashMap<HoldId, Holder>,
    /// Whether `holders` are readers.
    is_shared: bool,
    writer_token: Option<FencingToken>,
    /// The highest token of any writer or reader.
    highest_token: Option<FencingToken>,
}

/// Identifies one acquisition of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HoldId(u64);

enum Holder {
    Released,
    Guard(Arc<LockGuard>),
    /// A guard that the checker cannot keep a reference to. Its worker calls `check` to detect a newer holder.
    Borrowed,
    /// A guard given up without a release. It excludes others until its validity ends.
    Forgotten {
        until: Instant,
    },
}

impl Holder {
    fn is_valid(&self) -> bool {
        match self {
            Self::Released | Self::Borrowed => false,
            Self::Guard(guard) => guard.is_valid(),
            Self::Forgotten { until } => Instant::now() < *until,
        }
    }
}

impl Checker {
    /// Records and checks a new acquisition.
    pub fn on_acquire(&self, guard: &Arc<LockGuard>) -> HoldId {
        self.begin_hold(guard, Holder::Guard(guard.clone()))
    }

    /// Records a new guard for an existing hold, after `adopt` or a repeated acquire by the same owner.
    pub fn replace_guard(&self, guard: &Arc<LockGuard>, hold_id: HoldId) {
        self.set_holder(guard, hold_id, Holder::Guard(guard.clone()));
        self.check(guard, hold_id);
    }

    /// Like [`on_acquire`](Self::on_acquire), for a borrowed guard.
    pub fn on_acquire_borrowed(&self, guard: &LockGuard) -> HoldId {
        self.begin_hold(guard, Holder::Borrowed)
    }

    /// Checks that a valid guard is still among the key's latest holders. Call it periodically during the hold.
    pub fn check(&self, guard: &LockGuard, hold_id: HoldId) {
        let keys = self.keys();
        let is_latest =
            keys.get(guard.key()).is_some_and(|state| state.holders.contains_key(&hold_id));
        if guard.is_valid() && !is_latest {
            self.report_violation(&format!(
                "{guard:?} is still valid, but the key was acquired again"
            ));
        }
    }

    /// Records that the lock is about to be released, and returns the unshared guard.
    pub fn on_release(&self, guard: Arc<LockGuard>, hold_id: HoldId) -> LockGuard {
        self.end_hold(&guard, hold_id, Holder::Released);
        Arc::into_inner(guard).expect("the checker had the only other reference")
    }

    pub fn on_release_borrowed(&self, guard: &LockGuard, hold_id: HoldId) {
        self.end_hold(guard, hold_id, Holder::Released);
    }

    /// Records that the guard is about to be forgotten or turned into a ticket, and returns the unshared guard.
    pub fn on_forget(&self, guard: Arc<LockGuard>, hold_id: HoldId) -> LockGuard {
        let until = if guard.is_valid() { guard.valid_until() } else { Instant::now() };
        self.end_hold(&guard, hold_id, Holder::Forgotten { until });
        Arc::into_inner(guard).expect("the checker had the only other reference")
    }

    /// Counts and prints a violation.
    pub fn report_violation(&self, message: &str) {
        self.violations.fetch_add(1, Ordering::Relaxed);
        eprintln!("soak: VIOLATION: {message}");
    }

    pub fn violations(&self) -> u64 {
        self.violations.load(Ordering::Relaxed)
    }

    /// How many readers acquired a key while another reader had a valid guard for it.
    pub fn reader_overlaps(&self) -> u64 {
        self.reader_overlaps.load(Ordering::Relaxed)
    }

    fn begin_hold(&self, guard: &LockGuard, holder: Holder) -> HoldId {
        let hold_id = HoldId(self.next_hold_id.fetch_add(1, Ordering::Relaxed));
        let mut keys = self.keys();
        if !guard.is_valid() {
            return hold_id; // already lost, so a newer holder may have been recorded
        }
        let state = keys.entry(guard.key().to_owned()).or_default();
        self.check_exclusion(guard, state);
        self.check_token(guard, state);
        state.holders.insert(hold_id, holder);
        hold_id
    }

    /// Checks that the holders that the new `guard` excludes are no longer valid, and removes them.
    fn check_exclusion(&self, guard: &LockGuard, state: &mut KeyState) {
        if guard.is_shared() && state.is_shared {
            let has_valid_guard =
                |holder: &Holder| matches!(holder, Holder::Guard(other) if other.is_valid());
            if state.holders.values().any(has_valid_guard) {
                self.reader_overlaps.fetch_add(1, Ordering::Relaxed);
            }
            return;
        }
        if state.holders.values().any(Holder::is_valid) {
            let other = if state.is_shared { "reader" } else { "writer" };
            self.report_violation(&format!("{guard:?} was taken while a {other} is valid"));
        }
        state.holders.clear();
        state.is_shared = guard.is_shared();
    }

    /// Checks and records the token of the new `guard`. A reader's upper bound is checked when the next writer arrives.
    fn check_token(&self, guard: &LockGuard, state: &mut KeyState) {
        let token = guard.fencing_token();
        let floor = if guard.is_shared() { state.writer_token } else { state.highest_token };
        if let Some(floor) = floor.filter(|floor| token <= *floor) {
            self.report_violation(&format!("{guard:?} was taken after one with token {floor}"));
        }
        state.highest_token = state.highest_token.max(Some(token));
        if !guard.is_shared() {
            state.writer_token = Some(token);
        }
    }

    fn end_hold(&self, guard: &LockGuard, hold_id: HoldId, holder: Holder) {
        self.check(guard, hold_id);
        self.set_holder(guard, hold_id, holder);
    }

    /// Updates a hold, unless a newer one has replaced it.
    fn set_holder(&self, guard: &LockGuard, hold_id: HoldId, holder: Holder) {
        let mut keys = self.keys();
        if let Some(entry) =
            keys.get_mut(guard.key()).and_then(|state| state.holders.get_mut(&hold_id))
        {
            *entry = holder;
        }
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<String, KeyState>> {
        self.keys.lock().expect("checker mutex is not poisoned")
    }
}
