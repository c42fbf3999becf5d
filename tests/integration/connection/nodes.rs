//! Creating nodes from URLs, pools and memory, their names, and how they connect.

use std::assert_matches;

use redlatch::deadpool_redis::redis::cmd;
use redlatch::deadpool_redis::{Config, Connection, Hook, HookError, Pool, PoolConfig, Runtime};
use redlatch::{Error, LockManager, LockManagerBuilder, Node};

use crate::support::{
    Fixture, LONG_TTL, Proxy, Server, error_messages, eventually, on_servers, secs, with_timeout,
};

on_servers!(
    pool_of_one_connection_supports_manager,
    pool_stays_usable_alongside_manager,
    manager_is_unaffected_by_other_pool_users,
    manager_works_with_drained_pool,
    manager_works_with_closed_pool,
    manager_borrows_no_pool_connection,
    managers_sharing_pool_exclude_each_other,
    pools_and_urls_exclude_each_other,
    pool_node_reconnects,
    pool_credentials_are_used,
    pool_database_is_used,
    pool_with_wrong_password_reports_authentication_failure,
    url_node_supports_resp3,
    pool_node_supports_resp3,
    valkey_url_scheme_is_supported,
    url_database_is_used,
    locks_in_different_databases_are_independent,
    url_credentials_are_used,
    url_password_without_user_is_used,
    url_password_is_percent_decoded,
    select_on_pooled_connection_does_not_change_lock_database,
    try_acquire_succeeds_with_exhausted_pool,
);

async fn pool_of_one_connection_supports_manager(fixture: Fixture) {
    let manager = pooled(&fixture).build().unwrap();
    assert_works(&manager).await;
    let (one, other) = (manager.lock("one"), manager.lock("other"));
    let (one, other) = with_timeout(async { tokio::join!(one.acquire(), other.acquire()) }).await;
    drop((one.unwrap(), other.unwrap()));
    fixture.wait_until_empty("one").await;
}

async fn pool_stays_usable_alongside_manager(fixture: Fixture) {
    let pools: Vec<_> = fixture.servers().iter().map(pool).collect();
    let manager = with_long_timeouts(LockManager::quorum(pools.clone())).build().unwrap();
    for _ in 0..3 {
        assert_works(&manager).await;
        for pool in &pools {
            assert_eq!(ping(pool).await, "PONG");
        }
    }
}

async fn manager_is_unaffected_by_other_pool_users(fixture: Fixture) {
    let pools: Vec<_> = fixture.servers().iter().map(pool).collect();
    let manager = with_long_timeouts(LockManager::quorum(pools.clone())).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    for pool in &pools {
        let mut connection = with_timeout(pool.get()).await.unwrap();
        let moved: String = query(&mut connection, &["SELECT", "5"]).await;
        assert_eq!(moved, "OK");
        // A transaction left open would swallow every command that follows on the same connection.
        let opened: String = query(&mut connection, &["MULTI"]).await;
        assert_eq!(opened, "OK");
    }
    guard.extend(secs(900)).await.unwrap();
    let extended = fixture.servers().iter().filter(|server| server.pttl("k") > Some(secs(700)));
    assert!(extended.count() > fixture.servers().len() / 2, "the lock is still in database 0");
    guard.release().await.unwrap();
}

/// Running the hooks would move the locks of a program whose hook selects a database.
#[tokio::test]
async fn manager_ignores_database_selected_by_hook_of_pool() {
    let server = Server::start();
    let select = Hook::async_fn(|connection, _| {
        Box::pin(async {
            cmd("SELECT").arg(5).exec_async(connection).await.map_err(HookError::Backend)
        })
    });
    let builder = Config::from_url(server.url()).builder().unwrap();
    let pool = builder.runtime(Runtime::Tokio1).post_create(select).build().unwrap();
    let mut borrowed = with_timeout(pool.get()).await.unwrap();
    let client: String = query(&mut borrowed, &["CLIENT", "INFO"]).await;
    assert!(client.contains(" db=5 "), "{client}");
    let manager = with_long_timeouts(LockManager::single(pool)).build().unwrap();
    let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
    assert_eq!(server.get("k").as_deref(), Some(guard.owner_token().as_str()));
}

