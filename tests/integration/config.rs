//! Invalid settings are rejected before anything is sent, with an error that names the setting.

use std::time::Duration;

use redlatch::deadpool_redis::{Config, Pool, Runtime, redis::Value};
use redlatch::{
    ClockDrift, Error, FencingToken, LockManager, LockManagerBuilder, LockRequest, LockTicket,
    Node, OwnerToken,
};

use crate::support::{Fixture, Server, all_error_text, everywhere, millis, secs};

everywhere!(
    request_ttl_out_of_range_is_rejected,
    request_ttl_not_exceeding_drift_is_rejected,
    renewal_interval_out_of_range_is_rejected,
    renewal_interval_just_inside_range_is_accepted,
    valid_request_succeeds_after_rejected_request,
    chosen_owner_on_unfenced_lock_is_rejected,
    fencing_counter_name_is_rejected_as_key_by_every_api,
    extend_ttl_not_exceeding_drift_is_rejected,
    rejected_extend_leaves_lock_unchanged,
    lock_with_max_ttl_can_be_acquired,
);

#[test]
fn empty_quorum_is_rejected() {
    let message = config_error(LockManager::quorum(Vec::<Node>::new()));
    assert!(message.contains("node"), "{message}");
}

#[test]
fn quorum_is_limited_to_100_nodes() {
    let build_with = |n| LockManager::quorum((0..n).map(|_| Node::in_memory()));
    build_with(100).build().unwrap();
    let message = config_error(build_with(101));
    assert!(message.contains("at most 100 nodes; this one has 101"), "{message}");
}

#[test]
fn key_prefix_is_limited_to_512_bytes() {
    let build_with = |length| LockManager::single(Node::in_memory()).key_prefix("p".repeat(length));
    build_with(512).build().unwrap();
    let message = config_error(build_with(513));
    assert!(message.contains("prefix may have up to 512 bytes; this one has 513"), "{message}");
}

#[test]
fn duplicate_node_is_rejected() {
    let message = config_error(quorum(&["redis://a:7001", "redis://b:7001", "redis://a:7001"]));
    assert!(message.contains("a:7001"), "{message}");
    assert!(!message.contains("b:7001"), "{message}");
}

#[test]
fn default_port_and_6379_are_same_node() {
    let message = config_error(quorum(&["redis://a:6379", "redis://a"]));
    assert!(message.contains("a:6379"), "{message}");
}

#[test]
fn different_databases_of_one_server_are_same_node() {
    config_error(quorum(&["redis://a:7001/0", "redis://a:7001/1"]));
    config_error(quorum(&["redis://a:7001", "redis://a:7001/9"]));
}

#[test]
fn different_credentials_for_one_server_are_same_node() {
    config_error(quorum(&["redis://a:7001", "redis://ann:secret@a:7001"]));
    config_error(quorum(&["redis://ann:one@a:7001", "redis://ben:two@a:7001"]));
    config_error(quorum(&["redis://:one@a:7001", "redis://:two@a:7001"]));
}

#[test]
fn hosts_differing_in_case_or_trailing_dot_are_same_node() {
    config_error(quorum(&["redis://Example.org:7001", "redis://example.ORG:7001"]));
    config_error(quorum(&["redis://example.org:7001", "redis://example.org.:7001"]));
}

#[test]
fn different_scheme_or_protocol_is_same_node() {
    config_error(quorum(&["redis://a:7001", "valkey://a:7001"]));
    config_error(quorum(&["redis://a:7001", "redis://a:7001?protocol=resp3"]));
}

#[test]
fn equivalent_ipv6_addresses_are_same_node() {
    config_error(quorum(&["redis://[::1]", "redis://[::1]:6379"]));
    config_error(quorum(&["redis://[::1]", "redis://[0:0::0:1]"]));
    config_error(quorum(&["redis://[::ffff:127.0.0.1]", "redis://127.0.0.1"]));
}

#[test]
fn same_unix_socket_is_same_node() {
    config_error(quorum(&["redis+unix:///run/a.sock", "redis+unix:///run/a.sock"]));
    config_error(quorum(&["redis+unix:///run/a.sock", "unix:///run/a.sock"]));
    config_error(quorum(&[
        "redis+unix:///run/a.sock?db=1",
        "redis+unix:///run/a.sock?pass=secret",
    ]));
}

