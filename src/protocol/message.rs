//! The pub/sub message that announces the release of a lock, and the check that the lock was in our database.

use std::{fmt::NumBuffer, sync::OnceLock};

use smallvec::SmallVec;

/// The payload of [`Notice::Recheck`](crate::claim::command::Notice::Recheck). All versions treat a payload that is not
/// a [`ReleaseMessage`] in that way.
pub(crate) const RECHECK: &str = "recheck";

/// Published when a lock is released. It includes the database number, because pub/sub channels span all databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReleaseMessage {
    /// Identifies the release: the lock's fencing token or, if it has none, a hash of its owner token and attempt ID.
    pub(crate) release_id: u64,
    pub(crate) database: Option<i64>,
}

impl ReleaseMessage {
    /// Encodes the message as `<release ID> <database>`, or as `<release ID>` if the database is unknown.
    pub(super) fn payload(self) -> SmallVec<u8, 32> {
        let mut payload =
            SmallVec::from(self.release_id.format_into(&mut NumBuffer::new()).as_bytes());
        if let Some(database) = self.database {
            payload.push(b' ');
            payload.extend(database.format_into(&mut NumBuffer::new()).as_bytes());
        }
        payload
    }

    /// Parses a payload. Returns `None` for other formats, which can occur because any client may use the channel.
    pub(crate) fn parse(payload: &[u8]) -> Option<Self> {
        let payload = str::from_utf8(payload).ok()?;
        let (release_id, database) = match payload.split_once(' ') {
            Some((release_id, database)) => (release_id, Some(database.parse().ok()?)),
            None => (payload, None),
        };
        Some(Self { release_id: release_id.parse().ok()?, database })
    }
}

/// The number of the database that holds a node's locks. If the node uses a caller's connection pool, the number is
/// unknown until the first connection is open.
#[derive(Debug, Default)]
pub(crate) struct Database(OnceLock<i64>);

impl Database {
    pub(crate) fn record(&self, database: i64) {
        // All connections of a node use the same database, so only the first call matters.
        self.0.get_or_init(|| database);
    }

    pub(crate) fn get(&self) -> Option<i64> {
        self.0.get().copied()
    }

    /// Whether the message is certainly about a lock in another database.
    pub(crate) fn is_foreign(&self, message: ReleaseMessage) -> bool {
        self.get().zip(message.database).is_some_and(|(own, other)| own != other)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parse_rejects_malformed_payloads() {
        for payload in
            ["", " ", "-1", "7 ", " 7", "7 of 9", "7 1 2", "seven", "18446744073709551616"]
        {
            assert_eq!(ReleaseMessage::parse(payload.as_bytes()), None, "{payload:?}");
        }
        assert_eq!(ReleaseMessage::parse(b"\xff"), None);
    }

    #[test]
    fn message_is_foreign_if_both_databases_are_known_and_differ() {
        let (database, message) =
            (Database::default(), |database| ReleaseMessage { release_id: 7, database });
        assert!(!database.is_foreign(message(Some(3))), "a pool's database may still be unknown");
        database.record(0);
        assert!(database.is_foreign(message(Some(3))));
        assert!(!database.is_foreign(message(Some(0))) && !database.is_foreign(message(None)));
    }

    proptest! {
        #[test]
        fn release_message_round_trips(token: u64, database: Option<i64>) {
            let message = ReleaseMessage { release_id: token, database };
            prop_assert_eq!(ReleaseMessage::parse(&message.payload()), Some(message));
        }
    }
}
