//! Finds the masters of a cluster that are missing from its reply to `INFO`.
//!
//! redis-rs sends `INFO` once to each master's address to which it is connected, and silently skips the others. So the
//! addresses that replied are compared with those in `CLUSTER SLOTS`. redis-rs can spell an address differently: it
//! fills in a host that the cluster does not announce. So [`fetch`] lets only their numbers decide whether a master is missing, and
//! [`Masters::check_prefix`] takes a [`Comparison`].
//!
//! No command is sent to a missing master or for its slots, until another connection has reached it. If that master hangs, such a
//! command makes locks fail on the healthy shards too.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use redis::{Value, cmd};

use crate::{
    connection::ManagedConnection,
    protocol::{cluster_slots, error::Failure},
    types::key::hash_tag,
};

/// How `CLUSTER SLOTS` shows a host that is not known.
const UNKNOWN_HOSTS: [&str; 2] = ["", "?"];

/// How many keys are tried to find one on a given master. For a master with a single slot, it takes 16,384 on average.
const MAX_KEY_CANDIDATES: u32 = 200_000;

/// The masters that serve slots, but have not replied to `INFO`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MissingMasters {
    /// Their addresses.
    Addresses(Vec<String>),
    /// Their number, and that of all masters. The addresses do not show which are missing.
    Count { missing: usize, total: usize },
    /// `CLUSTER SLOTS` failed with this message, so some may be missing.
    Unknown(String),
}

/// The masters in a reply to `CLUSTER SLOTS` by `host:port`, each with its slots.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Masters(BTreeMap<String, Vec<RangeInclusive<u16>>>);

/// How [`Masters::check_prefix`] compares the masters with the servers that have replied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    /// For a connection that may be outdated, so that a former master replies in place of a new one.
    Addresses,
    /// For a new connection. An address that redis-rs spells differently then causes no error.
    Counts,
}

/// Queries one of the masters that have `replied`. Returns `None` if no master is missing, or if none has replied.
pub(super) async fn fetch(
    connection: &ManagedConnection,
    replied: &BTreeSet<String>,
) -> Option<MissingMasters> {
    match Masters::fetch_from(connection, replied.first()?).await {
        Ok(masters) => compare(&masters, replied),
        Err(failure) => Some(MissingMasters::Unknown(failure.to_string())),
    }
}

impl Masters {
    /// Queries the first of `servers` that is still part of the cluster. Fails with [`Failure::UnexpectedReply`] if none is.
    pub(super) async fn fetch(
        connection: &ManagedConnection,
        servers: &BTreeSet<String>,
    ) -> Result<Self, Failure> {
        let mut masters = Err(Failure::NotConnected);
        for server in servers {
            masters = Self::fetch_from(connection, server).await;
            // A server that has left the cluster lists no slots.
            if !matches!(masters, Err(Failure::UnexpectedReply)) {
                break;
            }
        }
        masters
    }

    async fn fetch_from(connection: &ManagedConnection, server: &str) -> Result<Self, Failure> {
        let reply = connection.query_at(Some(server), cmd("CLUSTER").arg("SLOTS").take()).await?;
        Self::parse(&reply).ok_or(Failure::UnexpectedReply)
    }

    fn parse(reply: &Value) -> Option<Self> {
        let mut masters = BTreeMap::<_, Vec<_>>::new();
        for range in cluster_slots::parse_complete(reply)? {
            let (host, port) = range.master.address();
            masters.entry(format!("{host}:{port}")).or_default().push(range.slots);
        }
        Some(Self(masters))
    }

    /// Fails with [`Failure::MissingMasters`] if a master that has not `replied` may have keys that begin with `prefix`.
    pub(super) fn check_prefix(
        &self,
        prefix: &str,
        replied: &BTreeSet<String>,
        comparison: Comparison,
    ) -> Result<(), Failure> {
        let missing = self.missing_for(prefix, replied);
        if missing.is_empty() || comparison == Comparison::Counts && replied.len() >= self.0.len() {
            return Ok(());
        }
        Err(Failure::MissingMasters(missing.join(", ").into()))
    }

