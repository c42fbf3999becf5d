//! Mutual TLS with Cluster and Sentinel.

use redlatch::{LockManager, Node};

use crate::certificate::{Certificate, tls_address};
use crate::cluster_fixture::{ANNOUNCE_SECOND_IP, Cluster, SECOND_IP, skip_without_second_ip};
use crate::notices::assert_notice_hands_over;
use crate::sentinel_fixture::MASTER_NAME;
use crate::support::{Server, secs, with_timeout};
use crate::trust_store_fixture::immediate_error;

#[tokio::test]
async fn cluster_locks_work_over_tls() {
    let Some(certificate) = Certificate::for_servers() else { return };
    let cluster = Cluster::with_tls(3, &certificate);
    let names: Vec<String> = cluster.servers.iter().map(tls_address).collect();
    let node = open(&format!("rediss-cluster://{}", names.join(",")), &certificate);
    for key in cluster.keys() {
        let guard = with_timeout(manager(&node).lock(&key).acquire()).await.unwrap();
        assert_eq!(cluster.get(&key).as_deref(), Some(guard.owner_token().as_str()));
        with_timeout(guard.release()).await.unwrap();
    }
    assert_notice_hands_over(&manager(&node), &manager(&node), &cluster.servers).await;
    // Without the CA and a client certificate, neither side trusts the other.
    let untrusted = Node::open(format!("rediss-cluster://{}", names[0])).unwrap();
    let error = with_timeout(manager(&untrusted).lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

#[tokio::test]
async fn sentinel_locks_work_over_tls() {
    let Some(certificate) = Certificate::for_servers() else { return };
    let master = Server::start_with(&certificate.args());
    let sentinel = tls_sentinel(&master, &certificate);
    let url = format!("rediss-sentinel://{}/{MASTER_NAME}", tls_address(&sentinel));
    let node = open(&url, &certificate);
    assert_notice_hands_over(&manager(&node), &manager(&node), &[master]).await;
}

#[test]
fn invalid_pem_is_rejected_without_leaking_key() {
    let certificate = Certificate::new();
    let [cert, key] = certificate.read_pems();
    // A key from an environment variable may have lost its line breaks.
    let on_one_line = key.replace('\n', " ");
    let secret = on_one_line.split(' ').nth(5).unwrap();
    let as_bytes = format!("{:?}", secret.as_bytes());
    let as_bytes = as_bytes.trim_matches(['[', ']']);
    for url in ["rediss://h", "rediss-cluster://h", "rediss-sentinel://h/locks"] {
        let node = Node::open(url).unwrap();
        for node in [
            node.clone().with_client_certificate(cert.clone(), on_one_line.clone()),
            node.clone().with_client_certificate(on_one_line.clone(), key.clone()),
            node.clone().with_ca(on_one_line.clone()),
            node.with_ca("/etc/ssl/ca.pem"),
        ] {
            let error = LockManager::single(node).build().unwrap_err();
            assert!(error.is_config() && error.to_string().contains("PEM"), "{error}");
            let message = format!("{error} {error:?}");
            assert!(!message.contains(secret) && !message.contains(as_bytes), "{message}");
        }
    }
}

#[test]
fn encrypted_key_has_specific_error() {
    let certificate = Certificate::new();
    let [cert, _] = certificate.read_pems();
    let key = std::process::Command::new("openssl")
        .args(["pkey", "-aes128", "-passout", "pass:x", "-in", &certificate.key])
        .output()
        .expect("`openssl` is installed");
    let node = Node::open("rediss://h").unwrap().with_client_certificate(cert, key.stdout);
    let error = LockManager::single(node).build().unwrap_err();
    assert!(error.to_string().contains("the key is encrypted"), "{error}");
}

#[test]
fn sentinels_with_custom_ca_can_have_different_credentials() {
    let certificate = Certificate::new();
    let urls = ["rediss://watch:one@a", "rediss://watch:two@b"];
    let node =
        Node::sentinel(urls, MASTER_NAME).unwrap().with_ca(certificate.read_pems()[0].clone());
    LockManager::single(node).build().unwrap();
}

/// Cluster and Sentinel announce IP addresses, unless they are configured to announce host names.
#[tokio::test]
async fn error_names_announced_address_missing_from_certificate() {
    if Certificate::for_servers().is_none() || skip_without_second_ip() {
        return;
    }
    let localhost_cert = Certificate::with_extensions(&[
        "subjectAltName=DNS:localhost",
        "basicConstraints=CA:FALSE",
    ]);
    let reason = |ip| format!("the server's certificate is for localhost and not for {ip}");
    let by_name = |server: &Server| tls_address(server).replace("127.0.0.1", "localhost");

    // With a single address, the certificates would be verified for the name in the URL.
    let args = [&localhost_cert.args()[..], &["--tls-cluster", "yes"]].concat();
    let cluster = Cluster::with_args(2, &[args.clone(), [&args[..], &ANNOUNCE_SECOND_IP].concat()]);
    let url = format!("rediss-cluster://{}", by_name(&cluster.servers[0]));
    let error = immediate_error(open(&url, &localhost_cert)).await;
    let first = tls_address(&cluster.servers[0]);
    let second = tls_address(&cluster.servers[1]).replace("127.0.0.1", SECOND_IP);
    let redirects = |a, b| error.contains(&format!("the cluster redirects clients to {a}, {b}: "));
    assert!(redirects(&first, &second) || redirects(&second, &first), "{error}");
    let blames = |address, ip| error.contains(&format!("{address}: {}", reason(ip)));
    assert!(blames(&first, "127.0.0.1") || blames(&second, SECOND_IP), "{error}");

    let master = Server::start_with(&localhost_cert.args());
    let sentinel = tls_sentinel(&master, &localhost_cert);
    let url = format!("rediss-sentinel://{}/{MASTER_NAME}", by_name(&sentinel));
    let error = immediate_error(open(&url, &localhost_cert)).await;
    let expected = format!("master {}: {}", tls_address(&master), reason("127.0.0.1"));
    assert!(error.contains(&expected), "{error}");
}

pub(crate) fn tls_sentinel(master: &Server, certificate: &Certificate) -> Server {
    let address = tls_address(master).replace(':', " ");
    let args = certificate.args().join(" ").replace(" --", "\n");
    Server::start_sentinel(&format!(
        "{}\ntls-replication yes\nsentinel monitor {MASTER_NAME} {address} 1\n",
        args.trim_start_matches('-')
    ))
}

fn open(url: &str, certificate: &Certificate) -> Node {
    let [cert, key] = certificate.read_pems();
    Node::open(url).unwrap().with_ca(cert.clone()).with_client_certificate(cert, key)
}

fn manager(node: &Node) -> LockManager {
    LockManager::single(node.clone()).node_timeout(secs(10)).build().unwrap()
}