#[test]
fn pool_and_url_of_one_server_are_same_node() {
    for url in ["redis://a:7001", "redis://ann:secret@a:7001/3", "redis://A:7001"] {
        let pooled = Node::from(pool(url));
        let message =
            config_error(LockManager::quorum([pooled, Node::open("redis://a:7001").unwrap()]));
        assert!(message.contains("7001"), "{message}");
    }
}

#[test]
fn two_pools_of_one_server_are_same_node() {
    config_error(LockManager::quorum([pool("redis://a"), pool("redis://a:6379/2")]));
    let one = pool("redis://a:7001");
    config_error(LockManager::quorum([one.clone(), one]));
}

#[test]
fn pool_and_url_of_one_unix_socket_are_same_node() {
    let pooled = Node::from(pool("redis+unix:///run/a.sock"));
    let opened = Node::open("redis+unix:///run/a.sock").unwrap();
    config_error(LockManager::quorum([pooled, opened]));
}

#[test]
fn clones_of_node_are_same_node() {
    for node in [Node::in_memory(), Node::open("redis://a:7001").unwrap()] {
        config_error(LockManager::quorum([node.clone(), Node::in_memory(), node]));
    }
}

#[test]
fn node_with_notices_is_same_node() {
    let node = Node::open("redis://a:7001").unwrap();
    let with_notices = node.clone().with_notices("redis://b:7001").unwrap();
    config_error(LockManager::quorum([node, with_notices]));
}

#[test]
fn different_servers_are_different_nodes() {
    let urls = [
        "redis://a:7001",
        "redis://a:7002",
        "redis://b:7001",
        "redis://a.b:7001",
        "redis://[::1]:7001",
        "redis+unix:///run/a.sock",
        "redis+unix:///run/A.sock",
    ];
    quorum(&urls).build().unwrap();
    LockManager::quorum([Node::in_memory(), Node::in_memory()]).build().unwrap();
}

#[test]
fn drift_factor_out_of_range_is_rejected() {
    for factor in [-0.01, -1.0, 1.0, 1.5, 1e300, f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        let drift = ClockDrift::new(factor, Duration::ZERO);
        let message = config_error(single().clock_drift(drift));
        assert!(message.contains("drift"), "{factor}: {message}");
    }
}

#[test]
fn drift_factor_in_range_is_accepted() {
    for factor in [0.0, -0.0, 0.01, 0.5, 0.99, f64::MIN_POSITIVE] {
        single().clock_drift(ClockDrift::new(factor, Duration::ZERO)).build().unwrap();
    }
}

#[test]
fn huge_drift_floor_is_rejected_without_panic() {
    for floor in [secs(30), secs(31), Duration::MAX] {
        let message = config_error(single().clock_drift(ClockDrift::new(0.0, floor)));
        assert!(message.contains("drift"), "{floor:?}: {message}");
    }
}

#[test]
fn zero_node_timeout_is_rejected() {
    let message = config_error(single().node_timeout(Duration::ZERO));
    assert!(message.contains("node timeout"), "{message}");
}

#[test]
fn zero_release_timeout_is_rejected() {
    let message = config_error(single().release_timeout(Duration::ZERO));
    assert!(message.contains("release timeout"), "{message}");
}

#[test]
fn nonzero_timeouts_are_accepted() {
    for timeout in [Duration::from_nanos(1), secs(1), Duration::MAX] {
        single().node_timeout(timeout).release_timeout(timeout).build().unwrap();
    }
}

#[test]
fn fencing_retention_out_of_range_is_rejected() {
    let day = secs(24 * 60 * 60);
    for retention in
        [Duration::ZERO, secs(59), 30 * day + Duration::from_nanos(1), 31 * day, Duration::MAX]
    {
        let message = config_error(single().fencing_retention(retention));
        assert!(message.contains("`fencing_retention`"), "{message}");
    }
}

#[test]
fn fencing_retention_in_range_is_accepted() {
    let day = secs(24 * 60 * 60);
    for retention in [secs(60), day, 30 * day] {
        single().fencing_retention(retention).build().unwrap();
    }
}

#[test]
fn default_ttl_out_of_range_is_rejected() {
    for ttl in out_of_range() {
        let message = config_error(single().ttl(ttl).clock_drift(no_drift()));
        assert!(message.contains("TTL"), "{ttl:?}: {message}");
    }
}

