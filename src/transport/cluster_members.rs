//! [`Members`]: which servers belong to the cluster of one connection, and why others were rejected.
//!
//! The *known topology* is the latest reply to `CLUSTER SLOTS` that the connection has read on an admitted socket, or at first from
//! a seed. The reply to a check never sets it. Otherwise the nearest seed would define the cluster, and a cluster that was rebuilt
//! with new node IDs would be rejected permanently.
//!
//! One server is admitted with any IDs: the URL's only seed, if it lists a server, and the cluster has never announced its address on
//! this connection, neither in a topology nor in a redirect. A managed service can replace every server behind such a name, and a new
//! connection would trust it too. The known topology alone would not do: it omits members that have crashed or have no slots, and
//! another Redis can get their addresses.
//!
//! Several seeds get no such trust, because each may be the name of one member. redis-rs returns to the seeds as soon as a command
//! for all masters finds one socket missing, so another cluster at a crashed member's name could take over the healthy shards too.
//!
//! redis-rs discards the error of a failed connect, and returns the `MOVED` of a later try instead. So rejections are recorded here,
//! and added to the errors that callers get.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Mutex,
    time::Duration,
};

use redis::{RedisError, Value, make_extension_error};
use tokio::time::Instant;

use super::{standalone::Address, url};
use crate::{
    logging,
    protocol::{cluster_slots, error::describe_rejected_server},
    rt::lock,
    targets,
};

/// For how long a rejection is reported. redis-rs may not connect to that address again until a key needs it, and the right
/// server may have returned by then.
const REJECTION_LIFETIME: Duration = Duration::from_secs(10);

/// The known topology of one cluster connection, and its recent rejections.
#[derive(Default)]
pub(crate) struct Members(Mutex<State>);

#[derive(Default)]
struct State {
    /// The URL's address, if it has only one, and the cluster has not announced it so far.
    trusted_seed: Option<Address>,
    known: Option<Topology>,
    /// By announced address. If the cluster announces no host, redis-rs has filled one in.
    rejections: BTreeMap<Address, Rejection>,
}

struct Rejection {
    description: String,
    expires_at: Instant,
}

/// The servers in a reply to `CLUSTER SLOTS`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Topology {
    /// Empty if the reply has no node IDs, or an empty one.
    ids: HashSet<Vec<u8>>,
    addresses: HashSet<Address>,
    masters: HashSet<Address>,
}

impl Members {
    pub(super) fn new(only_seed: Option<Address>) -> Self {
        Self(Mutex::new(State { trusted_seed: only_seed, ..State::default() }))
    }

    pub(super) fn is_known(&self) -> bool {
        lock(&self.0).known.is_some()
    }

    /// Makes `slots` the known topology, even if all its IDs are new. Returns `false` instead if it lists no server.
    pub(super) fn update(&self, slots: &Value) -> bool {
        let topology = Topology::parse(slots);
        let has_servers = !topology.addresses.is_empty();
        if has_servers {
            let mut state = lock(&self.0);
            topology.addresses.iter().for_each(|address| state.on_announced(address));
            state.known = Some(topology);
        }
        has_servers
    }

    /// Records the target of `error`, if it is a redirect.
    pub(super) fn on_error(&self, error: &RedisError) {
        if let Some(target) = redirect_target(error) {
            lock(&self.0).on_announced(&target);
        }
    }

    /// Whether the server at `address`, which replied with `slots`, belongs to the cluster. If so, forgets its rejection.
    pub(super) fn admit(&self, address: &Address, slots: &Value) -> bool {
        let mut state = lock(&self.0);
        let is_member = state.known.as_ref().is_some_and(|known| known.overlaps(slots))
            || state.trusted_seed.as_ref() == Some(address)
                && listed_servers(slots).next().is_some();
        if is_member {
            state.rejections.remove(address);
        }
        is_member
    }

    /// Records that the server at `address` was rejected. Logs that unless its last rejection is still current. Returns the
    /// description.
    pub(super) fn reject(&self, address: &Address, reason: &str) -> String {
        let server = url::host_and_port(&address.0, address.1);
        let description = describe_rejected_server(&server, reason);
        let expires_at = Instant::now() + REJECTION_LIFETIME;
        let rejection = Rejection { description: description.clone(), expires_at };
        let mut state = lock(&self.0);
        state.rejections.retain(|_, rejection| rejection.is_current());
        let is_new = state.rejections.insert(address.clone(), rejection).is_none();
        drop(state);
        if is_new {
            logging::warn!(
                target: targets::NODE,
                %server,
                cause = reason,
                "not using a server that may not belong to the cluster"
            );
        }
        description
    }

