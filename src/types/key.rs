//! A lock's key and the names that follow from it: its fencing counter and its release channel.
//!
//! Whether locks have fencing counters, and for how long those are kept.

use std::{sync::Arc, time::Duration};

use crate::error::{Error, Result};

/// How many bytes a key may have, and as many the prefix before it.
pub(crate) const MAX_KEY_LEN: usize = 512;

const FENCE_SUFFIX: &str = ":fence";
const CHANNEL_SUFFIX: &str = ":released";
/// What the names of channel and counter have beside that of the lock.
const NAMES_OVERHEAD: usize = 2 * "{}".len() + CHANNEL_SUFFIX.len() + FENCE_SUFFIX.len();

/// How long a counter outlives the last use of its key, unless the caller says otherwise.
pub(crate) const DEFAULT_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// In a simulation a day takes seconds.
const MIN_RETENTION: Duration =
    if cfg!(test) { Duration::from_millis(500) } else { Duration::from_secs(60) };
const MAX_RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A key as the caller gave it, and the three names under which Redis knows it.
#[derive(Debug)]
pub(crate) struct Key {
    /// As the caller gave it.
    pub(crate) name: Arc<str>,
    /// The fencing counter, if there is one.
    pub(crate) fence: Option<Fence>,
    /// The name of the channel, of which that of the lock is a part, and then that of the counter.
    names: Box<str>,
    channel_len: usize,
    /// Braces make a hash tag of the lock's name, which has none.
    is_braced: bool,
}

/// A lock's fencing counter.
#[derive(Debug)]
pub(crate) struct Fence {
    /// How long it outlives its last use.
    retention: Duration,
}

impl Fence {
    /// How long it is kept from a use on that gives the lock this TTL: never less than twice that.
    pub(crate) fn retention_for(&self, ttl: Duration) -> Duration {
        self.retention.max(2 * ttl)
    }

    /// How old an attempt may be when it is granted. Once a counter has gone, nothing but the clock keeps a token above
    /// those of before: a proposal that was paused on its way for longer than the counter lived would be below them.
    pub(crate) fn max_attempt_age(&self) -> Duration {
        self.retention / 10
    }
}

/// Refuses a prefix that is too long.
pub(crate) fn check_prefix(prefix: &str) -> Result<()> {
    if prefix.len() <= MAX_KEY_LEN {
        return Ok(());
    }
    Err(Error::config(format!(
        "a key prefix may have up to {MAX_KEY_LEN} bytes; this one has {}",
        prefix.len()
    )))
}

impl Key {
    pub(crate) fn new(prefix: &str, name: String, fencing: Fencing) -> Result<Self> {
        if !(1..=MAX_KEY_LEN).contains(&name.len()) {
            return Err(Error::config(format!(
                "a key must have 1 to {MAX_KEY_LEN} bytes; this one has {}",
                name.len()
            )));
        }
        let mut names = String::with_capacity(2 * (prefix.len() + name.len()) + NAMES_OVERHEAD);
        names.extend(["{", prefix, &name]);
        let lock = &names[1..];
        if let Some(fenced_lock) = lock_of_fence_name(lock) {
            return Err(Error::config(format!(
                "`{lock}` cannot be locked: it is the name of the fencing counter of `{fenced_lock}`"
            )));
        }
        let is_braced = hash_tag(lock).is_none();
        if is_braced {
            names.push('}');
        } else {
            names.remove(0);
        }
        let stem = ..names.len();
        names.push_str(CHANNEL_SUFFIX);
        let channel_len = names.len();
        names.extend_from_within(stem);
        names.push_str(FENCE_SUFFIX);
        let fence = fencing.retention.map(|retention| Fence { retention });
        Ok(Self { name: name.into(), fence, names: names.into(), channel_len, is_braced })
    }

    /// Prefix + key, which holds the owner token.
    pub(crate) fn lock_name(&self) -> &str {
        let brace = usize::from(self.is_braced);
        &self.names[brace..self.channel_len - CHANNEL_SUFFIX.len() - brace]
    }

    /// The channel on which releases are announced.
    pub(crate) fn channel(&self) -> &str {
        &self.names[..self.channel_len]
    }

