//! A cluster uses no other Redis that has got the address of one of its servers, but still uses its own servers.

use futures_util::future::join_all;
use redlatch::deadpool_redis::redis::Value;
use redlatch::{Error, LockManager, Node, Once};

use crate::cluster_fixture::{Cluster, lists_as_master, node_id, wait_until};
use crate::proxied_cluster::{ProxiedCluster, close_sockets};
use crate::support::{
    LONG_TTL, MAX_WAIT, Proxy, Server, advance_clock, all_error_text, eventually, secs,
    wait_until_all_reply, with_timeout,
};

/// A key on the second of three masters, which the managers do not have as a seed.
const KEY: &str = "{c}";
const KEY_ON_FIRST_MASTER: &str = "{b}";
const NOT_A_MEMBER: &str = "may not belong to the cluster";
/// The crashed master's replica connects to its address too, and would replace its data with that of the other Redis.
const NO_REPLICATION: [&str; 6] = ["--rename-command", "psync", "", "--rename-command", "sync", ""];

#[tokio::test]
async fn single_server_grants_no_lock_before_failover() {
    let other = Server::start_with(&NO_REPLICATION);
    assert_rejected_before_failover(&other, "cluster support disabled").await;
    assert_eq!(other.script_calls(), 0);
}

#[tokio::test]
async fn other_cluster_grants_no_lock_before_failover() {
    let other = Cluster::with_args(1, &[NO_REPLICATION.to_vec()]);
    assert_rejected_before_failover(&other.servers[0], "none of the known servers").await;
    assert_eq!(other.servers[0].script_calls(), 0);
}

#[tokio::test]
async fn server_with_password_does_not_block_shard_after_failover() {
    let other = Server::start();
    other.command(&["CONFIG", "SET", "requirepass", "other"]);
    assert_rejected_before_failover(&other, "Authentication required").await;
}

#[tokio::test]
async fn single_server_grants_no_lock_after_failover() {
    assert_rejected_after_failover(&Server::start()).await;
}

#[tokio::test]
async fn other_cluster_grants_no_lock_after_failover() {
    assert_rejected_after_failover(&Cluster::with_masters(1).servers[0]).await;
}

/// A service whose readiness probe fails gets no requests, so no lock command would find the new master.
#[tokio::test]
async fn ping_succeeds_after_failover_without_lock_command() {
    let other = Server::start_with(&NO_REPLICATION);
    let (proxied, _) = cluster_with_held_lock().await;
    let manager = replace_master_between_pings(&proxied, &other).await;
    fail_over(&proxied.cluster);
    // Not `eventually`, which would also pass once the rejection has expired.
    with_timeout(manager.ping()).await[0].round_trip().unwrap();
}

#[tokio::test]
async fn ping_names_rejected_master_while_replica_hangs() {
    let other = Server::start_with(&NO_REPLICATION);
    let (proxied, _) = cluster_with_held_lock().await;
    let (replica, proxy) = (&proxied.cluster.servers[4], &proxied.proxies[4]);
    // A server lists the replica once it has received its replication offset, which a handshake sends at once.
    for server in proxied.cluster.servers.iter().filter(|server| server.port() != replica.port()) {
        replica.command(&["CLUSTER", "MEET", "127.0.0.1", &server.port().to_string()]);
        wait_until("the replica is listed", || {
            format!("{:?}", server.query::<Value>(&["CLUSTER", "SLOTS"]))
                .contains(&node_id(replica))
        });
    }
    let manager = replace_master_between_pings(&proxied, &other).await;
    proxy.hold_replies();
    // A query to a random server would reach the replica only sometimes.
    for _ in 0..50 {
        assert!(ping_names_rejected_server(&manager).await);
    }
}

