//! Locks on a Redis Cluster.

use std::slice::from_ref;
use std::{assert_matches, collections::BTreeSet};

use proptest::test_runner::{Config, TestRunner};
use redlatch::{Error, LockManager, Node, OwnerToken};

use crate::cluster_fixture::{Cluster, pool};
use crate::contention::assert_readers_share_lock;
use crate::notices::assert_notice_hands_over;
use crate::support::{
    Events, Monitor, Proxy, Server, assert_no_manager_starves, error_messages, eventually, millis,
    secs, with_timeout,
};

#[tokio::test]
async fn lock_lifecycle_works_across_slots() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let unusual_keys =
        ["{a}b", "a{b", "{", "}{a}", "{{a}}", "{a}{b}", "a{b{c}", "é{ü}", "{x}}", " "];
    let keys = cluster.keys().into_iter().chain(unusual_keys.map(str::to_owned));
    let mut ports = BTreeSet::new();
    for key in keys {
        let guard = with_timeout(manager.lock(&key).ttl(secs(60)).acquire()).await.unwrap();
        assert_eq!(cluster.get(&key).as_deref(), Some(guard.owner_token().as_str()), "{key}");
        ports.insert(cluster.master_for(&key).port());
        let status = with_timeout(manager.inspect(&key)).await.unwrap();
        assert_eq!(status.fencing_token(), Some(guard.fencing_token()), "{key}");
        with_timeout(guard.extend(secs(600))).await.unwrap();
        assert!(cluster.master_for(&key).pttl(&key).unwrap() > secs(60), "{key}");
        let error = with_timeout(manager.lock(&key).try_acquire()).await.unwrap_err();
        assert_matches!(error, Error::AlreadyHeld { .. });
        with_timeout(guard.release()).await.unwrap();
        let next = with_timeout(manager.lock(&key).acquire()).await.unwrap();
        drop(next);
    }
    assert_eq!(ports.len(), 3);
    eventually("all locks are released", async || cluster.lock_keys().is_empty()).await;
}

#[tokio::test]
async fn lock_is_extended_by_key_on_each_master() {
    let cluster = Cluster::with_masters(9);
    let managers = [cluster.manager(), cluster.builder().unfenced().build().unwrap()];
    for key in cluster.keys() {
        let request = managers[0].lock(&key).ttl(secs(60));
        let ticket = with_timeout(request.acquire()).await.unwrap().into_ticket();
        for (manager, ttl) in managers.iter().zip([secs(600), secs(6_000)]) {
            with_timeout(manager.try_extend(&key, ticket.owner_token(), ttl)).await.unwrap();
            assert!(cluster.master_for(&key).pttl(&key).unwrap() > ttl / 2, "{key}");
            let other = with_timeout(manager.try_extend(&key, &OwnerToken::random(), ttl)).await;
            assert_matches!(other, Err(Error::NotHeld { .. }));
        }
    }
}

#[tokio::test]
async fn looping_managers_do_not_starve_each_other() {
    let cluster = Cluster::with_masters(3);
    for key in ["k", "{tag}k"] {
        assert_no_manager_starves(key, || cluster.manager()).await;
    }
}

#[tokio::test]
async fn readers_share_lock_across_slots() {
    let cluster = Cluster::with_masters(3);
    for key in cluster.keys() {
        assert_readers_share_lock(&cluster.manager(), &key).await;
    }
    assert_eq!(cluster.lock_keys(), Vec::<String>::new());
}

#[tokio::test]
async fn list_covers_all_masters() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let mut held = Vec::new();
    for key in cluster.keys() {
        held.push(with_timeout(manager.lock(key).acquire()).await.unwrap());
    }
    let keys: BTreeSet<String> = cluster.keys().into_iter().collect();
    let listed = with_timeout(manager.list("*", 100)).await.unwrap();
    assert_eq!(listed.into_keys().collect::<BTreeSet<_>>(), keys);
    assert_eq!(with_timeout(manager.list("*", 1)).await.unwrap().len(), 1);
}