    /// The name of the fencing counter, in the lock's cluster slot wherever that is possible; empty if there is none.
    pub(crate) fn fence_name(&self) -> &str {
        if self.fence.is_some() { &self.names[self.channel_len..] } else { "" }
    }

    /// A number by which the nodes are ordered for this key: FNV-1a, since every process must come to the same. Of its
    /// last bytes, in which keys differ most, the upper half hardly knows: hence the mixing.
    pub(crate) fn rank(&self, node: &str) -> u64 {
        let bytes = node.bytes().chain(self.lock_name().bytes());
        let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Whether the fencing counter shares the key's cluster slot, as it does for all but a few odd keys.
    pub(crate) fn is_single_slot(&self) -> bool {
        self.fence.is_none() || hashed_part(self.lock_name()) == hashed_part(self.fence_name())
    }
}

/// The lock whose fencing counter has this name, if that is what it looks like: the two would get into each other's
/// way. Whether there ever is such a lock nobody knows.
fn lock_of_fence_name(name: &str) -> Option<&str> {
    let fenced_lock = name.strip_suffix(FENCE_SUFFIX)?;
    let inner =
        || fenced_lock.strip_prefix('{')?.strip_suffix('}').filter(|inner| !inner.is_empty());
    let untagged = inner().filter(|inner| hash_tag(inner).is_none());
    untagged.or_else(|| hash_tag(fenced_lock).map(|_| fenced_lock))
}

/// The part between the first `{` and the first `}` behind it, if there is one and it is not empty.
/// See "Hash tags" in the Redis cluster specification.
fn hash_tag(key: &str) -> Option<&str> {
    let (_, rest) = key.split_once('{')?;
    let (tag, _) = rest.split_once('}')?;
    Some(tag).filter(|tag| !tag.is_empty())
}

fn hashed_part(key: &str) -> &str {
    hash_tag(key).unwrap_or(key)
}

/// What is counted for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fencing {
    /// How long a counter outlives the last use of its key; `None`: there is none.
    pub(crate) retention: Option<Duration>,
}

impl Default for Fencing {
    fn default() -> Self {
        Self { retention: Some(DEFAULT_RETENTION) }
    }
}

