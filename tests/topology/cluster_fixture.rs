//! A real Redis Cluster, started and owned by a single test.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use redlatch::deadpool_redis::{cluster, redis::Value};
use redlatch::{LockManager, LockManagerBuilder, Node};

use crate::certificate::{Certificate, tls_address};
use crate::support::{LONG_TTL, MAX_WAIT, Server, eventually};

/// A loopback address to which `localhost` does not resolve.
pub(crate) const SECOND_IP: &str = "127.0.0.2";
/// Server arguments with which it also listens on [`SECOND_IP`], and announces that.
pub(crate) const ANNOUNCE_SECOND_IP: [&str; 5] =
    ["--bind", "127.0.0.1", SECOND_IP, "--cluster-announce-ip", SECOND_IP];

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) servers: Vec<Server>,
}

impl Cluster {
    /// Starts `n` servers that share the slots evenly, and waits until all agree.
    pub(crate) fn with_masters(n: usize) -> Self {
        Self::start(n, 0, &[])
    }

    /// Starts `n` masters and as many replicas, which take over soon after a master has died.
    pub(crate) fn with_replicas(n: usize) -> Self {
        let fast_failover = ["--cluster-node-timeout", "1000", "--repl-diskless-sync-delay", "0"];
        let cluster = Self::start(n, n, &fast_failover);
        cluster.start_replication(n);
        cluster
    }

    /// Makes the servers after the first `masters` replicate those, in the same order.
    pub(crate) fn start_replication(&self, masters: usize) {
        let (masters, replicas) = self.servers.split_at(masters);
        for (master, replica) in masters.iter().zip(replicas) {
            replica.command(&["CLUSTER", "REPLICATE", &node_id(master)]);
        }
        let is_connected =
            |replica: &Server| replication_info(replica, "master_link_status") == "up";
        wait_until("the replicas are up", || replicas.iter().all(is_connected));
        // A replica can only be promoted once all servers have discovered it.
        let sees_all_replicas = |server: &Server| {
            let nodes: String = server.query(&["CLUSTER", "NODES"]);
            nodes.lines().filter(|node| node.contains("slave")).count() == replicas.len()
        };
        wait_until("all servers list the replicas", || self.servers.iter().all(sees_all_replicas));
    }

    /// Starts `n` masters that share the slots, and one more that has none.
    pub(crate) fn with_empty_master(n: usize) -> Self {
        Self::start(n, 1, &[])
    }

    /// Starts one server that announces `port` to its clients.
    pub(crate) fn with_announced_port(port: u16) -> Self {
        Self::start(1, 0, &["--cluster-announce-port", &port.to_string()])
    }

    /// Starts `n` servers that use TLS on the cluster bus, and have a separate TLS port for clients.
    pub(crate) fn with_tls(n: usize, certificate: &Certificate) -> Self {
        Self::start(n, 0, &[&certificate.args()[..], &["--tls-cluster", "yes"]].concat())
    }

    fn start(masters: usize, replicas: usize, extra_args: &[&str]) -> Self {
        Self::with_args(masters, &vec![extra_args.to_vec(); masters + replicas])
    }

