//! The *enclosing* locks: those of the `redlatch` processes in whose job this process runs.
//!
//! `run` and `lead` add a *fingerprint* of their lock, a hash of its owner token, to a variable in the job's
//! environment. Owner tokens are random, so a fingerprint matches only that one lock, and only while the servers still
//! have it. Servers, key prefixes and keys need not be compared, and a stale variable has no effect.
//!
//! Mutual exclusion does not depend on the variable. It only lets a reader go before a waiting writer.

use std::env;

use redlatch::{LockGuard, LockStatus, OwnerToken};

/// The fingerprints, outermost first and separated by commas. The name does not start with `REDLATCH_`, because earlier
/// versions would warn about an unknown setting.
const VARIABLE: &str = "INSIDE_REDLATCH";
/// Keeps the variable from growing without limit if each job starts its successor.
const MAX_DEPTH: usize = 32;
const FINGERPRINT_DIGITS: usize = 16;

/// The fingerprints of the enclosing locks.
#[derive(Debug)]
pub(crate) struct EnclosingLocks(Vec<String>);

impl EnclosingLocks {
    pub(crate) fn from_env() -> Self {
        let value = env::var(VARIABLE).unwrap_or_default();
        let fingerprints = value.split(',').filter(|text| text.len() == FINGERPRINT_DIGITS);
        Self(fingerprints.map(str::to_owned).collect())
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name and value of the variable for a job that runs under `guard`.
    pub(crate) fn job_variable(&self, guard: &LockGuard) -> (&'static str, String) {
        let mut fingerprints = self.0[self.0.len().saturating_sub(MAX_DEPTH - 1)..].to_vec();
        fingerprints.push(fingerprint(guard.owner_token()));
        (VARIABLE, fingerprints.join(","))
    }

    /// Whether an enclosing process is one of the readers in `status`.
    pub(crate) fn has_reader(&self, status: &LockStatus) -> bool {
        status.readers().iter().any(|reader| self.has_owner(reader))
    }

    /// Whether an enclosing process holds the lock in `status`, alone or as a reader.
    pub(crate) fn has_holder(&self, status: &LockStatus) -> bool {
        self.has_reader(status) || !status.is_kept() && !status.is_done() && self.has_owner(status)
    }

    fn has_owner(&self, status: &LockStatus) -> bool {
        !self.is_empty()
            && status.owner_token().is_some_and(|owner| self.0.contains(&fingerprint(owner)))
    }
}

/// The first digits of the token's SHA-1, which redis-rs offers only as the hash of a script. The token itself would
/// let the job release the lock.
fn fingerprint(owner: &OwnerToken) -> String {
    redis::Script::new(owner.as_str()).get_hash().chars().take(FINGERPRINT_DIGITS).collect()
}