#[tokio::test]
async fn fencing_tokens_increase_across_holders() {
    let cluster = Cluster::with_masters(3);
    let mut last = None;
    for _ in 0..20 {
        let guard = with_timeout(cluster.manager().lock("k").acquire()).await.unwrap();
        assert!(last < Some(guard.fencing_token()));
        last = Some(guard.fencing_token());
        with_timeout(guard.release()).await.unwrap();
    }
}

#[tokio::test]
async fn auto_renew_works_across_masters() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let mut held = Vec::new();
    for key in cluster.keys() {
        let events = Events::default();
        let request = manager.lock(&key).ttl(secs(600)).auto_renew_every(millis(200));
        let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
        held.push((guard, events));
    }
    for (guard, events) in &held {
        eventually("the lock is renewed twice", async || events.renewals() >= 2).await;
        assert!(guard.is_valid() && events.failures() == 0, "{:?}", events.all());
    }
    drop(held);
    eventually("all locks are released", async || cluster.lock_keys().is_empty()).await;
}

#[tokio::test]
async fn cross_slot_key_is_rejected_before_sending() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    let monitors: Vec<Monitor> = cluster.servers.iter().map(Monitor::start).collect();
    for key in ["a}b", "{}", "{}{a}", "}"] {
        let error = with_timeout(manager.lock(key).acquire()).await.unwrap_err();
        assert!(error.is_config() && error.to_string().contains(key), "{error}");
        assert!(with_timeout(manager.lock(key).try_acquire()).await.unwrap_err().is_config());
        assert!(with_timeout(manager.inspect(key)).await.unwrap_err().is_config());
    }
    for monitor in monitors {
        let commands = monitor.commands();
        let is_script_call = |line: &&String| line.to_ascii_lowercase().contains("eval");
        assert_eq!(commands.iter().find(is_script_call), None);
    }
}

#[tokio::test]
async fn slot_check_includes_key_prefix() {
    let cluster = Cluster::with_masters(1);
    let manager = cluster.builder().key_prefix("{app}:").build().unwrap();
    with_timeout(manager.lock("a}b").acquire()).await.unwrap().release().await.unwrap();
    let manager = cluster.builder().key_prefix("}").build().unwrap();
    assert!(with_timeout(manager.lock("k").acquire()).await.unwrap_err().is_config());
}

#[tokio::test]
async fn quorum_containing_cluster_rejects_cross_slot_key() {
    let cluster = Cluster::with_masters(1);
    let nodes = [cluster.pool().into(), Node::in_memory(), Node::in_memory()];
    let manager = LockManager::quorum(nodes).build().unwrap();
    assert!(with_timeout(manager.lock("a}b").acquire()).await.unwrap_err().is_config());
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

/// Both nodes discover the same masters, whichever seed node their URLs name.
#[tokio::test]
async fn two_seeds_of_same_cluster_are_rejected_as_duplicate_nodes() {
    let cluster = Cluster::with_masters(3);
    let names = cluster.servers[..2].iter().map(Server::name);
    let nodes = names.clone().map(|name| Node::open(format!("redis-cluster://{name}")).unwrap());
    let manager = LockManager::quorum(nodes).node_timeout(secs(10)).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert!(error.is_config(), "{error:?}");
    assert!(names.into_iter().all(|name| error.to_string().contains(&name)), "{error}");
    assert!(cluster.lock_keys().is_empty());
}

#[test]
fn slot_check_agrees_with_cluster_keyslot() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = Cluster::with_masters(1);
    let (manager, server) = (cluster.manager(), &cluster.servers[0]);
    let config = Config { failure_persistence: None, ..Config::default() };
    let property = TestRunner::new(config).run(&"[{}ab:]{1,8}", |key| {
        // The server rejects a script whose keys are in different slots.
        match runtime.block_on(async { with_timeout(manager.inspect(&key)).await }) {
            Ok(_) => assert_eq!(slot(server, &key), slot(server, &fence(&key)), "{key:?}"),
            Err(error) => assert!(error.is_config() && !has_tag(&key), "{key:?}: {error:?}"),
        }
        Ok(())
    });
    property.unwrap();
}

