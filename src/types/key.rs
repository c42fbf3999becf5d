//! A lock's key, the names of its fencing counter and release channel, and the counter's retention.
//!
//! The counter's *retention* is how long it outlives the last use of its lock.

use std::{sync::Arc, time::Duration};

use crate::error::{Error, Result};

/// Maximum length in bytes of a key, and separately of the key prefix.
const MAX_KEY_LEN: usize = 512;

const FENCE_SUFFIX: &str = ":fence";
/// Ends like the counter's name, so that the same ACL pattern allows both.
const TURN_SUFFIX: &str = ":{next}:fence";
const CHANNEL_SUFFIX: &str = ":released";
/// The bytes that the channel and counter names add to the two copies of the lock's name.
const NAMES_OVERHEAD: usize = 2 * "{}".len() + CHANNEL_SUFFIX.len() + FENCE_SUFFIX.len();

/// How long a counter outlives the last use of its key by default.
pub(crate) const DEFAULT_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// Lower in tests, so that the simulation can let counters expire.
const MIN_RETENTION: Duration =
    if cfg!(test) { Duration::from_millis(500) } else { Duration::from_secs(60) };
const MAX_RETENTION: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// A key as the caller gave it, and its three names in Redis: lock, fencing counter and release channel.
#[derive(Debug)]
pub(crate) struct Key {
    /// The key without the prefix.
    pub(crate) name: Arc<str>,
    /// The fencing counter, if there is one.
    pub(crate) fence: Option<FenceCounter>,
    /// Whether the lock is taken as one of several readers. Such a lock always has a fencing counter.
    pub(crate) is_shared: bool,
    /// The channel name followed by the counter name, in one allocation. The lock's name is a substring of the channel
    /// name.
    names: Box<str>,
    /// The length of the channel name at the start of `names`.
    channel_len: usize,
    /// Whether the channel and counter names wrap the lock's name in braces. They do if it has no hash tag, so that all
    /// three are in the same cluster hash slot.
    is_braced: bool,
}

/// A lock's fencing counter.
#[derive(Debug)]
pub(crate) struct FenceCounter {
    /// How long the counter outlives its last use.
    retention: Duration,
}

impl FenceCounter {
    /// The TTL to give the counter when the lock's TTL is set to `ttl`: the retention, but at least twice `ttl`.
    pub(crate) fn retention_for(&self, ttl: Duration) -> Duration {
        self.retention.max(2 * ttl)
    }

    /// How long after its start an attempt may still be granted.
    ///
    /// The client proposes a fencing token from its wall clock. Once the counter has expired, only that clock keeps new
    /// tokens above old ones, so a proposal that was delayed for longer than the retention could be lower than tokens
    /// that were already issued.
    pub(crate) fn max_attempt_age(&self) -> Duration {
        self.retention / 10
    }
}

/// Rejects a prefix that is too long.
pub(super) fn check_prefix(prefix: &str) -> Result<()> {
    if prefix.len() <= MAX_KEY_LEN {
        return Ok(());
    }
    Err(Error::config(format!(
        "a key prefix may have up to {MAX_KEY_LEN} bytes; this one has {}",
        prefix.len()
    )))
}

impl Key {
    pub(crate) fn new(prefix: &str, name: String, fencing: FencingConfig) -> Result<Self> {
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
        let fence = fencing.retention.map(|retention| FenceCounter { retention });
        Ok(Self {
            name: name.into(),
            fence,
            is_shared: false,
            names: names.into(),
            channel_len,
            is_braced,
        })
    }

    /// The same key, for a reader.
    pub(crate) fn into_shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    /// The lock's Redis key (prefix + name). Its value is the owner token.
    pub(crate) fn lock_name(&self) -> &str {
        let brace = usize::from(self.is_braced);
        &self.names[brace..self.channel_len - CHANNEL_SUFFIX.len() - brace]
    }

    /// The Pub/Sub channel on which releases are published.
    pub(crate) fn channel(&self) -> &str {
        &self.names[..self.channel_len]
    }

