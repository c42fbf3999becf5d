//! Credentials that are not in the URL: `with_password`, `with_credentials` and preconfigured clients.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redlatch::deadpool_redis::{Config, redis};
use redlatch::{Credentials, LockManager, Node};

use crate::support::{
    Fixture, MAX_WAIT, Server, Trace, all_error_text, eventually, on_servers, secs, with_timeout,
};

on_servers!(with_password_overrides_url_credentials, node_from_client_uses_client_credentials);

async fn with_password_overrides_url_credentials(fixture: Fixture) {
    let nodes = fixture.servers().iter().map(|server| {
        let url = server.create_user("ann", "p@ss/word", &["~*", "&*", "+@all"]);
        assert!(url.contains("ann"));
        // `with_password` must override these credentials.
        let url = format!("redis://bob:wrong@{}", server.name());
        Node::open(url).unwrap().with_password("ann", "p@ss/word")
    });
    assert_locks_as("ann", &fixture, nodes).await;
}

async fn node_from_client_uses_client_credentials(fixture: Fixture) {
    let nodes = fixture.servers().iter().map(|server| {
        let url = server.create_user("ann", "right", &["~*", "&*", "+@all"]);
        let client = redis::Client::open(url).unwrap();
        let node = Node::from(client);
        assert_eq!(node.name(), server.name());
        node
    });
    assert_locks_as("ann", &fixture, nodes).await;
}

