//! Slot migrations during which a lock's key and its fencing counter are on different servers.

use crate::cluster_fixture::Cluster;
use crate::support::{MAX_WAIT, Server, eventually, secs, with_timeout};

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

/// The number of `TRYAGAIN` errors that these servers have returned.
fn tryagain_count(servers: &[Server]) -> u64 {
    let count_on = |server: &Server| {
        let stats: String = server.query(&["INFO", "errorstats"]);
        let count = stats.lines().find_map(|line| line.strip_prefix("errorstat_TRYAGAIN:count="));
        count.map_or(0, |count| count.trim().parse::<u64>().expect("a count is a number"))
    };
    servers.iter().map(count_on).sum()
}
