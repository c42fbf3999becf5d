//! Certificate files, as the CLI and `from_env` name them, are read again for each new connection.

use std::fs;

use redlatch::internals::{Certificates, config::NamedFile};
use redlatch::{LockManager, Node};

use crate::certificate::{Certificate, tls_address};
use crate::cluster_fixture::Cluster;
use crate::sentinel_fixture::MASTER_NAME;
use crate::support::{Server, eventually, secs, with_timeout};
use crate::tls::tls_sentinel;

/// A manager that trusts `ca`, and reads its client certificate from the files of `client`.
fn manager(url: &str, ca: &Certificate, client: &Certificate) -> LockManager {
    let file = |path: &String| Some(NamedFile::new("a setting", path.into()));
    let files = Certificates::read(file(&ca.cert), file(&client.cert), file(&client.key)).unwrap();
    let node = files.of(Node::open(url).unwrap()).unwrap();
    LockManager::single(node).node_timeout(secs(5)).build().unwrap()
}

fn overwrite(files: &Certificate, with: &Certificate) {
    fs::copy(&with.cert, &files.cert).unwrap();
    fs::copy(&with.key, &files.key).unwrap();
}

/// Makes `server` accept only `client`, and closes its connections.
fn accept_only(server: &Server, client: &Certificate) {
    server.command(&["CONFIG", "SET", "tls-ca-cert-file", &client.cert]);
    disconnect(server);
}

fn disconnect(server: &Server) {
    server.command(&["CLIENT", "KILL", "TYPE", "normal"]);
}

/// Waits until an acquire succeeds. No error on the way may be permanent.
async fn assert_acquires(manager: &LockManager, key: &str) {
    let request = manager.lock(key).ttl(secs(10)).wait_timeout(secs(25));
    drop(with_timeout(request.acquire()).await.unwrap());
}

async fn assert_uses_renewed_files(url: &str, server: &Server, first: &Certificate) {
    let (files, second) = (Certificate::new(), Certificate::new());
    overwrite(&files, first);
    let manager = manager(url, first, &files);
    assert_acquires(&manager, "before").await;
    overwrite(&files, &second);
    accept_only(server, &second);
    assert_acquires(&manager, "after").await;

    server.foreign_lock("foreign", "other", secs(600));
    let _waiter = tokio::spawn(manager.lock("foreign").acquire());
    let has_subscriber = async || !server.query::<Vec<String>>(&["PUBSUB", "CHANNELS"]).is_empty();
    eventually("the waiter subscribes", has_subscriber).await;
}

#[tokio::test]
async fn server_connection_uses_renewed_files() {
    let Some(first) = Certificate::for_servers() else { return };
    let server = Server::start_with(&first.args());
    assert_uses_renewed_files(&format!("rediss://{}", tls_address(&server)), &server, &first).await;
}

#[tokio::test]
async fn cluster_connection_uses_renewed_files() {
    let Some(first) = Certificate::for_servers() else { return };
    let cluster = Cluster::with_tls(1, &first);
    let server = &cluster.servers[0];
    let url = format!("rediss-cluster://{}", tls_address(server));
    assert_uses_renewed_files(&url, server, &first).await;
}

/// The connection to the master stays open, so only the poller has to read the files.
#[tokio::test]
async fn sentinel_poller_uses_renewed_files() {
    let Some(first) = Certificate::for_servers() else { return };
    let (files, second) = (Certificate::new(), Certificate::new());
    let master = Server::start_with(&first.args());
    // The Sentinel reads `files` too, and after its restart accepts only the second certificate.
    overwrite(&files, &first);
    let sentinel = tls_sentinel(&master, &files);
    let url = format!("rediss-sentinel://{}/{MASTER_NAME}", tls_address(&sentinel));
    let manager = manager(&url, &files, &files);
    assert_acquires(&manager, "k").await;
    overwrite(&files, &second);
    sentinel.restart();
    let is_polled = async || sentinel.query::<String>(&["CLIENT", "LIST"]).contains("cmd=sentinel");
    eventually("the manager polls the Sentinel", is_polled).await;
}

#[tokio::test]
async fn unusable_files_fall_back_to_last_certificate_and_fail_transiently() {
    let Some(first) = Certificate::for_servers() else { return };
    let (files, second) = (Certificate::new(), Certificate::new());
    overwrite(&files, &first);
    let server = Server::start_with(&first.args());
    let manager = manager(&format!("rediss://{}", tls_address(&server)), &first, &files);

    fs::copy(&second.cert, &files.cert).unwrap();
    assert_acquires(&manager, "key of another certificate").await;
    fs::write(&files.cert, &second.read_pems()[0][..100]).unwrap();
    disconnect(&server);
    assert_acquires(&manager, "half written").await;
    fs::remove_file(&files.cert).unwrap();
    disconnect(&server);
    assert_acquires(&manager, "missing").await;

    accept_only(&server, &second);
    let waiter = tokio::spawn(manager.lock("waiter").wait_timeout(secs(25)).acquire());
    eventually("the error names the files", async || {
        let error = manager.lock("k").try_acquire().await.unwrap_err();
        error.to_string().contains("the certificate files cannot be reloaded")
    })
    .await;
    overwrite(&files, &second);
    drop(with_timeout(waiter).await.unwrap().unwrap());
}