async fn manager_works_with_drained_pool(fixture: Fixture) {
    let pools: Vec<_> = fixture.servers().iter().map(pool).collect();
    let manager = with_long_timeouts(LockManager::quorum(pools.clone())).build().unwrap();
    let mut borrowed = Vec::new();
    for pool in &pools {
        borrowed.push(with_timeout(pool.get()).await.unwrap());
    }
    assert_works(&manager).await;
    drop(borrowed);
}

async fn manager_borrows_no_pool_connection(fixture: Fixture) {
    let pools: Vec<_> = fixture.servers().iter().map(pool).collect();
    let manager = with_long_timeouts(LockManager::quorum(pools.clone())).build().unwrap();
    assert_works(&manager).await;
    for pool in &pools {
        let status = pool.status();
        assert_eq!((status.max_size, status.size, status.waiting), (1, 0, 0), "{status:?}");
    }
}

async fn manager_works_with_closed_pool(fixture: Fixture) {
    let pools: Vec<_> = fixture.servers().iter().map(pool).collect();
    let manager = with_long_timeouts(LockManager::quorum(pools.clone())).build().unwrap();
    pools.iter().for_each(Pool::close);
    assert_works(&manager).await;
}

async fn managers_sharing_pool_exclude_each_other(fixture: Fixture) {
    let pools: Vec<_> = fixture.servers().iter().map(pool).collect();
    let manager = || with_long_timeouts(LockManager::quorum(pools.clone())).build().unwrap();
    let (one, other) = (manager(), manager());
    let guard = one.lock("k").await.unwrap();
    let error = other.lock("k").try_acquire().await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    guard.release().await.unwrap();
    drop(other.lock("k").try_acquire().await.unwrap());
}

async fn pools_and_urls_exclude_each_other(fixture: Fixture) {
    let pooled = pooled(&fixture).build().unwrap();
    let guard = pooled.lock("k").await.unwrap();
    assert!(fixture.manager().lock("k").try_acquire().await.unwrap_err().is_contended());
    guard.release().await.unwrap();
    let _guard = fixture.manager().lock("k").try_acquire().await.unwrap();
    assert!(pooled.lock("k").try_acquire().await.unwrap_err().is_contended());
}

