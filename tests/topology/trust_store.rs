//! The system's trust store: a CA that is added while the process runs applies to later connections, and a store that
//! cannot be read does not turn a transient fault into a permanent error.
//!
//! With both TLS features, redis-rs does not read the store, so the tests that need it to are compiled out.

use std::{fs, io, net::TcpListener, thread};

use redlatch::deadpool_redis::{Config, Runtime, sentinel};
use redlatch::{Credentials, Node};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::certificate::tls_address;
use crate::cluster_fixture;
use crate::sentinel_fixture::MASTER_NAME;
use crate::support::{Server, eventually, secs, with_timeout};
use crate::trust_store_fixture::{
    TrustStore, assert_acquires, fails_transiently, manager, sentinel_node, url,
};

async fn assert_survives_rotation(store: &TrustStore, server: &Server, node: impl Into<Node>) {
    let manager = manager(node);
    assert_acquires(&manager, "before").await;
    store.rotate(server);
    assert_acquires(&manager, "after").await;
}

#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn native_and_notice_connections_trust_added_ca() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let server = store.start_server();
    let manager = manager(Node::open(url(&server)).unwrap());
    server.foreign_lock("foreign", "other", secs(600));
    let _waiter = tokio::spawn(manager.lock("foreign").acquire());
    let has_subscriber = async || !server.query::<Vec<String>>(&["PUBSUB", "CHANNELS"]).is_empty();
    eventually("the waiter subscribes", has_subscriber).await;
    let held = with_timeout(manager.lock("held").ttl(secs(600)).acquire()).await.unwrap();

    store.rotate(&server);
    assert_acquires(&manager, "after").await;
    with_timeout(held.release()).await.unwrap();
    eventually("the waiter subscribes again", has_subscriber).await;
    if server.version() >= (7, 2) {
        let clients: String = server.query(&["CLIENT", "LIST"]);
        assert!(clients.contains("lib-name=redlatch"), "no native connection: {clients}");
    }
}

#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn connection_with_credentials_provider_trusts_added_ca() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let server = store.start_server();
    server.create_user("ann", "right", &["~*", "&*", "+@all"]);
    let provider = async || Ok::<_, io::Error>(Credentials::new("ann", "right"));
    let node = Node::open(url(&server)).unwrap().with_credentials(provider);
    assert_survives_rotation(&store, &server, node).await;
}

#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn pool_trusts_added_ca() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let server = store.start_server();
    let pool = Config::from_url(url(&server)).create_pool(Some(Runtime::Tokio1)).unwrap();
    assert_survives_rotation(&store, &server, pool).await;
}

/// The other server stays connected, so redis-rs reconnects by itself and reports no certificate error.
#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn cluster_trusts_added_ca_of_one_server() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let cluster = store.start_cluster(2);
    let seed = tls_address(&cluster.servers[0]);
    let manager = manager(Node::open(format!("rediss-cluster://{seed}")).unwrap());
    assert_acquires(&manager, "before").await;
    store.rotate(&cluster.servers[1]);
    for key in cluster.keys() {
        assert_acquires(&manager, &key).await;
    }
}

#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn new_connection_of_cluster_pool_trusts_added_ca() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let cluster = store.start_cluster(1);
    let pool = cluster_fixture::pool(vec![url(&cluster.servers[0])]);
    assert_acquires(&manager(pool.clone()), "before").await;
    store.rotate(&cluster.servers[0]);
    assert_acquires(&manager(pool), "after").await;
}

#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn sentinel_poller_trusts_added_ca() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let master = store.start_server();
    let sentinel = store.start_sentinel(&master);
    let manager = manager(sentinel_node(&sentinel));
    assert_acquires(&manager, "k").await;

    let second = store.add_certificate();
    fs::copy(&second.cert, &store.first.cert).unwrap();
    fs::copy(&second.key, &store.first.key).unwrap();
    sentinel.restart();
    let is_polled = async || sentinel.query::<String>(&["CLIENT", "LIST"]).contains("cmd=sentinel");
    eventually("the manager polls the Sentinel", is_polled).await;
}

#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn lack_of_descriptors_is_transient_for_every_kind_of_node() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let (server, cluster) = (store.start_server(), store.start_cluster(1));
    let (sentinel, seed) = (store.start_sentinel(&server), &cluster.servers[0]);
    server.create_user("ann", "right", &["~*", "&*", "+@all"]);
    let provider = async || Ok::<_, io::Error>(Credentials::new("ann", "right"));
    let server_type = sentinel::SentinelServerType::Master;
    let sentinel_pool =
        sentinel::Config::from_urls(vec![url(&sentinel)], MASTER_NAME.into(), server_type);
    let nodes = [
        ("native", Node::open(url(&server)).unwrap()),
        ("provider", Node::open(url(&server)).unwrap().with_credentials(provider)),
        ("pool", Config::from_url(url(&server)).create_pool(None).unwrap().into()),
        ("cluster", Node::cluster([url(seed)]).unwrap()),
        ("cluster pool", cluster_fixture::pool(vec![url(seed)]).into()),
        ("sentinel", sentinel_node(&sentinel)),
    ];
    let managers = nodes.map(|(name, node)| (name, manager(node)));
    // This pool would connect to the master without TLS, so only its failure is checked.
    let sentinel_pool = ("sentinel pool", manager(sentinel_pool.create_pool(None).unwrap()));

    let (limit, mut permanent) = (getrlimit(Resource::Nofile), Vec::new());
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
    for (name, manager) in managers.iter().chain([&sentinel_pool]) {
        if !fails_transiently(manager).await {
            permanent.push(name);
        }
    }
    setrlimit(Resource::Nofile, limit).unwrap();
    assert!(permanent.is_empty(), "{permanent:?}");
    for (name, manager) in &managers {
        assert_acquires(manager, name).await;
    }
}

#[tokio::test]
async fn tcp_errors_are_transient_with_own_ca_and_unreadable_store() {
    let Some(store) = TrustStore::in_child_process() else { return };
    fs::remove_file(&store.file).unwrap();
    let ca = fs::read(&store.first.cert).unwrap();
    let manager_for = |url| manager(Node::open(url).unwrap().with_ca(ca.clone()));
    let server = store.start_server();
    let restarted = manager_for(url(&server));
    server.kill();
    assert!(fails_transiently(&restarted).await, "refused");
    server.restart();
    assert_acquires(&restarted, "k").await;

    // A proxy accepts the connection and closes it while its server is down.
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxied = manager_for(format!("rediss://{}", proxy.local_addr().unwrap()));
    thread::spawn(move || proxy.incoming().for_each(drop));
    assert!(fails_transiently(&proxied).await, "closed during the handshake");
}
