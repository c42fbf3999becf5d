//! The servers and hosts of a progress schedule, the distances between them, and the ways in which a server can fail.

use std::{fmt::Display, sync::Arc, time::Duration};

use futures_util::future::join_all;

use crate::{
    LockManager, LockManagerBuilder, Node,
    simulation::{network::Conn, process::Process, server::Server, world::Sim},
    types::validity::majority_size,
};

/// The greatest one-way distance between a host and a node.
pub(super) const MAX_DISTANCE_MS: u64 = 10;
/// The longest round trip, including the random delay of both messages.
pub(super) const MAX_ROUND_TRIP: Duration = Duration::from_millis(2 * (MAX_DISTANCE_MS + 2));
/// Long enough for all commands in flight to reach healthy nodes, together with the releases that follow from them.
pub(super) const SETTLE_TIME: Duration = MAX_ROUND_TRIP.saturating_mul(8);
/// Longer than the delay before a reconnect.
pub(super) const RECONNECT_TIME: Duration = Duration::from_secs(3);

pub(super) struct Deployment {
    pub(super) sim: Arc<Sim>,
    pub(super) servers: Vec<Arc<Server>>,
    pub(super) hosts: Vec<Host>,
}

/// A process and its manager.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) index: usize,
    pub(super) process: Arc<Process>,
    pub(super) manager: LockManager,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The server stops, and keeps its data.
    Stop,
    StopAndLoseData,
    /// The server accepts connections, but runs no commands.
    Hang,
    /// No host reaches the server.
    Partition,
    /// The host with this index does not reach the server, but the others do.
    PartitionFrom(usize),
    /// A partition that the caller ends after this time. TCP retransmits what was lost, up to as long again after that.
    Delay(Duration),
}

impl Deployment {
    /// Starts the servers and connects the hosts. Each host is beside one node, and at a random distance from the others.
    pub(super) async fn start(
        sim: Arc<Sim>,
        configure: impl Fn(LockManagerBuilder) -> LockManagerBuilder,
    ) -> Self {
        let (plan, rng) = (&sim.plan, &sim.rng);
        let server = |number| Server::new(format!("n{number}"), sim.clone(), plan.clock_rate(rng));
        let servers: Vec<_> = (0..plan.nodes).map(server).collect();
        for server in servers.iter().filter(|_| plan.counters_ahead && rng.chance(40)) {
            sim.trace.log(&server.name, "has counters that are ahead");
            server.seed_counters_ahead();
        }
        let max_distance = *rng.pick(&[1, 3, MAX_DISTANCE_MS]);
        let host = |index: usize| {
            let process = Process::new(host_name(index), rng.range(0..plan.skew + 1));
            for (node, server) in servers.iter().enumerate() {
                let is_beside = node == index % servers.len();
                let distance = rng.millis(if is_beside { 0..1 } else { 1..max_distance + 1 });
                sim.trace.log(&process.name, format_args!("is {distance:?} from {}", server.name));
                sim.links.set_distance(&process, server, distance);
            }
            let builder = LockManager::quorum(servers.iter().cloned().map(Node::simulated));
            let builder = if plan.unfenced { builder.unfenced() } else { builder };
            Host { index, process, manager: configure(builder).build().expect("valid settings") }
        };
        let hosts = (0..plan.processes).map(host).collect();
        let deployment = Self { sim, servers, hosts };
        deployment.connect().await;
        deployment
    }

    /// Moves the host with the index `far` to about `distance_ms` from all nodes. The others are either all beside the
    /// nodes or at random distances in between. Returns the longest time that one message can take.
    pub(super) fn move_hosts(&self, far: usize, distance_ms: u64) -> Duration {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let are_others_beside = rng.chance(50);
        for host in &self.hosts {
            let range = match host.index {
                index if index == far => distance_ms.div_ceil(2)..distance_ms + 1,
                _ if are_others_beside => 0..1,
                _ => 0..distance_ms + 1,
            };
            for server in &self.servers {
                let distance = rng.millis(range.clone());
                self.log(host, format_args!("moves to {distance:?} from {}", server.name));
                sim.links.set_distance(&host.process, server, distance);
            }
        }
        Duration::from_millis(distance_ms + sim.plan.max_latency_ms)
    }

    /// Puts each host beside one node and at `distance` from the others, as in availability zones.
    pub(super) fn place_in_zones(&self, distance: Duration) {
        self.sim.trace.log("hosts", format_args!("move to {distance:?} from the other zones"));
        for host in &self.hosts {
            for (node, server) in self.servers.iter().enumerate() {
                let is_beside = node == host.index % self.servers.len();
                let distance = if is_beside { Duration::ZERO } else { distance };
                self.sim.links.set_distance(&host.process, server, distance);
            }
        }
    }

    pub(super) async fn connect(&self) {
        join_all(self.hosts.iter().map(|host| host.process.run(host.manager.ping()))).await;
    }

    pub(super) fn log(&self, host: &Host, message: impl Display) {
        self.sim.trace.log(&host.process.name, message);
    }

    pub(super) fn majority_size(&self) -> usize {
        majority_size(self.servers.len())
    }

    /// Draws the size of a minority, which is usually the largest one.
    pub(super) fn minority_size(&self) -> usize {
        if self.sim.rng.chance(75) { self.servers.len() - self.majority_size() } else { 1 }
    }

    /// The indices of all nodes, in random order.
    pub(super) fn shuffled_nodes(&self) -> Vec<usize> {
        let mut nodes: Vec<_> = (0..self.servers.len()).collect();
        nodes.sort_by_cached_key(|_| self.sim.rng.next());
        nodes
    }

    pub(super) fn random_minority(&self) -> Vec<usize> {
        self.shuffled_nodes()[..self.minority_size()].to_vec()
    }

    pub(super) fn fail(&self, nodes: &[usize], fault: Fault) {
        for server in nodes.iter().map(|node| &self.servers[*node]) {
            self.sim.trace.log(&server.name, format_args!("fails: {fault:?}"));
            let cut = |host: &Host| self.sim.links.cut(&host.process, server);
            match fault {
                Fault::Stop => server.crash(false),
                Fault::StopAndLoseData => server.crash(true),
                Fault::Hang => server.set_hung(true),
                Fault::Partition => self.hosts.iter().for_each(cut),
                Fault::PartitionFrom(host) => cut(&self.hosts[host]),
                Fault::Delay(length) => {
                    self.hosts.iter().for_each(|host| self.sim.links.block(&host.process, server));
                    let max_backoff = u64::try_from(length.as_millis()).expect("fits in u64");
                    let stall =
                        |conn: Arc<Conn>| conn.stall(length + self.sim.rng.millis(0..max_backoff));
                    server.conns().into_iter().for_each(stall);
                }
            }
        }
    }

    /// Ends any fault of these nodes.
    pub(super) fn recover(&self, nodes: &[usize]) {
        for server in nodes.iter().map(|node| &self.servers[*node]) {
            self.sim.trace.log(&server.name, "recovers");
            server.start();
            server.set_hung(false);
            self.hosts.iter().for_each(|host| self.sim.links.restore(&host.process, server));
        }
    }
}

/// A letter, or a number once the letters run out.
fn host_name(index: usize) -> String {
    ('A'..='Z').nth(index).map_or_else(|| format!("H{index}"), String::from)
}
