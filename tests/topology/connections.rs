//! Cluster and Sentinel connections: TCP settings, shutdown, connect errors and the rate of reconnects.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use redlatch::{LockManager, Node, Retry};

use crate::cluster_fixture::Cluster;
use crate::notices::has_subscriber;
use crate::sentinel_fixture::{MASTER_NAME, Sentinels};
use crate::support::{Proxy, Server, eventually, millis, secs, with_timeout};

/// Linux exposes only the keepalive timer. It implies `TCP_NODELAY` too, because all settings are applied together.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn connections_use_keepalive_and_close_with_manager() {
    let cluster = Cluster::with_masters(3);
    let urls = cluster.servers.iter().map(create_ann);
    // One connection for each master, and a separate one for the waiter's release notices.
    let node = Node::cluster(urls).unwrap();
    assert_keepalive_and_close(&cluster.servers, node, cluster.keys(), 4).await;
    let fixture = Sentinels::start();
    let urls = fixture.sentinels.iter().map(Server::url);
    create_ann(&fixture.servers[0]);
    let node = Node::sentinel(urls, MASTER_NAME).unwrap().with_password("ann", "right");
    assert_keepalive_and_close(&fixture.servers[..1], node, vec!["k".to_owned()], 1).await;
}

async fn assert_keepalive_and_close(
    servers: &[Server],
    node: Node,
    keys: Vec<String>,
    connections: usize,
) {
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    for key in keys {
        with_timeout(manager.lock(key).acquire()).await.unwrap().release().await.unwrap();
    }
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let retry = Retry::jittered(secs(500), secs(0)).max_retries(5);
    let waiter = tokio::spawn(manager.lock("k").retry(retry).acquire());
    eventually("the waiter subscribes", async || servers.iter().any(has_subscriber)).await;
    eventually("every connection has a keepalive probe due within 30 s", async || {
        let timers = keepalive_timers();
        let ours: Vec<u16> = servers.iter().flat_map(ports_of_ann).collect();
        let is_soon = |port| timers.get(port).is_some_and(|due| *due <= 30.0);
        ours.len() >= connections && ours.iter().all(is_soon)
    })
    .await;
    waiter.abort();
    drop(waiter.await);
    with_timeout(guard.release()).await.unwrap();
    drop(manager);
    eventually("all connections are closed", async || {
        servers.iter().all(|s| ports_of_ann(s).is_empty())
    })
    .await;
}

/// Maps the local port of each connection with a keepalive timer to the seconds until its next probe.
fn keepalive_timers() -> BTreeMap<u16, f64> {
    let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
    let parse_line = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let port = u16::from_str_radix(fields[1].split_once(':')?.1, 16).ok()?;
        // Timer type 02 is keepalive. Its value is in hundredths of a second.
        let due = u32::from_str_radix(fields[5].strip_prefix("02:")?, 16).ok()?;
        Some((port, f64::from(due) / 100.0))
    };
    table.lines().skip(1).filter_map(parse_line).collect()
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

fn create_ann(server: &Server) -> String {
    server.create_user("ann", "right", &["~*", "&*", "+@all"])
}

#[tokio::test]
async fn wrong_password_fails_immediately() {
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

/// This is common with containers and NAT.
#[tokio::test]
async fn error_names_unreachable_announced_address() {
    let down = Server::killed();
    let port = down.port();
    let cluster = Cluster::with_announced_port(port);
    let manager = LockManager::single(cluster.node()).node_timeout(secs(2)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().to_string();
    let expected = format!("the cluster redirects clients to 127.0.0.1:{port}: ");
    assert!(error.contains(&expected) && error.contains("refused"), "{error}");
}

/// By default, redis-rs times out a connect after 1 s.
#[tokio::test]
async fn acquire_tolerates_high_latency_to_cluster() {
    let listener = Proxy::bind();
    let cluster = Cluster::with_announced_port(listener.local_addr().unwrap().port());
    let proxy = Proxy::with_listener(listener, &cluster.servers[0]);
    proxy.delay_replies(millis(1_200));
    let url = proxy.url().replace("redis:", "redis-cluster:");
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

/// With rustls, only the feature `cli` selects a crypto provider.
#[cfg(any(feature = "cli", all(feature = "tls-native-tls", not(feature = "tls-rustls"))))]
#[tokio::test]
async fn tls_url_for_plaintext_cluster_is_diagnosed() {
    let cluster = Cluster::with_masters(1);
    let node = Node::open(cluster.url().replace("redis-", "rediss-")).unwrap();
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.to_string().contains("does not speak TLS on this port"), "{error}");
}

/// Maximum connections per second that one waiter may open to a server.
const MAX_CONNECTS_PER_SECOND: f64 = 5.0;

/// Runs a waiter for `duration`, and asserts that the rate of its connects to `server` is within the limit.
async fn assert_connects_rate_limited(
    manager: &LockManager,
    key: &str,
    server: &Server,
    duration: Duration,
) {
    let (waiter, before) = (tokio::spawn(manager.lock(key).acquire()), server.accepted());
    let started = Instant::now();
    tokio::time::sleep(duration).await;
    let (connects, elapsed) = (server.accepted() - before, started.elapsed());
    assert!(
        connects as f64 <= MAX_CONNECTS_PER_SECOND * elapsed.as_secs_f64(),
        "{connects} connections in {elapsed:?}"
    );
    assert!(!waiter.is_finished(), "the waiter is still waiting");
    waiter.abort();
}

#[tokio::test]
async fn reconnects_are_rate_limited_if_announced_address_is_unreachable() {
    let down = Server::killed();
    let cluster = Cluster::with_announced_port(down.port());
    let manager = LockManager::single(cluster.node()).outage_patience(secs(600)).build().unwrap();
    assert_connects_rate_limited(&manager, "k", &cluster.servers[0], secs(4)).await;
}

#[tokio::test]
async fn reconnects_are_rate_limited_if_one_master_is_down() {
    let cluster = Cluster::with_masters(2);
    let manager = LockManager::single(cluster.node()).outage_patience(secs(600)).build().unwrap();
    let dead = cluster.master_for("k");
    let alive = cluster.servers.iter().find(|server| server.port() != dead.port()).unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    dead.kill();
    assert_connects_rate_limited(&manager, "k", alive, secs(4)).await;
}

/// The proxy closes the connections whenever a script is called.
#[tokio::test]
async fn reconnects_are_rate_limited_if_cluster_closes_connections() {
    let listener = Proxy::bind();
    let cluster = Cluster::with_announced_port(listener.local_addr().unwrap().port());
    let proxy = Proxy::with_listener(listener, &cluster.servers[0]);
    let node = Node::open(proxy.url().replace("redis:", "redis-cluster:")).unwrap();
    let manager = LockManager::single(node).outage_patience(secs(600)).build().unwrap();
    proxy.disconnect_all_on("EVAL");
    // Each reconnect opens three connections, and fails after 100 ms of resends. The back-off doubles from 50 ms to 1 s. That
    // allows 21 connections in the first 4 s, which is above the limit, and 33 in 8 s.
    assert_connects_rate_limited(&manager, "k", &cluster.servers[0], secs(8)).await;
}
