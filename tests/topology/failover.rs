//! Masters that die or are replaced while locks on them are held, waited for and renewed.

use std::time::Duration;

use redlatch::{LockGuard, LockManager, LossReason, Node};

use crate::cluster_fixture::{Cluster, replication, wait};
use crate::contention::Crowd;
use crate::notices::is_listened_to;
use crate::sentinel_fixture::{MASTER, Sentinels, fixed_sentinel, role};
use crate::support::{BOUND, Events, Proxy, Server, eventually, millis, secs, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_waiters_outlive_the_master_of_a_cluster() {
    let cluster = Cluster::with_replicas(3);
    let master = cluster.server_of("k");
    let replica = cluster.replica_of(master);
    outlives(master, replica, || cluster.builder()).await;
    let alive = cluster.servers.iter().filter(|server| server.port() != master.port());
    for server in alive {
        eventually("no key is left", async || server.lock_keys().is_empty()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_waiters_outlive_the_master_of_sentinels() {
    let site = Sentinels::start();
    let [master, replica] = &site.servers;
    outlives(master, replica, || site.builder()).await;
    eventually("no key is left", async || replica.lock_keys().is_empty()).await;
}

/// Kills the master under a lock that is held and renewed, and for which a hundred wait.
async fn outlives(
    master: &Server,
    replica: &Server,
    builder: impl Fn() -> redlatch::LockManagerBuilder,
) {
    let manager = || {
        builder().node_timeout(NODE_TIMEOUT).outage_patience(BOUND).build().expect("it is valid")
    };
    let events = Events::default();
    let request = manager().lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let guard = within(request.on_renewal(events.listener()).acquire()).await.unwrap();
    let crowd = Crowd::before("k", manager);
    events.more_renewals(2).await;
    // What the master has not passed on dies with it.
    wait("the lock is replicated", || has(replica, "k") && has(replica, "{k}:fence"));
    master.kill();
    wait("the replica takes over", || replication(replica, "role") == "master");
    events.more_renewals(2).await;
    assert!(guard.is_valid() && events.losses().is_empty(), "{:?}", events.all());
    within(guard.release()).await.unwrap();
    tokio::time::timeout(4 * BOUND, crowd.all_served()).await.expect("all are served");
}

#[tokio::test]
async fn a_lock_that_a_clusters_new_master_has_not_got_is_lost() {
    let cluster = Cluster::with_replicas(3);
    let manager = cluster.builder().node_timeout(NODE_TIMEOUT).build().unwrap();
    let events = Events::default();
    let request = manager.lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let master = cluster.server_of("k");
    let replica = cluster.replica_of(master);
    let guard = within(request.on_renewal(events.listener()).acquire()).await.unwrap();
    wait("the lock is replicated", || has(replica, "k"));
    master.kill();
    wait("the replica takes over", || replication(replica, "role") == "master");
    // As if the master had died before it could pass it on.
    replica.del("k");
    assert_eq!(within(guard.lost()).await, LossReason::Taken);
    assert!(within(guard.release()).await.unwrap_err().is_not_held());
    let next: LockGuard = within(manager.lock("k").acquire()).await.unwrap();
    within(next.release()).await.unwrap();
}

#[tokio::test]
async fn a_silent_master_of_a_cluster_is_left_for_its_replica() {
    let cluster = Cluster::with_replicas(3);
    let manager = cluster.builder().node_timeout(NODE_TIMEOUT).outage_patience(BOUND).build();
    let manager: LockManager = manager.unwrap();
    within(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    let master = cluster.server_of("k");
    let replica = cluster.replica_of(master);
    master.pause();
    let guard = within(manager.lock("k").acquire()).await.unwrap();
    assert_eq!(replica.get("k").as_deref(), Some(guard.owner_token().as_str()));
    within(guard.release()).await.unwrap();
}

#[tokio::test]
async fn planned_failover_moves_renewals_before_old_master_is_demoted() {
    let site = Sentinels::start();
    renews_across_planned_failover(&site, site.node()).await;
}

#[tokio::test]
async fn planned_failover_moves_renewals_of_sentinel_pool() {
    let site = Sentinels::start();
    renews_across_planned_failover(&site, site.pool().into()).await;
}

async fn renews_across_planned_failover(site: &Sentinels, node: Node) {
    let [old, new] = &site.servers;
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    let request = manager.lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let guard = within(request.acquire()).await.unwrap();
    site.wait_for_replication("k");
    site.fail_over();
    eventually("the replica is promoted", async || role(new) == "master").await;
    new.command(&["PEXPIRE", "k", "300000"]);
    eventually("the lock is renewed there", async || new.pttl("k") > Some(secs(300))).await;
    assert_eq!(role(old), "master");
    within(guard.release()).await.unwrap();
    assert_eq!(new.get("k"), None);
}

#[tokio::test]
async fn idle_manager_follows_higher_epoch_and_ignores_stale_sentinels() {
    let site = SplitBrain::start();
    let manager = site.manager();
    assert_locks_on(&manager, &site.old).await;
    site.report_new_master(2);
    eventually("the old master is left", async || !has_lock_client(&site.old)).await;
    assert_locks_on(&manager, &site.new).await;
    assert_locks_on(&site.manager(), &site.new).await;

    // Only stale Sentinels are left, first for the open connection and then for a new one.
    site.current.kill();
    more_polls(&site.stale).await;
    assert_locks_on(&manager, &site.new).await;
    site.new.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    assert_locks_on(&manager, &site.new).await;
}

#[tokio::test]
async fn new_manager_waits_for_slow_majority_instead_of_fast_stale_sentinel() {
    let site = SplitBrain::start();
    for slow in [1, 2] {
        site.report_new_master(slow);
        site.proxies[slow].delay_replies(millis(400));
    }
    let manager = LockManager::single(site.url()).node_timeout(secs(10)).build().unwrap();
    assert_locks_on(&manager, &site.new).await;
}

#[tokio::test]
async fn unreachable_new_master_does_not_fall_back_to_stale_sentinels_master() {
    let site = SplitBrain::start();
    let manager = site.manager();
    assert_locks_on(&manager, &site.old).await;
    site.new.kill();
    site.report_new_master(2);
    eventually("the old master is left", async || !has_lock_client(&site.old)).await;
    assert!(within(manager.lock("k").try_acquire()).await.unwrap_err().is_unavailable());
}

#[tokio::test]
async fn sentinels_with_lower_epoch_are_followed_once_known_master_is_gone() {
    let site = SplitBrain::start();
    site.report_new_master(0);
    let manager = site.manager();
    assert_locks_on(&manager, &site.new).await;
    site.current.kill();
    site.new.kill();
    assert_locks_on(&manager, &site.old).await;
}

#[tokio::test]
async fn unanimous_sentinels_are_followed_after_epoch_reset() {
    let site = SplitBrain::start();
    site.report_new_master(0);
    let manager = site.manager();
    assert_locks_on(&manager, &site.new).await;
    let port = site.old.port().to_string();
    site.current.command(&["SENTINEL", "REMOVE", MASTER]);
    site.current.command(&["SENTINEL", "MONITOR", MASTER, "127.0.0.1", &port, "9"]);
    eventually("the removed master is left", async || !has_lock_client(&site.new)).await;
    assert_locks_on(&manager, &site.old).await;
}

#[tokio::test]
async fn sentinels_that_hide_epochs_are_followed_by_majority() {
    let site = SplitBrain::start();
    for sentinel in [&site.stale, &site.current] {
        let allowed = "+sentinel|get-master-addr-by-name";
        sentinel.command(&["ACL", "SETUSER", "default", "-sentinel", allowed]);
    }
    let manager = site.manager();
    assert_locks_on(&manager, &site.old).await;
    site.report_new_master(1);
    more_polls(&site.current).await;
    assert_locks_on(&manager, &site.old).await;
    site.report_new_master(2);
    eventually("the old master is left", async || !has_lock_client(&site.old)).await;
    assert_locks_on(&manager, &site.new).await;
}

#[tokio::test]
async fn subscriber_follows_sentinels_and_polling_ends_with_manager() {
    let site = SplitBrain::start();
    for server in [&site.old, &site.new] {
        assert!(server.foreign_lock("k", "other", secs(600)));
    }
    let node = Node::open(site.url()).unwrap().with_notices(site.url()).unwrap();
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("the waiter subscribes", async || is_listened_to(&site.old)).await;
    site.report_new_master(0);
    eventually("the subscription moves", async || is_listened_to(&site.new)).await;
    assert!(has_client(&site.current, "cmd=sentinel"));
    waiter.abort();
    drop(manager);
    for sentinel in [&site.stale, &site.current] {
        eventually("polling ends", async || !has_client(sentinel, "cmd=sentinel")).await;
    }
}

#[tokio::test]
async fn unreachable_sentinels_do_not_interrupt_renewals() {
    let site = SplitBrain::start();
    let events = Events::default();
    let request = site.manager().lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let guard = within(request.on_renewal(events.listener()).acquire()).await.unwrap();
    let accepted = site.proxies[0].accepted();
    site.stale.pause();
    eventually("a poll has timed out", async || site.proxies[0].accepted() > accepted).await;
    site.stale.kill();
    events.more_renewals(5).await;
    assert_eq!(events.failures(), 0);
    within(guard.release()).await.unwrap();
}

#[tokio::test]
async fn hanging_master_of_first_sentinel_is_skipped() {
    let (old, new) = (Server::start(), Server::start());
    let sentinels = [fixed_sentinel(&old, 0), fixed_sentinel(&new, 0)];
    old.pause();
    let node = Node::sentinel(sentinels.iter().map(Server::url), MASTER).unwrap();
    let manager = LockManager::single(node).node_timeout(NODE_TIMEOUT).outage_patience(BOUND);
    assert_locks_on(&manager.build().unwrap(), &new).await;
}

/// Two writable masters with one Sentinel each, and three Sentinel addresses that all lead to the stale one at first.
struct SplitBrain {
    old: Server,
    new: Server,
    stale: Server,
    current: Server,
    proxies: [Proxy; 3],
}

impl SplitBrain {
    fn start() -> Self {
        let (old, new) = (Server::start(), Server::start());
        let (stale, current) = (fixed_sentinel(&old, 1), fixed_sentinel(&new, 2));
        let proxies = std::array::from_fn(|_| Proxy::start(&stale));
        Self { old, new, stale, current, proxies }
    }

    fn url(&self) -> String {
        let hosts = self.proxies.each_ref().map(|proxy| proxy.url().replace("redis://", ""));
        format!("redis-sentinel://{}/{MASTER}", hosts.join(","))
    }

    fn manager(&self) -> LockManager {
        let builder = LockManager::single(self.url()).node_timeout(secs(2));
        builder.outage_patience(BOUND).build().unwrap()
    }

    fn report_new_master(&self, sentinel: usize) {
        self.proxies[sentinel].lead_to(&self.current);
        self.proxies[sentinel].cut();
    }
}

async fn assert_locks_on(manager: &LockManager, master: &Server) {
    let guard = within(manager.lock("k").acquire()).await.unwrap();
    assert_eq!(master.get("k").as_deref(), Some(guard.owner_token().as_str()));
    within(guard.release()).await.unwrap();
}

/// Waits until a Sentinel has processed several more commands than the `INFO`s that count them.
async fn more_polls(sentinel: &Server) {
    let processed = || {
        let info: redis::InfoDict = sentinel.query(&["INFO", "stats"]);
        info.get::<u64>("total_commands_processed").unwrap()
    };
    let mut target = processed() + 8;
    eventually("the Sentinel is polled", async || {
        target += 1;
        processed() >= target
    })
    .await;
}

fn has_lock_client(server: &Server) -> bool {
    has_client(server, "cmd=eval")
}

fn has_client(server: &Server, field: &str) -> bool {
    server.query::<String>(&["CLIENT", "LIST"]).contains(field)
}

fn has(replica: &Server, key: &str) -> bool {
    // A cluster's replica answers for its master's keys if it is asked to.
    replica.try_query::<String>(&["READONLY"]).ok();
    replica.try_query::<Option<String>>(&["GET", key]).is_ok_and(|value| value.is_some())
}

const NODE_TIMEOUT: Duration = Duration::from_millis(500);
