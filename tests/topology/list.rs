//! `list` on a cluster whose masters are not all connected.

use std::iter::repeat_with;
use std::net::TcpListener;

use redlatch::{LockManager, Node};

use crate::cluster_fixture::{
    ANNOUNCE_SECOND_IP, Cluster, SECOND_IP, node_id, skip_without_second_ip, wait_until,
    wait_until_listed_as_master,
};
use crate::reused_address::manager_with_seed;
use crate::support::{Proxy, Server, advance_clock, eventually, secs, with_timeout};

/// One key on each of three masters, in their order.
const KEYS: [&str; 3] = ["{b}", "{c}", "{a}"];

async fn hold(manager: &LockManager, keys: &[&str]) {
    for key in keys {
        with_timeout(manager.lock(*key).acquire()).await.unwrap().forget();
    }
}

async fn list(manager: &LockManager) -> Result<Vec<String>, String> {
    match with_timeout(manager.list("*", 100)).await {
        Ok(locks) => Ok(locks.into_keys().collect()),
        Err(error) if error.is_unavailable() => Err(error.to_string()),
        Err(error) => panic!("{error:?}"),
    }
}

/// The end of the error for a missing `master`. Its address alone is also part of the node's name.
fn names_master(master: &Server) -> String {
    format!("a master of the cluster: {}", master.name())
}

