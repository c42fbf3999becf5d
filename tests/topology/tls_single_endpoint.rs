//! Clusters with TLS whose servers all announce one IP address. The tests run with either TLS backend.

use std::{fs, io::ErrorKind, net::TcpListener};

use redlatch::{LockManager, LockManagerBuilder, Node};

use crate::certificate::Certificate;
use crate::cluster_fixture::{
    ANNOUNCE_SECOND_IP, Cluster, SECOND_IP, node_id, skip_without_second_ip,
};
use crate::notices::assert_notice_hands_over;
use crate::support::{LONG_TTL, Proxy, Server, eventually, millis, secs, with_timeout};
use crate::trust_store_fixture::{TrustStore, assert_acquires, immediate_error, manager};

// The `subjectAltName`s of the servers' certificates.
const NAME: &str = "DNS:localhost";
const OTHER_NAME: &str = "DNS:other.test";
const NAME_AND_IP: &str = "DNS:localhost,IP:127.0.0.2";
const OTHER_NAME_AND_IP: &str = "DNS:other.test,IP:127.0.0.2";

/// A key of the first of two shards, and one of the second.
const KEYS: [&str; 2] = ["b", "a"];
const ALL: usize = usize::MAX;

/// A cluster whose servers each announce a proxy on [`SECOND_IP`]. `localhost` leads only to their own ports, which serve as
/// seeds.
struct Service {
    cluster: Cluster,
    proxies: Vec<Proxy>,
    store: TrustStore,
    certificates: Vec<Certificate>,
}

impl Service {
    /// Starts a server with a trusted certificate for each of `alt_names`. The first `masters` of them share the slots, and
    /// the others are not announced. Returns `None` if the test is skipped, or has run in a child process.
    fn start(masters: usize, alt_names: &[&str]) -> Option<Self> {
        if skip_without_second_ip() {
            return None;
        }
        let store = TrustStore::in_child_process()?;
        let generate = |names| {
            let names = format!("subjectAltName={names}");
            Certificate::with_extensions(&[&names, "basicConstraints=CA:FALSE"])
        };
        let certificates: Vec<_> = alt_names.iter().map(generate).collect();
        let pems: String = certificates.iter().map(|it| it.read_pems()[0].clone()).collect();
        fs::write(&store.file, pems).unwrap();

        let bind = |_| TcpListener::bind((SECOND_IP, 0)).unwrap();
        let listeners: Vec<_> = alt_names.iter().map(bind).collect();
        let ports: Vec<_> =
            listeners.iter().map(|it| it.local_addr().unwrap().port().to_string()).collect();
        let args = certificates.iter().zip(&ports).map(|(certificate, port)| {
            [
                &certificate.args()[..],
                &["--tls-ca-cert-file", &store.file, "--tls-auth-clients", "no"],
                &["--tls-cluster", "yes", "--tls-replication", "yes"],
                &["--repl-diskless-sync-delay", "0", "--cluster-announce-tls-port", port],
                &ANNOUNCE_SECOND_IP,
            ]
            .concat()
        });
        let cluster = Cluster::with_args(masters, &args.collect::<Vec<_>>());
        let proxies = listeners.into_iter().zip(&cluster.servers).map(tls_proxy).collect();
        Some(Self { cluster, proxies, store, certificates })
    }

    /// A node whose seed is the last server.
    fn node(&self) -> Node {
        self.open(&format!("localhost:{}", self.seed_port()))
    }

    fn seed_port(&self) -> u16 {
        Server::tls_port(self.cluster.servers.last().unwrap().port())
    }

    fn open(&self, authority: &str) -> Node {
        let node = Node::open(format!("rediss-cluster://{authority}")).unwrap();
        // With both backends, redis-rs ignores the trust store.
        #[cfg(all(feature = "tls-rustls", feature = "tls-native-tls"))]
        let node = node.with_ca(fs::read(&self.store.file).unwrap());
        node
    }

    fn builder(&self) -> LockManagerBuilder {
        LockManager::single(self.node())
    }
}

fn tls_proxy((listener, server): (TcpListener, &Server)) -> Proxy {
    let proxy = Proxy::with_listener(listener, server);
    proxy.set_tls_upstream(server);
    proxy
}

#[tokio::test]
async fn locks_work_on_all_shards_with_certificate_for_name_only() {
    let Some(service) = Service::start(2, &[NAME, NAME]) else { return };
    let (holding, waiting) = (manager(service.node()), manager(service.node()));
    for (key, server) in KEYS.into_iter().zip(&service.cluster.servers) {
        let guard = with_timeout(holding.lock(key).acquire()).await.unwrap();
        assert_eq!(server.get(key).as_deref(), Some(guard.owner_token().as_str()));
        with_timeout(guard.release()).await.unwrap();
    }
    assert_notice_hands_over(&holding, &waiting, &service.cluster.servers).await;
}

