//! TLS with the system's library, which is used if `tls-native-tls` is the only TLS feature.

use redlatch::Node;

use crate::certificate::Certificate;
use crate::notices::assert_notice_hands_over;
use crate::support::{MAX_WAIT, Server, Trace, eventually, while_waiting, with_timeout};
use crate::trust_store_fixture::{TrustStore, assert_acquires, immediate_error, manager, url};

#[tokio::test]
async fn release_wakes_waiter_with_trusted_certificate() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let server = store.start_server();
    let node = Node::open(url(&server)).unwrap();
    assert_notice_hands_over(&manager(node.clone()), &manager(node), &[server]).await;
}

#[tokio::test]
async fn acquire_fails_immediately_with_untrusted_certificate() {
    let Some(certificate) = Certificate::for_servers() else { return };
    let server = Server::start_with(&certificate.args());
    let error = immediate_error(Node::open(url(&server)).unwrap()).await;
    assert!(error.contains("certificate verify failed"), "{error}");
}

#[tokio::test]
async fn acquire_waits_out_restart() {
    let Some(store) = TrustStore::in_child_process() else { return };
    let server = store.start_server();
    let manager = manager(Node::open(url(&server)).unwrap());
    assert_acquires(&manager, "before").await;
    let trace = Trace::start();
    server.kill();
    let mut waiter = Box::pin(manager.lock("k").wait_timeout(MAX_WAIT).acquire());
    let refused = eventually("a connect is refused", async || trace.text().contains("refused"));
    while_waiting(&mut waiter, refused).await;
    server.restart();
    let guard = with_timeout(waiter).await.unwrap();
    assert_eq!(server.get("k").as_deref(), Some(guard.owner_token().as_str()));
}
