//! Connect errors that redis-rs reports only as text, which may change in any of its releases.

use std::io;

use redlatch::deadpool_redis::redis::{Client, cmd};
use redlatch::deadpool_redis::{Config, Runtime};
use redlatch::{Credentials, LockManager, Node};

use crate::cluster_fixture::Cluster;
use crate::support::{Server, secs, with_timeout};

const PASSWORD: &str = "hunter2";

/// Asserts that an acquire fails with `expected`, although it would wait an hour for a transient outage.
async fn assert_permanent(node: impl Into<Node>, expected: &str) {
    let manager = LockManager::single(node.into()).node_timeout(secs(10));
    let manager = manager.outage_patience(secs(3600)).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains(expected), "{error}");
    assert!(!format!("{error} {error:?}").contains(PASSWORD), "{error:?}");
}

/// Two seeds, of which the first is down. redlatch probes only that one, so the cause must come from redis-rs.
fn seeds_with_first_down(second: &str) -> (String, Server) {
    let down = Server::killed();
    (format!("{},{second}", down.name()), down)
}

#[tokio::test]
async fn cluster_login_errors_are_permanent_while_first_seed_is_down() {
    let cluster = Cluster::with_masters(1);
    let server = &cluster.servers[0];
    let (seeds, _down) = seeds_with_first_down(&server.name());
    let node = |login: &str, rest: &str| {
        Node::open(format!("redis-cluster://{login}{seeds}{rest}")).unwrap()
    };
    server.create_user("ann", "right", &["~*", "&*", "+@all"]);
    server.create_user("bob", PASSWORD, &["~*", "-@all"]);
    let wrong_login = format!("ann:{PASSWORD}@");
    assert_permanent(node(&wrong_login, ""), "Password authentication failed").await;
    assert_permanent(node(&wrong_login, "?protocol=resp3"), "WRONGPASS").await;
    assert_permanent(node(&format!(":{PASSWORD}@"), ""), "Password authentication failed").await;
    assert_permanent(node(&format!("bob:{PASSWORD}@"), ""), "no permissions").await;
    server.command(&["CONFIG", "SET", "requirepass", "secret"]);
    assert_permanent(node("", ""), "Authentication required").await;
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn cluster_certificate_error_is_permanent_while_first_seed_is_down() {
    use crate::certificate::{Certificate, tls_address};

    let Some(certificate) = Certificate::for_servers() else { return };
    let cluster = Cluster::with_tls(1, &certificate);
    let (seeds, _down) = seeds_with_first_down(&tls_address(&cluster.servers[0]));
    assert_permanent(Node::open(format!("rediss-cluster://{seeds}")).unwrap(), "certificate").await;
}

#[tokio::test]
async fn pool_login_and_database_errors_are_permanent() {
    let server = Server::start();
    let pool = |url: String| Config::from_url(url).create_pool(Some(Runtime::Tokio1)).unwrap();
    let wrong_login = server.create_user("ann", "right", &["+@all"]).replace("right", PASSWORD);
    assert_permanent(pool(wrong_login), "Password authentication failed").await;
    assert_permanent(pool(server.url() + "/99"), "out of range").await;
    let no_select = server.create_user("bob", PASSWORD, &["~*", "+@all", "-select"]);
    assert_permanent(pool(no_select + "/3"), "no permissions").await;
    server.command(&["CONFIG", "SET", "requirepass", "secret"]);
    assert_permanent(pool(server.url() + "/3"), "Authentication required").await;
}

/// With a credentials provider, the connection goes through redis-rs.
#[tokio::test]
async fn unknown_auth_command_is_permanent_and_omits_echoed_password() {
    let server = Server::start_with(&["--rename-command", "AUTH", "LOGIN"]);
    // Without a password on the server, redlatch would report that instead of the server's reply.
    server.command(&["CONFIG", "SET", "requirepass", "secret"]);
    // Valkey 9 checks the login before the command's name.
    let client = Client::open(server.url()).unwrap();
    let mut anonymous = with_timeout(client.get_multiplexed_async_connection()).await.unwrap();
    let reply = with_timeout(cmd("AUTH").arg("secret").exec_async(&mut anonymous)).await;
    let is_noauth = reply.unwrap_err().code() == Some("NOAUTH");
    let expected = if is_noauth { "Authentication required" } else { "unknown command" };
    let provider = async || Ok::<_, io::Error>(Credentials::new("ann", PASSWORD));
    assert_permanent(Node::open(server.url()).unwrap().with_credentials(provider), expected).await;
}

#[tokio::test]
async fn sentinel_given_as_server_names_sentinel_scheme() {
    let master = Server::start();
    let sentinel = crate::sentinel_fixture::fixed_sentinel(&master, 0);
    for (path, command) in [("", "EVAL"), ("/1", "SELECT")] {
        let manager = LockManager::single(sentinel.url() + path).node_timeout(secs(10));
        let error = with_timeout(manager.build().unwrap().lock("k").acquire()).await.unwrap_err();
        let text = error.to_string().replace('`', "'");
        assert!(text.contains(&format!("unknown command '{command}")), "{text}");
        assert!(!text.contains("ResponseError") && !text.contains("args"), "{text}");
        let hint = "; if this is a Sentinel, use 'redis-sentinel://' or 'rediss-sentinel://' (TLS)";
        assert!(text.ends_with(&format!("'{hint}")), "{text}");
    }
}