/// Refuses a retention out of range.
pub(crate) fn check_retention(retention: Duration) -> Result<()> {
    if (MIN_RETENTION..=MAX_RETENTION).contains(&retention) {
        return Ok(());
    }
    Err(Error::config(format!(
        "`fencing_retention` must be from 1 minute to 30 days, not {retention:?}"
    )))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn named(name: String) -> Result<Key> {
        Key::new("", name, Fencing::default())
    }

    fn key(name: &str) -> Key {
        named(name.to_owned()).unwrap()
    }

    #[test]
    fn names_follow_from_prefix_and_key() {
        let key = Key::new("app:", "job".to_owned(), Fencing::default()).unwrap();
        assert_eq!(
            [&*key.name, key.lock_name(), key.fence_name(), key.channel()],
            ["job", "app:job", "{app:job}:fence", "{app:job}:released"]
        );
    }

    #[test]
    fn keys_begin_at_different_nodes() {
        let nodes = ["a:6379", "b:6379", "c:6379"];
        let first = |n: &u32| {
            let key = key(&format!("job:{n}"));
            nodes.into_iter().min_by_key(|node| key.rank(node))
        };
        let counts = nodes.map(|node| (0..300).filter(|n| first(n) == Some(node)).count());
        assert!(counts.iter().all(|count| (80..120).contains(count)), "{counts:?}");
    }

    #[test]
    fn a_valid_hash_tag_is_kept() {
        assert_eq!(key("a{b}c").fence_name(), "a{b}c:fence");
        assert_eq!(key("}{a}").fence_name(), "}{a}:fence");
    }

    #[test]
    fn helper_keys_keep_to_the_slot_wherever_that_is_possible() {
        for name in ["a", "a{b}c", "a{b", "{", "{a}{b}", "}{a}", "{{a}}", "user:42", "é"] {
            assert!(key(name).is_single_slot(), "{name}");
        }
        for name in ["a}b", "{}", "{}{a}", "}"] {
            assert!(!key(name).is_single_slot(), "{name}");
        }
    }

    #[cfg(feature = "cluster")]
    proptest::proptest! {
        #[test]
        fn what_keeps_to_one_slot_does_so_by_the_clients_own_count(
            prefix in "[{}ab]{0,4}", name in "[{}ab]{1,8}|.{1,20}",
        ) {
            use redis::cluster_routing::Slot;
            let key = Key::new(&prefix, name, Fencing::default()).unwrap();
            let is_one_slot = Slot::for_key(key.lock_name()) == Slot::for_key(key.fence_name());
            let has_stray_brace = hash_tag(key.lock_name()).is_none() && key.lock_name().contains('}');
            proptest::prop_assert_eq!(key.is_single_slot(), !has_stray_brace);
            proptest::prop_assert!(is_one_slot || has_stray_brace);
        }
    }

    #[test]
    fn the_name_of_a_fencing_counter_is_refused() {
        for (prefix, name) in [
            ("", "{k}:fence"),
            ("app:", "{k}:fence"),
            ("{app}:", "k:fence"),
            ("{app}", ":fence"),
            ("", "a{b}c:fence"),
            ("", "{{k}:fence}:fence"),
            ("", "{}}:fence"),
            ("", "{a}b}:fence"),
            ("", "{a{b}:fence"),
        ] {
            let error = Key::new(prefix, name.to_owned(), Fencing::default()).unwrap_err();
            assert!(error.is_config() && error.to_string().contains(":fence"), "{error}");
        }
    }

    #[test]
    fn what_only_resembles_a_fencing_counter_is_a_key() {
        for name in
            ["k:fence", ":fence", "{k}:fences", "{k}:fence:", "{}:fence", "{:fence", "{}{a}}:fence"]
        {
            assert_eq!(&*key(name).name, name);
        }
    }

    #[test]
    fn an_error_names_the_lock_that_is_in_the_way() {
        for (name, fenced_lock) in [("{k}:fence", "`k`"), ("a{b}c:fence", "`a{b}c`")] {
            let error = Key::new("", name.to_owned(), Fencing::default()).unwrap_err().to_string();
            assert!(error.ends_with(fenced_lock), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn no_lock_is_anothers_counter(one in names(), other in names()) {
            if let (Ok(one), Ok(other)) = (named(one), named(other)) {
                prop_assert!(one.lock_name() != other.fence_name() && other.lock_name() != one.fence_name());
                // By the rule, `k` and `{k}` have one counter between them: their tokens grow all the same.
                let differ_by_braces = one.lock_name() == format!("{{{}}}", other.lock_name())
                    || other.lock_name() == format!("{{{}}}", one.lock_name());
                prop_assert!(one.lock_name() == other.lock_name() || one.fence_name() != other.fence_name() || differ_by_braces);
            }
        }

        #[test]
        fn only_names_of_counters_are_refused(name in names()) {
            let is_counter_of = |lock: &str| {
                let (open, close) = if hash_tag(lock).is_some() { ("", "") } else { ("{", "}") };
                !lock.is_empty() && name == format!("{open}{lock}{close}:fence")
            };
            // The name of its lock is a part of it.
            let ends: Vec<_> = (0..=name.len()).filter(|&index| name.is_char_boundary(index)).collect();
            let mut parts = ends.iter().flat_map(|&from| {
                ends.iter().filter(move |&&to| to >= from).map(move |&to| (from, to))
            });
            let is_counter = parts.any(|(from, to)| is_counter_of(&name[from..to]));
            prop_assert_eq!(named(name).is_err(), is_counter);
        }
    }

    /// Names that are likely to get into each other's way.
    fn names() -> impl Strategy<Value = String> {
        let ends = prop_oneof![Just(""), Just(":fence"), Just("}:fence"), Just(":fence}:fence")];
        ("[{}a]{0,5}", ends)
            .prop_map(|(start, end)| format!("{start}{end}"))
            .prop_filter("a key is not empty", |name| !name.is_empty())
    }

    #[test]
    fn keys_have_1_to_512_bytes() {
        assert!(Key::new("p", String::new(), Fencing::default()).unwrap_err().is_config());
        assert!(Key::new("p", "x".repeat(512), Fencing::default()).is_ok());
        assert!(Key::new("p", "x".repeat(513), Fencing::default()).unwrap_err().is_config());
    }
}