#[tokio::test]
async fn server_that_was_busy_during_connect_is_checked_later() {
    for is_member in [true, false] {
        let (proxied, other) = (ProxiedCluster::start(3, 0), Server::start());
        let server = if is_member { &proxied.cluster.servers[1] } else { &other };
        proxied.proxies[1].set_upstream(server);
        let manager = new_manager(&proxied);
        let script = server.start_endless_script();
        let _guard = with_timeout(manager.lock(KEY_ON_FIRST_MASTER).acquire()).await.unwrap();
        server.command(&["SCRIPT", "KILL"]);
        script.join().unwrap();
        let result = with_timeout(manager.lock(KEY).try_acquire()).await;
        assert_eq!(result.is_ok(), is_member, "{result:?}");
        assert_eq!(other.get(KEY), None);
    }
}

#[tokio::test]
async fn master_without_permission_for_cluster_slots_is_named_until_it_has_it() {
    let cluster = Cluster::with_masters(3);
    cluster.create_user(&["~*", "&*", "+@all"]);
    let master = cluster.master_for(KEY);
    master.command(&["ACL", "SETUSER", "locks", "-cluster"]);
    let url = format!("redis-cluster://locks:secret@{}", cluster.servers[0].name());
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    assert_cause_is_reported(&manager, &master.name(), "no permissions").await;

    master.command(&["ACL", "SETUSER", "locks", "+cluster"]);
    eventually("the lock is granted", async || manager.lock(KEY).try_acquire().await.is_ok()).await;
    with_timeout(manager.ping()).await[0].round_trip().unwrap();
}

#[tokio::test]
async fn connect_names_other_redis_at_only_announced_address() {
    let other = Server::start();
    let cluster = Cluster::with_announced_port(other.port());
    let error = with_timeout(cluster.manager().lock(KEY).try_acquire()).await.unwrap_err();
    assert!(error.to_string().contains(&format!("{} {NOT_A_MEMBER}", other.name())), "{error}");
}

/// The maintenance of a managed service leaves only the address in the URL.
#[tokio::test]
async fn first_call_succeeds_after_every_server_was_replaced() {
    let [old, new] = [Cluster::with_masters(3), Cluster::with_masters(3)];
    let seed = Proxy::start(&old.servers[0]);
    let managers = [(); 4].map(|()| manager_with_seed(&seed));
    for manager in &managers {
        with_timeout(manager.lock(KEY).run(async |_| ())).await.unwrap();
    }
    seed.set_upstream(&new.servers[0]);
    old.servers.iter().for_each(Server::kill);
    let job = managers[0].lock("job").run_once(LONG_TTL, async |_| Ok::<_, ()>(()));
    assert_eq!(with_timeout(job).await.unwrap(), Once::Ran(()));
    let _guard = with_timeout(managers[1].lock(KEY).try_acquire()).await.unwrap();
    assert!(with_timeout(managers[2].inspect(KEY)).await.unwrap().is_held());
    assert!(with_timeout(managers[3].list("*", 10)).await.unwrap().contains_key(KEY));
}

/// A master without slots is not announced, but the target of `ASK` while it imports one.
#[tokio::test]
async fn other_cluster_at_unannounced_address_of_url_grants_no_lock_after_redirect() {
    let listener = Proxy::bind();
    let port = listener.local_addr().unwrap().port().to_string();
    let cluster = Cluster::with_args(1, &[vec![], vec!["--cluster-announce-port", &port]]);
    let (seed, other) =
        (Proxy::with_listener(listener, &cluster.servers[1]), Cluster::with_masters(1));
    let manager = manager_with_seed(&seed);
    with_timeout(manager.inspect(KEY)).await.unwrap();
    seed.set_upstream(&other.servers[0]);
    seed.disconnect_all();
    let _migration = cluster.start_migration(KEY);
    for _ in 0..2 {
        let error = try_held_lock(&manager).await;
        assert!(error.to_string().contains(NOT_A_MEMBER), "{error}");
    }
    assert_eq!(other.servers[0].script_calls(), 0);
}

