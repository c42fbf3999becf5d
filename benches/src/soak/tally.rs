//! Counts the outcomes of the workers' operations.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
};

use redlatch::{Error, LockGuard};

#[derive(Default)]
pub struct Tally {
    pub acquisitions: Count,
    /// The acquisitions that were shared.
    pub readers: Count,
    pub contended: Count,
    pub unavailable: Count,
    /// A majority granted the lock, but its validity had already run out.
    pub expired: Count,
    pub cancelled: Count,
    pub losses: Count,
}

impl Tally {
    pub fn count_acquisition(&self, guard: &LockGuard) {
        self.acquisitions.add();
        if guard.is_shared() {
            self.readers.add();
        }
    }

    /// Counts an error by its root cause. Returns false if the injected faults cannot explain the error.
    pub fn count(&self, error: &Error) -> bool {
        match error {
            Error::AlreadyHeld { .. } => self.contended.add(),
            Error::Unavailable { .. } => self.unavailable.add(),
            Error::ValidityExpired { .. } => self.expired.add(),
            Error::Lost { .. } | Error::NotHeld { .. } => self.losses.add(),
            Error::WaitTimeout { source, .. } | Error::RetriesExhausted { source, .. } => {
                return self.count(source);
            }
            _ => return false,
        }
        true
    }
}

#[derive(Default)]
pub struct Count(AtomicU64);

impl Count {
    pub fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.load(Ordering::Relaxed).fmt(f)
    }
}
