//! Slot migrations during which no server has all keys of a script.

use redlatch::{LockManager, Node};

use crate::cluster_fixture::Cluster;
use crate::support::{LONG_TTL, MAX_WAIT, Server, eventually, secs, with_timeout};

#[tokio::test]
async fn extend_succeeds_once_key_and_counter_have_both_migrated() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    let migration = cluster.start_migration("k");
    let from = cluster.master_for("k");
    // Neither server has both keys now, so a script that uses both gets `TRYAGAIN`.
    migration.migrate_key("{k}:fence");
    let tryagain_count = tryagain_count(&cluster.servers);
    let extending = async {
        guard.extend(secs(600)).await.unwrap();
    };
    let migrating = async {
        eventually("a server returns TRYAGAIN", async || {
            self::tryagain_count(&cluster.servers) > tryagain_count
        })
        .await;
        migration.migrate_all_keys();
    };
    with_timeout(async { tokio::join!(extending, migrating) }).await;
    migration.finish();
    assert_ne!(from.port(), migration.to().port());
    assert!(migration.to().pttl("k").unwrap() > secs(60));
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(migration.to().get("k"), None);
}

/// The counter is on the source server, and a new lock key would be created on the target. Neither server runs the
/// script until the slot has moved.
#[tokio::test]
async fn acquire_succeeds_once_slot_migration_finishes() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.builder().outage_patience(MAX_WAIT).build().unwrap();
    let before = with_timeout(manager.lock("k").acquire()).await.unwrap();
    let token = before.fencing_token();
    with_timeout(before.release()).await.unwrap();
    let migration = cluster.start_migration("k");
    let tryagain_count = tryagain_count(&cluster.servers);
    let migrating = async {
        eventually("a server returns TRYAGAIN", async || {
            self::tryagain_count(&cluster.servers) > tryagain_count
        })
        .await;
        migration.migrate_all_keys();
        migration.finish();
    };
    let (guard, ()) =
        with_timeout(async { tokio::join!(manager.lock("k").acquire(), migrating) }).await;
    let guard = guard.unwrap();
    assert_eq!(migration.to().get("k").as_deref(), Some(guard.owner_token().as_str()));
    assert!(guard.fencing_token() > token);
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn waiter_reports_no_outage_during_migration_and_takes_turn_afterwards() {
    let cluster = Cluster::with_masters(3);
    assert_waiter_outlasts_migration(&cluster, cluster.node()).await;
}

/// The client of a pool has the default settings of redis-rs, with which it retries `TRYAGAIN` for over 20 seconds.
#[tokio::test]
async fn retries_of_pool_do_not_time_out_waiter_during_migration() {
    let cluster = Cluster::with_masters(3);
    assert_waiter_outlasts_migration(&cluster, cluster.pool().into()).await;
}

/// The lock and its counter exist, but the turn key does not, so only a script with three keys gets `TRYAGAIN`.
async fn assert_waiter_outlasts_migration(cluster: &Cluster, node: Node) {
    let guard = with_timeout(cluster.manager().lock("k").acquire()).await.unwrap();
    let builder = LockManager::single(node).node_timeout(secs(10)).ttl(LONG_TTL);
    let manager = builder.outage_patience(secs(0)).build().unwrap();
    let migration = cluster.start_migration("k");
    let from = cluster.master_for("k");
    let mut waiter = Box::pin(manager.lock("k").acquire());
    let migrating = async {
        eventually("a server returns TRYAGAIN", async || tryagain_count(&cluster.servers) > 0)
            .await;
        // A refused attempt reads the lock and its counter.
        let reads = from.calls("get");
        eventually("two more attempts have run", async || from.calls("get") >= reads + 4).await;
        migration.migrate_all_keys();
        migration.finish();
        eventually("the waiter has the turn", async || {
            migration.to().get("{k}:{next}:fence").is_some()
        })
        .await;
    };
    tokio::select! {
        result = &mut waiter => panic!("the wait has ended: {result:?}"),
        () = migrating => {}
    }
    with_timeout(guard.release()).await.unwrap();
    with_timeout(waiter).await.unwrap().release().await.unwrap();
}

/// The number of `TRYAGAIN` errors that these servers have returned.
fn tryagain_count(servers: &[Server]) -> u64 {
    servers.iter().map(|server| server.error_count("TRYAGAIN")).sum()
}

/// A removed server forgets the cluster, and replies `CLUSTERDOWN` instead of redirecting.
#[tokio::test]
async fn idle_manager_finds_slot_of_removed_server() {
    let cluster = Cluster::with_masters(2);
    let removed = cluster.master_for("k");
    let seed = cluster.servers.iter().find(|server| server.port() != removed.port()).unwrap();
    let builder = LockManager::single(format!("redis-cluster://{}", seed.name()));
    let manager = builder.node_timeout(secs(10)).outage_patience(LONG_TTL).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(LONG_TTL).acquire()).await.unwrap();
    let migration = cluster.start_migration("k");
    migration.migrate_all_keys();
    migration.finish();
    removed.command(&["CLUSTER", "RESET", "SOFT"]);
    with_timeout(guard.extend(2 * LONG_TTL)).await.unwrap();
    assert!(seed.pttl("k").unwrap() > LONG_TTL);
}
