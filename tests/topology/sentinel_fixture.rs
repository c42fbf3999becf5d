//! A master, its replica and three Sentinels, started and owned by a single test.

use std::time::Duration;

use redlatch::deadpool_redis::sentinel;
use redlatch::{LockManager, LockManagerBuilder, Node};

use crate::cluster_fixture::{replication_info, wait_until};
use crate::support::{LONG_TTL, Server};

#[derive(Debug)]
pub(crate) struct Sentinels {
    /// The initial master and its replica.
    pub(crate) servers: [Server; 2],
    pub(crate) sentinels: Vec<Server>,
}

impl Sentinels {
    /// Starts all servers, and waits until every Sentinel has discovered the replica and the other Sentinels.
    pub(crate) fn start() -> Self {
        let master = Server::start();
        let port = master.port().to_string();
        let replica = Server::start_with(&["--replicaof", "127.0.0.1", &port]);
        let config = format!(
            "sentinel monitor {MASTER_NAME} 127.0.0.1 {port} 2\n\
             sentinel down-after-milliseconds {MASTER_NAME} 500\n\
             sentinel failover-timeout {MASTER_NAME} 3000\n"
        );
        let sentinels = (0..3).map(|_| Server::start_sentinel(&config)).collect();
        let fixture = Self { servers: [master, replica], sentinels };
        wait_until("the Sentinels have converged", || fixture.is_converged());
        fixture
    }

    /// The name of the node.
    pub(crate) fn name(&self) -> String {
        let names: Vec<String> = self.sentinels.iter().map(Server::name).collect();
        format!("{}/{MASTER_NAME}", names.join(","))
    }

    /// The URL without a user.
    pub(crate) fn node_url(&self) -> String {
        format!("redis-sentinel://{}", self.name())
    }

    pub(crate) fn node(&self) -> Node {
        Node::open(self.node_url()).expect("the URL is valid")
    }

    pub(crate) fn pool(&self) -> sentinel::Pool {
        let urls: Vec<String> = self.sentinels.iter().map(Server::url).collect();
        let server_type = sentinel::SentinelServerType::Master;
        let config = sentinel::Config::from_urls(urls, MASTER_NAME.to_owned(), server_type);
        config.create_pool(None).expect("the URLs are valid")
    }

    pub(crate) fn builder(&self) -> LockManagerBuilder {
        let timeout = Duration::from_secs(2);
        LockManager::single(self.node())
            .node_timeout(timeout)
            .release_timeout(timeout)
            .ttl(LONG_TTL)
    }

    pub(crate) fn manager(&self) -> LockManager {
        self.builder().build().expect("the settings are valid")
    }

    /// Starts a planned failover, which promotes the replica while the master is healthy.
    pub(crate) fn fail_over(&self) {
        self.sentinels[0].command(&["SENTINEL", "FAILOVER", MASTER_NAME]);
    }

    /// Waits until all Sentinels report `server` as the master, and it has that role.
    pub(crate) fn wait_for_master(&self, server: &Server) {
        wait_until("the failover is complete", || {
            let reports_server = |sentinel: &Server| {
                let [_, port]: [String; 2] =
                    sentinel.query(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER_NAME]);
                port == server.port().to_string()
            };
            self.sentinels.iter().all(reports_server) && role(server) == "master"
        });
    }

    /// Waits until the replica has a key.
    pub(crate) fn wait_for_replication(&self, key: &str) {
        // The query may fail: on a busy machine, Sentinel can change roles and close connections at any time.
        let value = || self.servers[1].try_query::<Option<String>>(&["GET", key]);
        wait_until("the key is replicated", || value().is_ok_and(|value| value.is_some()));
    }

    fn is_converged(&self) -> bool {
        self.sentinels.iter().all(|sentinel| {
            let info: String = sentinel.query(&["INFO", "sentinel"]);
            info.contains("status=ok") && info.contains("slaves=1,sentinels=3")
        }) && link_status(&self.servers[1]) == "up"
    }
}

/// A Sentinel that keeps reporting `master` with this configuration epoch: its quorum is never reached.
pub(crate) fn fixed_sentinel(master: &Server, epoch: u64) -> Server {
    let port = master.port();
    Server::start_sentinel(&format!(
        "sentinel monitor {MASTER_NAME} 127.0.0.1 {port} 9\nsentinel config-epoch {MASTER_NAME} {epoch}\n"
    ))
}

pub(crate) fn role(server: &Server) -> String {
    replication_info(server, "role")
}

fn link_status(replica: &Server) -> String {
    replication_info(replica, "master_link_status")
}

pub(crate) const MASTER_NAME: &str = "locks";
