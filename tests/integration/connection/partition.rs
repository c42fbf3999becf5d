//! A partition on the kernel's own TCP, which retransmits a lost acquire seconds later, even for a closed socket.

use std::{env, fs, process::Command};

use redlatch::{LockManager, Node, deadpool_redis::Config};

use super::namespace::{
    Network, SERVER_ADDRESS, SERVER_MAC, in_namespace, runtime, shell, test_name, url,
};
use crate::support::{LONG_TTL, eventually, millis};

/// The server's interface discards frames for this address.
const UNUSED_MAC: &str = "02:00:00:00:00:03";
/// After this many retransmissions, the next one is over 3 s away, which leaves time for a new connection.
const RETRANSMISSIONS: u32 = 4;

/// Makes one attempt on `k`, all of whose packets are lost. The partition lasts until [`heal`].
async fn lose_attempt(node: Node) -> LockManager {
    let manager =
        LockManager::single(node).ttl(LONG_TTL).release_timeout(millis(100)).build().unwrap();
    // This also caches the scripts.
    let is_connected = async || manager.lock("warm").run(async |_| ()).await.is_ok();
    eventually("the manager is connected", is_connected).await;
    // If `ip` is slow, the connection must not count as idle: a health check would be lost instead of the acquire.
    tokio::time::pause();
    send_frames_to(UNUSED_MAC);
    tokio::time::resume();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_unavailable());
    manager
}

fn send_frames_to(mac: &str) {
    shell(&format!("ip neighbour replace {SERVER_ADDRESS} lladdr {mac} dev client"));
}

fn heal() {
    send_frames_to(SERVER_MAC);
}

/// For each socket with unacknowledged commands, how often the kernel has retransmitted them.
fn retransmission_counts() -> Vec<u32> {
    let hex = |text: &str| u32::from_str_radix(text, 16).unwrap();
    let sockets = fs::read_to_string("/proc/thread-self/net/tcp").unwrap();
    let count = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (unacknowledged, _unread) = fields[4].split_once(':').unwrap();
        // A SYN or FIN counts as one byte.
        (hex(unacknowledged) > 1).then(|| hex(fields[6]))
    };
    sockets.lines().skip(1).filter_map(count).collect()
}

async fn assert_late_acquire_is_undone(network: Network, node: Node) {
    let _manager = lose_attempt(node).await;
    eventually("the kernel has backed off", async || {
        retransmission_counts().iter().any(|count| *count >= RETRANSMISSIONS)
    })
    .await;
    heal();
    eventually("the acquire has run", async || network.exists("{k}:fence").unwrap()).await;
    eventually("the key is free", async || !network.exists("k").unwrap()).await;
}

#[test]
fn retransmitted_acquire_is_undone() {
    in_namespace(|network| {
        runtime().block_on(assert_late_acquire_is_undone(network, Node::open(url()).unwrap()));
    });
}

#[test]
fn retransmitted_acquire_is_undone_through_pool() {
    in_namespace(|network| {
        let pool = Config::from_url(url()).create_pool(None).unwrap();
        runtime().block_on(assert_late_acquire_is_undone(network, pool.into()));
    });
}

#[test]
fn lost_acquire_is_not_retransmitted_after_close_and_exit() {
    const IN_CHILD: &str = "REDLATCH_TEST_IN_CHILD";
    if env::var_os(IN_CHILD).is_some() {
        let runtime = runtime();
        let manager = runtime.block_on(lose_attempt(Node::open(url()).unwrap()));
        runtime.block_on(manager.close());
        // This drops no connection.
        std::process::exit(0);
    }
    in_namespace(|_network| {
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--exact", &test_name()]).env(IN_CHILD, "1");
        assert!(child.output().unwrap().status.success());
        assert_eq!(retransmission_counts().len(), 0);
    });
}

#[test]
fn lost_acquire_is_not_retransmitted_after_runtime_ends() {
    in_namespace(|_network| {
        let runtime = runtime();
        let _manager = runtime.block_on(lose_attempt(Node::open(url()).unwrap()));
        assert_eq!(retransmission_counts().len(), 1);
        drop(runtime);
        assert_eq!(retransmission_counts().len(), 0);
    });
}