#[test]
fn default_ttl_not_exceeding_drift_is_rejected() {
    for (ttl, drift) in ttls_within_drift() {
        let message = config_error(single().ttl(ttl).clock_drift(drift));
        assert!(message.contains("TTL") && message.contains("drift"), "{ttl:?}: {message}");
    }
}

#[test]
fn default_ttl_in_range_is_accepted() {
    for ttl in [millis(1), Duration::from_micros(1_001), secs(86_400)] {
        single().ttl(ttl).clock_drift(no_drift()).build().unwrap();
    }
    single().ttl(millis(3)).build().unwrap();
}

#[test]
fn setter_order_does_not_affect_validation() {
    single().ttl(millis(1)).clock_drift(no_drift()).build().unwrap();
    single().clock_drift(no_drift()).ttl(millis(1)).build().unwrap();
}

#[test]
fn invalid_url_is_rejected() {
    for url in BAD_URLS {
        let error = Node::open(url).unwrap_err();
        assert!(error.is_config() && error.to_string().contains("URL"), "{url}: {error}");
        config_error(LockManager::single(*url));
        config_error(quorum(&["redis://a:7001", url, "redis://c:7001"]));
        let with_notices = Node::in_memory().with_notices(url);
        assert!(with_notices.unwrap_err().is_config(), "{url}");
    }
}

#[test]
fn invalid_url_error_gives_position_in_quorum() {
    let build_with = |url| config_error(quorum(&["redis://a:7001", url, "redis://c:7001"]));
    assert!(
        build_with("redis://b:7001?ssl=true").starts_with("node 2 of 3: the URL of node b:7001 ")
    );
    let hint = build_with("localhost:6379");
    assert!(hint.starts_with("node 2 of 3: "), "{hint}");
    assert!(hint.contains("write redis://localhost:6379"), "{hint}");
}

#[test]
fn node_name_contains_only_address() {
    for (url, name) in [
        ("redis://ann:hunter2@a:7001/3?protocol=resp3", "a:7001"),
        ("redis://:hunter2@a/3?db=3", "a:6379"),
        ("redis://[0::1]", "[::1]:6379"),
        ("redis+unix:///run/a.sock?user=ann&pass=hunter2", "/run/a.sock"),
    ] {
        assert_eq!(Node::open(url).unwrap().name(), name);
        assert_eq!(Node::from(pool(url)).name(), name);
    }
}

#[test]
fn invalid_url_error_does_not_leak_password() {
    for url in BAD_URLS {
        let text = all_error_text(&Node::open(url).unwrap_err());
        assert!(!text.contains("hunter2"), "{url}: {text}");
        let text = format!("{:?}", LockManager::single(*url));
        assert!(!text.contains("hunter2"), "{url}: {text}");
    }
}

#[cfg(not(any(feature = "tls-rustls", feature = "tls-native-tls")))]
#[test]
fn tls_url_without_tls_feature_is_rejected() {
    for url in ["rediss://a", "rediss://ann:hunter2@a:7001/1", "valkeys://ann:hunter2@a"] {
        let message = config_error(LockManager::single(url));
        assert!(message.contains("TLS") && !message.contains("hunter2"), "{message}");
    }
}

#[test]
fn every_documented_url_form_is_accepted() {
    for url in GOOD_URLS {
        Node::open(url).unwrap();
        LockManager::single(*url).build().unwrap();
    }
}

#[test]
fn debug_output_of_nodes_and_managers_hides_credentials() {
    for url in SECRET_URLS {
        let node = Node::open(url).unwrap();
        assert_no_credentials(&node);
        assert_no_credentials(&node.clone().with_notices(url).unwrap());
        assert_no_credentials(&Node::from(pool(url)));
        let builder = LockManager::single(*url);
        assert_no_credentials(&builder);
        assert_no_credentials(&builder.build().unwrap());
        assert_no_credentials(&LockManager::quorum([pool(url)]));
        assert!(!node.name().contains("hunter2") && !node.name().contains("ann"));
    }
}

#[test]
fn config_error_hides_credentials() {
    let twice = quorum(&["redis://ann:hunter2@a:7001", "redis://ann:hunter2@a:7001"]);
    let text = all_error_text(&twice.build().unwrap_err());
    assert!(text.contains("a:7001") && !text.contains("hunter2") && !text.contains("ann"));
}

