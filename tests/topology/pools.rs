//! Nodes that are created from a caller's Cluster or Sentinel pool.

use redlatch::{LockManager, Node, deadpool_redis::Config};

use crate::cluster_fixture::Cluster;
use crate::sentinel_fixture::Sentinels;
use crate::support::{eventually, secs, with_timeout};

#[tokio::test]
async fn cluster_pool_acquires_and_releases() {
    let cluster = Cluster::with_masters(3);
    let manager = LockManager::single(cluster.pool()).node_timeout(secs(10)).build().unwrap();
    for key in cluster.keys() {
        let guard = with_timeout(manager.lock(&key).acquire()).await.unwrap();
        assert_eq!(cluster.get(&key).as_deref(), Some(guard.owner_token().as_str()), "{key}");
        with_timeout(guard.release()).await.unwrap();
    }
    assert_eq!(cluster.lock_keys(), [""; 0]);
}

#[tokio::test]
async fn sentinel_pool_finds_new_master() {
    let fixture = Sentinels::start();
    let manager = LockManager::single(fixture.pool()).node_timeout(secs(2)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    fixture.servers[0].kill();
    eventually("the manager finds the new master", async || {
        with_timeout(manager.lock("k").try_acquire()).await.is_ok()
    })
    .await;
}

#[test]
fn pool_and_url_with_same_address_are_duplicate_nodes() {
    let pool = Config::from_url("redis://h:7000").create_pool(None);
    let nodes = [Node::from(pool.unwrap()), Node::open("redis-cluster://g:7000,h:7000").unwrap()];
    assert!(LockManager::quorum(nodes).build().unwrap_err().is_config());
}