    /// Starts one server for each list of arguments. The first `masters` of them share the slots.
    pub(crate) fn with_args(masters: usize, extra_args: &[Vec<&str>]) -> Self {
        let args = ["--cluster-enabled", "yes", "--cluster-require-full-coverage", "no"];
        let start = |extra: &[&str]| Server::start_with(&[&args, extra].concat());
        let servers: Vec<Server> = std::thread::scope(|scope| {
            let handles: Vec<_> =
                extra_args.iter().map(|extra| scope.spawn(|| start(extra))).collect();
            handles.into_iter().map(|start| start.join().expect("the server starts")).collect()
        });
        let n = masters;
        for (index, server) in servers.iter().enumerate() {
            server.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]);
        }
        for (index, server) in servers[..n].iter().enumerate() {
            let slots = index * SLOT_COUNT / n..(index + 1) * SLOT_COUNT / n;
            let slots: Vec<String> = slots.map(|slot| slot.to_string()).collect();
            let mut add = vec!["CLUSTER", "ADDSLOTS"];
            add.extend(slots.iter().map(String::as_str));
            server.command(&add);
        }
        let is_tls = extra_args[0].contains(&"--tls-cluster");
        // Every pair is introduced, because gossip can take half a minute to connect a large cluster.
        for (index, server) in servers.iter().enumerate().skip(1) {
            let name = if is_tls { tls_address(server) } else { server.name() };
            let (host, port) = name.split_once(':').expect("a name has a port");
            for earlier in &servers[..index] {
                earlier.command(&["CLUSTER", "MEET", host, port]);
            }
        }
        let cluster = Self { servers };
        wait_until("the cluster has converged", || cluster.is_converged());
        cluster
    }

    /// The addresses of all servers, separated by commas as in a URL.
    pub(crate) fn addresses(&self) -> String {
        let names: Vec<String> = self.servers.iter().map(Server::name).collect();
        names.join(",")
    }

    pub(crate) fn url(&self) -> String {
        format!("redis-cluster://{}", self.addresses())
    }

    /// Creates the user `locks` with these rules on every server, and returns a URL that authenticates as that user.
    pub(crate) fn create_user(&self, rules: &[&str]) -> String {
        for server in &self.servers {
            server.create_user("locks", "secret", rules);
        }
        format!("redis-cluster://locks:secret@{}", self.addresses())
    }

    /// Changes a setting on every server.
    pub(crate) fn configure(&self, name: &str, value: &str) {
        for server in &self.servers {
            server.command(&["CONFIG", "SET", name, value]);
        }
    }

    pub(crate) fn node(&self) -> Node {
        Node::open(self.url()).expect("the URL is valid")
    }

    pub(crate) fn pool(&self) -> cluster::Pool {
        let urls: Vec<String> = self.servers.iter().map(Server::url).collect();
        pool(urls)
    }

    /// A builder for the cluster, with timeouts that are long enough for a loaded machine.
    pub(crate) fn builder(&self) -> LockManagerBuilder {
        let timeout = Duration::from_secs(10);
        LockManager::single(self.node())
            .node_timeout(timeout)
            .release_timeout(timeout)
            .ttl(LONG_TTL)
    }

    pub(crate) fn manager(&self) -> LockManager {
        self.builder().build().expect("the settings are valid")
    }

    /// The master that serves the key's slot.
    pub(crate) fn master_for(&self, key: &str) -> &Server {
        let serves = |server: &&Server| server.try_query::<Value>(&["GET", key]).is_ok();
        self.servers.iter().find(serves).expect("some server has the slot")
    }

    /// The replica that was assigned to `master` at startup.
    pub(crate) fn replica_of(&self, master: &Server) -> &Server {
        &self.servers[self.index_of(master) + self.servers.len() / 2]
    }

    pub(crate) fn index_of(&self, server: &Server) -> usize {
        let index = self.servers.iter().position(|other| other.port() == server.port());
        index.expect("the server is in this cluster")
    }

    /// Reads a key from the master that serves it.
    pub(crate) fn get(&self, key: &str) -> Option<String> {
        self.master_for(key).get(key)
    }

    pub(crate) fn lock_keys(&self) -> Vec<String> {
        self.servers.iter().flat_map(Server::lock_keys).collect()
    }

    /// Enough keys that every master serves some of them.
    pub(crate) fn keys(&self) -> Vec<String> {
        (0..40).map(|n| format!("job:{n}")).collect()
    }

    /// Starts migrating the key's slot to another master.
    pub(crate) fn start_migration(&self, key: &str) -> SlotMigration<'_> {
        let from = self.master_for(key);
        let is_other = |server: &&Server| {
            server.port() != from.port() && replication_info(server, "role") == "master"
        };
        let to = self.servers.iter().find(is_other);
        let to = to.expect("there is another server");
        let slot: u64 = from.query(&["CLUSTER", "KEYSLOT", key]);
        let slot = slot.to_string();
        to.command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &node_id(from)]);
        from.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &node_id(to)]);
        SlotMigration { cluster: self, slot, from, to }
    }

    fn is_converged(&self) -> bool {
        self.servers.iter().all(|server| {
            let info: String = server.query(&["CLUSTER", "INFO"]);
            let known = format!("cluster_known_nodes:{}\r\n", self.servers.len());
            let lines = ["cluster_state:ok", "cluster_slots_assigned:16384", known.as_str()];
            let nodes: String = server.query(&["CLUSTER", "NODES"]);
            // Published messages only reach servers that have completed the handshake and are connected.
            let is_connected =
                |node: &str| node.contains(" connected") && !node.contains("handshake");
            lines.iter().all(|line| info.contains(line)) && nodes.lines().all(is_connected)
        })
    }
}