/// The URL has names, and the cluster announces IP addresses. If a command for all masters finds one socket missing, redis-rs
/// returns to the seeds, and may then take the topology from any of them.
#[tokio::test]
async fn other_cluster_at_one_of_several_names_grants_no_lock_after_ping() {
    let (proxied, other) = (ProxiedCluster::start(3, 0), Cluster::with_masters(1));
    proxied.cluster.configure("cluster-require-full-coverage", "no");
    assert!(proxied.cluster.servers[0].foreign_lock(KEY_ON_FIRST_MASTER, "holder", LONG_TTL));
    let name = |proxy: &Proxy| format!("redis://localhost:{}", proxy.address().port());
    let node = || Node::cluster(proxied.proxies.iter().map(name)).unwrap();
    let managers =
        [(); 8].map(|()| LockManager::single(node()).node_timeout(secs(10)).build().unwrap());
    for manager in &managers {
        wait_until_all_reply(manager).await;
    }
    replace_master(&proxied, &other.servers[0]);
    let check_and_try = async |manager: &LockManager| {
        for _ in 0..6 {
            drop(with_timeout(manager.ping()).await);
            let attempt = manager.lock(KEY_ON_FIRST_MASTER).try_acquire();
            with_timeout(attempt).await.expect_err("the lock has a second holder");
        }
    };
    join_all(managers.iter().map(check_and_try)).await;
    assert_eq!(other.servers[0].script_calls(), 0);
}

/// Without an announced host, locks go to the URL's host.
#[tokio::test]
async fn other_cluster_at_announced_address_is_rejected_although_url_lists_it() {
    for is_host_announced in [true, false] {
        let (proxied, other) = (ProxiedCluster::start(3, 0), Cluster::with_masters(1));
        if !is_host_announced {
            if other.servers[0].skip_if_unsupported("a cluster that announces no host", (7, 0)) {
                return;
            }
            proxied.cluster.configure("cluster-preferred-endpoint-type", "unknown-endpoint");
        }
        let manager = LockManager::single(proxied.node()).node_timeout(secs(10)).build().unwrap();
        with_timeout(manager.inspect(KEY)).await.unwrap();
        replace_master(&proxied, &other.servers[0]);
        // The routine query of the masters finds the closed socket, and redis-rs opens another.
        advance_clock(MAX_WAIT).await;
        eventually("the manager has reconnected", async || other.servers[0].calls("ping") > 0)
            .await;
        eventually("the server is rejected", async || ping_names_rejected_server(&manager).await)
            .await;
    }
}

#[tokio::test]
async fn cluster_rebuilt_with_new_ids_at_same_addresses_is_used_at_once() {
    let cluster = Cluster::with_masters(1);
    let (server, manager) = (&cluster.servers[0], cluster.manager());
    with_timeout(manager.lock(KEY).acquire()).await.unwrap().release().await.unwrap();
    server.command(&["FLUSHALL"]);
    server.command(&["CLUSTER", "RESET", "HARD"]);
    let slots: Vec<_> = (0..16_384).map(|slot| slot.to_string()).collect();
    let add_slots = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str));
    server.command(&add_slots.collect::<Vec<_>>());
    wait_until("the cluster is up", || server.try_query::<Value>(&["GET", KEY]).is_ok());
    close_sockets(server);
    let _guard = with_timeout(manager.lock(KEY).try_acquire()).await.unwrap();
}

async fn assert_rejected_before_failover(other: &Server, reason: &str) {
    let (proxied, idle) = cluster_with_held_lock().await;
    let own_lock = with_timeout(idle.lock(KEY_ON_FIRST_MASTER).acquire()).await.unwrap();
    replace_master(&proxied, other);
    let new = new_manager(&proxied);
    let address = proxied.proxies[1].address().to_string();
    assert_cause_is_reported(&new, &address, reason).await;
    eventually("the idle manager names the cause", async || {
        try_held_lock(&idle).await.to_string().contains(reason)
    })
    .await;
    // The other server's error is no reason to stop waiting for the failover.
    let waiter = with_timeout(new.lock(KEY).wait_timeout(secs(1)).acquire()).await.unwrap_err();
    assert!(waiter.is_timeout(), "{waiter:?}");

    fail_over(&proxied.cluster);
    for manager in [&idle, &new] {
        eventually("the holder is found", async || try_held_lock(manager).await.is_contended())
            .await;
        with_timeout(manager.ping()).await[0].round_trip().unwrap();
    }
    with_timeout(own_lock.release()).await.unwrap();
}

