//! A cluster master that stops replying while the manager keeps getting replies from another shard.

use std::time::Duration;

use redlatch::{LockGuard, LockManager, Node};
use tokio::time::{Instant, sleep};

use crate::cluster_fixture::{Cluster, replication_info, wait_until_listed_as_master};
use crate::support::{
    Events, LONG_TTL, MAX_WAIT, Server, advance_clock, eventually, millis, secs,
    wait_until_all_reply, with_timeout,
};

const NODE_TIMEOUT: Duration = secs(1);
/// The minimum time between two queries of the masters, unless a request has timed out.
const QUERY_INTERVAL: Duration = secs(5);
/// With three masters, the second serves this key and the first serves [`OTHER_KEY`].
const KEY: &str = "k";
const OTHER_KEY: &str = "b";

#[tokio::test]
async fn renewal_follows_failover_beside_traffic_on_other_shard() {
    let cluster = Cluster::with_replicas(3);
    assert_renewal_follows_failover(&cluster, cluster.node()).await;
}

#[tokio::test]
async fn renewal_through_pool_follows_failover_beside_traffic_on_other_shard() {
    let cluster = Cluster::with_replicas(3);
    assert_renewal_follows_failover(&cluster, cluster.pool().into()).await;
}

async fn assert_renewal_follows_failover(cluster: &Cluster, node: Node) {
    let (manager, guard, events) = hold_renewed_lock(node).await;
    let master = cluster.master_for(KEY);
    let replica = cluster.replica_of(master);
    eventually("the lock is replicated", async || replica.lock_keys() == [KEY]).await;
    beside_traffic(&manager, async {
        master.pause();
        eventually("the replica takes over", async || {
            replication_info(replica, "role") == "master"
        })
        .await;
        events.wait_for_renewals(2).await;
    })
    .await;
    assert!(guard.is_valid(), "{:?}", events.all());
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(replica.get(KEY), None);
}

#[tokio::test]
async fn renewal_follows_failover_back_to_first_master() {
    let cluster = Cluster::with_replicas(3);
    let (manager, guard, events) = hold_renewed_lock(cluster.node()).await;
    // No request may time out while `second` is the master, because the query after it would show the change.
    guard.stop_renewal();
    let first = cluster.master_for(KEY);
    let second = cluster.replica_of(first);
    fail_over(&cluster, &manager, &format!("{{{KEY}}}:same-slot")).await;
    eventually("the first master is a connected replica", async || {
        replication_info(first, "master_link_status") == "up"
    })
    .await;
    eventually("the lock is replicated", async || first.lock_keys() == [KEY]).await;
    beside_traffic(&manager, async {
        wait_until_listed_as_master(second, cluster.servers.iter()).await;
        let queries = total_cluster_commands(&cluster);
        eventually("the masters are read", async || total_cluster_commands(&cluster) > queries)
            .await;
        second.pause();
        let others = cluster.servers.iter().filter(|server| server.port() != second.port());
        wait_until_listed_as_master(first, others).await;
        guard.start_renewal().unwrap();
        events.wait_for_renewals(2).await;
    })
    .await;
    assert!(guard.is_valid(), "{:?}", events.all());
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(first.get(KEY), None);
}

