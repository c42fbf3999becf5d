//! Release notices with Cluster and Sentinel.

use redlatch::{LockManager, LockManagerBuilder};

use crate::cluster_fixture::Cluster;
use crate::sentinel_fixture::{Sentinels, role};
use crate::support::{Server, eventually, secs, with_timeout, woken_by_release};

#[tokio::test]
async fn release_wakes_waiter_on_cluster() {
    let cluster = Cluster::with_replicas(3);
    let (holding, waiting) = (cluster.manager(), cluster.manager());
    for _ in 0..50 {
        assert_notice_hands_over(&holding, &waiting, &cluster.servers).await;
    }
}

#[tokio::test]
async fn cluster_subscriber_reconnects_after_its_server_dies() {
    let cluster = Cluster::with_replicas(3);
    let (holding, waiting) = (cluster.manager(), cluster.manager());
    assert_notice_hands_over(&holding, &waiting, &cluster.servers).await;
    let subscribed_server = cluster.servers.iter().find(|server| has_subscriber(server)).unwrap();
    eventually("the release is replicated", async || cluster.lock_keys().is_empty()).await;
    subscribed_server.kill();
    assert_notice_hands_over(&holding, &waiting, &cluster.servers).await;
}

#[tokio::test]
async fn release_wakes_waiter_before_and_after_sentinel_failover() {
    let fixture = Sentinels::start();
    let manager = |builder: LockManagerBuilder| builder.outage_patience(secs(30)).build().unwrap();
    let (holding, waiting) = (manager(fixture.builder()), manager(fixture.builder()));
    assert_notice_hands_over(&holding, &waiting, &fixture.servers[..1]).await;
    fixture.servers[0].kill();
    fixture.wait_for_master(&fixture.servers[1]);
    assert_notice_hands_over(&holding, &waiting, &fixture.servers[1..]).await;
    assert_eq!(role(&fixture.servers[1]), "master");
}

/// Checks that a release by one manager wakes a waiter of another, which subscribes on one of `servers`.
pub(crate) async fn assert_notice_hands_over(
    holding: &LockManager,
    waiting: &LockManager,
    servers: &[Server],
) {
    // A holder that waited would subscribe too. That would pass for the waiter's subscription, and the clock would be
    // frozen while the waiter still needs timers to reconnect.
    let mut guard = None;
    eventually("the holder has the lock", async || {
        guard = holding.lock("k").ttl(secs(600)).try_acquire().await.ok();
        guard.is_some()
    })
    .await;
    let subscribed = async {
        eventually("the waiter subscribes", async || servers.iter().any(has_subscriber)).await;
        // A slot refresh can need timers too. redis-rs sends no new request until it has ended.
        for manager in [holding, waiting] {
            eventually("the master replies", async || manager.inspect("k").await.is_ok()).await;
        }
    };
    let release = async { guard.unwrap().release().await.unwrap() };
    let next = woken_by_release(waiting, waiting.lock("k").acquire(), subscribed, release).await;
    with_timeout(next.unwrap().release()).await.unwrap();
}

pub(crate) fn has_subscriber(server: &Server) -> bool {
    let channels = server.try_query::<Vec<String>>(&["PUBSUB", "CHANNELS", "{k}:released"]);
    channels.is_ok_and(|channels| !channels.is_empty())
}