#[tokio::test]
async fn output_after_successful_auth_hides_credentials() {
    let server = Server::start();
    let url = server.create_user("ann", "hunter2", &["~*", "&*", "+@all"]);
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    assert_no_credentials(&manager.lock("k"));
    let guard = manager.lock("k").acquire().await.unwrap();
    assert_no_credentials(&guard);
    assert_no_credentials(&guard.lost());
    assert_no_credentials(&manager.inspect("k").await.unwrap());
    assert_no_credentials(&manager.ping().await);
    assert_no_credentials(&manager);
    let held = manager.lock("k").try_acquire().await.unwrap_err();
    assert!(!all_error_text(&held).contains("hunter2"));
}

#[tokio::test]
async fn lock_is_stored_in_database_from_url() {
    let server = Server::start();
    for (url, database) in [("redis://{}/3", "3"), ("redis://{}/4?db=4", "4"), ("redis://{}", "0")]
    {
        let url = url.replace("{}", &server.name());
        let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
        let guard = manager.lock("k").try_acquire().await.unwrap();
        let script = "redis.call('SELECT', ARGV[1]) return redis.call('EXISTS', 'k')";
        assert_eq!(server.command(&["EVAL", script, "0", database]), Value::Int(1), "{database}");
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn output_after_failed_connect_or_auth_hides_credentials() {
    let server = Server::start();
    server.create_user("ann", "another", &["~*", "+@all"]);
    for url in [
        format!("redis://ann:hunter2@{}", server.name()),
        format!("redis://:hunter2@{}", server.name()),
        "redis://ann:hunter2@127.0.0.1:1".to_owned(),
        "redis+unix:///no/such/socket?user=ann&pass=hunter2".to_owned(),
    ] {
        for node in [Node::open(&url).unwrap(), Node::from(pool(&url))] {
            let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
            let error = manager.lock("k").try_acquire().await.unwrap_err();
            assert!(error.is_unavailable(), "{error:?}");
            assert!(!all_error_text(&error).contains("hunter2"), "{error:?}");
            assert_no_credentials(&manager.ping().await);
            assert_no_credentials(&manager);
        }
    }
}

async fn request_ttl_out_of_range_is_rejected(fixture: Fixture) {
    let manager = fixture.builder().clock_drift(no_drift()).build().unwrap();
    for ttl in out_of_range() {
        assert_rejected_unsent(&fixture, "TTL", || manager.lock("k").ttl(ttl)).await;
    }
}

async fn request_ttl_not_exceeding_drift_is_rejected(fixture: Fixture) {
    for (ttl, drift) in ttls_within_drift() {
        let manager = fixture.builder().ttl(secs(3600)).clock_drift(drift).build().unwrap();
        assert_rejected_unsent(&fixture, "drift", || manager.lock("k").ttl(ttl)).await;
    }
}

async fn renewal_interval_out_of_range_is_rejected(fixture: Fixture) {
    let manager = fixture.manager();
    for interval in [Duration::ZERO, secs(10), Duration::MAX] {
        let request = || manager.lock("k").ttl(secs(10)).auto_renew_every(interval);
        assert_rejected_unsent(&fixture, "interval", request).await;
        let set = || manager.lock_all(["k", "l"]).ttl(secs(10)).auto_renew_every(interval);
        for refused in [set().acquire().await, set().try_acquire().await] {
            assert!(refused.unwrap_err().to_string().contains("interval"), "{interval:?}");
        }
    }
    assert!(fixture.servers().iter().all(|server| server.script_calls() == 0), "nothing was sent");
}

async fn renewal_interval_just_inside_range_is_accepted(fixture: Fixture) {
    let manager = fixture.manager();
    for interval in [Duration::from_nanos(1), millis(9_999)] {
        let request = manager.lock("k").ttl(secs(10)).auto_renew_every(interval);
        request.try_acquire().await.unwrap().release().await.unwrap();
    }
}

async fn valid_request_succeeds_after_rejected_request(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").ttl(Duration::ZERO).acquire().await.unwrap_err();
    manager.lock("k").acquire().await.unwrap().release().await.unwrap();
}

/// The attempt ID, which distinguishes the successive locks of a chosen owner, is stored with the fencing counter. An
/// unfenced lock has no counter.
async fn chosen_owner_on_unfenced_lock_is_rejected(fixture: Fixture) {
    let (fenced, unfenced) = (fixture.manager(), fixture.builder().unfenced().build().unwrap());
    let owner = OwnerToken::new("worker-7").unwrap();
    for request in [
        fenced.lock("k").unfenced().owner(owner.clone()),
        fenced.lock("k").owner(owner.clone()).unfenced(),
        unfenced.lock("k").owner(owner.clone()),
    ] {
        for word in ["unfenced", "owner token"] {
            assert_rejected_unsent(&fixture, word, || request.clone()).await;
        }
    }
    let set = || unfenced.lock_all(["k", "l"]).owner(owner.clone());
    for refused in [set().acquire().await, set().try_acquire().await] {
        let error = refused.unwrap_err();
        assert!(error.is_config() && error.to_string().contains("unfenced"), "{error:?}");
    }
    assert_unsent(&fixture);
}

async fn fencing_counter_name_is_rejected_as_key_by_every_api(fixture: Fixture) {
    let manager = fixture.builder().key_prefix("app:").build().unwrap();
    let (owner, ttl) = (OwnerToken::random(), secs(60));
    for key in ["{k}:fence", "a{b}c:fence"] {
        let ticket = LockTicket::new(key, owner.clone(), FencingToken::new(1), ttl);
        let errors = [
            manager.lock(key).acquire().await.unwrap_err(),
            manager.lock(key).try_acquire().await.unwrap_err(),
            manager.lock(key).owner(owner.clone()).acquire_or_extend().await.unwrap_err(),
            manager.lock_all(["k", key]).acquire().await.unwrap_err(),
            manager.lock_all([key]).try_acquire().await.unwrap_err(),
            manager.adopt(ticket).await.unwrap_err(),
            manager.inspect(key).await.unwrap_err(),
        ];
        for error in errors {
            assert!(error.is_config() && error.to_string().contains(key), "{error:?}");
        }
    }
    assert!(fixture.lock_keys().is_empty());
    drop(manager.lock("k:fence").await.unwrap());
}

async fn extend_ttl_not_exceeding_drift_is_rejected(fixture: Fixture) {
    let manager = fixture.builder().clock_drift(ClockDrift::new(0.0, secs(10))).build().unwrap();
    let guard = manager.lock("k").ttl(secs(60)).await.unwrap();
    for refused in [guard.extend(secs(10)).await, guard.try_extend(secs(10)).await] {
        let error = refused.unwrap_err();
        assert!(error.is_config() && error.to_string().contains("drift"), "{error:?}");
    }
}

async fn rejected_extend_leaves_lock_unchanged(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(60)).await.unwrap();
    let (ttl, until) = (guard.ttl(), guard.valid_until());
    guard.extend(Duration::ZERO).await.unwrap_err();
    guard.try_extend(Duration::MAX).await.unwrap_err();
    assert_eq!((guard.ttl(), guard.valid_until()), (ttl, until));
    guard.release().await.expect("the lock is still held");
}

async fn lock_with_max_ttl_can_be_acquired(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(86_400)).await.unwrap();
    guard.extend(secs(86_400)).await.unwrap();
    assert!(guard.remaining() > secs(80_000));
}