#[tokio::test]
async fn timed_out_renewal_causes_no_reconnect_if_masters_are_unchanged() {
    let cluster = Cluster::with_masters(3);
    let (manager, guard, events) = hold_renewed_lock(cluster.node()).await;
    assert_pause_causes_no_reconnect(&cluster, &manager, &events).await;
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn timed_out_renewal_causes_no_reconnect_after_planned_failover_of_other_shard() {
    let cluster = Cluster::with_replicas(3);
    for server in &cluster.servers {
        // The paused master must not be replaced.
        server.command(&["CONFIG", "SET", "cluster-node-timeout", "600000"]);
    }
    let (manager, guard, events) = hold_renewed_lock(cluster.node()).await;
    fail_over(&cluster, &manager, OTHER_KEY).await;
    events.wait_for_renewals(2).await;
    assert_pause_causes_no_reconnect(&cluster, &manager, &events).await;
    with_timeout(guard.release()).await.unwrap();
}

/// Promotes the replica of the master that serves `key`, and waits until `manager` has followed.
async fn fail_over(cluster: &Cluster, manager: &LockManager, key: &str) {
    let old_master = cluster.master_for(key);
    cluster.replica_of(old_master).command(&["CLUSTER", "FAILOVER"]);
    eventually("the master is demoted", async || replication_info(old_master, "role") == "slave")
        .await;
    // redis-rs can get outdated slots from another server. Its next refresh would then wait for the paused master.
    let errors = || old_master.query::<String>(&["INFO", "errorstats"]);
    eventually("the manager is no longer redirected", async || {
        let errors_before = errors();
        let Ok(guard) = manager.lock(key).try_acquire().await else { return false };
        guard.release().await.is_ok() && errors() == errors_before
    })
    .await;
}

/// Pauses the master of [`KEY`] until a renewal has timed out and the manager has checked the masters.
async fn assert_pause_causes_no_reconnect(
    cluster: &Cluster,
    manager: &LockManager,
    events: &Events,
) {
    let [_, master, third, ..] = &cluster.servers[..] else { panic!("there are three masters") };
    let others = cluster.servers.iter().filter(|server| server.port() != master.port());
    let checks = || others.clone().map(cluster_commands).sum::<u64>();
    let (accepted, checks_before, failures) = (third.accepted(), checks(), events.failures());
    beside_traffic(manager, async {
        master.pause();
        eventually("a renewal times out", async || events.failures() > failures).await;
        eventually("the masters are checked twice", async || checks() >= checks_before + 2).await;
        master.resume();
        events.wait_for_renewals(2).await;
    })
    .await;
    assert_eq!(third.accepted(), accepted);
}

#[tokio::test]
async fn busy_manager_queries_only_masters_and_at_most_once_per_interval() {
    let cluster = Cluster::with_replicas(3);
    let start = Instant::now();
    let (_manager, _guard, events) = hold_renewed_lock(cluster.node()).await;
    cluster.servers.iter().for_each(Server::reset_calls);
    // The query at the connect may be among these.
    eventually("the masters are read three times", async || total_cluster_commands(&cluster) >= 3)
        .await;
    let (elapsed, replicas) = (start.elapsed(), &cluster.servers[3..]);
    if events.failures() == 0 {
        assert!(elapsed >= 2 * QUERY_INTERVAL, "three queries in {elapsed:?}");
        assert_eq!(replicas.iter().map(cluster_commands).sum::<u64>(), 0);
    }
}

#[tokio::test]
async fn idle_manager_stops_querying_masters() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    with_timeout(manager.lock(KEY).acquire()).await.unwrap().release().await.unwrap();
    cluster.servers.iter().for_each(Server::reset_calls);
    for _ in 0..20 {
        advance_clock(MAX_WAIT).await;
        sleep(millis(20)).await;
    }
    // The query at the connect may arrive late, and one more follows the last command.
    let queries = total_cluster_commands(&cluster);
    assert!(queries <= 2, "{queries} queries");
}