/// redis-rs reports the replies under the announced addresses, and not under those of the address map.
#[tokio::test]
async fn list_finds_all_masters_without_second_connection() {
    let Some(service) = Service::start(2, &[NAME, NAME]) else { return };
    let manager = manager(service.node());
    for key in KEYS {
        with_timeout(manager.lock(key).acquire()).await.unwrap().forget();
    }
    let accepted = service.proxies[0].accepted();
    assert_eq!(with_timeout(manager.list("*", 10)).await.unwrap().len(), KEYS.len());
    assert_eq!(service.proxies[0].accepted(), accepted);
}

#[tokio::test]
async fn rejected_servers_are_named_by_their_announced_address() {
    let Some(service) = Service::start(2, &[NAME, NAME, NAME]) else { return };
    // The seed has no slots, so it is not announced.
    for (count, server) in (1..).zip(&service.cluster.servers[..2]) {
        server.command(&["ACL", "SETUSER", "default", "-cluster"]);
        let manager = service.builder().node_timeout(secs(10)).build().unwrap();
        let error = with_timeout(manager.lock(KEYS[0]).try_acquire()).await.unwrap_err();
        let expected = format!("{} may not belong", service.proxies[0].address());
        assert!(error.to_string().contains(&expected), "{count} rejected: {error}");
    }
}

#[tokio::test]
async fn certificate_with_address_needs_one_connection_to_each_shard() {
    let Some(service) = Service::start(2, &[OTHER_NAME_AND_IP, NAME_AND_IP]) else { return };
    let manager = manager(service.node());
    for key in KEYS {
        with_timeout(manager.lock(key).try_acquire()).await.unwrap().forget();
    }
    assert_eq!(service.proxies.iter().map(Proxy::accepted).collect::<Vec<_>>(), [1, 1]);
}

#[tokio::test]
async fn probe_of_rejected_certificate_takes_one_handshake() {
    let Some(service) = Service::start(1, &[NAME]) else { return };
    // After half of the node timeout, a slow handshake would be probed on another connection.
    let manager = service.builder().node_timeout(secs(600)).build().unwrap();
    with_timeout(manager.lock("k").try_acquire()).await.unwrap().forget();
    assert_eq!(service.proxies[0].accepted(), 3, "the discovery, the probe and the fallback");
}

#[tokio::test]
async fn probe_of_certificate_rejected_for_seed_name_takes_one_handshake() {
    let Some(service) = Service::start(1, &[OTHER_NAME, NAME]) else { return };
    let manager = service.builder().node_timeout(secs(600)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
    assert_eq!(service.proxies[0].accepted(), 4, "two discoveries, each with a probe");
}

/// redis-rs caches the store only with rustls.
#[cfg(not(feature = "tls-native-tls"))]
#[tokio::test]
async fn connect_with_fallback_reads_trust_store_once() {
    let Some(service) = Service::start(2, &[NAME, NAME]) else { return };
    let reads = service.store.count_reads();
    with_timeout(manager(service.node()).lock("k").try_acquire()).await.unwrap().forget();
    assert_eq!(reads.try_iter().count(), 1);
}

#[tokio::test]
async fn renewed_lock_survives_planned_failover_to_new_port() {
    assert_lock_survives_failover_to_new_port(|_| ()).await;
}

#[tokio::test]
async fn renewed_lock_survives_crash_and_failover_to_new_port() {
    assert_lock_survives_failover_to_new_port(Server::kill).await;
}

/// Promotes a server that was not announced when the manager connected, after applying `fault` to the old master.
async fn assert_lock_survives_failover_to_new_port(fault: fn(&Server)) {
    let Some(service) = Service::start(2, &[NAME, NAME, NAME]) else { return };
    let [master, _, successor] = &service.cluster.servers[..] else { unreachable!() };
    let manager = manager(service.node());
    let request = manager.lock(KEYS[0]).ttl(LONG_TTL).auto_renew_every(millis(100));
    let guard = with_timeout(request.acquire()).await.unwrap();

    successor.command(&["CLUSTER", "REPLICATE", &node_id(master)]);
    let has_key = async || successor.lock_keys() == [KEYS[0]];
    eventually("the lock is replicated", has_key).await;
    fault(master);
    successor.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]);

    eventually("a renewal reaches the new master", async || successor.script_calls() > 0).await;
    let deadline = guard.valid_until();
    eventually("the lock is renewed", async || guard.valid_until() > deadline).await;
    with_timeout(guard.release()).await.unwrap();
    assert_eq!(successor.get(KEYS[0]), None);
}

#[tokio::test]
async fn shard_with_another_name_is_reported_and_gets_no_login() {
    let Some(service) = Service::start(1, &[OTHER_NAME, NAME]) else { return };
    service.cluster.create_user(&["~*", "&*", "+@all"]);
    let shard = &service.cluster.servers[0];
    shard.reset_calls();
    let node = service.open(&format!("locks:secret@localhost:{}", service.seed_port()));
    let error = immediate_error(node).await;
    let address = service.proxies[0].address();
    let cause = if cfg!(feature = "tls-rustls") {
        "is for other.test and not for localhost"
    } else {
        "hostname mismatch"
    };
    assert!(error.contains(&format!("redirects clients to {address}: {address}: ")), "{error}");
    assert!(error.to_lowercase().contains(cause), "{error}");
    let calls = shard.all_calls();
    assert!(calls.keys().all(|command| command.starts_with("config")), "{calls:?}");
}