#[tokio::test]
async fn extend_and_release_work_after_slot_migration() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    let migration = cluster.start_migration("k");
    migration.migrate_all_keys();
    migration.finish();
    with_timeout(guard.extend(secs(600))).await.unwrap();
    assert!(migration.to().pttl("k").unwrap() > secs(60));
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(migration.to().get("k"), None);
}

#[tokio::test]
async fn extend_and_release_work_during_slot_migration() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    let migration = cluster.start_migration("k");
    with_timeout(guard.extend(secs(300))).await.unwrap();
    migration.migrate_all_keys();
    with_timeout(guard.extend(secs(600))).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
    migration.finish();
    assert_eq!(migration.to().get("k"), None);
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn drop_releases_lock_after_slot_migration() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let migration = cluster.start_migration("k");
    migration.migrate_all_keys();
    migration.finish();
    drop(guard);
    eventually("the lock is released", async || cluster.lock_keys().is_empty()).await;
}

#[tokio::test]
async fn dead_master_affects_only_its_own_slots() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.builder().node_timeout(secs(1)).build().unwrap();
    let keys = cluster.keys();
    let dead = cluster.master_for(&keys[0]);
    let alive = keys.iter().find(|key| cluster.master_for(key).port() != dead.port()).unwrap();
    for key in [&keys[0], alive] {
        with_timeout(manager.lock(key).acquire()).await.unwrap().release().await.unwrap();
    }
    dead.kill();
    for _ in 0..5 {
        let error = with_timeout(manager.lock(&keys[0]).try_acquire()).await.unwrap_err();
        assert!(error.is_unavailable(), "{error:?}");
        assert_eq!(error.node_errors()[0].node(), cluster.addresses());
        assert!(error_messages(&error.node_errors()[0]).len() > 1, "the error has a source");
        let guard = with_timeout(manager.lock(alive).acquire()).await.unwrap();
        with_timeout(guard.release()).await.unwrap();
    }
}

#[tokio::test]
async fn manager_recovers_after_master_restart() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.builder().node_timeout(millis(500)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    let server = cluster.master_for("k");
    server.kill();
    assert!(with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().is_unavailable());
    server.restart();
    eventually("acquire succeeds again", async || {
        with_timeout(manager.lock("k").try_acquire()).await.is_ok()
    })
    .await;
}

#[tokio::test]
async fn unresponsive_master_affects_only_its_own_slots() {
    let cluster = Cluster::with_masters(3);
    for paused in [0, 2] {
        let manager = cluster.builder().node_timeout(millis(500)).build().unwrap();
        let paused = &cluster.servers[paused];
        let keys = cluster.keys();
        let is_on_paused = |key: &&String| cluster.master_for(key).port() == paused.port();
        let affected = keys.iter().find(is_on_paused).unwrap();
        let healthy = keys.iter().find(|key| !is_on_paused(key)).unwrap();
        for key in [affected, healthy] {
            with_timeout(manager.lock(key).acquire()).await.unwrap().release().await.unwrap();
        }
        paused.pause();
        for _ in 0..2 {
            let error =
                with_timeout(manager.lock(affected).ttl(secs(3)).acquire()).await.unwrap_err();
            assert_matches!(error, Error::Unavailable { .. });
            // redis-rs may resend an acquire after its release. The short TTL then frees the key.
            eventually("the other servers are reachable again", async || {
                with_timeout(manager.lock(healthy).ttl(secs(3)).try_acquire()).await.is_ok()
            })
            .await;
        }
        paused.resume();
        eventually("acquire succeeds again", async || {
            with_timeout(manager.lock(affected).ttl(secs(3)).try_acquire()).await.is_ok()
        })
        .await;
    }
}

#[tokio::test]
async fn extend_survives_killed_connections() {
    let cluster = Cluster::with_masters(3);
    let manager = cluster.manager();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    for _ in 0..5 {
        for server in &cluster.servers {
            server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
        }
        with_timeout(guard.extend(secs(60))).await.unwrap();
    }
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(cluster.get("k"), None);
}