async fn pool_node_reconnects(fixture: Fixture) {
    let manager = pooled(&fixture).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    for server in fixture.servers() {
        server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    }
    with_timeout(guard.extend(secs(900))).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn pool_credentials_are_used(fixture: Fixture) {
    let pools = fixture.servers().iter().map(|server| pool_of(&create_user_url(server, "right")));
    assert_works(&with_long_timeouts(LockManager::quorum(pools)).build().unwrap()).await;
}

async fn pool_database_is_used(fixture: Fixture) {
    let pools = fixture.servers().iter().map(|server| pool_of(&format!("{}/3", server.url())));
    let manager = with_long_timeouts(LockManager::quorum(pools)).build().unwrap();
    assert_in_database_3(&fixture, &manager).await;
}

async fn pool_with_wrong_password_reports_authentication_failure(fixture: Fixture) {
    let pools = fixture
        .servers()
        .iter()
        .map(|server| pool_of(&create_user_url(server, "right").replace("right", "wrong")));
    let manager = with_long_timeouts(LockManager::quorum(pools)).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_names_servers(&fixture, &error);
    let causes = error_messages(&error.node_errors()[0]).join(": ");
    assert!(causes.contains("authentication failed"), "{causes}");
}

async fn url_node_supports_resp3(fixture: Fixture) {
    let urls = fixture.servers().iter().map(|server| format!("{}?protocol=resp3", server.url()));
    let manager = with_long_timeouts(LockManager::quorum(urls)).build().unwrap();
    assert_works(&manager).await;
    assert_resp3(&fixture);
}

async fn pool_node_supports_resp3(fixture: Fixture) {
    let pools =
        fixture.servers().iter().map(|server| pool_of(&format!("{}?protocol=resp3", server.url())));
    assert_works(&with_long_timeouts(LockManager::quorum(pools)).build().unwrap()).await;
    assert_resp3(&fixture);
}

async fn valkey_url_scheme_is_supported(fixture: Fixture) {
    let urls = fixture.servers().iter().map(|server| server.url().replace("redis:", "valkey:"));
    assert_works(&with_long_timeouts(LockManager::quorum(urls)).build().unwrap()).await;
}

async fn url_database_is_used(fixture: Fixture) {
    let urls = fixture.servers().iter().map(|server| format!("{}/3", server.url()));
    let manager = with_long_timeouts(LockManager::quorum(urls)).build().unwrap();
    assert_in_database_3(&fixture, &manager).await;
}

async fn locks_in_different_databases_are_independent(fixture: Fixture) {
    let urls = fixture.servers().iter().map(|server| format!("{}/3", server.url()));
    let manager = with_long_timeouts(LockManager::quorum(urls)).build().unwrap();
    let _there = manager.lock("k").try_acquire().await.unwrap();
    let _here = fixture.manager().lock("k").try_acquire().await.unwrap();
}

async fn url_credentials_are_used(fixture: Fixture) {
    let urls: Vec<_> =
        fixture.servers().iter().map(|server| create_user_url(server, "right")).collect();
    let manager = with_long_timeouts(LockManager::quorum(&urls)).build().unwrap();
    assert_works(&manager).await;
    for server in fixture.servers() {
        let clients: String = server.query(&["CLIENT", "LIST"]);
        assert!(clients.contains("user=ann"), "{clients}");
    }
}

async fn url_password_without_user_is_used(fixture: Fixture) {
    for server in fixture.servers() {
        server.command(&["CONFIG", "SET", "requirepass", "right"]);
    }
    let urls = fixture.servers().iter().map(|server| format!("redis://:right@{}", server.name()));
    assert_works(&with_long_timeouts(LockManager::quorum(urls)).build().unwrap()).await;
}

async fn url_password_is_percent_decoded(fixture: Fixture) {
    let urls = fixture.servers().iter().map(|server| {
        create_user_url(server, "p@ss:/#%?ü").replace("p@ss:/#%?ü", "p%40ss%3A%2F%23%25%3F%C3%BC")
    });
    assert_works(&with_long_timeouts(LockManager::quorum(urls)).build().unwrap()).await;
}

#[tokio::test]
async fn quorum_can_mix_pool_url_and_memory_nodes() {
    let servers = Server::start_many(3);
    let nodes = || {
        [
            Node::from(pool(&servers[0])),
            Node::open(servers[1].url()).unwrap(),
            Node::open(format!("{}/2", servers[2].url())).unwrap(),
        ]
    };
    let with_memory = nodes().into_iter().chain([Node::in_memory(), Node::in_memory()]);
    assert_works(&with_long_timeouts(LockManager::quorum(nodes())).build().unwrap()).await;
    assert_works(&with_long_timeouts(LockManager::quorum(with_memory)).build().unwrap()).await;
}

#[tokio::test]
async fn unix_socket_url_connects() {
    let server = with_socket();
    let url = format!("redis+unix://{}", server.path("s"));
    for url in [url.clone(), url.replace("redis+unix", "unix"), format!("{url}?db=3")] {
        assert_works(&with_long_timeouts(LockManager::single(&url)).build().unwrap()).await;
    }
    assert_works(&with_long_timeouts(LockManager::single(pool_of(&url))).build().unwrap()).await;
    let clients: String = server.query(&["CLIENT", "LIST"]);
    assert!(clients.contains(&server.path("s")), "no client uses the socket: {clients}");
}

#[tokio::test]
async fn unix_socket_node_is_named_by_path() {
    let server = with_socket();
    let path = server.path("s");
    let url = format!("redis+unix://{path}?user=ann&pass=hunter2");
    assert_eq!(Node::open(&url).unwrap().name(), path);
    assert_eq!(Node::from(pool_of(&url)).name(), path);
    let manager = with_long_timeouts(LockManager::single(&url)).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_eq!(error.node_errors()[0].node(), path, "the authentication error names the socket");
}

#[tokio::test]
async fn missing_unix_socket_error_names_path() {
    let server = with_socket();
    let path = server.path("nothing");
    let manager = LockManager::single(format!("redis+unix://{path}")).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains(&path), "{error}");
}

#[test]
fn node_is_named_by_host_and_port() {
    for (url, name) in [
        ("redis://example.org:7001", "example.org:7001"),
        ("redis://example.org", "example.org:6379"),
        ("redis://example.org/3", "example.org:6379"),
        ("redis://ann:hunter2@example.org:7001/3", "example.org:7001"),
        ("redis://:hunter2@127.0.0.1", "127.0.0.1:6379"),
        ("valkey://127.0.0.1:7001?protocol=resp3", "127.0.0.1:7001"),
    ] {
        assert_eq!(Node::open(url).unwrap().name(), name);
        assert_eq!(Node::from(pool_of(url)).name(), name);
    }
}