    /// The Redis key of the fencing counter, or `""` for an unfenced lock. See [`Self::is_single_slot`] for when it is
    /// in the same cluster hash slot as the lock.
    pub(crate) fn fence_name(&self) -> &str {
        if self.fence.is_some() { &self.names[self.channel_len..] } else { "" }
    }

    /// The Redis key that records the oldest waiter, in the same cluster hash slot as the fencing counter. An unfenced
    /// lock has none.
    pub(crate) fn turn_name(&self) -> Option<String> {
        self.fence_name().strip_suffix(FENCE_SUFFIX).map(|stem| [stem, TURN_SUFFIX].concat())
    }

    /// A hash of `node` and this lock's name, which orders the nodes for probing (rendezvous hashing).
    ///
    /// Uses FNV-1a, because all processes must compute the same order. Lock names differ mostly in their last bytes,
    /// which barely affect FNV's upper bits, so a final step mixes the bits.
    pub(crate) fn probe_rank(&self, node: &str) -> u64 {
        let bytes = node.bytes().chain(self.lock_name().bytes());
        let hash = bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Whether the fencing counter is in the same cluster hash slot as the lock. It is, unless the lock's name contains
    /// a `}` but no valid hash tag.
    pub(crate) fn is_single_slot(&self) -> bool {
        self.fence.is_none() || hashed_part(self.lock_name()) == hashed_part(self.fence_name())
    }
}

/// If `name` has the form of a fencing counter's name, returns the lock that the counter would belong to.
///
/// Locking `name` would collide with that counter. `name` is therefore rejected even if the other lock does not exist,
/// because it could be acquired later.
fn lock_of_fence_name(name: &str) -> Option<&str> {
    let fenced_lock = name.strip_suffix(FENCE_SUFFIX)?;
    let inner =
        || fenced_lock.strip_prefix('{')?.strip_suffix('}').filter(|inner| !inner.is_empty());
    let untagged = inner().filter(|inner| hash_tag(inner).is_none());
    untagged.or_else(|| hash_tag(fenced_lock).map(|_| fenced_lock))
}

/// The part between the first `{` and the next `}`, if there is one and it is not empty.
/// See "Hash tags" in the Redis cluster specification.
pub(crate) fn hash_tag(key: &str) -> Option<&str> {
    let (_, rest) = key.split_once('{')?;
    let (tag, _) = rest.split_once('}')?;
    Some(tag).filter(|tag| !tag.is_empty())
}

/// The part of `key` that determines its cluster slot.
fn hashed_part(key: &str) -> &str {
    hash_tag(key).unwrap_or(key)
}

/// The fencing setting of a lock: whether it has a counter, and how long that counter is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FencingConfig {
    /// How long the counter outlives the last use of its key. `None` for an unfenced lock.
    pub(crate) retention: Option<Duration>,
}

impl Default for FencingConfig {
    fn default() -> Self {
        Self { retention: Some(DEFAULT_RETENTION) }
    }
}

