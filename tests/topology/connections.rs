//! The connections to clusters and behind Sentinel: how they are set up, that they end, and what is said where none can be
//! made.

use std::collections::BTreeMap;
use std::time::Instant;

use redlatch::{LockManager, Node, Retry};

use crate::cluster_fixture::Cluster;
use crate::notices::is_listened_to;
use crate::sentinel_fixture::{MASTER_NAME, Sentinels};
use crate::support::{Proxy, Server, eventually, millis, secs, with_timeout};

/// Our settings are put on a connection all at once, `TCP_NODELAY` with them; of the keepalive alone Linux tells.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn every_connection_is_kept_alive_and_ends_with_its_manager() {
    let cluster = Cluster::with_masters(3);
    let urls = cluster.servers.iter().map(as_ann);
    // Who waits for a cluster has a connection of its own for notices.
    let node = Node::cluster(urls).unwrap();
    lives_and_ends(&cluster.servers, node, cluster.keys(), 4).await;
    let fixture = Sentinels::start();
    let urls = fixture.sentinels.iter().map(Server::url);
    as_ann(&fixture.servers[0]);
    let node = Node::sentinel(urls, MASTER_NAME).unwrap().with_password("ann", "right");
    lives_and_ends(&fixture.servers[..1], node, vec!["k".to_owned()], 1).await;
}

async fn lives_and_ends(servers: &[Server], node: Node, keys: Vec<String>, connections: usize) {
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    for key in keys {
        with_timeout(manager.lock(key).acquire()).await.unwrap().release().await.unwrap();
    }
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let retry = Retry::jittered(secs(500), secs(0)).max_retries(5);
    let waiter = tokio::spawn(manager.lock("k").retry(retry).acquire());
    eventually("the waiter listens", async || servers.iter().any(is_listened_to)).await;
    eventually("each is probed within 30 s", async || {
        let probed = probed_connections();
        let ours: Vec<u16> = servers.iter().flat_map(ports_of_ann).collect();
        let is_soon = |port| probed.get(port).is_some_and(|due| *due <= 30.0);
        ours.len() >= connections && ours.iter().all(is_soon)
    })
    .await;
    waiter.abort();
    drop(waiter.await);
    with_timeout(guard.release()).await.unwrap();
    drop(manager);
    eventually("none is left", async || servers.iter().all(|s| ports_of_ann(s).is_empty())).await;
}

/// The local ports of connections whose next keepalive probe is due, and in how many seconds.
fn probed_connections() -> BTreeMap<u16, f64> {
    let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
    let read = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let port = u16::from_str_radix(fields[1].split_once(':')?.1, 16).ok()?;
        // The second kind of timer, and its hundredths of a second.
        let due = u32::from_str_radix(fields[5].strip_prefix("02:")?, 16).ok()?;
        Some((port, f64::from(due) / 100.0))
    };
    table.lines().skip(1).filter_map(read).collect()
}

/// The ports from which the user `ann` is connected.
fn ports_of_ann(server: &Server) -> Vec<u16> {
    let clients: String = server.query(&["CLIENT", "LIST"]);
    let port = |client: &str| {
        let address = client.split(' ').find_map(|field| field.strip_prefix("addr="))?;
        address.rsplit_once(':')?.1.parse().ok()
    };
    clients.lines().filter(|client| client.contains("user=ann")).filter_map(port).collect()
}

fn as_ann(server: &Server) -> String {
    server.create_user("ann", "right", &["~*", "&*", "+@all"])
}

#[tokio::test]
async fn a_wrong_password_is_no_outage() {
    let cluster = Cluster::with_masters(1);
    cluster.servers[0].create_user("ann", "right", &["~*", "&*", "+@all"]);
    let fixture = Sentinels::start();
    fixture.servers[0].create_user("ann", "right", &["~*", "&*", "+@all"]);
    for node in [cluster.node(), fixture.node()] {
        let manager = LockManager::single(node.with_password("ann", "hunter2"));
        // Longer than a test may take.
        let manager = manager.node_timeout(secs(2)).outage_patience(secs(3600)).build().unwrap();
        let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
        assert!(
            error.is_unavailable() && error.to_string().contains("AuthenticationFailed"),
            "{error}"
        );
        assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
    }
}