    /// The masters that have not `replied`, and may have keys that begin with `prefix`.
    fn missing_for(&self, prefix: &str, replied: &BTreeSet<String>) -> Vec<&str> {
        let only_master = self.master_of_prefix(prefix);
        let needed = self
            .0
            .keys()
            .map(String::as_str)
            .filter(|master| only_master.is_none_or(|it| it == *master));
        needed.filter(|master| !self.has_replied(master, replied)).collect()
    }

    /// Whether `master` has replied. If redis-rs fills in its host, a port that no other master has identifies it.
    fn has_replied(&self, master: &str, replied: &BTreeSet<String>) -> bool {
        let (host, port) = master.rsplit_once(':').unwrap_or_default();
        let has_same_port = |other: &&String| other.rsplit(':').next() == Some(port);
        replied.contains(master)
            || cluster_slots::is_unspecified_host(host)
                && self.0.keys().filter(has_same_port).count() == 1
                && replied.iter().any(|other| has_same_port(&other))
    }

    /// If `prefix` has a hash tag, so that all its keys share a slot, returns the master of that slot.
    fn master_of_prefix(&self, prefix: &str) -> Option<&str> {
        let slot = slot_of(hash_tag(prefix)?)?;
        self.0.keys().map(String::as_str).find(|master| self.serves(master, slot))
    }

    fn serves(&self, master: &str, slot: u16) -> bool {
        self.0.get(master).into_iter().flatten().any(|slots| slots.contains(&slot))
    }

    /// For each master that is [missing](Self::missing_for), returns a key that begins with `prefix` and is in one of its slots.
    pub(super) fn keys_on_missing(&self, prefix: &str, replied: &BTreeSet<String>) -> Vec<String> {
        let key_on = |master| {
            let mut keys = (0..MAX_KEY_CANDIDATES).map(|number| format!("{prefix}{number}"));
            keys.find(|key| slot_of(key).is_some_and(|slot| self.serves(master, slot)))
        };
        self.missing_for(prefix, replied).into_iter().filter_map(key_on).collect()
    }
}

/// Returns the number of the key's slot, which redis-rs does not expose.
#[cfg(feature = "cluster")]
fn slot_of(key: &str) -> Option<u16> {
    use std::{collections::HashMap, sync::LazyLock};

    use redis::cluster_routing::Slot;

    static NUMBERS: LazyLock<HashMap<Slot, u16>> =
        LazyLock::new(|| (0..).map_while(|number| Some((Slot::new(number)?, number))).collect());
    NUMBERS.get(&Slot::for_key(key)).copied()
}

#[cfg(not(feature = "cluster"))]
const fn slot_of(_key: &str) -> Option<u16> {
    None
}