async fn assert_rejected_after_failover(other: &Server) {
    let (proxied, idle) = cluster_with_held_lock().await;
    proxied.cluster.servers[1].kill();
    fail_over(&proxied.cluster);
    other.reset_calls();
    replace_master(&proxied, other);
    // The routine query of the masters finds the closed socket. redis-rs then keeps its slot map, and pings a new socket.
    advance_clock(MAX_WAIT).await;
    eventually("the manager has reconnected", async || other.calls("ping") > 0).await;
    with_timeout(idle.inspect(KEY_ON_FIRST_MASTER)).await.unwrap();
    eventually("the holder is found", async || try_held_lock(&idle).await.is_contended()).await;
    assert_eq!(other.script_calls(), 0);
}

/// Checks that an acquire, `ping` and `preflight` all name `address` and `reason`.
async fn assert_cause_is_reported(manager: &LockManager, address: &str, reason: &str) {
    let acquire = with_timeout(manager.lock(KEY).try_acquire()).await.unwrap_err();
    let ping = with_timeout(manager.ping()).await[0].round_trip().unwrap_err().clone();
    let ping = std::error::Error::source(&ping).unwrap().to_string();
    let preflight = with_timeout(manager.preflight()).await;
    for text in [acquire.to_string(), ping, preflight.to_string()] {
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains(&format!("{address} {NOT_A_MEMBER}")), "{text}");
        assert!(text.contains(reason) && !text.contains("redis-cluster://"), "{text}");
    }
}

/// Returns a cluster in which another client holds [`KEY`], and a manager that is connected to it.
async fn cluster_with_held_lock() -> (ProxiedCluster, LockManager) {
    let proxied = ProxiedCluster::start(3, 3);
    let cluster = &proxied.cluster;
    cluster.configure("cluster-replica-no-failover", "yes");
    let master = &cluster.servers[1];
    assert!(master.foreign_lock(KEY, "holder", LONG_TTL));
    wait_until("the lock is replicated", || cluster.replica_of(master).lock_keys() == [KEY]);
    let manager = new_manager(&proxied);
    assert!(try_held_lock(&manager).await.is_contended());
    (proxied, manager)
}

/// Calls [`replace_master`], and returns a manager that has sent only pings, from before that until it has rejected `other`.
async fn replace_master_between_pings(proxied: &ProxiedCluster, other: &Server) -> LockManager {
    let manager = new_manager(proxied);
    wait_until_all_reply(&manager).await;
    replace_master(proxied, other);
    eventually("the server is rejected", async || ping_names_rejected_server(&manager).await).await;
    manager
}

async fn ping_names_rejected_server(manager: &LockManager) -> bool {
    let health = with_timeout(manager.ping()).await;
    health[0].round_trip().is_err_and(|error| all_error_text(error).contains(NOT_A_MEMBER))
}

fn new_manager(proxied: &ProxiedCluster) -> LockManager {
    manager_with_seed(&proxied.proxies[0])
}

pub(crate) fn manager_with_seed(seed: &Proxy) -> LockManager {
    let builder = LockManager::single(Node::cluster([seed.url()]).unwrap());
    builder.node_timeout(secs(10)).release_timeout(secs(10)).ttl(LONG_TTL).build().unwrap()
}

async fn try_held_lock(manager: &LockManager) -> Error {
    let result = with_timeout(manager.lock(KEY).try_acquire()).await;
    result.expect_err("the lock has a second holder")
}

/// Kills the master of [`KEY`], and gives its address to `other`.
fn replace_master(proxied: &ProxiedCluster, other: &Server) {
    proxied.cluster.servers[1].kill();
    proxied.proxies[1].set_upstream(other);
    proxied.proxies[1].disconnect_all();
}

/// Promotes the replica of the killed master. Blocks the thread, so that no manager sends a query meanwhile.
fn fail_over(cluster: &Cluster) {
    let master = &cluster.servers[1];
    let replica = cluster.replica_of(master);
    replica.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let id = node_id(replica);
    for server in cluster.servers.iter().filter(|server| server.port() != master.port()) {
        wait_until("the new master is listed", || lists_as_master(server, &id));
    }
}
