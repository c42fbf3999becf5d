//! A TLS handshake that is cut off, as by a proxy without a backend at one of a host's addresses.

use redlatch::{LockGuard, LockManager, Node, internals::is_outage};
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use crate::certificate::{Certificate, tls_address};
use crate::support::{Server, all_error_text, secs, with_timeout};
use crate::trust_store_fixture::start_tls_server;

#[derive(Clone, Copy, Debug)]
enum Cut {
    Eof,
    Reset,
}

#[tokio::test]
async fn connect_succeeds_if_first_handshake_is_cut_off() {
    let Some(certificate) = Certificate::for_servers() else { return };
    let server = start_tls_server(&certificate);
    for cut in [Cut::Eof, Cut::Reset] {
        let url = format!("rediss://{}", start_proxy(&server, cut).await);
        let guard = try_acquire(&url, &certificate).await;
        let guard = guard.unwrap_or_else(|error| panic!("{cut:?}: {error}"));
        with_timeout(guard.release()).await.unwrap();
    }
}

#[tokio::test]
async fn error_reply_after_cut_off_handshake_is_reported() {
    let Some(certificate) = Certificate::for_servers() else { return };
    let server = start_tls_server(&certificate);
    server.create_user("ann", "right", &["~*", "+@all"]);
    for (password, suffix, expected) in [
        ("wrong", "", "authentication failed"),
        ("wrong", "?protocol=resp3", "WRONGPASS"),
        ("right", "/99", "DB index is out of range"),
    ] {
        let address = start_proxy(&server, Cut::Eof).await;
        let url = format!("rediss://ann:{password}@{address}{suffix}");
        let error = try_acquire(&url, &certificate).await.unwrap_err();
        assert!(all_error_text(&error).contains(expected) && !is_outage(&error), "{error}");
    }
}

#[tokio::test]
async fn cut_off_handshake_stays_transient_if_second_one_fails_too() {
    let Some(certificate) = Certificate::for_servers() else { return };
    let server = start_tls_server(&certificate);
    let url = format!("rediss://{}", start_proxy(&server, Cut::Eof).await);
    let error = try_acquire(&url, &Certificate::new()).await.unwrap_err();
    assert!(is_outage(&error), "{error}");
}

/// Starts a proxy that cuts off its first connection, and forwards the others to `server`. Returns its address.
async fn start_proxy(server: &Server, cut: Cut) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, upstream) = (listener.local_addr().unwrap(), tls_address(server));
    tokio::spawn(async move {
        let (mut first, _) = listener.accept().await.unwrap();
        first.peek(&mut [0]).await.unwrap();
        match cut {
            Cut::Eof => first.shutdown().await.unwrap(),
            // Closing a socket with unread data sends a RST.
            Cut::Reset => drop(first),
        }
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&upstream).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    address.to_string()
}

async fn try_acquire(url: &str, ca: &Certificate) -> redlatch::Result<LockGuard> {
    let node = Node::open(url).unwrap().with_ca(ca.read_pems()[0].clone());
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").try_acquire()).await
}