fn compare(Masters(masters): &Masters, replied: &BTreeSet<String>) -> Option<MissingMasters> {
    let total = masters.len();
    let missing = total.checked_sub(replied.len()).filter(|missing| *missing > 0)?;
    let unmatched: Vec<_> =
        masters.keys().filter(|master| !replied.contains(*master)).cloned().collect();
    let has_host = |address: &String| {
        address.rsplit_once(':').is_some_and(|(host, _)| !UNKNOWN_HOSTS.contains(&host))
    };
    // More unmatched addresses than missing masters include one that has replied under another spelling.
    Some(if unmatched.len() == missing && unmatched.iter().all(has_host) {
        MissingMasters::Addresses(unmatched)
    } else {
        MissingMasters::Count { missing, total }
    })
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::{MissingMasters::*, *};

    /// A reply to `CLUSTER SLOTS` with one range for each of `masters`. Each has a node ID of its own, and a replica.
    fn slots(masters: &[(Option<&str>, i64)]) -> Value {
        let text = |text: &str| Value::BulkString(text.into());
        let server = |host: Option<&str>, port, id: String| {
            Value::Array(vec![host.map_or(Value::Nil, text), Value::Int(port), text(&id)])
        };
        let range = |(slot, &(host, port))| {
            let master = server(host, port, format!("master{slot}"));
            let replica = server(Some("replica"), slot, format!("replica{slot}"));
            Value::Array(vec![Value::Int(slot), Value::Int(slot), master, replica])
        };
        Value::Array((0..).zip(masters).map(range).collect())
    }

    fn missing(masters: &[(Option<&str>, i64)], replied: &[&str]) -> Option<MissingMasters> {
        compare(&Masters::parse(&slots(masters)).unwrap(), &addresses(replied))
    }

    fn addresses(addresses: &[&str]) -> BTreeSet<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    #[test]
    fn two_node_ids_at_one_address_count_as_one_master() {
        assert_eq!(
            missing(&[(Some("a"), 1), (Some("a"), 1), (Some("b"), 1)], &["a:1", "b:1"]),
            None
        );
    }

    #[test]
    fn no_master_is_missing_if_as_many_addresses_have_replied() {
        assert_eq!(missing(&[(None, 1), (Some("b"), 2)], &["a:1", "10.0.0.2:2"]), None);
        assert_eq!(missing(&[(Some("a"), 1)], &["a:1", "b:1"]), None);
    }

    #[test]
    fn missing_masters_are_named_if_all_other_addresses_match() {
        let found = missing(&[(Some("::1"), 1), (Some("::1"), 2), (Some("b"), 1)], &["::1:1"]);
        assert_eq!(found, Some(Addresses(vec!["::1:2".to_owned(), "b:1".to_owned()])));
    }

    #[test]
    fn missing_masters_are_counted_if_addresses_do_not_identify_them() {
        for hosts in [
            [Some("other"), Some("b")],
            [None, None],
            [Some("a"), Some("?")],
            [Some("a"), Some("")],
        ] {
            let found = missing(&[(hosts[0], 1), (hosts[1], 2)], &["a:1"]);
            assert_eq!(found, Some(Count { missing: 1, total: 2 }), "{hosts:?}");
        }
    }

    #[test]
    fn master_is_identified_by_port_only_without_host_and_if_no_other_has_it() {
        let hosts = [Some("a"), Some("b"), None, Some(""), Some("0.0.0.0"), Some("::"), Some("?")];
        let announced: Vec<_> = hosts.into_iter().zip(1..).chain([(None, 1), (None, 8)]).collect();
        let masters = Masters::parse(&slots(&announced)).unwrap();
        let replied = (1..=7).map(|port| format!("a:{port}")).collect();
        assert_eq!(masters.missing_for("", &replied), [":1", ":8", "?:7", "b:2"]);
    }

    /// Each master has a single slot.
    #[cfg(feature = "cluster")]
    #[test]
    fn keys_have_prefix_and_are_on_missing_masters() {
        let announced = [1, 2, 3].map(|port| (Some("a"), port));
        let masters = Masters::parse(&slots(&announced)).unwrap();
        for prefix in ["", "lock:", "a{}", "a{"] {
            let keys = masters.keys_on_missing(prefix, &addresses(&["a:2"]));
            assert!(keys.iter().all(|key| key.starts_with(prefix)), "{keys:?}");
            assert!(keys.iter().map(|key| slot_of(key)).eq([Some(0), Some(2)]), "{keys:?}");
        }
        assert_eq!(slot_of("{foo}:k"), Some(12_182));
    }

    #[test]
    fn parse_rejects_empty_and_malformed_replies() {
        let without_port = "*1\r\n*3\r\n:0\r\n:1\r\n*1\r\n$1\r\na\r\n";
        for reply in ["*0\r\n", "*-1\r\n", "+OK\r\n", "*1\r\n*2\r\n:0\r\n:1\r\n", without_port] {
            let value = redis::parse_redis_value(reply.as_bytes()).unwrap();
            assert_eq!(Masters::parse(&value), None, "{reply}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parse_returns_each_master_once(masters in vec(("[ab:é]{0,2}", 1..4i64), 1..12)) {
            let reply = slots(&Vec::from_iter(masters.iter().map(|(host, port)| (Some(&**host), *port))));
            let addresses: BTreeSet<_> = masters.iter().map(|(host, port)| format!("{host}:{port}")).collect();
            prop_assert!(Masters::parse(&reply).unwrap().0.keys().eq(&addresses));
        }
    }
}