fn client_ids(server: &Server) -> Vec<String> {
    let clients: String = server.query(&["CLIENT", "LIST", "TYPE", "normal"]);
    clients.lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn list_names_master_that_is_down_and_is_complete_after_its_return() {
    for uses_pool in [false, true] {
        let cluster = Cluster::with_masters(3);
        cluster.configure("cluster-node-timeout", "120000");
        let master = &cluster.servers[1];
        hold(&cluster.manager(), &KEYS).await;
        master.command(&["SAVE"]);
        master.kill();
        let node: Node = if uses_pool { cluster.pool().into() } else { cluster.node() };
        let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
        for _ in 0..2 {
            let error = list(&manager).await.unwrap_err();
            assert!(error.ends_with(&names_master(master)), "{error}");
        }

        master.restart();
        wait_until("the master serves its slots", || {
            master.try_query::<bool>(&["EXISTS", KEYS[1]]) == Ok(true)
        });
        assert_eq!(list(&manager).await.unwrap(), ["{a}", "{b}", "{c}"]);
    }
}

#[tokio::test]
async fn list_finds_new_shard_on_connection_that_ends_with_call() {
    let cluster = Cluster::with_empty_master(1);
    let (old_master, manager) = (&cluster.servers[0], cluster.manager());
    let guard = with_timeout(manager.lock("stays").acquire()).await.unwrap();
    let (clients, accepted) = (client_ids(old_master).len(), old_master.accepted());
    assert_eq!(list(&manager).await.unwrap(), ["stays"]);
    assert_eq!(old_master.accepted(), accepted, "no master is missing, so one search is enough");

    let migration = cluster.start_migration("moves");
    migration.finish();
    let ids_before = client_ids(old_master);
    assert_eq!(ids_before.len(), clients);
    assert_eq!(list(&manager).await.unwrap(), ["stays"]);
    eventually("only the manager's connection is left", async || {
        client_ids(old_master) == ids_before
    })
    .await;

    hold(&cluster.manager(), &["moves"]).await;
    assert_eq!(list(&manager).await.unwrap(), ["moves", "stays"]);
    with_timeout(guard.release()).await.unwrap();
}

/// The number of masters stays the same, and the old one still replies.
#[tokio::test]
async fn list_finds_shard_that_has_replaced_another() {
    assert_list_follows_takeover(&Cluster::with_empty_master(1)).await;
}

#[tokio::test]
async fn list_finds_master_that_has_moved_to_same_port_of_another_host() {
    if skip_without_second_ip() {
        return;
    }
    let bind_both = || {
        let first = Proxy::bind();
        let port = first.local_addr().unwrap().port();
        Some(([first, TcpListener::bind((SECOND_IP, port)).ok()?], port.to_string()))
    };
    let (listeners, port) = repeat_with(bind_both).take(100).flatten().next().unwrap();
    let announce_port = ["--cluster-announce-port", &port];
    let args = [["--cluster-announce-ip", "127.0.0.1"].as_slice(), &ANNOUNCE_SECOND_IP];
    let cluster = Cluster::with_args(1, &args.map(|args| [args, &announce_port].concat()));
    let proxies = listeners.into_iter().zip(&cluster.servers);
    let _proxies: Vec<_> = proxies.map(|(it, server)| Proxy::with_listener(it, server)).collect();
    assert_list_follows_takeover(&cluster).await;
}

async fn assert_list_follows_takeover(cluster: &Cluster) {
    let manager = cluster.manager();
    assert_eq!(list(&manager).await.unwrap(), Vec::<String>::new());
    take_over(cluster).await;
    hold(&cluster.manager(), &["k"]).await;
    assert_eq!(list(&manager).await.unwrap(), ["k"]);
}

/// Gives the slots of the first of two servers to the second.
async fn take_over(cluster: &Cluster) {
    let [old_master, new_master] = [0, 1].map(|index| &cluster.servers[index]);
    new_master.command(&["CLUSTER", "REPLICATE", &node_id(old_master)]);
    new_master.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    wait_until_listed_as_master(new_master, cluster.servers.iter()).await;
    wait_until("the old master has no slots", || {
        old_master.try_query::<bool>(&["EXISTS", "k"]).is_err()
    });
    // It becomes a replica, which must not get the lock.
    new_master.command(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    new_master.command(&["CLIENT", "KILL", "TYPE", "replica"]);
}

#[tokio::test]
async fn list_with_hash_tag_in_prefix_needs_only_master_of_that_slot() {
    let cluster = Cluster::with_masters(3);
    let manager = |tag| cluster.builder().key_prefix(format!("app:{tag}:")).build().unwrap();
    hold(&manager(KEYS[0]), &["k"]).await;
    cluster.servers[1..].iter().for_each(Server::kill);
    assert_eq!(list(&manager(KEYS[0])).await.unwrap(), ["k"]);
    let error = list(&manager(KEYS[1])).await.unwrap_err();
    assert!(error.ends_with(&names_master(&cluster.servers[1])), "{error}");
}

/// Such a server replies to `CLUSTER SLOTS` with an empty list, and the manager remains connected to it.
#[tokio::test]
async fn list_works_after_master_has_left_cluster() {
    let cluster = Cluster::with_empty_master(1);
    let migration = cluster.start_migration("k");
    migration.finish();
    let manager = cluster.manager();
    assert_eq!(list(&manager).await.unwrap(), Vec::<String>::new());
    // The first address is queried first.
    let mut servers: Vec<_> = cluster.servers.iter().collect();
    servers.sort_by_key(|server| server.name());
    servers[0].command(&["CLUSTER", "RESET"]);
    servers[1].command(&["CLUSTER", "FORGET", &node_id(servers[0])]);
    assert_eq!(list(&manager).await.unwrap(), Vec::<String>::new());
}

#[tokio::test]
async fn list_works_after_all_known_masters_have_left_cluster() {
    let cluster = Cluster::with_empty_master(1);
    let [old_master, new_master] = [0, 1].map(|index| &cluster.servers[index]);
    let seed = Proxy::start(old_master);
    let manager = manager_with_seed(&seed);
    assert_eq!(list(&manager).await.unwrap(), Vec::<String>::new());
    take_over(&cluster).await;
    hold(&cluster.manager(), &["k"]).await;
    new_master.command(&["CLUSTER", "FORGET", &node_id(old_master)]);
    old_master.command(&["CLUSTER", "RESET"]);
    seed.set_upstream(new_master);
    // A connection is not replaced in its first second.
    advance_clock(secs(2)).await;
    assert_eq!(list(&manager).await.unwrap(), ["k"]);
    assert_list_stops_connecting(&manager, new_master).await;
}

/// No lock exists, so only `list` itself can redirect the manager. The user may read no key outside the prefix.
#[tokio::test]
async fn list_stops_connecting_after_planned_failovers() {
    let cluster = Cluster::with_args(3, &vec![vec!["--repl-diskless-sync-delay", "0"]; 6]);
    cluster.start_replication(3);
    let url = cluster.create_user(&["~app:*", "&*", "+@all"]);
    let nodes = [Node::open(&*url).unwrap(), cluster.pool().into(), Node::open(&*url).unwrap()];
    let prefixes = ["app:", "app:", "app:{a}:"];
    let managers = nodes.into_iter().zip(prefixes).map(|(node, prefix)| {
        LockManager::single(node).key_prefix(prefix).node_timeout(secs(10)).build().unwrap()
    });
    let managers: Vec<_> = managers.collect();
    for manager in &managers {
        list(manager).await.unwrap();
    }
    for replica in &cluster.servers[4..] {
        replica.command(&["CLUSTER", "FAILOVER"]);
        wait_until_listed_as_master(replica, cluster.servers.iter()).await;
    }
    for manager in &managers {
        assert_list_stops_connecting(manager, &cluster.servers[0]).await;
    }
}

#[tokio::test]
async fn error_of_list_has_cause_if_temporary_connection_fails() {
    let cluster = Cluster::with_empty_master(1);
    let seed = Proxy::start(&cluster.servers[0]);
    let manager = manager_with_seed(&seed);
    list(&manager).await.unwrap();
    cluster.start_migration("k").finish();
    seed.reject_connections(0, usize::MAX);
    let error = list(&manager).await.unwrap_err();
    let (_, cause) = error.split_once(&names_master(&cluster.servers[1])).expect(&error);
    assert!(
        cause.contains("new connection") && cause.contains(&seed.address().to_string()),
        "{error}"
    );
}

/// Waits until a call of `list` opens no connection to `master`. Every call must succeed.
async fn assert_list_stops_connecting(manager: &LockManager, master: &Server) {
    eventually("one connection is enough", async || {
        let accepted = master.accepted();
        list(manager).await.unwrap();
        master.accepted() == accepted
    })
    .await;
}
