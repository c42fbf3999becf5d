//! A real Redis Cluster with a proxy in front of each server.

use std::net::TcpListener;
use std::time::Duration;

use redlatch::Node;

use crate::cluster_fixture::{Cluster, wait_until};
use crate::support::stepped_clock::sleep_in_real_time;
use crate::support::{Proxy, Server, millis};

/// How often redis-rs tries a command on a connection from a URL.
pub(crate) const URL_TRIES: usize = 7;
/// How many servers a URL lists.
const SEED_COUNT: usize = 3;
const NETWORK_DELAY: Duration = millis(5);

/// A cluster whose servers announce proxies that delay their replies.
pub(crate) struct ProxiedCluster {
    pub(crate) cluster: Cluster,
    pub(crate) proxies: Vec<Proxy>,
}

impl ProxiedCluster {
    pub(crate) fn start(masters: usize, replicas: usize) -> Self {
        let listeners: Vec<_> = (0..masters + replicas).map(|_| Proxy::bind()).collect();
        let port = |listener: &TcpListener| listener.local_addr().unwrap().port().to_string();
        let ports: Vec<_> = listeners.iter().map(port).collect();
        let args = ports
            .iter()
            .map(|port| vec!["--cluster-announce-port", port, "--repl-diskless-sync-delay", "0"]);
        let cluster = Cluster::with_args(masters, &args.collect::<Vec<_>>());
        let proxies = listeners.into_iter().zip(&cluster.servers);
        let proxies: Vec<_> =
            proxies.map(|(listener, server)| Proxy::with_listener(listener, server)).collect();
        cluster.start_replication(masters);
        proxies.iter().for_each(|proxy| proxy.delay_replies(NETWORK_DELAY));
        Self { cluster, proxies }
    }

    pub(crate) fn node(&self) -> Node {
        Node::cluster(self.proxies[..SEED_COUNT].iter().map(Proxy::url)).unwrap()
    }

    /// Closes the sockets at the servers, and then at the proxies, which could pass that on late.
    pub(crate) fn close_all_sockets(&self) {
        self.cluster.servers.iter().for_each(close_sockets);
        self.proxies.iter().for_each(Proxy::disconnect_all);
    }

    /// Waits until redis-rs has used up the tries of a command on closed sockets. Holds back all replies meanwhile, so that no
    /// reconnect ends and each try starts another: to a server, or to the seeds if no socket is left.
    pub(crate) async fn use_up_tries(&self) {
        self.proxies.iter().for_each(Proxy::hold_replies);
        let connects_before = self.accepted();
        while self.accepted() < connects_before + URL_TRIES {
            sleep_in_real_time().await;
        }
        self.proxies.iter().for_each(Proxy::resume_replies);
    }

    /// Makes `server` announce `new_address`, and waits until the other servers list it. Returns the proxy at the old address.
    pub(crate) fn change_address(&self, server: &Server, new_address: &Proxy) -> &Proxy {
        let index = self.cluster.index_of(server);
        assert!(index >= SEED_COUNT, "the addresses of the seeds must stay valid");
        let port = new_address.address().port();
        server.command(&["CONFIG", "SET", "cluster-announce-port", &port.to_string()]);
        for other in self.cluster.servers.iter().filter(|other| other.port() != server.port()) {
            // A handshake updates the address at once, whereas gossip can take many seconds.
            other.command(&["CLUSTER", "MEET", "127.0.0.1", &server.port().to_string()]);
            wait_until("the new address is listed", || {
                other.query::<String>(&["CLUSTER", "NODES"]).contains(&format!(":{port}@"))
            });
        }
        &self.proxies[index]
    }

    /// How many connections all proxies have accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.proxies.iter().map(Proxy::accepted).sum()
    }
}

/// Closes the sockets of all clients, as the server's `timeout` or a restart does.
pub(crate) fn close_sockets(server: &Server) {
    server.command(&["CLIENT", "KILL", "TYPE", "normal"]);
}