/// Starts a one-server cluster that all clients reach through a proxy.
fn cluster_behind_proxy() -> (Cluster, Proxy, LockManager) {
    // The port must be announced at startup. Redis 6 does not apply it later, and clients would bypass the proxy.
    let listener = Proxy::bind();
    let cluster = Cluster::with_announced_port(listener.local_addr().unwrap().port());
    let proxy = Proxy::with_listener(listener, &cluster.servers[0]);
    let builder = LockManager::single(pool(vec![proxy.url()]));
    let timeout = secs(10);
    let manager = builder.node_timeout(timeout).release_timeout(timeout).build().unwrap();
    (cluster, proxy, manager)
}

/// Runs `work`, dropping its first reply and closing the connection. Later replies get through.
async fn with_lost_reply<T>(server: &Server, proxy: &Proxy, work: impl Future<Output = T>) -> T {
    let scripts = server.script_calls();
    proxy.drop_replies();
    let fault = async {
        eventually("the server has run the script", async || server.script_calls() > scripts).await;
        proxy.heal();
        proxy.disconnect_all();
    };
    with_timeout(async { tokio::join!(work, fault).0 }).await
}

#[tokio::test]
async fn resent_release_succeeds() {
    let (cluster, proxy, manager) = cluster_behind_proxy();
    let server = &cluster.servers[0];
    // Loads the scripts into the server's cache.
    with_timeout(manager.lock("other").acquire()).await.unwrap().release().await.unwrap();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    let token = guard.fencing_token();
    let before = server.script_calls();
    with_lost_reply(server, &proxy, guard.release()).await.unwrap();
    assert!(server.script_calls() >= before + 2, "the release was sent twice");
    let next = with_timeout(manager.lock("k").acquire()).await.unwrap();
    assert!(next.fencing_token() > token);
}

#[tokio::test]
async fn resent_complete_finds_its_mark_and_succeeds() {
    let (cluster, proxy, manager) = cluster_behind_proxy();
    let server = &cluster.servers[0];
    with_timeout(manager.lock("other").acquire()).await.unwrap().release().await.unwrap();
    let chosen = manager.lock("chosen").owner(OwnerToken::new("ann").unwrap());
    for request in [manager.lock("random"), chosen] {
        let guard = with_timeout(request.ttl(secs(600)).acquire()).await.unwrap();
        let key = guard.key().to_owned();
        // Otherwise the script that records a chosen owner's lock as held could be the one whose reply is lost.
        with_timeout(guard.extend(secs(600))).await.unwrap();
        let before = server.script_calls();
        with_lost_reply(server, &proxy, guard.complete(secs(600))).await.unwrap();
        assert!(server.script_calls() >= before + 2, "{key}: the release was sent twice");
        assert!(with_timeout(manager.inspect(&key)).await.unwrap().is_done(), "{key}");
    }
}

#[tokio::test]
async fn resent_acquire_grants_once() {
    let (cluster, proxy, manager) = cluster_behind_proxy();
    let server = &cluster.servers[0];
    with_timeout(manager.lock("other").acquire()).await.unwrap().release().await.unwrap();
    let request = manager.lock("k").ttl(secs(600)).acquire();
    let guard = with_lost_reply(server, &proxy, request).await.unwrap();
    assert_eq!(cluster.get("k").as_deref(), Some(guard.owner_token().as_str()));
    assert_eq!(server.counter("{k}:fence"), Some(guard.fencing_token().get()));
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(cluster.get("k"), None);
}

#[tokio::test]
async fn resent_acquire_with_chosen_owner_grants_once() {
    let (cluster, proxy, manager) = cluster_behind_proxy();
    let server = &cluster.servers[0];
    with_timeout(manager.lock("other").acquire()).await.unwrap().release().await.unwrap();
    let owner = OwnerToken::new("ann").unwrap();
    let request = manager.lock("k").owner(owner.clone()).ttl(secs(600)).acquire();
    let guard = with_lost_reply(server, &proxy, request).await.unwrap();
    assert_eq!(server.counter("{k}:fence"), Some(guard.fencing_token().get()));
    with_lost_reply(server, &proxy, guard.release()).await.unwrap();
    assert_eq!(cluster.get("k"), None);
}

