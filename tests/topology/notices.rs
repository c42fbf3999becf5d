//! Release notices with Cluster and Sentinel.

use redlatch::{LockManager, LockManagerBuilder, Retry};
use std::time::{Duration, Instant};

use crate::cluster_fixture::Cluster;
use crate::sentinel_fixture::{Sentinels, role};
use crate::support::{Server, eventually, millis, secs, with_timeout};

#[tokio::test]
async fn release_wakes_waiter_on_cluster() {
    let cluster = Cluster::with_replicas(3);
    let (holding, waiting) = (cluster.manager(), cluster.manager());
    let mut times = Vec::new();
    for _ in 0..50 {
        times.push(measure_handover(&holding, &waiting, &cluster.servers).await);
    }
    times.sort();
    println!("from release to acquire on a cluster: p50 {:?}, p98 {:?}", times[25], times[48]);
}

#[tokio::test]
async fn cluster_subscriber_reconnects_after_its_server_dies() {
    let cluster = Cluster::with_replicas(3);
    let (holding, waiting) = (cluster.manager(), cluster.manager());
    measure_handover(&holding, &waiting, &cluster.servers).await;
    let subscribed_server = cluster.servers.iter().find(|server| has_subscriber(server)).unwrap();
    subscribed_server.kill();
    eventually("the cluster recovers", async || {
        with_timeout(holding.lock("k").try_acquire()).await.is_ok()
    })
    .await;
    measure_handover(&holding, &waiting, &cluster.servers).await;
}

#[tokio::test]
async fn release_wakes_waiter_before_and_after_sentinel_failover() {
    let fixture = Sentinels::start();
    let manager = |builder: LockManagerBuilder| builder.outage_patience(secs(30)).build().unwrap();
    let (holding, waiting) = (manager(fixture.builder()), manager(fixture.builder()));
    measure_handover(&holding, &waiting, &fixture.servers[..1]).await;
    fixture.servers[0].kill();
    fixture.wait_for_master(&fixture.servers[1]);
    measure_handover(&holding, &waiting, &fixture.servers[1..]).await;
    assert_eq!(role(&fixture.servers[1]), "master");
}

/// Measures the time from a release by one manager to the acquire by another. Only a notice can wake the waiter:
/// limited retries disable polling, and the retry delay outlasts the test.
pub(crate) async fn measure_handover(
    holding: &LockManager,
    waiting: &LockManager,
    servers: &[Server],
) -> Duration {
    let guard = with_timeout(holding.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let retry = Retry::jittered(secs(500), millis(0)).max_retries(50);
    let script_calls = script_calls(servers);
    let waiter = tokio::spawn(waiting.lock("k").retry(retry).acquire());
    eventually("the waiter has made an attempt and subscribed", async || {
        self::script_calls(servers) > script_calls && servers.iter().any(has_subscriber)
    })
    .await;
    let released = Instant::now();
    with_timeout(guard.release()).await.unwrap();
    let next = with_timeout(waiter).await.unwrap().unwrap();
    let elapsed = released.elapsed();
    with_timeout(next.release()).await.unwrap();
    elapsed
}

pub(crate) fn has_subscriber(server: &Server) -> bool {
    let channels = server.try_query::<Vec<String>>(&["PUBSUB", "CHANNELS", "{k}:released"]);
    channels.is_ok_and(|channels| !channels.is_empty())
}

/// The number of script calls on those servers that are reachable.
fn script_calls(servers: &[Server]) -> usize {
    let calls = |server: &Server| {
        let stats = server.try_query::<String>(&["INFO", "commandstats"]).unwrap_or_default();
        let is_script = |line: &&str| line.starts_with("cmdstat_eval");
        let count = |line: &str| line.split(['=', ',']).nth(1)?.parse::<usize>().ok();
        stats.lines().filter(is_script).filter_map(count).sum::<usize>()
    };
    servers.iter().map(calls).sum()
}
