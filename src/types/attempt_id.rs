//! Attempt IDs, which distinguish acquisitions that use the same caller-supplied owner token.

use std::fmt;

use crate::rt::random;

/// Distinguishes one attempt, and the lock that it becomes, from all others of the same owner.
///
/// A caller-supplied owner token may be used for many locks, in sequence and by several processes at once. The key's
/// value alone then does not identify the attempt, and a delayed release could delete another attempt's key. So each
/// grant stores a fresh ID with the fencing counter, and the attempt's later commands only modify the key if that ID
/// matches.
///
/// A generated owner token is used for one attempt only and has the empty ID. An attempt with a caller-supplied token
/// always has a non-empty ID, so even if the two tokens are equal, neither attempt can modify the other's lock.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(try_from = "String", into = "String")
)]
pub(crate) struct AttemptId(u64);

impl AttemptId {
    /// The ID of every attempt that uses a generated owner token.
    pub(crate) const EMPTY: Self = Self(0);

    pub(crate) fn random() -> Self {
        // The UUID's second half starts with the variant bits, so it is never zero, which would be the empty ID.
        Self(random::uuid().as_u64_pair().1)
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Parses an ID as returned by a node.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let id = if text.is_empty() { Some(0) } else { u64::from_str_radix(text, 16).ok() };
        id.map(Self)
    }

    /// The form in which the ID is stored with the counter.
    pub(crate) fn to_hex(self) -> String {
        if self.is_empty() { String::new() } else { format!("{:x}", self.0) }
    }
}

/// Hides the value: together with the owner token, it proves ownership.
impl fmt::Debug for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "AttemptId(empty)" } else { "AttemptId(..)" })
    }
}

#[cfg(feature = "serde")]
impl TryFrom<String> for AttemptId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("an attempt id has at most 16 hexadecimal digits")
    }
}

#[cfg(feature = "serde")]
impl From<AttemptId> for String {
    fn from(id: AttemptId) -> Self {
        id.to_hex()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_as_16_hex_digits() {
        let id = AttemptId::random();
        assert_eq!(id.to_hex().len(), 16);
        assert_eq!(AttemptId::parse(&id.to_hex()), Some(id));
        assert_ne!(id, AttemptId::random());
        assert_eq!(AttemptId::parse(""), Some(AttemptId::EMPTY));
        assert_eq!(AttemptId::parse("12h"), None);
        assert!(!format!("{id:?}").contains(&id.to_hex()));
        #[cfg(feature = "serde")]
        assert_eq!(AttemptId::try_from(String::from(id)), Ok(id));
    }
}
