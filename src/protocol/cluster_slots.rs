//! Parses replies to `CLUSTER SLOTS`.

#![cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "only a cluster connection needs node IDs, replicas and slots")
)]

use std::ops::RangeInclusive;

use redis::Value;

/// A range of hash slots, and its servers.
#[derive(Debug)]
pub(crate) struct SlotRange<'a> {
    pub(crate) slots: RangeInclusive<u16>,
    pub(crate) master: Server<'a>,
    /// Parsed on demand, because the check of a socket usually needs only the first server of a long reply.
    replicas: &'a [Value],
}

/// A server, as the cluster announces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Server<'a> {
    /// Empty if it is null.
    host: &'a [u8],
    port: u16,
    /// Some proxies report no node IDs.
    pub(crate) id: Option<&'a [u8]>,
}

/// An entry whose slots or master cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnreadableRange;

/// Returns each entry of `reply`. An error has none, and neither has the reply of a server that has left the cluster.
pub(crate) fn parse(reply: &Value) -> impl Iterator<Item = Result<SlotRange<'_>, UnreadableRange>> {
    let entries = reply.as_sequence().unwrap_or_default();
    entries.iter().map(|entry| SlotRange::parse(entry).ok_or(UnreadableRange))
}

/// Like [`parse`], but returns `None` if a range is unreadable or there is none.
pub(crate) fn parse_complete(reply: &Value) -> Option<Vec<SlotRange<'_>>> {
    parse(reply).collect::<Result<Vec<_>, _>>().ok().filter(|ranges| !ranges.is_empty())
}

/// Whether an announced `host` is empty, null or a wildcard. redis-rs then uses the host to which it sent the query.
pub(crate) fn is_unspecified_host(host: &str) -> bool {
    matches!(host, "" | "0.0.0.0" | "::")
}

impl<'a> SlotRange<'a> {
    fn parse(entry: &'a Value) -> Option<Self> {
        let [first, last, master, replicas @ ..] = entry.as_sequence()? else { return None };
        let slots = parse_number(first)?..=parse_number(last)?;
        Some(Self { slots, master: Server::parse(master)?, replicas })
    }

    /// Returns the master, and then the replicas that are readable.
    pub(crate) fn servers(&self) -> impl Iterator<Item = Server<'a>> + use<'a> {
        std::iter::once(self.master).chain(self.replicas.iter().filter_map(Server::parse))
    }
}

impl<'a> Server<'a> {
    fn parse(entry: &'a Value) -> Option<Self> {
        let [host, port, rest @ ..] = entry.as_sequence()? else { return None };
        let host = if matches!(host, Value::Nil) { &[] } else { parse_bytes(host)? };
        Some(Self { host, port: parse_number(port)?, id: rest.first().and_then(parse_bytes) })
    }

    /// Returns the host and the port.
    pub(crate) fn address(&self) -> (String, u16) {
        (String::from_utf8_lossy(self.host).into_owned(), self.port)
    }
}

fn parse_number(value: &Value) -> Option<u16> {
    let Value::Int(number) = value else { return None };
    u16::try_from(*number).ok()
}

fn parse_bytes(value: &Value) -> Option<&[u8]> {
    let Value::BulkString(bytes) = value else { return None };
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    /// A host, which may be null, a port and an optional ID.
    type Announced = (Option<String>, u16, Option<String>);
    type Range = (u16, u16, Vec<Announced>);

    fn ranges() -> impl Strategy<Value = Vec<Range>> {
        let server = (option::of("[ab:é?]{0,2}"), any::<u16>(), option::of("[AB]{0,2}"));
        vec((0..16_384u16, 0..16_384u16, vec(server, 1..4)), 1..6)
    }

    fn encode((first, last, servers): &Range) -> Value {
        let text = |text: &String| Value::BulkString(text.clone().into());
        let server = |(host, port, id): &Announced| {
            let address = [host.as_ref().map_or(Value::Nil, text), Value::Int((*port).into())];
            // Since Redis 7.0, a map of further endpoints follows the ID.
            let rest = id.iter().flat_map(|id| [text(id), Value::Array(Vec::new())]);
            Value::Array(address.into_iter().chain(rest).collect())
        };
        let slots = [*first, *last].map(|slot| Value::Int(slot.into()));
        Value::Array(slots.into_iter().chain(servers.iter().map(server)).collect())
    }

    fn value(resp: &str) -> Value {
        redis::parse_redis_value(resp.as_bytes()).unwrap()
    }

    const UNREADABLE_RANGES: [&str; 6] = [
        "+OK\r\n",
        "*2\r\n:0\r\n:1\r\n",
        "*3\r\n:-1\r\n:1\r\n*2\r\n$1\r\na\r\n:1\r\n",
        "*3\r\n:0\r\n:1\r\n*1\r\n$1\r\na\r\n",
        "*3\r\n:0\r\n:1\r\n*2\r\n$1\r\na\r\n:65536\r\n",
        "*3\r\n:0\r\n:1\r\n*2\r\n:7\r\n:1\r\n",
    ];

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parse_returns_each_range_with_its_servers(ranges in ranges()) {
            let reply = Value::Array(ranges.iter().map(encode).collect());
            let parsed = parse_complete(&reply).unwrap();
            prop_assert_eq!(parsed.len(), ranges.len());
            for (range, (first, last, servers)) in parsed.iter().zip(&ranges) {
                prop_assert_eq!(&range.slots, &(*first..=*last));
                let expected = servers.iter().map(|(host, port, id)| Server {
                    host: host.as_deref().unwrap_or_default().as_bytes(),
                    port: *port,
                    id: id.as_deref().map(str::as_bytes),
                });
                prop_assert_eq!(Vec::from_iter(range.servers()), Vec::from_iter(expected));
            }
        }

        #[test]
        fn parse_reports_unreadable_range_and_keeps_others(
            ranges in ranges(), unreadable in select(&UNREADABLE_RANGES[..]), position in 0..6usize,
        ) {
            let mut entries: Vec<_> = ranges.iter().map(encode).collect();
            let position = position.min(entries.len());
            entries.insert(position, value(unreadable));
            let reply = Value::Array(entries);
            prop_assert!(parse(&reply).map(|range| range.is_err()).eq((0..=ranges.len()).map(|it| it == position)));
            prop_assert!(parse_complete(&reply).is_none());
        }
    }

    #[test]
    fn error_and_empty_reply_have_no_range() {
        for reply in ["-NOPERM denied\r\n", "*0\r\n", "*-1\r\n", "+OK\r\n"].map(value) {
            assert!(
                parse(&reply).next().is_none() && parse_complete(&reply).is_none(),
                "{reply:?}"
            );
        }
    }

    #[test]
    fn unreadable_replica_is_skipped() {
        let reply = value("*1\r\n*4\r\n:0\r\n:1\r\n*2\r\n$1\r\na\r\n:1\r\n*1\r\n$1\r\nb\r\n");
        assert_eq!(parse_complete(&reply).unwrap()[0].servers().count(), 1);
    }
}