    /// If `error` redirects to a rejected server, replaces its text with the reason. The code stays, because resends and
    /// `preflight` depend on it.
    pub(super) fn explain(&self, error: RedisError) -> RedisError {
        let describe = || {
            let target = redirect_target(&error)?;
            let description = lock(&self.0).rejection_of(&target)?.to_owned();
            Some(make_extension_error(error.code()?.to_owned(), Some(description)))
        };
        describe().unwrap_or(error)
    }

    /// Fails with the descriptions of the known masters that were rejected, if there are any.
    pub(super) fn check_masters(&self) -> Result<(), RedisError> {
        let state = lock(&self.0);
        let masters = state.known.iter().flat_map(|known| &known.masters);
        let mut descriptions: Vec<_> = masters.filter_map(|it| state.rejection_of(it)).collect();
        if descriptions.is_empty() {
            return Ok(());
        }
        descriptions.sort_unstable();
        // With a code, the error counts as a reply, and does not end the connection.
        Err(make_extension_error("ERR".to_owned(), Some(descriptions.join("; "))))
    }
}

impl State {
    fn on_announced(&mut self, announced: &Address) {
        self.trusted_seed.take_if(|seed| covers(announced, seed));
    }

    /// Describes the current rejection of the server that announces this address, if there is one.
    fn rejection_of(&self, announced: &Address) -> Option<&str> {
        let (_, rejection) = self
            .rejections
            .iter()
            .find(|(rejected, rejection)| rejection.is_current() && covers(announced, rejected))?;
        Some(&rejection.description)
    }
}

impl Rejection {
    fn is_current(&self) -> bool {
        Instant::now() < self.expires_at
    }
}

impl Topology {
    fn parse(slots: &Value) -> Self {
        let mut topology = Self::default();
        for range in cluster_slots::parse(slots).flatten() {
            topology.masters.insert(range.master.address());
            for server in range.servers() {
                topology.addresses.insert(server.address());
                topology.ids.extend(server.id.map(<[u8]>::to_vec));
            }
        }
        // A Dragonfly replica reports an empty ID for its master.
        if topology.ids.contains(&[][..]) {
            topology.ids.clear();
        }
        topology
    }

    /// Whether a server that replies with `slots` belongs to this cluster. Proxies may report no IDs, or different ones on each
    /// socket.
    fn overlaps(&self, slots: &Value) -> bool {
        self.ids.is_empty()
            || listed_servers(slots).any(|server| server.id.is_some_and(|id| self.ids.contains(id)))
            || self.addresses == Self::parse(slots).addresses
    }
}

fn redirect_target(error: &RedisError) -> Option<Address> {
    let (host, port) = error.redirect_node()?.0.rsplit_once(':')?;
    Some((host.to_owned(), port.parse().ok()?))
}

/// Whether redis-rs may connect to `address` for a server that is `announced` like this.
fn covers(announced: &Address, address: &Address) -> bool {
    let (host, port) = announced;
    *port == address.1 && (*host == address.0 || cluster_slots::is_unspecified_host(host))
}

