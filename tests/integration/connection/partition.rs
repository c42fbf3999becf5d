//! A partition on the kernel's own TCP, which retransmits a lost acquire seconds later, even for a closed socket.
//!
//! Each test runs itself again in a new network namespace, and its server in another. A veth pair connects the two. This
//! needs iproute2, and permission to create user and network namespaces. Without them, the tests are reported as skipped.

use std::{
    env, fs,
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use redlatch::{
    LockManager, Node,
    deadpool_redis::{Config, redis},
};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::support::{LONG_TTL, Server, eventually, millis};

const IN_NAMESPACE: &str = "REDLATCH_TEST_IN_NAMESPACE";
const CLIENT_ADDRESS: &str = "192.0.2.1";
const SERVER_ADDRESS: &str = "192.0.2.2";
const SERVER_MAC: &str = "02:00:00:00:00:02";
/// The server's interface discards frames for this address.
const UNUSED_MAC: &str = "02:00:00:00:00:03";
/// After this many retransmissions, the next one is over 3 s away, which leaves time for a new connection.
const RETRANSMISSIONS: u32 = 4;

/// Runs `test` in a new network namespace.
fn in_namespace(test: impl FnOnce(Network)) {
    if env::var_os(IN_NAMESPACE).is_some() {
        return test(Network::start());
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net"]);
        command
    };
    let probe = unshare().args(["ip", "link", "add", "type", "veth"]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return Server::skip("it needs iproute2, and user and network namespaces");
    }
    let mut command = unshare();
    command.arg(env::current_exe().unwrap()).args(["--exact", &test_name()]).env(IN_NAMESPACE, "1");
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("test result: ok. 1 passed"), "{text}{output:?}");
}

fn test_name() -> String {
    std::thread::current().name().unwrap().to_owned()
}

/// A server in a namespace of its own, and the link to it.
struct Network {
    server: Child,
    socket: PathBuf,
    _dir: TempDir,
}

impl Network {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let mut command = Command::new("unshare");
        command.arg("--net").arg(Server::binary().get_program());
        command.args(["--save", "", "--protected-mode", "no", "--unixsocket"]).arg(&socket);
        let server = command.current_dir(&dir).stdout(Stdio::null()).spawn().unwrap();
        let network = Self { server, socket, _dir: dir };
        let is_up = async || network.exists("k").is_ok();
        runtime().block_on(eventually("the server replies", is_up));
        let pid = network.server.id();
        shell(&format!(
            "ip link add client type veth peer name server address {SERVER_MAC} netns {pid}
             ip address add {CLIENT_ADDRESS}/24 dev client
             ip link set client up
             nsenter --target {pid} --net ip address add {SERVER_ADDRESS}/24 dev server
             nsenter --target {pid} --net ip link set server up"
        ));
        // A new link can lose its first frames, and a delayed handshake raises TCP's retransmission timeout. Connect once
        // before the manager does, so that its connection reaches `RETRANSMISSIONS` within `MAX_WAIT`.
        let is_reachable = async || TcpStream::connect((SERVER_ADDRESS, 6379)).is_ok();
        runtime().block_on(eventually("the link is up", is_reachable));
        network
    }

    /// Queries the server through its Unix socket, which the partition does not affect.
    fn exists(&self, key: &str) -> redis::RedisResult<bool> {
        let client = redis::Client::open(format!("redis+unix://{}", self.socket.display()))?;
        redis::cmd("EXISTS").arg(key).query(&mut client.get_connection()?)
    }
}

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

impl Drop for Network {
    fn drop(&mut self) {
        self.server.kill().unwrap();
        self.server.wait().unwrap();
    }
}

fn shell(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

fn send_frames_to(mac: &str) {
    shell(&format!("ip neighbour replace {SERVER_ADDRESS} lladdr {mac} dev client"));
}

fn heal() {
    send_frames_to(SERVER_MAC);
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn url() -> String {
    format!("redis://{SERVER_ADDRESS}")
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