/// Asserts that every way to run the request fails with a config error that contains `word`, and that nothing is sent.
async fn assert_rejected_unsent(fixture: &Fixture, word: &str, request: impl Fn() -> LockRequest) {
    fixture.servers().iter().for_each(Server::reset_calls);
    let errors = [
        request().acquire().await.unwrap_err(),
        request().await.unwrap_err(),
        request().try_acquire().await.unwrap_err(),
        request().acquire_or_extend().await.unwrap_err(),
        request().run(async |_| ()).await.unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, Error::Config { .. }) && error.is_config(), "{error:?}");
        assert!(error.to_string().contains(word), "{error}");
    }
    assert_unsent(fixture);
}

/// Asserts that no server has received a lock command.
fn assert_unsent(fixture: &Fixture) {
    for server in fixture.servers() {
        assert_eq!((server.script_calls(), server.calls("set")), (0, 0));
    }
}

/// Builds the manager, which needs no runtime, and returns the message of the expected `Error::Config`.
fn config_error(builder: LockManagerBuilder) -> String {
    match builder.build() {
        Err(Error::Config { message, .. }) => message,
        other => panic!("{other:?}"),
    }
}

fn single() -> LockManagerBuilder {
    LockManager::single("redis://a:7001")
}

fn quorum(urls: &[&str]) -> LockManagerBuilder {
    LockManager::quorum(urls.iter().copied())
}

