//! Locks on a master that is monitored by Sentinel, including failovers.

use std::assert_matches;

use redlatch::{
    Credentials, Error, LockGuard, LockManager, LossReason, Node, Retry, deadpool_redis::sentinel,
};

use crate::cluster_fixture::wait_until;
use crate::contention::assert_readers_share_lock;
use crate::notices::assert_notice_hands_over;
use crate::sentinel_fixture::{MASTER_NAME, Sentinels, fixed_sentinel, role};
use crate::support::{Events, Proxy, Server, eventually, millis, secs, with_timeout};

#[tokio::test]
async fn lock_is_stored_on_master() {
    let fixture = Sentinels::start();
    let manager = fixture.manager();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    assert_eq!(fixture.servers[0].get("k").as_deref(), Some(guard.owner_token().as_str()));
    with_timeout(guard.extend(secs(600))).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(fixture.servers[0].get("k"), None);
    drop(with_timeout(manager.lock("dropped").acquire()).await.unwrap());
    eventually("the lock is released", async || fixture.servers[0].lock_keys().is_empty()).await;
}

#[tokio::test]
async fn readers_share_lock_on_master() {
    let fixture = Sentinels::start();
    assert_readers_share_lock(&fixture.manager(), "k").await;
}

#[tokio::test]
async fn acquire_uses_new_master_after_crash() {
    let fixture = Sentinels::start();
    let manager = fixture.manager();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    fixture.servers[0].kill();
    let mut acquired = None;
    eventually("the manager finds the new master", async || {
        acquired = with_timeout(manager.lock("k").try_acquire()).await.ok();
        acquired.is_some()
    })
    .await;
    let guard = acquired.unwrap();
    fixture.wait_for_master(&fixture.servers[1]);
    assert_eq!(fixture.servers[1].get("k").as_deref(), Some(guard.owner_token().as_str()));
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn sentinels_and_master_can_have_different_passwords() {
    let fixture = Sentinels::start();
    fixture.servers[0].create_user("ann", "right", &["~*", "&*", "+@all"]);
    let one_url = Node::open(format!("redis-sentinel://ann:right@{}", fixture.name())).unwrap();
    assert_locks_as_ann(&fixture, one_url).await;
    let urls = fixture.sentinels.iter().enumerate().map(|(index, sentinel)| {
        sentinel.command(&["ACL", "SETUSER", "watch", "on", &format!(">of-{index}"), "+@all"]);
        // From now on, this Sentinel only serves clients that have its own password.
        sentinel.command(&["ACL", "SETUSER", "default", "off"]);
        format!("redis://watch:of-{index}@{}", sentinel.name())
    });
    let urls: Vec<String> = urls.collect();
    assert_eq!(Node::sentinel(&urls, MASTER_NAME).unwrap().name(), fixture.name());
    for url in urls {
        let node = Node::sentinel([url], MASTER_NAME).unwrap();
        assert_locks_as_ann(&fixture, node.with_password("ann", "right")).await;
    }
}

#[tokio::test]
async fn sentinel_auth_uses_own_or_master_credentials() {
    let fixture = Sentinels::start();
    fixture.servers[0].create_user("ann", "right", &["~*", "&*", "+@all"]);
    for sentinel in &fixture.sentinels {
        sentinel.command(&["ACL", "SETUSER", "ann", "on", ">right", "+@all"]);
        sentinel.command(&["ACL", "SETUSER", "watch", "on", ">of them", "+@all"]);
        sentinel.command(&["ACL", "SETUSER", "default", "off"]);
    }
    let open = |url: String| Node::open(url).unwrap();
    assert_locks_as_ann(&fixture, open(format!("redis-sentinel://ann:right@{}", fixture.name())))
        .await;
    assert_locks_as_ann(&fixture, open(fixture.node_url()).with_password("ann", "right")).await;
    let provider = async || Ok::<_, std::io::Error>(Credentials::new("ann", "right"));
    assert_locks_as_ann(&fixture, open(fixture.node_url()).with_credentials(provider)).await;
    for sentinel in &fixture.sentinels {
        sentinel.command(&["ACL", "DELUSER", "ann"]);
    }
    let sentinel_query = "?sentinel_user=watch&sentinel_pass=of%20them";
    assert_locks_as_ann(
        &fixture,
        open(format!("redis-sentinel://ann:right@{}{sentinel_query}", fixture.name())),
    )
    .await;
    // An authentication error names the server that returned it.
    let message = immediate_error(open(fixture.node_url())).await;
    assert!(message.contains("Sentinel 127.0.0.1:") && message.contains("NOAUTH"), "{message}");
    let message = immediate_error(open(format!(
        "redis-sentinel://ann:hunter@{}{sentinel_query}",
        fixture.name()
    )))
    .await;
    let master = format!("master {}: Password authentication failed", fixture.servers[0].name());
    assert!(message.contains(&master) && !message.contains("hunter"), "{message}");
}

#[tokio::test]
async fn denied_role_check_names_permission_that_helps() {
    for (args, permission) in [(&[][..], "role"), (&["--rename-command", "ROLE", ""], "info")] {
        let master = Server::start_with(args);
        let sentinel = fixed_sentinel(&master, 0);
        master.create_user("ann", "right", &["~*", "&*", "+@all", "-@dangerous"]);
        let url = format!("redis-sentinel://ann:right@{}/{MASTER_NAME}", sentinel.name());
        let message = immediate_error(Node::open(&url).unwrap()).await;
        assert!(message.contains(&format!("to run the '{permission}' command")), "{message}");
        master.command(&["ACL", "SETUSER", "ann", &format!("+{permission}")]);
        let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
        with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn unknown_master_name_fails_immediately() {
    let fixture = Sentinels::start();
    let message =
        immediate_error(Node::open(fixture.node_url().replace(MASTER_NAME, "other")).unwrap())
            .await;
    assert!(message.contains("does not monitor a master named \"other\""), "{message}");
}

/// This happens after a restart, if the Sentinel is configured at runtime with `SENTINEL MONITOR`.
#[tokio::test]
async fn sentinel_without_monitored_masters_is_retried() {
    let (master, sentinel) = (Server::start(), Server::start_sentinel(""));
    let url = format!("redis-sentinel://{}/{MASTER_NAME}", sentinel.name());
    let manager = LockManager::single(url).node_timeout(secs(5)).outage_patience(secs(3600));
    let manager = manager.build().unwrap();
    let three_attempts = Retry::jittered(millis(1), millis(1)).max_retries(2);
    let error = with_timeout(manager.lock("k").retry(three_attempts).acquire()).await.unwrap_err();
    assert_matches!(error, Error::RetriesExhausted { attempts: 3, .. });
    let port = master.port().to_string();
    sentinel.command(&["SENTINEL", "MONITOR", MASTER_NAME, "127.0.0.1", &port, "1"]);
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

/// The error of an acquire that must fail immediately, although it would wait an hour for a transient outage.
async fn immediate_error(node: Node) -> String {
    let manager = LockManager::single(node).node_timeout(secs(5)).outage_patience(secs(3600));
    let error = with_timeout(manager.build().unwrap().lock("k").acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    error.to_string()
}

/// By default, redis-rs times out after 1 s for a connect and after 500 ms for a reply.
#[tokio::test]
async fn acquire_tolerates_high_latency_to_sentinel_and_master() {
    let master = Server::start();
    let master_proxy = Proxy::start(&master);
    let port = master_proxy.url().rsplit_once(':').unwrap().1.to_owned();
    let config = format!("sentinel monitor {MASTER_NAME} 127.0.0.1 {port} 1\n");
    let sentinel = Server::start_sentinel(&config);
    let sentinel_proxy = Proxy::start(&sentinel);
    for proxy in [&master_proxy, &sentinel_proxy] {
        proxy.delay_replies(millis(700));
    }
    let url =
        format!("{}/{MASTER_NAME}", sentinel_proxy.url().replace("redis:", "redis-sentinel:"));
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

async fn assert_locks_as_ann(fixture: &Sentinels, node: Node) {
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    let clients: String = fixture.servers[0].query(&["CLIENT", "LIST"]);
    assert!(clients.contains("user=ann"), "{clients}");
    with_timeout(guard.release()).await.unwrap();
}

#[test]
fn nodes_sharing_sentinel_are_duplicates_unless_masters_differ() {
    let node = |url: &str| Node::open(url).unwrap();
    let nodes = [node("redis-sentinel://a,b/locks"), node("redis-sentinel://b,c/locks")];
    assert!(LockManager::quorum(nodes).build().unwrap_err().is_config());
    let nodes = [node("redis-sentinel://a,b/one"), node("redis-sentinel://a,b/two")];
    assert!(LockManager::quorum(nodes).build().is_ok());
}

#[tokio::test]
async fn unresponsive_sentinels_are_skipped() {
    let fixture = Sentinels::start();
    fixture.sentinels[..2].iter().for_each(Server::pause);
    let manager = fixture.builder().node_timeout(millis(500)).build().unwrap();
    eventually("the last Sentinel is used", async || {
        with_timeout(manager.lock("k").try_acquire()).await.is_ok()
    })
    .await;
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn acquire_without_master_returns_unavailable() {
    let fixture = Sentinels::start();
    let manager = fixture.manager();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    fixture.servers.iter().for_each(Server::kill);
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    assert_eq!(error.node_errors()[0].node(), fixture.name());
}

#[tokio::test]
async fn acquire_uses_new_master_after_planned_failover() {
    let fixture = Sentinels::start();
    let manager = fixture.manager();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    fixture.fail_over();
    fixture.wait_for_master(&fixture.servers[1]);
    // The old master keeps granting locks until it is demoted. This is how a failover can break mutual exclusion.
    wait_until("the old master is demoted", || role(&fixture.servers[0]) == "slave");
    let guard = acquire_on_new_master(&fixture, &manager).await;
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn replicated_lock_survives_failover() {
    let fixture = Sentinels::start();
    let manager = fixture.manager();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    fixture.wait_for_replication("k");
    fixture.wait_for_replication("{k}:fence");
    fixture.servers[0].kill();
    fixture.wait_for_master(&fixture.servers[1]);
    with_timeout(guard.extend(secs(1200))).await.unwrap();
    assert!(guard.is_valid());
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    let token = guard.fencing_token();
    with_timeout(guard.release()).await.unwrap();
    let next = with_timeout(manager.lock("k").acquire()).await.unwrap();
    assert!(next.fencing_token() > token);
}

#[tokio::test]
async fn unreplicated_lock_is_lost_after_failover() {
    let fixture = Sentinels::start();
    let manager = fixture.manager();
    let events = Events::default();
    let request = manager.lock("k").ttl(secs(600)).auto_renew_every(millis(200));
    let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
    let unrenewed = with_timeout(manager.lock("j").ttl(secs(600)).acquire()).await.unwrap();
    fixture.wait_for_replication("j");
    fixture.servers[0].kill();
    fixture.wait_for_master(&fixture.servers[1]);
    // Simulates a master that died before it replicated the keys.
    ["k", "j"].iter().for_each(|key| fixture.servers[1].del(key));
    assert_eq!(with_timeout(guard.lost()).await, LossReason::Taken);
    assert!(!guard.is_valid());
    let error = with_timeout(unrenewed.extend(secs(600))).await.unwrap_err();
    assert!(error.is_not_held() || error.is_lost(), "{error:?}");
    assert!(with_timeout(guard.release()).await.unwrap_err().is_not_held());
    let next = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
    with_timeout(next.release()).await.unwrap();
}

#[tokio::test]
async fn noreplicas_error_triggers_master_rediscovery() {
    let fixture = Sentinels::start();
    let manager = fixture.manager();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    let master = &fixture.servers[0];
    master.command(&["CONFIG", "SET", "min-replicas-to-write", "2"]);
    let write_in_script = ["EVAL", "return redis.call('DEL', KEYS[1])", "1", "k"];
    if master.version() == (6, 2) && master.try_query::<u64>(&write_in_script).is_ok() {
        return Server::skip("before Redis 6.2.7, scripts ignore min-replicas-to-write");
    }
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    fixture.fail_over();
    fixture.wait_for_master(&fixture.servers[1]);
    // The manager leaves the old master, although it is running and has not been demoted yet.
    let _guard = acquire_on_new_master(&fixture, &manager).await;
}

#[tokio::test]
async fn release_notices_arrive_before_and_after_failover() {
    let fixture = Sentinels::start();
    // Messages that are published on the master are replicated.
    let node = Node::from(fixture.pool()).with_notices(fixture.servers[1].url()).unwrap();
    let manager = LockManager::single(node).node_timeout(secs(2)).build().unwrap();
    for _ in 0..2 {
        assert_notice_hands_over(&fixture.manager(), &manager, &fixture.servers[1..]).await;
        if role(&fixture.servers[0]) == "master" {
            fixture.servers[0].kill();
            fixture.wait_for_master(&fixture.servers[1]);
            eventually("the manager finds the new master", async || {
                with_timeout(manager.lock("other").try_acquire()).await.is_ok()
            })
            .await;
        }
    }
}

#[test]
fn sentinel_pools_are_distinct_nodes_unless_cloned() {
    let pool = || {
        let urls = vec!["redis://ann:secret@h:26379".to_owned()];
        let server_type = sentinel::SentinelServerType::Master;
        let config = sentinel::Config::from_urls(urls, "locks".to_owned(), server_type);
        config.create_pool(None).unwrap()
    };
    assert!(LockManager::quorum([pool(), pool(), pool()]).build().is_ok());
    let one = pool();
    assert!(LockManager::quorum([one.clone(), one.clone()]).build().unwrap_err().is_config());
    let node = Node::from(one);
    assert_eq!(node.name(), "sentinel");
    assert_eq!(node.with_notices("redis://ann:secret@h").unwrap().name(), "sentinel h:6379");
}

/// Retries until the manager acquires the lock, and asserts that it is stored on the new master.
async fn acquire_on_new_master(fixture: &Sentinels, manager: &LockManager) -> LockGuard {
    let mut acquired = None;
    eventually("the manager finds the new master", async || {
        acquired = with_timeout(manager.lock("k").try_acquire()).await.ok();
        acquired.is_some()
    })
    .await;
    let guard = acquired.unwrap();
    assert_eq!(fixture.servers[1].get("k").as_deref(), Some(guard.owner_token().as_str()));
    guard
}

/// The first try would wait for the Sentinel for three quarters of the connect timeout, and then fail.
#[tokio::test]
async fn unanswered_connection_to_sentinel_is_tried_again_during_connect() {
    let master = Server::start();
    let sentinel = fixed_sentinel(&master, 1);
    let proxy = Proxy::start(&sentinel);
    let url = format!("{}/{MASTER_NAME}", proxy.url().replace("redis:", "redis-sentinel:"));
    let manager = LockManager::single(url).node_timeout(secs(2)).build().unwrap();
    proxy.drop_requests();
    assert!(manager.ping().await[0].round_trip().is_err());
    proxy.heal();
    // No request follows, so only the running connect can reach the master.
    let accepted = master.accepted();
    eventually("the Sentinel gets another connection", async || proxy.accepted() > 1).await;
    eventually("the master gets a connection", async || master.accepted() > accepted).await;
    drop(with_timeout(manager.lock("k").acquire()).await.unwrap());
}