#[test]
fn with_notices_does_not_change_node_name() {
    let node = Node::open("redis://a:7001").unwrap();
    assert_eq!(node.with_notices("redis://b:7002").unwrap().name(), "a:7001");
}

#[test]
fn in_memory_nodes_have_unique_names() {
    let (one, other) = (Node::in_memory(), Node::in_memory());
    assert_ne!(one.name(), other.name());
    assert_eq!(one.clone().name(), one.name());
}

#[tokio::test]
async fn builder_accepts_urls_nodes_and_pools() {
    let server = Server::start();
    let url = server.url();
    for builder in [
        LockManager::single(url.as_str()),
        LockManager::single(url.clone()),
        LockManager::single(&url),
        LockManager::single(Node::open(&url).unwrap()),
        LockManager::single(pool(&server)),
        LockManager::single(Node::from(pool(&server))),
        LockManager::quorum([url.as_str()]),
        LockManager::quorum([&url]),
        LockManager::quorum(vec![url.clone()]),
        LockManager::quorum(Some(pool(&server))),
    ] {
        assert_works(&with_long_timeouts(builder).build().unwrap()).await;
    }
}

#[tokio::test]
async fn in_memory_node_clones_share_store() {
    let node = Node::in_memory();
    let (one, other) = (manager_of(node.clone()), manager_of(node));
    let guard = one.lock("k").await.unwrap();
    assert!(other.lock("k").try_acquire().await.unwrap_err().is_contended());
    guard.release().await.unwrap();
    drop(other.lock("k").try_acquire().await.unwrap());
}

#[tokio::test]
async fn separate_in_memory_nodes_are_independent() {
    let _one = manager_of(Node::in_memory()).lock("k").await.unwrap();
    let _other = manager_of(Node::in_memory()).lock("k").try_acquire().await.unwrap();
    let _third = LockManager::in_memory().lock("k").try_acquire().await.unwrap();
}

#[tokio::test]
async fn in_memory_store_outlives_managers() {
    let node = Node::in_memory();
    let manager = manager_of(node.clone());
    manager.lock("k").ttl(secs(600)).await.unwrap().forget();
    drop(manager);
    assert!(manager_of(node).lock("k").try_acquire().await.unwrap_err().is_contended());
}

#[tokio::test]
async fn in_memory_quorum_decides_by_majority() {
    let nodes = [Node::in_memory(), Node::in_memory(), Node::in_memory()];
    let all = LockManager::quorum(nodes.to_vec()).build().unwrap();
    let _minority = manager_of(nodes[0].clone()).lock("k").await.unwrap();
    let guard = all.lock("k").try_acquire().await.unwrap();
    guard.release().await.unwrap();
    let _majority = manager_of(nodes[1].clone()).lock("k").await.unwrap();
    assert!(all.lock("k").try_acquire().await.unwrap_err().is_contended());
}

/// Acquires, inspects, extends and releases a lock.
async fn assert_works(manager: &LockManager) {
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    let status = with_timeout(manager.inspect("k")).await.unwrap();
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
    assert_eq!(status.fencing_token(), Some(guard.fencing_token()));
    let error: Error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    with_timeout(guard.extend(secs(600))).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
    assert!(manager.ping().await.iter().all(|node| node.round_trip().is_ok()));
}

async fn assert_in_database_3(fixture: &Fixture, manager: &LockManager) {
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    for server in fixture.servers() {
        assert_eq!(server.get("k"), None, "the lock must not be in database 0");
        server.command(&["SELECT", "3"]);
    }
    eventually("every server has the lock in database 3", async || {
        fixture.servers().iter().all(|server| server.get("k").is_some())
    })
    .await;
    guard.release().await.unwrap();
}

/// Asserts that every server received `HELLO`, as RESP3 requires.
fn assert_resp3(fixture: &Fixture) {
    for server in fixture.servers() {
        assert!(server.calls("hello") >= 1);
    }
}

/// Asserts that the error names a majority of the fixture's servers, and no others.
fn assert_names_servers(fixture: &Fixture, error: &Error) {
    assert_matches!(error, Error::Unavailable { reached: 0, .. });
    assert!(error.node_errors().len() > fixture.servers().len() / 2);
    for node in error.node_errors() {
        assert!(fixture.servers().iter().any(|server| server.name() == node.node()), "{node:?}");
    }
}