#[tokio::test]
async fn with_password_and_empty_user_authenticates_default_user() {
    let server = Server::start();
    server.command(&["CONFIG", "SET", "requirepass", "right"]);
    let node = Node::open(server.url()).unwrap().with_password("", "right");
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn default_user_password_is_accepted_by_server_without_password() {
    let server = Server::start();
    let url = format!("redis://default:soon@{}", server.name());
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

#[test]
fn credentials_on_pool_or_memory_node_are_config_error() {
    let pool = Config::from_url("redis://h").create_pool(None).unwrap();
    let with_password = |node: Node| node.with_password("ann", "hunter");
    let with_provider = |node: Node| node.with_credentials(fixed_provider("hunter"));
    let nodes = [Node::in_memory(), Node::from(pool)];
    for node in
        nodes.iter().cloned().flat_map(|node| [with_password(node.clone()), with_provider(node)])
    {
        let error = LockManager::single(node.clone()).build().unwrap_err();
        assert!(error.is_config() && error.to_string().contains(node.name()), "{error}");
        assert!(!format!("{error:?} {node:?}").contains("hunter"));
    }
}

#[tokio::test]
async fn credentials_provider_is_called_once_per_connection() {
    let server = Server::start();
    server.command(&["CONFIG", "SET", "requirepass", "one"]);
    let (password, calls) = (Arc::new(Mutex::new("one")), Arc::new(AtomicUsize::new(0)));
    let node = Node::open(server.url()).unwrap().with_credentials({
        let (password, calls) = (password.clone(), calls.clone());
        move || {
            calls.fetch_add(1, Ordering::SeqCst);
            let password = *password.lock().unwrap();
            async move { Ok::<_, io::Error>(Credentials::new("", password)) }
        }
    });
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    assert_eq!(calls.load(Ordering::SeqCst), 1, "one call, although redis-rs fetches twice");
    server.command(&["CONFIG", "SET", "requirepass", "two"]);
    *password.lock().unwrap() = "two";
    // An authenticated connection survives the password change.
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    assert_eq!(calls.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn connection_reauthenticates_before_credentials_expire() {
    let server = Server::start();
    server.create_user("ann", "right", &["~*", "&*", "+@all"]);
    let node = Node::open(server.url()).unwrap().with_credentials(|| async {
        Ok::<_, io::Error>(Credentials::new("ann", "right").valid_for(secs(1)))
    });
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let initial_calls = server.calls("auth");
    eventually("the client re-authenticates", async || server.calls("auth") >= initial_calls + 2)
        .await;
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn credentials_accept_maximum_validity() {
    let server = Server::start();
    server.create_user("ann", "right", &["~*", "&*", "+@all"]);
    let node = Node::open(server.url()).unwrap().with_credentials(|| async {
        Ok::<_, io::Error>(Credentials::new("ann", "right").valid_for(Duration::MAX))
    });
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

/// The error for an unknown command echoes its arguments, and those of `HELLO` include the password.
#[tokio::test]
async fn password_echoed_by_server_is_absent_from_errors_and_logs() {
    let trace = Trace::start();
    let server = Server::start_with(&["--rename-command", "HELLO", ""]);
    let url = server.create_user("ann", "hunter2", &["~*", "&*", "+@all"]);
    let resp3 = LockManager::single(format!("{url}?protocol=resp3"));
    let manager = resp3.node_timeout(secs(10)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    let text = all_error_text(&error) + &all_error_text(&error.node_errors()[0]);
    assert!(text.contains("HELLO") && !text.contains("hunter2"), "{text}");
    // The waiter's subscriber also sends `HELLO`.
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    let _guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let waiter = manager.lock("k").wait_timeout(secs(1));
    assert!(with_timeout(waiter.acquire()).await.unwrap_err().is_timeout());
    let text = trace.text();
    assert!(text.contains("no release notices") && !text.contains("hunter2"), "{text}");
}

#[tokio::test]
async fn failing_provider_is_unavailable_error_with_cause() {
    let server = Server::start();
    let down = || async { Err::<Credentials, _>(io::Error::other("the vault is sealed")) };
    let node = Node::open(server.url()).unwrap().with_credentials(down);
    let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    assert!(all_error_text(&error.node_errors()[0]).contains("the vault is sealed"), "{error:?}");
}

/// A provider's error must not be classified as a permanent server error, even if its message resembles one.
#[tokio::test]
async fn failing_provider_is_retried_regardless_of_message() {
    let (server, calls) = (Server::start(), Arc::new(AtomicUsize::new(0)));
    let node = Node::open(server.url()).unwrap().with_credentials({
        let calls = calls.clone();
        move || {
            let is_up = calls.fetch_add(1, Ordering::SeqCst) >= 2;
            let message = "Authentication required: no permissions to read the certificate";
            let credentials = || Credentials::new("ann", "right");
            std::future::ready(is_up.then(credentials).ok_or_else(|| io::Error::other(message)))
        }
    });
    server.create_user("ann", "right", &["~*", "&*", "+@all"]);
    let manager = LockManager::single(node).node_timeout(secs(10)).outage_patience(MAX_WAIT);
    with_timeout(manager.build().unwrap().lock("k").acquire())
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    assert!(calls.load(Ordering::SeqCst) > 2);
}

#[tokio::test]
async fn panicking_provider_is_unavailable_error_without_panic_text() {
    for panics_in_future in [false, true] {
        let server = Server::start();
        server.create_user("ann", "hunter2", &["~*", "&*", "+@all"]);
        let is_down = Arc::new(AtomicBool::new(true));
        let node = Node::open(server.url()).unwrap().with_credentials({
            let is_down = is_down.clone();
            move || {
                let is_down = is_down.load(Ordering::SeqCst);
                assert!(!is_down || panics_in_future, "hunter2");
                async move {
                    assert!(!is_down, "hunter2");
                    Ok::<_, io::Error>(Credentials::new("ann", "hunter2"))
                }
            }
        });
        let manager = LockManager::single(node).node_timeout(secs(10)).build().unwrap();
        let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
        let text = all_error_text(&error) + &all_error_text(&error.node_errors()[0]);
        assert!(error.is_unavailable() && text.contains("credentials provider failed"), "{text}");
        assert!(text.contains("it panicked") && !text.contains("hunter2"), "{text}");
        is_down.store(false, Ordering::SeqCst);
        manager.lock("k").wait_timeout(MAX_WAIT).await.unwrap().release().await.unwrap();
    }
}

/// Returns a provider that always yields `password`.
fn fixed_provider(
    password: &'static str,
) -> impl Fn() -> std::future::Ready<io::Result<Credentials>> {
    move || std::future::ready(Ok(Credentials::new("", password)))
}

async fn assert_locks_as(user: &str, fixture: &Fixture, nodes: impl Iterator<Item = Node>) {
    let manager = LockManager::quorum(nodes).node_timeout(secs(10)).build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    with_timeout(guard.release()).await.unwrap();
    with_timeout(with_timeout(waiter).await.unwrap().unwrap().release()).await.unwrap();
    for server in fixture.servers() {
        let clients: String = server.query(&["CLIENT", "LIST"]);
        assert!(clients.contains(&format!("user={user}")), "{clients}");
    }
}

#[tokio::test]
async fn user_without_password_is_reported_at_build_unless_node_has_provider() {
    let server = Server::start();
    let trace = Trace::start();
    let warnings = || trace.text().matches("username without a password").count();
    let node = Node::open(format!("redis://ann@{}", server.name())).unwrap();
    let provider = || async { Ok::<_, io::Error>(Credentials::new("ann", "secret")) };
    LockManager::single(node.clone().with_credentials(provider)).build().unwrap();
    assert_eq!(warnings(), 0);
    LockManager::single(node).build().unwrap();
    assert_eq!(warnings(), 1);
}
