//! Masters that die or are replaced while locks on them are held, waited for and renewed.

use std::time::Duration;

use redlatch::{LockGuard, LockManager, LossReason, Node};

use crate::cluster_fixture::{Cluster, replication_info, wait_until};
use crate::contention::Contenders;
use crate::notices::has_subscriber;
use crate::sentinel_fixture::{MASTER_NAME, Sentinels, fixed_sentinel, role};
use crate::support::stall::RenewalThreads;
use crate::support::{
    Events, MAX_WAIT, Proxy, Server, Trace, eventually, millis, secs, with_timeout,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_and_waiters_survive_cluster_failover() {
    let cluster = Cluster::with_replicas(3);
    let master = cluster.master_for("k");
    let replica = cluster.replica_of(master);
    assert_survives_failover(master, replica, || cluster.builder()).await;
    let alive = cluster.servers.iter().filter(|server| server.port() != master.port());
    for server in alive {
        eventually("no key is left", async || server.lock_keys().is_empty()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_and_waiters_survive_sentinel_failover() {
    let fixture = Sentinels::start();
    let [master, replica] = &fixture.servers;
    assert_survives_failover(master, replica, || fixture.builder()).await;
    eventually("no key is left", async || replica.lock_keys().is_empty()).await;
}

/// Kills the master while an auto-renewed lock has 100 waiters. Asserts that it survives and all waiters acquire it.
async fn assert_survives_failover(
    master: &Server,
    replica: &Server,
    builder: impl Fn() -> redlatch::LockManagerBuilder,
) {
    let manager = || {
        builder()
            .node_timeout(NODE_TIMEOUT)
            .outage_patience(MAX_WAIT)
            .build()
            .expect("the settings are valid")
    };
    let events = Events::default();
    let request = manager().lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
    let contenders = Contenders::spawn("k", manager);
    events.wait_for_renewals(2).await;
    // Unreplicated writes would be lost with the master.
    wait_until("the lock is replicated", || {
        replica_has_key(replica, "k") && replica_has_key(replica, "{k}:fence")
    });
    master.kill();
    wait_until("the replica takes over", || replication_info(replica, "role") == "master");
    events.wait_for_renewals(2).await;
    assert!(guard.is_valid() && events.losses().is_empty(), "{:?}", events.all());
    with_timeout(guard.release()).await.unwrap();
    tokio::time::timeout(4 * MAX_WAIT, contenders.join_all()).await.expect("all waiters finish");
}

#[tokio::test]
async fn lock_survives_cluster_failover_during_which_manager_moves() {
    let cluster = Cluster::with_replicas(3);
    cluster.configure("cluster-replica-no-failover", "yes");
    let master = cluster.master_for("k");
    let replica = cluster.replica_of(master);
    let promote = || drop(replica.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]));
    assert_survives_move_in_failover(cluster.node(), master, replica, promote).await;
}

#[tokio::test]
async fn lock_survives_sentinel_failover_during_which_manager_moves() {
    let fixture = Sentinels::start();
    for sentinel in &fixture.sentinels {
        sentinel.command(&["SENTINEL", "SET", MASTER_NAME, "down-after-milliseconds", "600000"]);
    }
    let [master, replica] = &fixture.servers;
    assert_survives_move_in_failover(fixture.node(), master, replica, || fixture.fail_over()).await;
}

/// Kills the master, and calls `promote` only once the overdue renewal has moved the manager.
async fn assert_survives_move_in_failover(
    node: Node,
    master: &Server,
    replica: &Server,
    promote: impl FnOnce(),
) {
    let (ttl, threads) = (secs(39), RenewalThreads::default());
    let manager = LockManager::single(node).renewed_ttl(ttl).build().unwrap();
    let guard = with_timeout(threads.record(manager.lock("k")).acquire()).await.unwrap();
    wait_until("the lock is replicated", || replica_has_key(replica, "k"));
    master.kill();
    eventually("checks have found the lock about to expire", async || guard.remaining() < secs(11))
        .await;
    promote();
    eventually("the lock is renewed", async || guard.remaining() > ttl / 2).await;
    eventually("a renewal is reported after the move", async || threads.includes_dedicated()).await;
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn unreplicated_lock_is_lost_after_cluster_failover() {
    let cluster = Cluster::with_replicas(3);
    let manager = cluster.builder().node_timeout(NODE_TIMEOUT).build().unwrap();
    let events = Events::default();
    let request = manager.lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let master = cluster.master_for("k");
    let replica = cluster.replica_of(master);
    let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
    wait_until("the lock is replicated", || replica_has_key(replica, "k"));
    master.kill();
    wait_until("the replica takes over", || replication_info(replica, "role") == "master");
    // Simulates a master that died before it replicated the key.
    replica.del("k");
    assert_eq!(with_timeout(guard.lost()).await, LossReason::Taken);
    assert!(with_timeout(guard.release()).await.unwrap_err().is_not_held());
    let next: LockGuard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    with_timeout(next.release()).await.unwrap();
}

#[tokio::test]
async fn acquire_moves_to_replica_of_unresponsive_cluster_master() {
    let cluster = Cluster::with_replicas(3);
    let manager = cluster.builder().node_timeout(NODE_TIMEOUT).outage_patience(MAX_WAIT).build();
    let manager: LockManager = manager.unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    let master = cluster.master_for("k");
    let replica = cluster.replica_of(master);
    master.pause();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    assert_eq!(replica.get("k").as_deref(), Some(guard.owner_token().as_str()));
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn planned_failover_moves_renewals_before_old_master_is_demoted() {
    let fixture = Sentinels::start();
    renews_across_planned_failover(&fixture, fixture.node()).await;
}

#[tokio::test]
async fn planned_failover_moves_renewals_of_sentinel_pool() {
    let fixture = Sentinels::start();
    renews_across_planned_failover(&fixture, fixture.pool().into()).await;
}

async fn renews_across_planned_failover(fixture: &Sentinels, node: Node) {
    let [old, new] = &fixture.servers;
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    let request = manager.lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let guard = with_timeout(request.acquire()).await.unwrap();
    fixture.wait_for_replication("k");
    fixture.fail_over();
    eventually("the replica is promoted", async || role(new) == "master").await;
    new.command(&["PEXPIRE", "k", "300000"]);
    eventually("the lock is renewed there", async || new.pttl("k") > Some(secs(300))).await;
    assert_eq!(role(old), "master");
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(new.get("k"), None);
}

#[tokio::test]
async fn idle_manager_follows_higher_epoch_and_ignores_stale_sentinels() {
    let fixture = SplitBrain::start();
    let manager = fixture.manager();
    assert_locks_on(&manager, &fixture.old).await;
    fixture.report_new_master(2);
    eventually("the old master is left", async || !has_lock_client(&fixture.old)).await;
    assert_locks_on(&manager, &fixture.new).await;
    assert_locks_on(&fixture.manager(), &fixture.new).await;

    // Only stale Sentinels are left, first for the open connection and then for a new one.
    fixture.current.kill();
    wait_for_more_polls(&fixture.stale).await;
    assert_locks_on(&manager, &fixture.new).await;
    fixture.new.command(&["CLIENT", "KILL", "TYPE", "normal"]);
    assert_locks_on(&manager, &fixture.new).await;
}

#[tokio::test]
async fn new_master_is_logged_once_for_command_and_pubsub_connections() {
    let (fixture, trace) = (SplitBrain::start(), Trace::start());
    let manager = fixture.manager();
    for server in [&fixture.old, &fixture.new] {
        assert!(server.foreign_lock("k", "other", secs(600)));
    }
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("the waiter subscribes", async || has_subscriber(&fixture.old)).await;
    assert_eq!(logged_master_changes(&trace), [[""; 3]; 0]);
    fixture.report_new_master(0);
    eventually("the subscription moves", async || has_subscriber(&fixture.new)).await;
    eventually("the attempts move", async || has_lock_client(&fixture.new)).await;
    let node = Node::open(fixture.url()).unwrap().name().to_owned();
    assert_eq!(logged_master_changes(&trace), [[node, fixture.old.name(), fixture.new.name()]]);
    waiter.abort();
}

#[tokio::test]
async fn new_epoch_of_same_master_is_not_logged() {
    let (fixture, trace) = (SplitBrain::start(), Trace::start());
    let manager = fixture.manager();
    assert_locks_on(&manager, &fixture.old).await;
    let newer = fixed_sentinel(&fixture.old, 5);
    fixture.proxies[0].set_upstream(&newer);
    fixture.proxies[0].disconnect_all();
    wait_for_more_polls(&newer).await;
    assert_locks_on(&manager, &fixture.old).await;
    assert_eq!(logged_master_changes(&trace), [[""; 3]; 0]);
}

/// The fields `node`, `from` and `to` of each info line `master changed`.
fn logged_master_changes(trace: &Trace) -> Vec<[String; 3]> {
    let events = trace.events().into_iter();
    events
        .filter(|event| event.level == "INFO" && event.fields["message"] == "master changed")
        .map(|event| ["node", "from", "to"].map(|name| event.fields[name].clone()))
        .collect()
}

#[tokio::test]
async fn new_manager_waits_for_slow_majority_instead_of_fast_stale_sentinel() {
    let fixture = SplitBrain::start();
    for slow in [1, 2] {
        fixture.report_new_master(slow);
        fixture.proxies[slow].delay_replies(millis(400));
    }
    let manager = LockManager::single(fixture.url()).node_timeout(secs(10)).build().unwrap();
    assert_locks_on(&manager, &fixture.new).await;
}

#[tokio::test]
async fn single_attempt_succeeds_while_one_of_two_sentinels_hangs() {
    let master = Server::start();
    let sentinels = [fixed_sentinel(&master, 0), fixed_sentinel(&master, 0)];
    sentinels[1].pause();
    let node = Node::sentinel(sentinels.iter().map(Server::url), MASTER_NAME).unwrap();
    let manager = LockManager::single(node).node_timeout(secs(6)).build().unwrap();
    with_timeout(manager.lock("k").try_acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn unreachable_new_master_does_not_fall_back_to_stale_sentinels_master() {
    let fixture = SplitBrain::start();
    let manager = fixture.manager();
    assert_locks_on(&manager, &fixture.old).await;
    fixture.new.kill();
    fixture.report_new_master(2);
    eventually("the old master is left", async || !has_lock_client(&fixture.old)).await;
    assert!(with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().is_unavailable());
}

#[tokio::test]
async fn sentinels_with_lower_epoch_are_followed_once_known_master_is_gone() {
    let fixture = SplitBrain::start();
    fixture.report_new_master(0);
    let manager = fixture.manager();
    assert_locks_on(&manager, &fixture.new).await;
    fixture.current.kill();
    fixture.new.kill();
    assert_locks_on(&manager, &fixture.old).await;
}

#[tokio::test]
async fn unanimous_sentinels_are_followed_after_epoch_reset() {
    let fixture = SplitBrain::start();
    fixture.report_new_master(0);
    let manager = fixture.manager();
    assert_locks_on(&manager, &fixture.new).await;
    let port = fixture.old.port().to_string();
    fixture.current.command(&["SENTINEL", "REMOVE", MASTER_NAME]);
    fixture.current.command(&["SENTINEL", "MONITOR", MASTER_NAME, "127.0.0.1", &port, "9"]);
    eventually("the removed master is left", async || !has_lock_client(&fixture.new)).await;
    assert_locks_on(&manager, &fixture.old).await;
}

#[tokio::test]
async fn sentinels_that_hide_epochs_are_followed_by_majority() {
    let fixture = SplitBrain::start();
    for sentinel in [&fixture.stale, &fixture.current] {
        let allowed = "+sentinel|get-master-addr-by-name";
        sentinel.command(&["ACL", "SETUSER", "default", "-sentinel", allowed]);
    }
    let manager = fixture.manager();
    assert_locks_on(&manager, &fixture.old).await;
    fixture.report_new_master(1);
    wait_for_more_polls(&fixture.current).await;
    assert_locks_on(&manager, &fixture.old).await;
    fixture.report_new_master(2);
    eventually("the old master is left", async || !has_lock_client(&fixture.old)).await;
    assert_locks_on(&manager, &fixture.new).await;
}

#[tokio::test]
async fn subscriber_follows_sentinels_and_polling_ends_with_manager() {
    let fixture = SplitBrain::start();
    for server in [&fixture.old, &fixture.new] {
        assert!(server.foreign_lock("k", "other", secs(600)));
    }
    let node = Node::open(fixture.url()).unwrap().with_notices(fixture.url()).unwrap();
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("the waiter subscribes", async || has_subscriber(&fixture.old)).await;
    fixture.report_new_master(0);
    eventually("the subscription moves", async || has_subscriber(&fixture.new)).await;
    assert!(has_client(&fixture.current, "cmd=sentinel"));
    waiter.abort();
    drop(manager);
    for sentinel in [&fixture.stale, &fixture.current] {
        eventually("polling ends", async || !has_client(sentinel, "cmd=sentinel")).await;
    }
}

#[tokio::test]
async fn unreachable_sentinels_do_not_interrupt_renewals() {
    let fixture = SplitBrain::start();
    let events = Events::default();
    let request = fixture.manager().lock("k").ttl(secs(600)).auto_renew_every(millis(100));
    let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
    let accepted = fixture.proxies[0].accepted();
    fixture.stale.pause();
    eventually("a poll has timed out", async || fixture.proxies[0].accepted() > accepted).await;
    fixture.stale.kill();
    events.wait_for_renewals(5).await;
    assert_eq!(events.failures(), 0);
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn hanging_master_of_first_sentinel_is_skipped() {
    let (old, new) = (Server::start(), Server::start());
    let sentinels = [fixed_sentinel(&old, 0), fixed_sentinel(&new, 0)];
    old.pause();
    let node = Node::sentinel(sentinels.iter().map(Server::url), MASTER_NAME).unwrap();
    let manager = LockManager::single(node).node_timeout(NODE_TIMEOUT).outage_patience(MAX_WAIT);
    assert_locks_on(&manager.build().unwrap(), &new).await;
}

#[tokio::test]
async fn sentinel_with_handshake_longer_than_poll_timeout_is_reached() {
    let master = Server::start();
    let sentinel = fixed_sentinel(&master, 0);
    let proxy = Proxy::start(&sentinel);
    proxy.delay_handshakes(millis(1_500));
    let node = Node::sentinel([proxy.url()], MASTER_NAME).unwrap();
    let manager = LockManager::single(node).node_timeout(millis(500)).outage_patience(MAX_WAIT);
    assert_locks_on(&manager.build().unwrap(), &master).await;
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
        format!("redis-sentinel://{}/{MASTER_NAME}", hosts.join(","))
    }

    fn manager(&self) -> LockManager {
        let builder = LockManager::single(self.url()).node_timeout(secs(2));
        builder.outage_patience(MAX_WAIT).build().unwrap()
    }

    fn report_new_master(&self, sentinel: usize) {
        self.proxies[sentinel].set_upstream(&self.current);
        self.proxies[sentinel].disconnect_all();
    }
}

async fn assert_locks_on(manager: &LockManager, master: &Server) {
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    assert_eq!(master.get("k").as_deref(), Some(guard.owner_token().as_str()));
    with_timeout(guard.release()).await.unwrap();
}

/// Waits until a Sentinel has processed several more commands than the `INFO`s that count them.
async fn wait_for_more_polls(sentinel: &Server) {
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

fn replica_has_key(replica: &Server, key: &str) -> bool {
    // After `READONLY`, a cluster replica serves reads of its master's keys.
    replica.try_query::<String>(&["READONLY"]).ok();
    replica.try_query::<Option<String>>(&["GET", key]).is_ok_and(|value| value.is_some())
}

const NODE_TIMEOUT: Duration = Duration::from_millis(500);