/// Returns the servers of each readable range in a reply to `CLUSTER SLOTS`.
fn listed_servers(slots: &Value) -> impl Iterator<Item = cluster_slots::Server<'_>> {
    cluster_slots::parse(slots).flatten().flat_map(|range| range.servers())
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
    use redis::parse_redis_value;

    use super::*;
    use crate::protocol::error::Failure;

    type Server<'a> = (&'a str, u16, Option<&'a str>);

    /// A reply to `CLUSTER SLOTS` with one range for each shard, whose first server is the master.
    fn slots(shards: &[&[Server<'_>]]) -> Value {
        let text = |text: &str| Value::BulkString(text.into());
        let server = |(host, port, id): &Server<'_>| {
            let address = [text(host), Value::Int((*port).into())];
            Value::Array(address.into_iter().chain(id.map(text)).collect())
        };
        let range = |servers: &&[Server<'_>]| {
            Value::Array(
                [0, 1].map(Value::Int).into_iter().chain(servers.iter().map(server)).collect(),
            )
        };
        Value::Array(shards.iter().map(range).collect())
    }

    fn members(known: &[Server<'_>]) -> Members {
        let members = Members::new(Some(address("seed", 1)));
        assert!(members.update(&slots(&[known])));
        members
    }

    fn address(host: &str, port: u16) -> Address {
        (host.to_owned(), port)
    }

    fn moved(target: &str) -> RedisError {
        let reply = parse_redis_value(format!("-MOVED 7 {target}\r\n").as_bytes());
        reply.and_then(Value::extract_error).unwrap_err()
    }

    #[test]
    fn server_is_admitted_for_shared_id_or_same_addresses() {
        let members = members(&[("a", 1, Some("A")), ("b", 1, Some("B"))]);
        let admits = |slots: Value| members.admit(&address("a", 1), &slots);
        assert!(admits(slots(&[&[("c", 1, Some("C")), ("d", 1, Some("B"))]])));
        assert!(admits(slots(&[&[("a", 1, Some("C"))], &[("b", 1, None)]])));
        // The first check has not made `C` known.
        assert!(!admits(slots(&[&[("a", 1, Some("C"))]])));
        assert!(!admits(slots(&[])));
    }

    #[test]
    fn seed_with_new_ids_is_admitted_only_if_it_was_never_announced() {
        let (seed, other_cluster) = (address("seed", 1), slots(&[&[("c", 1, Some("C"))]]));
        for host in ["seed", "", "0.0.0.0", "::"] {
            let [announced, unannounced] =
                [1, 2].map(|port| members(&[("a", 1, Some("A")), (host, port, Some("B"))]));
            assert!(!announced.admit(&seed, &other_cluster), "{host:?}");
            // The server at the seed's address has crashed.
            assert!(announced.update(&slots(&[&[("a", 1, Some("A"))]])));
            assert!(!announced.admit(&seed, &other_cluster), "{host:?}");

            assert!(unannounced.admit(&seed, &other_cluster), "{host:?}");
            assert!(!unannounced.admit(&seed, &slots(&[])));
            assert!(!unannounced.admit(&address("c", 1), &other_cluster));
            unannounced.on_error(&moved(&format!("{host}:1")));
            assert!(!unannounced.admit(&seed, &other_cluster), "{host:?}");
        }
    }

    #[test]
    fn known_topology_with_missing_or_empty_id_admits_any_server() {
        for known in [&[("a", 1, None)][..], &[("a", 1, Some("")), ("b", 1, Some("B"))]] {
            assert!(members(known).admit(&address("c", 1), &slots(&[&[("c", 1, Some("C"))]])));
        }
    }

    #[test]
    fn update_replaces_known_topology_unless_it_lists_no_server() {
        let (members, rebuilt) =
            (members(&[("a", 1, Some("A"))]), slots(&[&[("b", 1, Some("B"))]]));
        assert!(!members.update(&slots(&[])) && !members.admit(&address("b", 1), &rebuilt));
        assert!(members.update(&rebuilt) && members.admit(&address("b", 1), &rebuilt));
    }

    #[tokio::test(start_paused = true)]
    async fn rejection_of_master_is_reported_until_it_expires() {
        let members = members(&[("a", 1, Some("A")), ("replica", 1, Some("B"))]);
        members.reject(&address("replica", 1), "reason");
        members.check_masters().unwrap();
        let description = members.reject(&address("a", 1), "NOAUTH Authentication required");
        for error in [members.check_masters().unwrap_err(), members.explain(moved("a:1"))] {
            let failure = Failure::from(error);
            assert_eq!(failure.to_string(), description);
            assert!(failure.is_rejected_server());
            assert!(!failure.is_permanent() && !failure.breaks_connection());
        }
        assert_eq!(members.explain(moved("a:1")).code(), Some("MOVED"));
        assert_eq!(members.explain(moved("b:1")), moved("b:1"));
        tokio::time::advance(REJECTION_LIFETIME).await;
        members.check_masters().unwrap();
    }

    #[test]
    fn rejection_is_found_by_port_if_no_host_is_announced() {
        let members = members(&[("", 1, Some("A")), ("", 2, Some("B"))]);
        let description = members.reject(&address("seed", 1), "reason");
        assert_eq!(members.explain(moved(":1")).detail(), Some(&*description));
        assert_eq!(members.explain(moved(":2")).detail(), moved(":2").detail());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parse_returns_all_servers(shards in vec(vec(("[ab:é]{0,2}", 1..4u16, "[AB]{1,2}"), 1..4), 0..6)) {
            let servers: Vec<Vec<_>> =
                shards.iter().map(|shard| shard.iter().map(|(host, port, id)| (&**host, *port, Some(&**id))).collect()).collect();
            let expected = Topology {
                ids: shards.iter().flatten().map(|(.., id)| id.clone().into_bytes()).collect(),
                addresses: shards.iter().flatten().map(|(host, port, _)| address(host, *port)).collect(),
                masters: shards.iter().map(|shard| address(&shard[0].0, shard[0].1)).collect(),
            };
            prop_assert_eq!(Topology::parse(&slots(&Vec::from_iter(servers.iter().map(Vec::as_slice)))), expected);
        }
    }
}
