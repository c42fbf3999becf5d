//! The value of a shared lock's key: the list of its readers. `protocol/lua/shared.lua` describes the format.

use std::{fmt::Write as _, time::Duration};

use crate::types::token::{OwnerToken, READERS_PREFIX};

/// The lock ID in a refusal by any list of readers.
pub(crate) const READERS_LOCK_ID: &str = "readers";

/// The readers of a shared lock on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReaderList {
    /// The fencing counter that the first reader found.
    pub(crate) floor: u64,
    /// Sorted by their ends.
    pub(crate) readers: Vec<Reader>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reader {
    pub(crate) owner: OwnerToken,
    /// When the reader's lease ends, counted from the creation of the key, in whole milliseconds.
    pub(crate) end: Duration,
}

impl ReaderList {
    /// Parses the value of a key. Returns `None` if it is not a list of readers.
    pub(crate) fn parse(value: &OwnerToken) -> Option<Self> {
        let (floor, lines) = value.as_str().strip_prefix(READERS_PREFIX)?.split_once('\n')?;
        let parse_line = |line: &str| {
            let (owner, end) = line.split_once('\t')?;
            let end = Duration::from_millis(end.parse().ok()?);
            Some(Reader { owner: OwnerToken::from_stored(owner.as_bytes()), end })
        };
        let readers = lines.split('\n').map(parse_line).collect::<Option<_>>()?;
        Some(Self { floor: floor.parse().ok()?, readers })
    }

    pub(crate) fn to_value(&self) -> OwnerToken {
        let mut text = format!("{READERS_PREFIX}{}", self.floor);
        for Reader { owner, end } in &self.readers {
            // Writing to a string cannot fail.
            let _written = write!(text, "\n{}\t{}", owner.as_str(), end.as_millis());
        }
        OwnerToken::from_stored(text.as_bytes())
    }

    /// The end of the last lease, at which the key expires.
    pub(crate) fn last_end(&self) -> Duration {
        self.readers.last().map_or(Duration::ZERO, |reader| reader.end)
    }

    /// The readers that have not expired, each with its remaining time, given that the key expires in `key_ttl`.
    pub(crate) fn live_readers(
        &self,
        key_ttl: Duration,
    ) -> impl Iterator<Item = (&OwnerToken, Duration)> {
        let now = self.last_end().saturating_sub(key_ttl);
        let live = self.readers.iter().filter(move |reader| reader.end >= now);
        live.map(move |reader| (&reader.owner, reader.end.saturating_sub(now)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> Option<ReaderList> {
        ReaderList::parse(&OwnerToken::from_stored(text.as_bytes()))
    }

    #[test]
    fn remaining_times_count_back_from_expiry_of_key() {
        let list = parse("readers \u{1}7\na\t1000\nb\t4000\nc\t9000").unwrap();
        let live = list.live_readers(Duration::from_secs(7));
        let live: Vec<_> = live.map(|(owner, ttl)| (owner.as_str(), ttl.as_secs())).collect();
        assert_eq!((list.floor, live), (7, vec![("b", 2), ("c", 7)]));
    }

    #[test]
    fn other_values_are_not_lists() {
        for text in ["", "readers", "readers \u{1}7", "readers \u{1}\na\t1", "readers \u{1}7\na"] {
            assert_eq!(parse(text), None, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn list_round_trips(floor: u64, lines in prop::collection::vec(("[^\t\n]+", any::<u64>()), 1..8)) {
            let reader = |(owner, end): (String, u64)| Reader {
                owner: OwnerToken::from_stored(owner.as_bytes()),
                end: Duration::from_millis(end),
            };
            let list = ReaderList { floor, readers: lines.into_iter().map(reader).collect() };
            prop_assert_eq!(ReaderList::parse(&list.to_value()), Some(list));
        }

        #[test]
        fn no_reader_outlasts_last_end(text in "readers \u{1}[0-9]{0,3}(\n[a-c]?\t?[0-9]{0,3}){0,4}", ttl: u16) {
            let ttl = Duration::from_millis(ttl.into());
            if let Some(list) = parse(&text).filter(|list| list.readers.is_sorted_by_key(|reader| reader.end)) {
                prop_assert!(list.live_readers(ttl).all(|(_, remaining)| remaining <= ttl));
            }
        }
    }
}
