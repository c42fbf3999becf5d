//! The safety checker. It tracks the holder of each key, and reports a violation if two guards of a key are valid at
//! once or a fencing token does not increase.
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
}

/// The latest holder and fencing token that workers have reported for a key.
struct KeyState {
    hold_id: HoldId,
    holder: Holder,
    fencing_token: FencingToken,
}

/// Identifies one acquisition of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldId(u64);

enum Holder {
    Released,
    Guard(Arc<LockGuard>),
    /// A guard that the checker cannot keep a reference to. Its worker calls `check` to detect a newer holder.
    Borrowed,
    /// A guard given up without a release. No other client may acquire the key before its validity ends.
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
        if let Some(state) =
            self.keys().get_mut(guard.key()).filter(|state| state.hold_id == hold_id)
        {
            state.holder = Holder::Guard(guard.clone());
        }
        self.check(guard, hold_id);
    }

    /// Like [`on_acquire`](Self::on_acquire), for a borrowed guard.
    pub fn on_acquire_borrowed(&self, guard: &LockGuard) -> HoldId {
        self.begin_hold(guard, Holder::Borrowed)
    }

    /// Checks that a valid guard is still the key's latest holder. Call it periodically while the lock is held.
    pub fn check(&self, guard: &LockGuard, hold_id: HoldId) {
        let keys = self.keys();
        if guard.is_valid() && keys.get(guard.key()).is_none_or(|state| state.hold_id != hold_id) {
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

    fn begin_hold(&self, guard: &LockGuard, holder: Holder) -> HoldId {
        let hold_id = HoldId(self.next_hold_id.fetch_add(1, Ordering::Relaxed));
        let mut keys = self.keys();
        if !guard.is_valid() {
            return hold_id; // already lost, so a newer holder may have been recorded
        }
        let fencing_token = guard.fencing_token();
        if let Some(before) = keys.get(guard.key()) {
            if before.holder.is_valid() {
                self.report_violation(&format!("{guard:?} was taken while another is valid"));
            }
            if fencing_token <= before.fencing_token {
                self.report_violation(&format!(
                    "{guard:?} was taken after one with token {}",
                    before.fencing_token
                ));
            }
        }
        keys.insert(guard.key().to_owned(), KeyState { hold_id, holder, fencing_token });
        hold_id
    }

    fn end_hold(&self, guard: &LockGuard, hold_id: HoldId, holder: Holder) {
        self.check(guard, hold_id);
        if let Some(state) =
            self.keys().get_mut(guard.key()).filter(|state| state.hold_id == hold_id)
        {
            state.holder = holder;
        }
    }

    fn keys(&self) -> MutexGuard<'_, HashMap<String, KeyState>> {
        self.keys.lock().expect("checker mutex is not poisoned")
    }
}
