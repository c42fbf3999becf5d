//! Host names are resolved even if the application's jobs occupy all of tokio's blocking threads.

use std::sync::mpsc;

use redlatch::{Credentials, LockManager, Node};
use tokio::runtime::Builder;

use crate::cluster_fixture::Cluster;
use crate::sentinel_fixture::{MASTER_NAME, fixed_sentinel};
use crate::support::{LONG_TTL, Server, eventually, secs, with_timeout};

/// Takes a lock and subscribes to its release, on a runtime whose only blocking thread is busy.
fn assert_connects_with_full_blocking_pool(node: Node, server: &Server) {
    let runtime = Builder::new_current_thread().max_blocking_threads(1).enable_all().build();
    let runtime = runtime.unwrap();
    let (_finish_job, job) = mpsc::channel::<()>();
    let _job = runtime.spawn_blocking(move || job.recv());
    let manager = || LockManager::single(node.clone()).node_timeout(secs(5)).build().unwrap();
    runtime.block_on(async {
        let _guard = with_timeout(manager().lock("k").ttl(LONG_TTL).try_acquire()).await.unwrap();
        let _waiter = tokio::spawn(manager().lock("k").acquire());
        let has_subscriber =
            async || !server.query::<Vec<String>>(&["PUBSUB", "CHANNELS", "*k*"]).is_empty();
        eventually("the waiter subscribes", has_subscriber).await;
    });
}

fn by_name(scheme: &str, server: &Server, path: &str) -> Node {
    Node::open(format!("{scheme}://localhost:{}/{path}", server.port())).unwrap()
}

#[test]
fn native_connection_opens_with_full_blocking_pool() {
    let server = Server::start();
    assert_connects_with_full_blocking_pool(by_name("redis", &server, ""), &server);
}

#[test]
fn redis_rs_connection_opens_with_full_blocking_pool() {
    let server = Server::start();
    server.create_user("ann", "secret", &["~*", "&*", "+@all"]);
    let node = by_name("redis", &server, "")
        .with_credentials(|| async { Ok::<_, std::io::Error>(Credentials::new("ann", "secret")) });
    assert_connects_with_full_blocking_pool(node, &server);
}

#[test]
fn cluster_connection_opens_with_full_blocking_pool() {
    let cluster = Cluster::with_masters(1);
    let server = &cluster.servers[0];
    assert_connects_with_full_blocking_pool(by_name("redis-cluster", server, ""), server);
}

#[test]
fn sentinel_connection_opens_with_full_blocking_pool() {
    let master = Server::start();
    let sentinel = fixed_sentinel(&master, 1);
    let node = by_name("redis-sentinel", &sentinel, MASTER_NAME);
    assert_connects_with_full_blocking_pool(node, &master);
}