/// Many containers and NATs do so.
#[tokio::test]
async fn a_cluster_that_announces_what_cannot_be_reached_is_told_as_such() {
    // Nobody listens there any more.
    let port = Proxy::bind().local_addr().unwrap().port();
    let cluster = Cluster::with_announced_port(port);
    let manager = LockManager::single(cluster.node()).node_timeout(secs(2)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().to_string();
    let told = format!("the cluster sends its clients to 127.0.0.1:{port}: ");
    assert!(error.contains(&told) && error.contains("refused"), "{error}");
}

/// The client's library gives up a connection after a second.
#[tokio::test]
async fn a_cluster_may_be_far_away() {
    let listener = Proxy::bind();
    let cluster = Cluster::with_announced_port(listener.local_addr().unwrap().port());
    let proxy = Proxy::with_listener(listener, &cluster.servers[0]);
    proxy.delay_replies(millis(1_200));
    let url = proxy.url().replace("redis:", "redis-cluster:");
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn a_cluster_without_tls_is_told_as_such() {
    let cluster = Cluster::with_masters(1);
    let node = Node::open(cluster.url().replace("redis-", "rediss-"));
    let Ok(node) = node else { return }; // The crate was built without TLS.
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.to_string().contains("does not speak TLS on this port"), "{error}");
}

/// The connections that one waiter may open to a server in a second.
const MOST: f64 = 5.0;

/// Has somebody wait for a key for a while, and asserts how many connections that has opened to a server.
async fn assert_rests(manager: &LockManager, key: &str, server: &Server) {
    let (waiter, before) = (tokio::spawn(manager.lock(key).acquire()), server.accepted());
    let began = Instant::now();
    tokio::time::sleep(secs(4)).await;
    // Beside that which asks.
    let (came, took) = (server.accepted() - before - 1, began.elapsed());
    assert!(came as f64 <= MOST * took.as_secs_f64(), "{came} connections in {took:?}");
    assert!(!waiter.is_finished(), "it waits");
    waiter.abort();
}

#[tokio::test]
async fn a_cluster_whose_addresses_nobody_reaches_is_left_in_peace() {
    let closed = Proxy::bind().local_addr().unwrap().port();
    let cluster = Cluster::with_announced_port(closed);
    let manager = LockManager::single(cluster.node()).outage_patience(secs(600)).build().unwrap();
    assert_rests(&manager, "k", &cluster.servers[0]).await;
}

#[tokio::test]
async fn a_cluster_without_one_of_its_servers_is_left_in_peace() {
    let cluster = Cluster::with_masters(2);
    let manager = LockManager::single(cluster.node()).outage_patience(secs(600)).build().unwrap();
    let dead = cluster.master_for("k");
    let alive = cluster.servers.iter().find(|server| server.port() != dead.port()).unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    dead.kill();
    assert_rests(&manager, "k", alive).await;
}

/// A proxy that hangs up at the first command of each connection.
#[tokio::test]
async fn a_cluster_that_hangs_up_is_left_in_peace() {
    let listener = Proxy::bind();
    let cluster = Cluster::with_announced_port(listener.local_addr().unwrap().port());
    let proxy = Proxy::with_listener(listener, &cluster.servers[0]);
    let node = Node::open(proxy.url().replace("redis:", "redis-cluster:")).unwrap();
    let manager = LockManager::single(node).outage_patience(secs(600)).build().unwrap();
    proxy.disconnect_all_on("EVAL");
    assert_rests(&manager, "k", &cluster.servers[0]).await;
}
