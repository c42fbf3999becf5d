//! Renewed locks on Cluster and Sentinel, while their runtime is blocked or idle.

use redlatch::{LockManager, Node};
use tokio::time::sleep;

use crate::cluster_fixture::Cluster;
use crate::sentinel_fixture::Sentinels;
use crate::support::idle_task::assert_released_locks_are_freed;
use crate::support::stall::{
    STALL_TTL, assert_acquires_cancelled_during_stall_leave_no_keys, assert_lock_outlives_stall,
    block_until_next_renewal, renewed,
};
use crate::support::{Server, block_until, millis, secs, with_timeout};

/// Has the default node timeout, which a connect after the move can exceed.
fn manager(node: impl Into<Node>) -> LockManager {
    LockManager::single(node.into()).build().unwrap()
}

#[tokio::test]
async fn cluster_lock_outlives_stall() {
    let cluster = Cluster::with_masters(9);
    assert_lock_outlives_stall(&manager(cluster.node()), &cluster.manager()).await;
}

#[tokio::test]
async fn cluster_pool_lock_outlives_stall() {
    let cluster = Cluster::with_masters(3);
    assert_lock_outlives_stall(&manager(cluster.pool()), &cluster.manager()).await;
}

#[tokio::test]
async fn sentinel_lock_outlives_stall() {
    let sentinels = Sentinels::start();
    assert_lock_outlives_stall(&manager(sentinels.node()), &sentinels.manager()).await;
}

/// The pool's own connection to a Sentinel stays on the blocked runtime.
#[tokio::test]
async fn sentinel_pool_lock_outlives_stall() {
    let sentinels = Sentinels::start();
    assert_lock_outlives_stall(&manager(sentinels.pool()), &sentinels.manager()).await;
}

/// A lookup holds the pool's mutex, which the first connect after the move needs.
#[tokio::test]
async fn sentinel_pool_lock_outlives_stall_that_begins_during_lookup() {
    let sentinels = Sentinels::start();
    let request = renewed(&manager(sentinels.pool()), "k").ttl(2 * STALL_TTL);
    let guard = with_timeout(request.acquire()).await.unwrap();
    sentinels.sentinels.iter().for_each(Server::pause);
    // The first lookup begins after half a second, and then waits for half a second for each Sentinel.
    sleep(secs(1)).await;
    sentinels.sentinels.iter().for_each(Server::resume);
    block_until_next_renewal(&guard);
}

#[tokio::test]
async fn sentinel_failover_after_move_is_followed_during_stall() {
    let sentinels = Sentinels::start();
    let request = sentinels.manager().lock("k").ttl(secs(20)).auto_renew_every(millis(500));
    let guard = with_timeout(request.acquire()).await.unwrap();
    sentinels.wait_for_replication("k");
    block_until_next_renewal(&guard);
    sentinels.fail_over();
    // The promotion closes the connection of this query. A replica receives only the effects of scripts.
    let calls = || sentinels.servers[1].try_query::<String>(&["INFO", "commandstats"]);
    block_until("the new master runs the renewals", || {
        calls().is_ok_and(|calls| calls.contains("cmdstat_eval"))
    });
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn cluster_acquires_cancelled_during_stall_leave_no_keys() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    assert_acquires_cancelled_during_stall_leave_no_keys(&manager, || cluster.lock_keys()).await;
}

#[test]
fn cluster_locks_released_beside_idle_runtime_are_freed() {
    let cluster = Cluster::with_masters(3);
    assert_released_locks_are_freed(&cluster.manager());
}