#[tokio::test]
async fn routine_query_goes_only_to_master_of_latest_key_beside_pings() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    assert_only_master_is_queried(&cluster, &manager, KEY, async || {
        manager.lock(KEY).try_acquire().await.unwrap().release().await.unwrap();
    })
    .await;
    assert_only_master_is_queried(&cluster, &manager, OTHER_KEY, async || {
        manager.inspect(OTHER_KEY).await.unwrap();
    })
    .await;
    assert_only_master_is_queried(&cluster, &manager, KEY, async || {
        manager.election(KEY).leader().await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn first_query_goes_to_master_of_first_key() {
    let cluster = Cluster::with_masters(3);
    // The only seed, because redis-rs reads the slots from a seed.
    let seed = cluster.master_for(KEY).url();
    cluster.servers.iter().for_each(Server::reset_calls);
    for _ in 0..10 {
        let builder = LockManager::single(Node::cluster([&seed]).unwrap());
        let manager = builder.node_timeout(secs(10)).build().unwrap();
        with_timeout(manager.lock(KEY).acquire()).await.unwrap().release().await.unwrap();
    }
    // Each manager checks its socket to each of the two other masters once.
    assert_eq!(queries_on_other_shards(&cluster, KEY), 10 * 2);
}

#[tokio::test]
async fn ping_triggers_no_routine_query() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    with_timeout(manager.inspect(KEY)).await.unwrap();
    finish_queries(&cluster, &manager).await;
    for _ in 0..10 {
        skip_to_next_query(&manager).await;
    }
    assert_eq!(total_cluster_commands(&cluster), 0);
}

/// Waits for the queries that earlier commands have triggered, and resets the servers' statistics.
async fn finish_queries(cluster: &Cluster, manager: &LockManager) {
    skip_to_next_query(manager).await;
    // The last query can be sent just after a `PING`, and is then still in flight.
    wait_until_all_reply(manager).await;
    cluster.servers.iter().for_each(Server::reset_calls);
}

/// Advances the clock until a routine query is allowed. A `PING` to all masters before and after that waits for the
/// queries that are in flight.
async fn skip_to_next_query(manager: &LockManager) {
    wait_until_all_reply(manager).await;
    advance_clock(MAX_WAIT).await;
    wait_until_all_reply(manager).await;
}

/// Repeats `use_key` until it has triggered ten queries, and checks that they all went to the master of `key`.
async fn assert_only_master_is_queried(
    cluster: &Cluster,
    manager: &LockManager,
    key: &str,
    use_key: impl AsyncFn(),
) {
    finish_queries(cluster, manager).await;
    for queries in 1..=10 {
        with_timeout(use_key()).await;
        skip_to_next_query(manager).await;
        eventually("the masters are read", async || total_cluster_commands(cluster) >= queries)
            .await;
    }
    assert_eq!(queries_on_other_shards(cluster, key), 0, "{key}");
}

fn queries_on_other_shards(cluster: &Cluster, key: &str) -> u64 {
    let master = cluster.master_for(key);
    let others = cluster.servers.iter().filter(|server| server.port() != master.port());
    others.map(cluster_commands).sum()
}

async fn hold_renewed_lock(node: Node) -> (LockManager, LockGuard, Events) {
    let builder = LockManager::single(node).node_timeout(NODE_TIMEOUT).release_timeout(secs(10));
    let (manager, events) = (builder.ttl(LONG_TTL).build().unwrap(), Events::default());
    let request = manager.lock(KEY).auto_renew_every(NODE_TIMEOUT / 10);
    let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
    events.wait_for_renewals(2).await;
    (manager, guard, events)
}

/// Runs `steps` while `manager` takes locks on another shard, whose replies reset the count of consecutive timeouts.
async fn beside_traffic(manager: &LockManager, steps: impl Future<Output = ()>) {
    let traffic = async || -> ! {
        loop {
            drop(manager.lock(OTHER_KEY).try_acquire().await);
            sleep(millis(20)).await;
        }
    };
    tokio::select! {
        () = steps => {}
        never = traffic() => match never {},
    }
}

fn total_cluster_commands(cluster: &Cluster) -> u64 {
    cluster.servers.iter().map(cluster_commands).sum()
}

/// Counts the calls of `CLUSTER SLOTS`. Redis 6.2 counts all subcommands together.
fn cluster_commands(server: &Server) -> u64 {
    server.calls("cluster|slots") + server.calls("cluster")
}