/// Rejects a retention that is out of range.
pub(super) fn check_retention(retention: Duration) -> Result<()> {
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

    fn try_key(name: String) -> Result<Key> {
        Key::new("", name, FencingConfig::default())
    }

    fn key(name: &str) -> Key {
        try_key(name.to_owned()).unwrap()
    }

    #[test]
    fn redis_names_derive_from_prefix_and_key() {
        let key = Key::new("app:", "job".to_owned(), FencingConfig::default()).unwrap();
        assert_eq!(
            [&*key.name, key.lock_name(), key.fence_name(), key.channel()],
            ["job", "app:job", "{app:job}:fence", "{app:job}:released"]
        );
    }

    #[test]
    fn rank_spreads_keys_evenly_over_nodes() {
        let nodes = ["a:6379", "b:6379", "c:6379"];
        let first = |n: &u32| {
            let key = key(&format!("job:{n}"));
            nodes.into_iter().min_by_key(|node| key.probe_rank(node))
        };
        let counts = nodes.map(|node| (0..300).filter(|n| first(n) == Some(node)).count());
        assert!(counts.iter().all(|count| (80..120).contains(count)), "{counts:?}");
    }

    #[test]
    fn valid_hash_tag_is_kept() {
        assert_eq!(key("a{b}c").fence_name(), "a{b}c:fence");
        assert_eq!(key("}{a}").fence_name(), "}{a}:fence");
    }

    #[test]
    fn fence_shares_slot_unless_key_has_stray_brace() {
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
        fn is_single_slot_agrees_with_redis_rs(
            prefix in "[{}ab]{0,4}", name in "[{}ab]{1,8}|.{1,20}",
        ) {
            use redis::cluster_routing::Slot;
            let key = Key::new(&prefix, name, FencingConfig::default()).unwrap();
            let is_one_slot = Slot::for_key(key.lock_name()) == Slot::for_key(key.fence_name());
            let has_stray_brace = hash_tag(key.lock_name()).is_none() && key.lock_name().contains('}');
            proptest::prop_assert_eq!(key.is_single_slot(), !has_stray_brace);
            proptest::prop_assert!(is_one_slot || has_stray_brace);
        }
    }

    #[test]
    fn fence_name_is_rejected_as_key() {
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
            let error = Key::new(prefix, name.to_owned(), FencingConfig::default()).unwrap_err();
            assert!(error.is_config() && error.to_string().contains(":fence"), "{error}");
        }
    }

    #[test]
    fn key_resembling_fence_name_is_accepted() {
        for name in
            ["k:fence", ":fence", "{k}:fences", "{k}:fence:", "{}:fence", "{:fence", "{}{a}}:fence"]
        {
            assert_eq!(&*key(name).name, name);
        }
    }

    #[test]
    fn fence_name_error_names_conflicting_lock() {
        for (name, fenced_lock) in [("{k}:fence", "`k`"), ("a{b}c:fence", "`a{b}c`")] {
            let error =
                Key::new("", name.to_owned(), FencingConfig::default()).unwrap_err().to_string();
            assert!(error.ends_with(fenced_lock), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn lock_names_never_collide_with_fence_names(one in names(), other in names()) {
            if let (Ok(one), Ok(other)) = (try_key(one), try_key(other)) {
                prop_assert!(one.lock_name() != other.fence_name() && other.lock_name() != one.fence_name());
                // `k` and `{k}` share a counter, which is part of the stored format. The tokens of each still increase.
                // But the counter also stores the attempt ID, so if either lock has a caller-supplied owner token,
                // acquiring one overwrites the other's ID, and the other can no longer be extended or released.
                let differ_by_braces = one.lock_name() == format!("{{{}}}", other.lock_name())
                    || other.lock_name() == format!("{{{}}}", one.lock_name());
                prop_assert!(one.lock_name() == other.lock_name() || one.fence_name() != other.fence_name() || differ_by_braces);
            }
        }

        #[test]
        fn only_fence_names_are_rejected(name in names()) {
            let is_counter_of = |lock: &str| {
                let (open, close) = if hash_tag(lock).is_some() { ("", "") } else { ("{", "}") };
                !lock.is_empty() && name == format!("{open}{lock}{close}:fence")
            };
            // A counter's name contains its lock's name, so try every substring.
            let ends: Vec<_> = (0..=name.len()).filter(|&index| name.is_char_boundary(index)).collect();
            let mut parts = ends.iter().flat_map(|&from| {
                ends.iter().filter(move |&&to| to >= from).map(move |&to| (from, to))
            });
            let is_counter = parts.any(|(from, to)| is_counter_of(&name[from..to]));
            prop_assert_eq!(try_key(name).is_err(), is_counter);
        }
    }

    /// Names that are likely to collide.
    fn names() -> impl Strategy<Value = String> {
        let ends = prop_oneof![Just(""), Just(":fence"), Just("}:fence"), Just(":fence}:fence")];
        ("[{}a]{0,5}", ends)
            .prop_map(|(start, end)| format!("{start}{end}"))
            .prop_filter("a key is not empty", |name| !name.is_empty())
    }

    #[test]
    fn keys_have_1_to_512_bytes() {
        assert!(Key::new("p", String::new(), FencingConfig::default()).unwrap_err().is_config());
        assert!(Key::new("p", "x".repeat(512), FencingConfig::default()).is_ok());
        assert!(Key::new("p", "x".repeat(513), FencingConfig::default()).unwrap_err().is_config());
    }
}
