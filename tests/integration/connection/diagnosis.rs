//! Servers and proxies whose behaviour is easy to misdiagnose.

use redlatch::{LockGuard, LockManager};

use crate::support::{Proxy, Server, secs, with_timeout};

#[tokio::test]
async fn proxy_that_disconnects_on_client_command_yields_client_info_hint() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.disconnect_on("CLIENT");
    let manager = LockManager::single(proxy.url()).node_timeout(secs(20)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("client_info=no"), "{error}");
}

#[tokio::test]
async fn proxy_without_server_yields_no_client_info_hint() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    server.kill();
    let manager = LockManager::single(proxy.url()).node_timeout(secs(20)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable() && !error.to_string().contains("client_info"), "{error}");
}

#[tokio::test]
async fn preflight_reports_unchecked_server_if_proxy_disconnects_on_info() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.disconnect_on("\r\nINFO\r\n");
    let manager = LockManager::single(proxy.url()).node_timeout(secs(20)).build().unwrap();
    let preflight = with_timeout(manager.preflight()).await;
    assert!(preflight.is_ok(), "{preflight}");
    let mut findings = preflight.findings().iter();
    let unchecked = findings.find(|finding| finding.check() == "server-unchecked").unwrap();
    assert!(unchecked.problem().contains("connection was closed"), "{preflight}");
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

/// This needs a network namespace, because a server accepts clients on loopback even in protected mode.
#[cfg(target_os = "linux")]
#[test]
fn server_in_protected_mode_is_named_and_ends_wait() {
    use redlatch::deadpool_redis::redis::cmd;

    use super::namespace::{SERVER_ADDRESS, in_namespace, runtime};

    in_namespace(|network| {
        network.query::<()>(cmd("CONFIG").arg(&["SET", "protected-mode", "yes"])).unwrap();
        for (login, options) in [("", ""), (":secret@", ""), ("ann:secret@", "/2?protocol=resp3")] {
            let url = format!("redis://{login}{SERVER_ADDRESS}{options}");
            let error = runtime().block_on(acquire_through_outages(&url)).unwrap_err();
            assert!(error.to_string().contains("in protected mode"), "{url}: {error}");
        }
    });
}

#[tokio::test]
async fn wrong_password_is_named_if_default_user_may_not_ping() {
    let server = server_with_restricted_default_user();
    let url = format!("redis://ann:wrong@{}", server.name());
    let error = acquire_through_outages(&url).await.unwrap_err();
    assert!(error.to_string().contains("WRONGPASS"), "{error}");
}

#[tokio::test]
async fn dropped_connect_is_retried_if_default_user_may_not_ping() {
    let server = server_with_restricted_default_user();
    let proxy = Proxy::start(&server);
    proxy.reject_connections(0, 1);
    acquire_through_outages(&format!("redis://ann:right@{}", proxy.address())).await.unwrap();
}

/// Starts a server that replies to an anonymous `PING` with `NOPERM`. The user `ann` has the password `right`.
fn server_with_restricted_default_user() -> Server {
    let server = Server::start();
    server.create_user("ann", "right", &["~*", "&*", "+@all"]);
    server.command(&["ACL", "SETUSER", "default", "on", "nopass", "-@all"]);
    server
}

/// Acquires a lock, and retries transient errors for longer than the test may take.
async fn acquire_through_outages(url: &str) -> redlatch::Result<()> {
    let builder = LockManager::single(url).node_timeout(secs(20)).outage_patience(secs(3600));
    with_timeout(builder.build().unwrap().lock("k").acquire()).await.map(LockGuard::forget)
}

#[cfg(feature = "tls-rustls")]
mod tls_port_that_answers_plaintext {
    use std::io::{Read, Write, copy};
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::sync::{Arc, OnceLock};
    use std::thread::spawn;

    use redlatch::{LockManager, Node};

    use crate::certificate::{Certificate, tls_address};
    use crate::support::{Proxy, Server, secs, with_timeout};

    /// The TLS ports of Redis Enterprise and Dragonfly reject plaintext, and ElastiCache can serve it.
    const REPLIES: [&str; 2] = ["-ERR unencrypted connection is prohibited\r\n", "+PONG\r\n"];

    /// What happens to TLS handshakes until the first probe has been answered.
    #[derive(Clone, Copy)]
    enum Fault {
        Stall,
        Disconnect,
    }

    #[tokio::test]
    async fn slow_handshake_does_not_end_wait() {
        assert_acquire_succeeds(Fault::Stall).await;
    }

    #[tokio::test]
    async fn outage_does_not_end_wait() {
        assert_acquire_succeeds(Fault::Disconnect).await;
    }

    #[tokio::test]
    async fn failed_handshake_is_reported_with_hint() {
        let Some(certificate) = Certificate::for_servers() else { return };
        let server = Server::start_with(&certificate.args());
        let node = start_front(&server, &certificate, Fault::Disconnect, REPLIES[0]);
        let manager = LockManager::single(node).node_timeout(secs(20)).build().unwrap();
        let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().to_string();
        assert!(
            error.contains("may not be a TLS port") && error.contains("unencrypted"),
            "{error}"
        );
    }

    async fn assert_acquire_succeeds(fault: Fault) {
        let Some(certificate) = Certificate::for_servers() else { return };
        let server = Server::start_with(&certificate.args());
        for reply in REPLIES {
            let node = start_front(&server, &certificate, fault, reply);
            let builder = LockManager::single(node).node_timeout(secs(2));
            let manager = builder.outage_patience(secs(3600)).build().unwrap();
            with_timeout(manager.lock(reply).acquire()).await.unwrap().forget();
        }
    }

    /// Starts a front for `server` that answers probes with `reply`. It runs until the process exits.
    fn start_front(
        server: &Server,
        certificate: &Certificate,
        fault: Fault,
        reply: &'static str,
    ) -> Node {
        let (listener, upstream): (TcpListener, _) = (Proxy::bind(), tls_address(server));
        let url = format!("rediss://{}", listener.local_addr().unwrap());
        let probed = Arc::new(OnceLock::new());
        spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let (upstream, probed) = (upstream.clone(), Arc::clone(&probed));
                spawn(move || serve(client, &upstream, fault, reply, &probed));
            }
        });
        let [cert, key] = certificate.read_pems();
        let node = Node::open(url).unwrap().with_ca(cert.clone());
        node.with_client_certificate(cert, key)
    }

    fn serve(
        mut client: TcpStream,
        upstream: &str,
        fault: Fault,
        reply: &str,
        probed: &OnceLock<()>,
    ) -> std::io::Result<()> {
        let mut buffer = [0; 4096];
        let length = client.read(&mut buffer)?;
        let head = &buffer[..length];
        // A real `ClientHello` has zero bytes in its lengths.
        if !head.contains(&0) {
            client.write_all(reply.as_bytes())?;
            // The client closes the connection once it has read the reply.
            let closed = client.read(&mut buffer).map(drop);
            probed.get_or_init(|| ());
            return closed;
        }
        match fault {
            Fault::Disconnect if probed.get().is_none() => return Ok(()),
            _ => probed.wait(),
        };
        let mut server = TcpStream::connect(upstream)?;
        server.write_all(head)?;
        let (mut from_server, mut to_client) = (server.try_clone()?, client.try_clone()?);
        spawn(move || copy(&mut from_server, &mut to_client));
        copy(&mut client, &mut server)?;
        server.shutdown(Shutdown::Both)
    }
}
