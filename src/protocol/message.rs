//! The message that tells of a release, and the database that it is about.

use std::sync::OnceLock;

use smallvec::SmallVec;

/// What is published when a lock is released. Channels know no databases, so that it has to name its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReleaseMessage {
    pub(crate) token: u64,
    pub(crate) database: Option<i64>,
}

impl ReleaseMessage {
    /// What is published: the token, and the database behind a space.
    pub(crate) fn payload(self) -> SmallVec<[u8; 32]> {
        let mut digits = itoa::Buffer::new();
        let mut payload = SmallVec::from_slice(digits.format(self.token).as_bytes());
        if let Some(database) = self.database {
            payload.push(b' ');
            payload.extend_from_slice(digits.format(database).as_bytes());
        }
        payload
    }

    /// Reads what was heard. Anybody may publish: what is no message of ours is `None`.
    pub(crate) fn parse(payload: &[u8]) -> Option<Self> {
        let payload = str::from_utf8(payload).ok()?;
        let (token, database) = match payload.split_once(' ') {
            Some((token, database)) => (token, Some(database.parse().ok()?)),
            None => (payload, None),
        };
        Some(Self { token: token.parse().ok()?, database })
    }
}

/// The database in which a node's locks are. Of a pool it is known once it has given a connection.
#[derive(Debug, Default)]
pub(crate) struct Database(OnceLock<i64>);

impl Database {
    pub(crate) fn record(&self, database: i64) {
        // The connections of a node all lead to the same.
        self.0.get_or_init(|| database);
    }

    pub(crate) fn get(&self) -> Option<i64> {
        self.0.get().copied()
    }

    /// Whether a message is certainly about a lock of another one.
    pub(crate) fn is_foreign(&self, message: ReleaseMessage) -> bool {
        self.get().zip(message.database).is_some_and(|(own, other)| own != other)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn what_is_no_message_of_ours_is_not_read() {
        for payload in
            ["", " ", "-1", "7 ", " 7", "7 of 9", "7 1 2", "seven", "18446744073709551616"]
        {
            assert_eq!(ReleaseMessage::parse(payload.as_bytes()), None, "{payload:?}");
        }
        assert_eq!(ReleaseMessage::parse(b"\xff"), None);
    }

    #[test]
    fn a_message_is_foreign_if_both_databases_are_known_and_differ() {
        let (database, message) =
            (Database::default(), |database| ReleaseMessage { token: 7, database });
        assert!(!database.is_foreign(message(Some(3))), "a pool may not have told yet");
        database.record(0);
        assert!(database.is_foreign(message(Some(3))));
        assert!(!database.is_foreign(message(Some(0))) && !database.is_foreign(message(None)));
    }

    proptest! {
        #[test]
        fn a_message_is_read_as_it_was_written(token: u64, database: Option<i64>) {
            let message = ReleaseMessage { token, database };
            prop_assert_eq!(ReleaseMessage::parse(&message.payload()), Some(message));
        }
    }
}
