//! Tickets, which hand a lock over from one process to another.

use std::time::Duration;

use super::{
    attempt_id::AttemptId,
    token::{FencingToken, OwnerToken},
};

/// Everything that another process needs to take over a lock. Created by
/// [`LockGuard::into_ticket`](crate::LockGuard::into_ticket), used by
/// [`LockManager::adopt`](crate::LockManager::adopt).
///
/// It contains the whole owner token, so treat it as a secret. With the feature `serde`, it can be serialized.
///
/// ```
/// use std::time::Duration;
/// use redlatch::{FencingToken, LockTicket, OwnerToken};
///
/// let (owner, fencing) = (OwnerToken::new("worker-7")?, FencingToken::new(34));
/// let ticket = LockTicket::new("shard:3", owner, fencing, Duration::from_secs(30));
/// assert_eq!(ticket.key(), "shard:3");
/// # Ok::<(), redlatch::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LockTicket {
    pub(crate) key: String,
    pub(crate) owner_token: OwnerToken,
    pub(crate) fencing_token: FencingToken,
    pub(crate) ttl: Duration,
    /// Identifies which of the owner's locks this is. `None` in tickets from [`LockTicket::new`], and in serialized
    /// tickets that lack this field.
    #[cfg_attr(feature = "serde", serde(default, deserialize_with = "attempt_if_any"))]
    pub(crate) attempt: Option<AttemptId>,
}

impl LockTicket {
    /// Rebuilds a ticket from its parts. `key` does not include the manager's prefix.
    ///
    /// Nothing is checked until the ticket is adopted with [`LockManager::adopt`](crate::LockManager::adopt). Adopting
    /// a rebuilt ticket takes one more round trip, which finds out which of the owner's locks the ticket refers to.
    #[must_use]
    pub fn new(
        key: impl Into<String>,
        owner_token: OwnerToken,
        fencing_token: FencingToken,
        ttl: Duration,
    ) -> Self {
        Self { key: key.into(), owner_token, fencing_token, ttl, attempt: None }
    }

    /// Sets the ID of the attempt that acquired the lock.
    pub(crate) fn with_attempt(self, attempt: AttemptId) -> Self {
        Self { attempt: Some(attempt), ..self }
    }

    /// Returns the lock's key, without the manager's prefix.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the owner token, which is the value of the lock's key in Redis.
    #[must_use]
    pub const fn owner_token(&self) -> &OwnerToken {
        &self.owner_token
    }

    /// Returns the lock's fencing token, which stays the same when the lock is adopted.
    #[must_use]
    pub const fn fencing_token(&self) -> FencingToken {
        self.fencing_token
    }

    /// Returns the TTL to which the lock is extended when it is adopted.
    #[must_use]
    pub const fn ttl(&self) -> Duration {
        self.ttl
    }
}

/// Deserializes `attempt`, which a ticket with four fields lacks. In formats without field names, a missing field shows up as an
/// error (end of input or invalid data), which is mapped to `None`.
#[cfg(feature = "serde")]
fn attempt_if_any<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<AttemptId>, D::Error> {
    let has_field_names = deserializer.is_human_readable();
    match serde::Deserialize::deserialize(deserializer) {
        // Safe to ignore: adopting a ticket without an attempt ID reads the ID from the nodes.
        Err(_) if !has_field_names => Ok(None),
        attempt => attempt,
    }
}