/// redis-rs resends a command after two node timeouts, behind the commands that were sent meanwhile.
#[tokio::test]
async fn acquire_resent_after_its_release_leaves_no_key() {
    let (cluster, others) = (Cluster::with_masters(1), Server::start_many(2));
    let nodes = others.iter().map(|server| Node::open(server.url()).unwrap());
    let builder = LockManager::quorum(nodes.chain([cluster.node()]));
    let manager = builder.ttl(secs(600)).node_timeout(secs(2)).build().unwrap();
    let server = cluster.master_for("k");
    // This connects, and makes the server cache the script.
    let _other = with_timeout(manager.lock("other").acquire()).await.unwrap();
    eventually("the cluster has the key", async || cluster.get("other").is_some()).await;
    server.reset_calls();
    server.pause();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    // The release is sent before the acquire is resent, and gets its reply in time, so it is not retried for a timeout.
    tokio::time::sleep(millis(3_500)).await;
    drop(guard);
    tokio::time::sleep(secs(1)).await;
    server.resume();
    eventually("the acquire has run twice", async || server.calls("evalsha") >= 2).await;
    eventually("the key is deleted", async || cluster.get("k").is_none()).await;
}

#[tokio::test]
async fn resent_release_of_deleted_lock_reports_not_held() {
    let (cluster, proxy, manager) = cluster_behind_proxy();
    let server = &cluster.servers[0];
    with_timeout(manager.lock("other").acquire()).await.unwrap().release().await.unwrap();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    server.del("k");
    let error = with_lost_reply(server, &proxy, guard.release()).await.unwrap_err();
    assert!(error.is_not_held(), "{error:?}");
}

#[tokio::test]
async fn release_notice_reaches_subscriber_on_any_server() {
    let cluster = Cluster::with_masters(3);
    for server in &cluster.servers {
        let node = Node::from(cluster.pool()).with_notices(server.url()).unwrap();
        let timeout = secs(10);
        let manager = LockManager::single(node).node_timeout(timeout).build().unwrap();
        assert_notice_hands_over(&cluster.manager(), &manager, from_ref(server)).await;
    }
}

#[tokio::test]
async fn waiter_acquires_after_release_without_explicit_notices() {
    let cluster = Cluster::with_masters(3);
    let guard = with_timeout(cluster.manager().lock("k").acquire()).await.unwrap();
    let waiter = tokio::spawn(cluster.manager().lock("k").acquire());
    tokio::task::yield_now().await;
    with_timeout(guard.release()).await.unwrap();
    with_timeout(with_timeout(waiter).await.unwrap().unwrap().release()).await.unwrap();
}

#[tokio::test]
async fn minimal_acl_permissions_suffice() {
    let cluster = Cluster::with_masters(3);
    let rules = "resetkeys ~app:* ~{app:*}:fence resetchannels &app:*:released &{app:*}:released \
                 -@all +eval +evalsha +ping +get +set +pttl +pexpire +del +publish +cluster|slots";
    let rules: Vec<&str> = rules.split_whitespace().collect();
    let urls = cluster.servers.iter().map(|server| server.create_user("locks", "secret", &rules));
    let builder = LockManager::single(Node::cluster(urls).unwrap()).key_prefix("app:");
    let manager = builder.node_timeout(secs(10)).build().unwrap();
    for key in cluster.keys() {
        let guard = with_timeout(manager.lock(&key).acquire()).await.unwrap();
        with_timeout(guard.extend(secs(60))).await.unwrap();
        with_timeout(guard.release()).await.unwrap();
    }
    let pinged = with_timeout(manager.ping()).await;
    assert!(pinged[0].round_trip().is_ok(), "{pinged:?}");
}