#[tokio::test]
async fn error_names_announced_address_if_seed_fails_during_fallback() {
    let Some(service) = Service::start(1, &[OTHER_NAME, NAME]) else { return };
    let seed = tls_proxy((Proxy::bind(), &service.cluster.servers[1]));
    seed.reject_connections(1, ALL);
    let manager = manager(service.open(&format!("localhost:{}", seed.address().port())));
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().to_string();
    let expected = format!("the cluster redirects clients to {}", service.proxies[0].address());
    assert!(error.contains(&expected) && seed.accepted() > 1, "{error}");
}

#[tokio::test]
async fn outage_does_not_move_shards_with_own_certificates_to_name() {
    let Some(service) = Service::start(2, &[OTHER_NAME_AND_IP, NAME_AND_IP]) else { return };
    // The outage ends before the probes, or just after them.
    for count in 1..=4 {
        service.proxies.iter().for_each(|proxy| proxy.reject_connections(0, count));
        let manager = manager(service.node());
        assert_acquires(&manager, KEYS[0]).await;
        manager.close().await;
    }
}

#[tokio::test]
async fn waiter_survives_outage_at_each_step_of_connecting() {
    let Some(service) = Service::start(1, &[NAME]) else { return };
    let connect = async || {
        let manager = manager(service.node());
        assert_acquires(&manager, "k").await;
        manager.close().await;
    };
    connect().await;
    let steps = service.proxies[0].accepted();
    for (skip, count) in (0..steps).flat_map(|skip| [(skip, 1), (skip, 2)]) {
        service.proxies[0].reject_connections(skip, count);
        connect().await;
    }
}

#[tokio::test]
async fn first_connect_reaches_healthy_shard_beside_dead_one() {
    let Some(service) = Service::start(2, &[NAME, NAME]) else { return };
    service.proxies[0].reject_connections(0, ALL);
    // The order of the announced servers is random.
    for _ in 0..20 {
        let guard = with_timeout(manager(service.node()).lock(KEYS[1]).try_acquire()).await;
        with_timeout(guard.unwrap().release()).await.unwrap();
    }
}

#[tokio::test]
async fn seed_and_shard_with_same_port_are_kept_apart() {
    let (service, listener) = loop {
        let Some(service) = Service::start(2, &[NAME, NAME]) else { return };
        // Another test may have this port on the first address.
        match TcpListener::bind(("127.0.0.1", service.proxies[0].address().port())) {
            Ok(listener) => break (service, listener),
            Err(error) => assert_eq!(error.kind(), ErrorKind::AddrInUse),
        }
    };
    let seed = tls_proxy((listener, &service.cluster.servers[1]));
    let node = service.open(&format!("localhost:{}", seed.address().port()));
    assert_acquires(&manager(node.clone()), KEYS[0]).await;
    service.proxies[0].reject_connections(0, ALL);
    assert_acquires(&manager(node), KEYS[1]).await;
}

#[tokio::test]
async fn shard_is_reached_if_its_address_is_also_a_seed() {
    let Some(service) = Service::start(2, &[NAME, NAME]) else { return };
    let seeds = format!("localhost:{},{}", service.seed_port(), service.proxies[0].address());
    assert_acquires(&manager(service.open(&seeds)), KEYS[0]).await;
}

#[tokio::test]
async fn waiter_reaches_healthy_shard_beside_hung_one() {
    let Some(service) = Service::start(2, &[NAME, NAME]) else { return };
    service.proxies[0].drop_requests();
    let manager = service.builder().node_timeout(secs(2)).build().unwrap();
    assert_acquires(&manager, KEYS[1]).await;
}

/// A TLS handshake with a plaintext port hangs, so a fallback would use up the time for connecting.
#[tokio::test]
async fn announced_plaintext_port_is_permanent_error() {
    let Some(service) = Service::start(1, &[NAME]) else { return };
    service.proxies[0].set_upstream(&service.cluster.servers[0]);
    let builder = service.builder().node_timeout(secs(2)).outage_patience(secs(3600));
    let error = with_timeout(builder.build().unwrap().lock("k").acquire()).await.unwrap_err();
    assert!(error.to_string().contains("does not speak TLS"), "{error}");
}

/// redis-rs reports only that the connection was closed.
#[cfg(feature = "cli")]
#[tokio::test]
async fn announced_server_in_protected_mode_is_permanent_error() {
    let Some(service) = Service::start(1, &[NAME_AND_IP]) else { return };
    service.cluster.create_user(&["~*", "&*", "+@all"]);
    // A real server accepts all loopback addresses in protected mode.
    let reply = crate::support::PROTECTED_MODE_REPLY.as_bytes();
    service.proxies[0].set_upstream_port(crate::tls_stub::start(&service.certificates[0], reply));
    for login in ["locks:secret@", ""] {
        let node = service.open(&format!("{login}localhost:{}", service.seed_port()));
        let error = immediate_error(node).await;
        assert!(error.contains("in protected mode") && !error.contains("SETINFO"), "{error}");
    }
}
