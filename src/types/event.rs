//! The events that an auto-renewed lock reports to its owner.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, LossReason};

/// An event of an auto-renewed lock, passed to [`on_renewal`](crate::LockRequest::on_renewal).
#[derive(Debug)]
#[non_exhaustive]
pub enum RenewalEvent {
    /// A majority extended the lock.
    #[non_exhaustive]
    Renewed {
        /// The lock's key.
        key: String,
        /// The new end of the lock's validity.
        valid_until: Instant,
    },
    /// A renewal did not reach a majority. It is retried until the validity is over.
    ///
    /// Not every failed renewal is reported. A new cause is reported at once. A cause that persists is reported again
    /// after 1, 2, 4, ... seconds, and once more when a tenth of the TTL is left. A successful renewal resets this
    /// schedule.
    #[non_exhaustive]
    Failed {
        /// The lock's key.
        key: String,
        /// What went wrong.
        error: Error,
        /// The remaining validity.
        remaining: Duration,
    },
    /// The lock is no longer renewed, because it has reached its [`max_hold`](crate::LockRequest::max_hold). Unless you
    /// release it earlier, it ends at `valid_until`.
    #[non_exhaustive]
    Stopped {
        /// The lock's key.
        key: String,
        /// The end of the lock's validity.
        valid_until: Instant,
    },
    /// The lock is lost. This is the last event.
    #[non_exhaustive]
    Lost {
        /// The lock's key.
        key: String,
        /// How it was lost.
        reason: LossReason,
    },
}