/// A slot migration in progress.
#[derive(Debug)]
pub(crate) struct SlotMigration<'a> {
    cluster: &'a Cluster,
    slot: String,
    from: &'a Server,
    to: &'a Server,
}

impl SlotMigration<'_> {
    /// Moves the keys. The slot still belongs to the source server, which redirects clients to the target.
    pub(crate) fn migrate_all_keys(&self) {
        let keys: Vec<String> = self.from.query(&["CLUSTER", "GETKEYSINSLOT", &self.slot, "1000"]);
        assert!(!keys.is_empty(), "the slot has keys to migrate");
        self.migrate(&keys.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Moves one key only.
    pub(crate) fn migrate_key(&self, key: &str) {
        self.migrate(&[key]);
    }

    fn migrate(&self, keys: &[&str]) {
        let port = self.to.port().to_string();
        let mut migrate = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "10000", "KEYS"];
        migrate.extend(keys);
        self.from.command(&migrate);
    }

    /// Assigns the slot to the target server, and waits until all servers agree.
    pub(crate) fn finish(&self) {
        let target_id = node_id(self.to);
        for server in [self.to, self.from] {
            server.command(&["CLUSTER", "SETSLOT", &self.slot, "NODE", &target_id]);
        }
        let slot = self.slot.clone();
        wait_until("all servers list the slot's new owner", || {
            let moved = |server: &Server| {
                let nodes: String = server.query(&["CLUSTER", "NODES"]);
                nodes.lines().any(|line| line.starts_with(&target_id) && has_slot(line, &slot))
            };
            self.cluster.servers.iter().all(moved)
        });
    }

    pub(crate) fn to(&self) -> &Server {
        self.to
    }
}

/// If the system lacks [`SECOND_IP`], as macOS does by default, reports the test as skipped and returns true.
pub(crate) fn skip_without_second_ip() -> bool {
    let is_missing = TcpListener::bind((SECOND_IP, 0)).is_err();
    if is_missing {
        Server::skip(&format!("the system lacks the address {SECOND_IP}"));
    }
    is_missing
}

/// Creates a cluster pool with these seed URLs.
pub(crate) fn pool(urls: Vec<String>) -> cluster::Pool {
    cluster::Config::from_urls(urls).create_pool(None).expect("the URLs are valid")
}

/// Waits until `condition` is true. Panics after [`MAX_WAIT`].
pub(crate) fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < MAX_WAIT, "timed out waiting until: {description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Waits until each of `servers` lists `master` as a master.
pub(crate) async fn wait_until_listed_as_master(
    master: &Server,
    servers: impl Iterator<Item = &Server>,
) {
    let id = node_id(master);
    for server in servers {
        eventually("the new master is listed", async || lists_as_master(server, &id)).await;
    }
}

/// Whether `server` lists the node `id` as a master.
pub(crate) fn lists_as_master(server: &Server, id: &str) -> bool {
    let nodes: String = server.query(&["CLUSTER", "NODES"]);
    nodes.lines().any(|node| node.starts_with(id) && node.contains("master"))
}

/// A field of `INFO replication`, or an empty string if the query fails.
pub(crate) fn replication_info(server: &Server, field: &str) -> String {
    // Sentinel closes all client connections of a server whose role it changes.
    let info: String = server.try_query(&["INFO", "replication"]).unwrap_or_default();
    let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.unwrap_or_default().trim().to_owned()
}

pub(crate) fn node_id(server: &Server) -> String {
    server.query(&["CLUSTER", "MYID"])
}

/// Whether a line of `CLUSTER NODES` names the slot, alone or within a range.
fn has_slot(line: &str, slot: &str) -> bool {
    let slot: u16 = slot.parse().expect("a slot is a number");
    line.split_whitespace().skip(8).any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let bounds = (first.parse::<u16>(), last.parse::<u16>());
        matches!(bounds, (Ok(first), Ok(last)) if (first..=last).contains(&slot))
    })
}

const SLOT_COUNT: usize = 16_384;