fn manager_of(node: Node) -> LockManager {
    LockManager::single(node).build().unwrap()
}

fn with_long_timeouts(builder: LockManagerBuilder) -> LockManagerBuilder {
    builder.node_timeout(secs(10)).release_timeout(secs(10)).ttl(LONG_TTL)
}

#[tokio::test]
async fn without_client_info_supports_proxy_that_disconnects_on_client_command() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.disconnect_all_on("CLIENT");
    let default_manager = LockManager::single(proxy.url()).node_timeout(secs(10)).build().unwrap();
    assert!(
        with_timeout(default_manager.lock("k").try_acquire()).await.unwrap_err().is_unavailable()
    );
    let by_url = LockManager::single(format!("{}?client_info=no", proxy.url()));
    let by_url = by_url.node_timeout(secs(10)).build().unwrap();
    with_timeout(by_url.lock("k").try_acquire()).await.unwrap().release().await.unwrap();
    let node = Node::open(proxy.url()).unwrap().without_client_info();
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).try_acquire()).await.unwrap();
    // The subscriber has its own connection, which must skip `CLIENT SETINFO` too.
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("the waiter subscribes", async || server.calls("subscribe") > 0).await;
    guard.release().await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

/// Linux lists each socket's keepalive timer in `/proc`.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn connections_enable_tcp_keepalive() {
    let server = Server::start();
    let manager = LockManager::single(server.url()).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    eventually("a keepalive is due", async || probed_within_a_minute(server.port()) >= 1).await;
    drop(guard);
}

/// How many connections to a port have a keepalive probe due within a minute.
#[cfg(target_os = "linux")]
fn probed_within_a_minute(port: u16) -> usize {
    let connections = std::fs::read_to_string("/proc/self/net/tcp").unwrap();
    let remote = format!(":{port:04X}");
    let timers = connections.lines().filter_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        fields[2].ends_with(&remote).then(|| fields[5].to_owned())
    });
    let due = |timer: String| {
        let hundredths = u64::from_str_radix(timer.strip_prefix("02:")?, 16).ok()?;
        (hundredths <= 6_000).then_some(())
    };
    timers.filter_map(due).count()
}

/// Returns a builder over pools of one connection each.
fn pooled(fixture: &Fixture) -> LockManagerBuilder {
    with_long_timeouts(LockManager::quorum(fixture.servers().iter().map(pool)))
}

fn pool(server: &Server) -> Pool {
    pool_of(&server.url())
}

/// A pool of one connection.
fn pool_of(url: &str) -> Pool {
    let mut config = Config::from_url(url);
    config.pool = Some(PoolConfig::new(1));
    config.create_pool(Some(Runtime::Tokio1)).expect("the URL is valid")
}

fn create_user_url(server: &Server, password: &str) -> String {
    server.create_user("ann", password, &["~*", "&*", "+@all"])
}

fn with_socket() -> Server {
    Server::start_with(&["--unixsocket", "{dir}/s"])
}

async fn ping(pool: &Pool) -> String {
    let mut connection = with_timeout(pool.get()).await.unwrap();
    query(&mut connection, &["PING"]).await
}

async fn query(connection: &mut Connection, args: &[&str]) -> String {
    let mut command = cmd(args[0]);
    for arg in &args[1..] {
        command.arg(arg);
    }
    with_timeout(command.query_async(connection)).await.unwrap()
}

async fn select_on_pooled_connection_does_not_change_lock_database(fixture: Fixture) {
    let mut pools = Vec::new();
    for server in fixture.servers() {
        let pool = pool(server);
        let mut borrowed = pool.get().await.unwrap();
        let () = cmd("SELECT").arg(5).query_async(&mut borrowed).await.unwrap();
        drop(borrowed);
        pools.push(pool);
    }
    let manager = LockManager::quorum(pools).build().unwrap();
    let _guard = manager.lock("k").try_acquire().await.unwrap();
    assert!(fixture.manager().lock("k").try_acquire().await.unwrap_err().is_contended());
}

async fn try_acquire_succeeds_with_exhausted_pool(fixture: Fixture) {
    let pools: Vec<_> = fixture.servers().iter().map(pool).collect();
    let mut in_use = Vec::new();
    for pool in &pools {
        in_use.push(pool.get().await.unwrap());
    }
    let manager = LockManager::quorum(pools).build().unwrap();
    manager.lock("k").try_acquire().await.unwrap().release().await.unwrap();
}
