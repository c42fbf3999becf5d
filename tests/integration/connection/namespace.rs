//! A server in another network namespace, for tests whose traffic must not use the loopback interface.
//!
//! Each test runs itself again in a new network namespace, and its server in another. A veth pair connects the two. This
//! needs iproute2, and permission to create user and network namespaces. Without them, the tests are reported as skipped.

use std::{
    env,
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use redlatch::deadpool_redis::redis;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::support::{Server, eventually};

const IN_NAMESPACE: &str = "REDLATCH_TEST_IN_NAMESPACE";
const CLIENT_ADDRESS: &str = "192.0.2.1";
pub(super) const SERVER_ADDRESS: &str = "192.0.2.2";
pub(super) const SERVER_MAC: &str = "02:00:00:00:00:02";

/// Runs `test` in a new network namespace.
pub(super) fn in_namespace(test: impl FnOnce(Network)) {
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

pub(super) fn test_name() -> String {
    std::thread::current().name().unwrap().to_owned()
}

/// A server in a namespace of its own, and the link to it.
pub(super) struct Network {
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
        // before the manager does, so that its connection reaches `partition::RETRANSMISSIONS` within `MAX_WAIT`.
        let is_reachable = async || TcpStream::connect((SERVER_ADDRESS, 6379)).is_ok();
        runtime().block_on(eventually("the link is up", is_reachable));
        network
    }

    pub(super) fn exists(&self, key: &str) -> redis::RedisResult<bool> {
        self.query(redis::cmd("EXISTS").arg(key))
    }

    /// Queries the server through its Unix socket, which neither a partition nor protected mode affects.
    pub(super) fn query<T: redis::FromRedisValue>(
        &self,
        command: &redis::Cmd,
    ) -> redis::RedisResult<T> {
        let client = redis::Client::open(format!("redis+unix://{}", self.socket.display()))?;
        command.query(&mut client.get_connection()?)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.server.kill().unwrap();
        self.server.wait().unwrap();
    }
}

pub(super) fn shell(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

pub(super) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

pub(super) fn url() -> String {
    format!("redis://{SERVER_ADDRESS}")
}