#[test]
fn quorum_accepts_distinct_cluster_pools_and_rejects_clones() {
    let pool = |port: u16| pool(vec![format!("redis://127.0.0.1:{port}")]);
    assert!(LockManager::quorum([pool(1), pool(2), pool(3)]).build().is_ok());
    let one = pool(1);
    let error = LockManager::quorum([one.clone(), one]).build().unwrap_err();
    assert!(error.is_config() && error.to_string().contains("cluster"), "{error}");
}

#[test]
fn cluster_pool_name_has_notice_address_without_credentials() {
    let node = Node::from(pool(vec!["redis://ann:secret@h:7000".to_owned()]));
    assert_eq!(node.name(), "cluster");
    let node = node.with_notices("redis://ann:secret@h:7000").unwrap();
    assert_eq!(node.name(), "cluster h:7000");
    assert!(!format!("{node:?}").contains("secret"));
}

/// The key of the fencing counter, as documented in the guide.
fn fence(key: &str) -> String {
    if has_tag(key) { format!("{key}:fence") } else { format!("{{{key}}}:fence") }
}

fn has_tag(key: &str) -> bool {
    let tag = key.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
    tag.is_some_and(|(tag, _)| !tag.is_empty())
}

fn slot(server: &Server, key: &str) -> u64 {
    server.query(&["CLUSTER", "KEYSLOT", key])
}

/// redis-rs would silently apply one server's settings to all of them.
#[test]
fn seed_urls_with_different_settings_are_rejected() {
    let cluster =
        |urls: [&str; 2]| Node::cluster(urls).map(drop).map_err(|error| error.to_string());
    cluster(["redis://:secret@a:7000", "redis://:secret@b:7000"]).unwrap();
    for (one, other) in [
        ("redis://a:7000", "redis://:secret@b:7000"),
        ("redis://ann:secret@a:7000", "redis://bob:secret@b:7000"),
        ("redis://a:7000/3", "redis://b:7000"),
    ] {
        for urls in [[one, other], [other, one]] {
            let error = cluster(urls).unwrap_err();
            assert!(error.contains("differ") && !error.contains("secret"), "{error}");
        }
    }
}

/// By default, a cluster serves no keys at all while any slot has no master.
#[tokio::test]
async fn list_and_preflight_report_cluster_down() {
    let cluster = Cluster::with_masters(3);
    let guard = with_timeout(cluster.manager().lock("k").acquire()).await.unwrap();
    for server in &cluster.servers {
        server.command(&["CONFIG", "SET", "cluster-require-full-coverage", "yes"]);
        server.command(&["CONFIG", "SET", "cluster-node-timeout", "500"]);
    }
    let owner_port = cluster.master_for("k").port();
    cluster.servers.iter().find(|server| server.port() != owner_port).unwrap().kill();
    eventually("the cluster is down", async || {
        let info =
            cluster.servers.iter().filter_map(|server| server.try_query(&["CLUSTER", "INFO"]).ok());
        info.filter(|info: &String| info.contains("cluster_state:fail")).count() == 2
    })
    .await;
    let manager = cluster.builder().node_timeout(secs(2)).build().unwrap();
    let error = with_timeout(manager.list("*", 100)).await.unwrap_err();
    assert!(error.is_unavailable(), "{error}");
    let preflight = with_timeout(manager.preflight()).await;
    let checks: Vec<&str> = preflight.findings().iter().map(redlatch::Finding::check).collect();
    assert!(checks.contains(&"no-answer"), "{preflight}");
    guard.forget();
}

#[tokio::test]
async fn standalone_url_of_cluster_server_fails_with_advice_on_scheme() {
    let cluster = Cluster::with_masters(3);
    let (other, master) = (cluster.master_for("b"), cluster.master_for("k"));
    let manager = LockManager::single(other.url()).node_timeout(secs(10)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    let schemes = "`redis-cluster://` or `rediss-cluster://`";
    for text in ["part of a cluster", schemes, "MOVED", &master.name()] {
        assert!(error.to_string().contains(text), "{text:?} is not in {error}");
    }
}
