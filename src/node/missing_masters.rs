//! Finds the masters of a cluster that are missing from its reply to `INFO`.
//!
//! redis-rs sends `INFO` once to each master's address to which it is connected, and silently skips the others. So the
//! addresses that replied are compared with those in `CLUSTER SLOTS`. redis-rs can spell an address differently: it
//! fills in a host that the cluster does not announce. So [`fetch`] lets only their numbers decide whether a master is missing, and
//! [`check_prefix`] takes a [`Comparison`].
//!
//! No command is sent to a missing master or for its slots. If that master hangs, such a command makes locks fail on the
//! healthy shards too.

use std::collections::BTreeSet;

use redis::{Value, cmd};

use crate::{
    connection::ManagedConnection,
    protocol::{
        cluster_slots::{self, SlotRange},
        error::Failure,
    },
};

/// How `CLUSTER SLOTS` shows a host that is not known.
const UNKNOWN_HOSTS: [&str; 2] = ["", "?"];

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

/// How [`check_prefix`] compares the masters with the servers that have replied.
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
    replied: &BTreeSet<&str>,
) -> Option<MissingMasters> {
    match fetch_slots(connection, replied.first()?).await {
        Ok((_, masters)) => compare(&masters, replied),
        Err(failure) => Some(MissingMasters::Unknown(failure.to_string())),
    }
}

/// Fails with [`Failure::MissingMasters`] if a master that has not `replied` may have keys that begin with `prefix`.
pub(super) async fn check_prefix(
    connection: &ManagedConnection,
    replied: &BTreeSet<&str>,
    prefix: &str,
    comparison: Comparison,
) -> Result<(), Failure> {
    let mut slots = Err(Failure::NotConnected);
    for server in replied {
        slots = fetch_slots(connection, server).await;
        // A server that has left the cluster lists no slots.
        if !matches!(slots, Err(Failure::UnexpectedReply)) {
            break;
        }
    }
    let (slots, masters) = slots?;
    let only_master = master_of_prefix(&slots, prefix);
    let needed =
        masters.iter().filter(|master| only_master.as_ref().is_none_or(|it| it == *master));
    let missing: Vec<_> =
        needed.map(String::as_str).filter(|it| !has_replied(it, &masters, replied)).collect();
    if missing.is_empty() || comparison == Comparison::Counts && replied.len() >= masters.len() {
        return Ok(());
    }
    Err(Failure::MissingMasters(missing.join(", ").into()))
}

/// Returns the reply of `server` to `CLUSTER SLOTS`, and the addresses of its masters.
async fn fetch_slots(
    connection: &ManagedConnection,
    server: &str,
) -> Result<(Value, BTreeSet<String>), Failure> {
    let reply = connection.query_at(Some(server), cmd("CLUSTER").arg("SLOTS").take()).await?;
    let masters = parse_addresses(&reply).ok_or(Failure::UnexpectedReply)?;
    Ok((reply, masters))
}

/// Returns the `host:port` of each master in a reply to `CLUSTER SLOTS`.
fn parse_addresses(reply: &Value) -> Option<BTreeSet<String>> {
    Some(cluster_slots::parse_complete(reply)?.iter().map(master_of_range).collect())
}

fn master_of_range(range: &SlotRange<'_>) -> String {
    let (host, port) = range.master.address();
    format!("{host}:{port}")
}

/// If `prefix` has a hash tag, so that all its keys share a slot, returns the master of that slot.
#[cfg(feature = "cluster")]
fn master_of_prefix(slots: &Value, prefix: &str) -> Option<String> {
    use redis::cluster_routing::Slot;

    let slot = Slot::for_key(crate::types::key::hash_tag(prefix)?);
    // redis-rs does not expose the number of a slot.
    let number = (0..=u16::MAX).find(|number| Slot::new(*number) == Some(slot))?;
    let range =
        cluster_slots::parse(slots).flatten().find(|range| range.slots.contains(&number))?;
    Some(master_of_range(&range))
}

#[cfg(not(feature = "cluster"))]
const fn master_of_prefix(_slots: &Value, _prefix: &str) -> Option<String> {
    None
}

/// Whether `master` has replied. If redis-rs spells its host differently, a port that no other master has identifies it.
fn has_replied(master: &str, masters: &BTreeSet<String>, replied: &BTreeSet<&str>) -> bool {
    let has_same_port = |other: &str| other.rsplit(':').next() == master.rsplit(':').next();
    replied.contains(master)
        || masters.iter().filter(|other| has_same_port(other)).count() == 1
            && replied.iter().any(|other| has_same_port(other))
}

fn compare(masters: &BTreeSet<String>, replied: &BTreeSet<&str>) -> Option<MissingMasters> {
    let total = masters.len();
    let missing = total.checked_sub(replied.len()).filter(|missing| *missing > 0)?;
    let unmatched: Vec<_> =
        masters.iter().filter(|master| !replied.contains(master.as_str())).cloned().collect();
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
        compare(&parse_addresses(&slots(masters)).unwrap(), &replied.iter().copied().collect())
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
    fn master_is_identified_by_address_or_by_port_of_its_own() {
        let masters = ["a:1", "b:1", ":2", ":3"].map(str::to_owned).into();
        let replied = ["a:1", "a:2"].into();
        let found = ["a:1", "b:1", ":2", ":3"].map(|it| has_replied(it, &masters, &replied));
        assert_eq!(found, [true, false, true, false]);
    }

    #[test]
    fn parse_addresses_rejects_empty_and_malformed_replies() {
        let without_port = "*1\r\n*3\r\n:0\r\n:1\r\n*1\r\n$1\r\na\r\n";
        for reply in ["*0\r\n", "*-1\r\n", "+OK\r\n", "*1\r\n*2\r\n:0\r\n:1\r\n", without_port] {
            let value = redis::parse_redis_value(reply.as_bytes()).unwrap();
            assert_eq!(parse_addresses(&value), None, "{reply}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parse_addresses_returns_each_master_once(masters in vec(("[ab:é]{0,2}", 1..4i64), 1..12)) {
            let reply = slots(&Vec::from_iter(masters.iter().map(|(host, port)| (Some(&**host), *port))));
            let addresses = masters.iter().map(|(host, port)| format!("{host}:{port}")).collect();
            prop_assert_eq!(parse_addresses(&reply), Some(addresses));
        }
    }
}