fn pool(url: &str) -> Pool {
    Config::from_url(url).create_pool(Some(Runtime::Tokio1)).expect("the URL is valid")
}

fn no_drift() -> ClockDrift {
    ClockDrift::new(0.0, Duration::ZERO)
}

fn out_of_range() -> [Duration; 6] {
    let (less, more) = (Duration::from_micros(999), Duration::from_nanos(1));
    [Duration::ZERO, more, less, secs(86_400) + more, secs(86_401), Duration::MAX]
}

/// Pairs of a TTL and a drift that leaves no validity.
fn ttls_within_drift() -> [(Duration, ClockDrift); 5] {
    [
        (millis(1), ClockDrift::default()),
        (millis(2), ClockDrift::default()),
        (secs(10), ClockDrift::new(0.0, secs(10))),
        (secs(10), ClockDrift::new(0.5, secs(5))),
        (millis(100), ClockDrift::new(0.99, millis(1))),
    ]
}

fn assert_no_credentials(shown: &impl std::fmt::Debug) {
    let text = format!("{shown:?}{shown:#?}");
    assert!(!text.contains("hunter2") && !text.contains("ann"), "{text}");
}

const BAD_URLS: &[&str] = &[
    "",
    " ",
    "hunter2",
    "127.0.0.1:6379",
    "a:hunter2@b",
    "http://ann:hunter2@a",
    "rediss-hunter2://a",
    "redis:",
    "redis://",
    "redis:///",
    "redis://:hunter2@",
    "redis://ann:hunter2@/1",
    "redis://ann:hunter2@a:99999",
    "redis://ann:hunter2@a:port",
    "redis://ann:hunter2@a:-1",
    "redis://ann:hunter2@a/one",
    "redis://ann:hunter2@a/0/1",
    "redis://ann:hunter2@a/99999999999999999999",
    "redis://ann:hunter2%ff@a",
    "redis://ann%ff:hunter2@a",
    "redis://ann:hunter2@0.0.0.0",
    "redis://ann:hunter2@[::]",
    "redis://ann:hunter2@[::1",
    "redis://ann:hunter2@a b",
    "redis://ann:hunter2@a?protocol=hunter2",
    "redis+unix://hunter2/run/a.sock",
    "redis+unix:///run/a.sock?db=one&pass=hunter2",
    "redis+unix:///run/a.sock?pass=57&hunter2=1",
    "redis+unix:///run/a.sock?password=hunter2",
    "redis://ann:57#hunter2@a",
    "redis://ann:57/hunter2@a",
    "redis://ann:57?hunter2@a",
    "redis://ann:57@hunter2@a",
    "redis://ann:57#hunter2",
    "redis://ann:57?hunter2",
    "redis://a:0",
    "redis://a?password=hunter2",
    "redis://a?ssl=hunter2",
    "redis://a?db=hunter2",
    "redis://a/3?db=4",
    "redis://:hunter2@a?db=3",
    "redis://:hunter2@a?dbindex=3",
    "redis://:hunter2@a?useSsl=true",
    "redis://a#3",
];

const GOOD_URLS: &[&str] = &[
    "redis://a",
    "redis://a/",
    "redis://a:7001",
    "redis://a:7001/15",
    "redis://a/0?protocol=resp3",
    "redis://a/3?db=3&protocol=resp2",
    "redis://:hunter2@a",
    "redis://ann:hunter2@a",
    "redis://ann:%hunter2@a",
    "redis://ann:hunter%32%40%3a%2f@a",
    "redis://127.0.0.1",
    "redis://[::1]:7001",
    "valkey://a:7001",
    "redis+unix:///run/a.sock",
    "redis+unix:///run/a.sock?db=3&user=ann&pass=hunter2",
    // Parts that are accepted but have no effect.
    "redis://ann@a?timeout=5",
    "redis://ann:hunter2@a#insecure",
];

const SECRET_URLS: &[&str] = &[
    "redis://ann:hunter2@a:7001/3",
    "redis://:hunter2@a",
    "redis://ann:hunter2@[::1]:7001",
    "redis+unix:///run/a.sock?user=ann&pass=hunter2",
    // A password in the username position.
    "redis://hunter2@a",
];
