//! Tickets: a lock on its way from one process to another.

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
    /// Which of the owner's locks it is. A ticket that was rebuilt does not say, nor does one of a version before b898d96.
    #[cfg_attr(feature = "serde", serde(default, deserialize_with = "attempt_if_any"))]
    pub(crate) attempt: Option<AttemptId>,
}

impl LockTicket {
    /// Rebuilds a ticket from its parts. `key` does not include the manager's prefix.
    ///
    /// Nothing is checked until the ticket is adopted. Adopting a rebuilt ticket takes one more round trip, to find out
    /// which of its owner's locks it stands for.
    #[must_use]
    pub fn new(
        key: impl Into<String>,
        owner_token: OwnerToken,
        fencing_token: FencingToken,
        ttl: Duration,
    ) -> Self {
        Self { key: key.into(), owner_token, fencing_token, ttl, attempt: None }
    }

    /// The same ticket, for the lock that this attempt became.
    pub(crate) fn with_attempt(self, attempt: AttemptId) -> Self {
        Self { attempt: Some(attempt), ..self }
    }

    /// Returns the lock's key, without the manager's prefix.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the value under the key in Redis.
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

/// Formats without field names cannot tell that a field is missing: they find the end, or what is no attempt.
#[cfg(feature = "serde")]
fn attempt_if_any<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<AttemptId>, D::Error> {
    let has_field_names = deserializer.is_human_readable();
    match serde::Deserialize::deserialize(deserializer) {
        // Nothing is lost: a manager that adopts a ticket without it asks the nodes.
        Err(_) if !has_field_names => Ok(None),
        attempt => attempt,
    }
}
