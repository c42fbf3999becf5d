//! Nodes that return errors or cannot be reached. The error must name each failed node and its cause, and the node's
//! data must stay unchanged.

use std::io::Write;
use std::net::TcpListener;
use std::thread::spawn;
use std::{assert_matches, collections::BTreeMap};

use redlatch::{Error, LockManager, LockManagerBuilder, Retry};

use crate::support::{
    LONG_TTL, PROTECTED_MODE_REPLY, Proxy, Server, error_messages, millis, secs, with_timeout,
};

/// Generates the same set of tests for each fault, with the fault on some or all of the nodes.
macro_rules! each_fault {
    ($($fault:ident),+ $(,)?) => {$(
        mod $fault {
            #[tokio::test]
            async fn on_one_node_fails_acquire_after_outage_patience() {
                super::assert_acquire_gives_up(super::$fault(1)).await;
            }

            #[tokio::test]
            async fn on_three_nodes_fails_acquire_after_outage_patience() {
                super::assert_acquire_gives_up(super::$fault(3)).await;
            }

            #[tokio::test]
            async fn on_one_node_fails_try_acquire_immediately() {
                super::assert_try_acquire_fails(super::$fault(1)).await;
            }

            #[tokio::test]
            async fn on_three_nodes_fails_try_acquire_immediately() {
                super::assert_try_acquire_fails(super::$fault(3)).await;
            }

            #[tokio::test]
            async fn on_one_node_of_three_is_tolerated() {
                super::assert_majority_works(super::$fault(1)).await;
            }

            #[tokio::test]
            async fn on_two_nodes_of_three_is_outage() {
                super::assert_minority_is_outage(super::$fault(2)).await;
            }
        }
    )+};
}

/// Generates a test for each permanent fault: `acquire` must fail on its first attempt whatever `outage_patience` is,
/// because retrying cannot help.
macro_rules! each_permanent_fault {
    ($($(#[$attribute:meta])? $fault:ident),+ $(,)?) => {
        mod permanent_error_is_not_retried {$(
            $(#[$attribute])?
            #[tokio::test]
            async fn $fault() {
                super::assert_not_retried(super::$fault(1)).await;
                super::assert_not_retried(super::$fault(3)).await;
            }
        )+}
    };
}

each_fault!(
    connection_refused,
    unknown_host,
    wrong_password,
    wrong_password_over_resp3,
    missing_password,
    password_where_none_is_set,
    user_without_script_permission,
    user_without_key_permission,
    read_only_user,
    read_only_replica,
    server_out_of_memory,
    failed_rdb_save,
    failed_rdb_save_during_auth,
    server_loading_dataset,
    server_busy_with_script,
    cluster_down,
    max_clients_reached,
    max_clients_reached_during_auth,
    database_out_of_range,
    key_of_wrong_type,
    counter_of_wrong_type,
    non_numeric_counter,
    counter_out_of_range,
    protected_mode,
    port_closes_connection,
    http_server_on_port,
);

each_permanent_fault!(
    wrong_password,
    wrong_password_over_resp3,
    missing_password,
    missing_password_with_database,
    password_where_none_is_set,
    user_without_script_permission,
    user_without_key_permission,
    read_only_user,
    database_out_of_range,
    nonzero_database_on_cluster,
    scripting_disabled,
    protected_mode,
    #[cfg(any(feature = "tls-rustls", feature = "tls-native-tls"))]
    tls_to_plaintext_port,
    plaintext_to_tls_port,
    key_of_wrong_type,
    counter_of_wrong_type,
);

async fn assert_not_retried(faulty: Faulty) {
    let manager = faulty.builder(&[]).outage_patience(secs(3600)).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    faulty.assert_reported(&error, 0);
}

async fn assert_acquire_gives_up(faulty: Faulty) {
    let before = faulty.contents();
    let manager = faulty.builder(&[]).outage_patience(millis(50)).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    faulty.assert_reported(&error, 0);
    assert_eq!(faulty.contents(), before);
}

#[tokio::test]
async fn exhausted_retries_report_nodes_that_reply_with_errors_as_unavailable() {
    for (count, cause) in [(1, "(the node is unavailable)"), (3, " of 3 nodes unavailable)")] {
        for faulty in [server_out_of_memory(count), read_only_replica(count)] {
            let retry = Retry::jittered(millis(1), millis(1)).max_retries(1);
            let manager =
                faulty.builder(&[]).outage_patience(LONG_TTL).retry(retry).build().unwrap();
            let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
            assert!(error.to_string().ends_with(cause), "{error}");
        }
    }
}

async fn assert_try_acquire_fails(faulty: Faulty) {
    let before = faulty.contents();
    let manager = faulty.builder(&[]).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    faulty.assert_reported(&error, 0);
    assert_eq!(faulty.contents(), before);
}

async fn assert_majority_works(faulty: Faulty) {
    let (before, healthy) = (faulty.contents(), Server::start_many(2));
    let manager = || faulty.builder(&healthy).build().unwrap();
    let guard = with_timeout(manager().lock("k").ttl(secs(60)).acquire()).await.unwrap();
    with_timeout(guard.extend(secs(600))).await.unwrap();
    let error = with_timeout(manager().lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::AlreadyHeld { .. });
    let status = with_timeout(manager().inspect("k")).await.unwrap();
    assert_eq!(status.owner_token(), Some(guard.owner_token()));
    with_timeout(guard.release()).await.unwrap();
    assert!(healthy.iter().all(|server| server.lock_keys().is_empty()));
    assert_eq!(faulty.contents(), before);
}

async fn assert_minority_is_outage(faulty: Faulty) {
    let (before, healthy) = (faulty.contents(), Server::start_many(1));
    let manager = faulty.builder(&healthy).build().unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    faulty.assert_reported(&error, 1);
    assert_eq!(with_timeout(manager.close()).await, 0);
    assert!(healthy[0].lock_keys().is_empty(), "the healthy node's key is released");
    assert_eq!(faulty.contents(), before);
}

/// A group of nodes that all fail in the same way.
struct Faulty {
    servers: Vec<Server>,
    /// Proxies that reply in place of the servers.
    #[expect(dead_code, reason = "kept alive so that they keep replying")]
    proxies: Vec<Proxy>,
    urls: Vec<String>,
    /// Text that the causes of each node error must contain, ignoring case.
    expected_cause: &'static str,
}

impl Faulty {
    /// Starts `n` servers and calls `inject_fault` on each, which returns the URL to connect to.
    fn servers(
        n: usize,
        expected_cause: &'static str,
        inject_fault: impl Fn(&Server) -> String,
    ) -> Self {
        let servers = Server::start_many(n);
        let urls = servers.iter().map(inject_fault).collect();
        Self { servers, proxies: Vec::new(), urls, expected_cause }
    }

    /// Starts `n` servers with `args`, and appends `path` to their URLs.
    fn with_args(n: usize, expected_cause: &'static str, args: &[&str], path: &str) -> Self {
        let servers: Vec<_> = (0..n).map(|_| Server::start_with(args)).collect();
        let urls = servers.iter().map(|server| server.url() + path).collect();
        Self { servers, proxies: Vec::new(), urls, expected_cause }
    }

    /// Starts `n` servers and runs `command` on each to cause the fault.
    fn with_command(n: usize, expected_cause: &'static str, command: &[&str]) -> Self {
        Self::servers(n, expected_cause, |server| {
            server.command(command);
            server.url()
        })
    }

    /// Starts `n` servers behind proxies that reply to every script with `error`.
    fn rejecting_scripts(n: usize, expected_cause: &'static str, error: &'static str) -> Self {
        let servers = Server::start_many(n);
        let proxies: Vec<_> = servers.iter().map(Proxy::start).collect();
        proxies.iter().for_each(|proxy| proxy.reject_scripts(error));
        let urls = proxies.iter().map(Proxy::url).collect();
        Self { servers, proxies, urls, expected_cause }
    }

    /// Starts `n` servers and connects as a user with only these ACL rules.
    fn with_acl(n: usize, expected_cause: &'static str, rules: &[&str]) -> Self {
        Self::servers(n, expected_cause, |server| server.create_user("limited", "secret", rules))
    }

    /// Uses `n` addresses at which no Redis server is listening.
    fn addresses(n: u16, expected_cause: &'static str, address: impl Fn(u16) -> String) -> Self {
        let urls = (1..=n).map(|index| format!("redis://{}", address(index))).collect();
        Self { servers: Vec::new(), proxies: Vec::new(), urls, expected_cause }
    }

    /// Returns a builder over the faulty nodes and the `healthy` ones.
    fn builder(&self, healthy: &[Server]) -> LockManagerBuilder {
        let urls = self.urls.iter().cloned().chain(healthy.iter().map(Server::url));
        LockManager::quorum(urls).node_timeout(secs(10)).release_timeout(secs(10)).ttl(LONG_TTL)
    }

    fn contents(&self) -> Vec<BTreeMap<String, Vec<u8>>> {
        self.servers.iter().map(Server::dump_all).collect()
    }

    /// Asserts that `error` is `Unavailable` and names these nodes with the expected cause. `others` is the number of
    /// healthy nodes, and so the most that can have been reached.
    fn assert_reported(&self, error: &Error, others: usize) {
        let Error::Unavailable { key, needed, reached, nodes, .. } = error else {
            panic!("{error:?}");
        };
        let all = self.urls.len() + others;
        assert_eq!((key.as_str(), *needed), ("k", all / 2 + 1));
        assert!(*reached <= others, "{error:?}");
        assert!(error.is_unavailable() && error.key() == Some("k"));
        let wrong = [error.is_contended(), error.is_not_held(), error.is_lost()];
        assert!(!wrong.contains(&true) && !error.is_timeout() && !error.is_config());
        assert!(
            nodes.len() > self.urls.len() - all.div_ceil(2),
            "too few nodes are named: {nodes:?}"
        );
        for node in nodes {
            let host = node.node().trim_end_matches(":6379");
            assert!(self.urls.iter().any(|url| url.contains(host)), "{node:?}");
            assert!(node.to_string().contains(host), "{node}");
            let causes = error_messages(node).split_off(1);
            let mut pairs = causes.windows(2);
            assert!(pairs.all(|pair| !pair[0].contains(&*pair[1])), "repeated cause: {causes:?}");
            let causes = causes.join(": ");
            let has_cause = causes.to_lowercase().contains(&self.expected_cause.to_lowercase());
            assert!(!causes.is_empty() && has_cause, "{causes}");
            assert!(error.to_string().contains(host), "{error}");
        }
    }
}

fn connection_refused(n: u16) -> Faulty {
    Faulty::addresses(n, "refused", |index| format!("127.0.0.1:{index}"))
}

fn unknown_host(n: u16) -> Faulty {
    // The error message depends on the resolver.
    Faulty::addresses(n, "", |index| format!("nowhere-{index}.invalid"))
}

fn wrong_password(n: usize) -> Faulty {
    // Over RESP2, the client replaces the server's error with a message of its own.
    Faulty::servers(n, "authentication failed", |server| {
        server.create_user("ann", "right", &["~*", "+@all"]).replace("right", "wrong")
    })
}

fn wrong_password_over_resp3(n: usize) -> Faulty {
    Faulty::servers(n, "WRONGPASS", |server| {
        let url = server.create_user("ann", "right", &["~*", "+@all"]);
        format!("{}?protocol=resp3", url.replace("right", "wrong"))
    })
}

fn missing_password(n: usize) -> Faulty {
    Faulty::with_command(n, "NOAUTH", &["CONFIG", "SET", "requirepass", "secret"])
}

fn missing_password_with_database(n: usize) -> Faulty {
    Faulty::servers(n, "Authentication required", |server| {
        server.command(&["CONFIG", "SET", "requirepass", "secret"]);
        server.url() + "/3"
    })
}

fn password_where_none_is_set(n: usize) -> Faulty {
    Faulty::servers(n, "the default user of this server has none", |server| {
        server.url().replace("redis://", "redis://:hunter2@")
    })
}

fn user_without_script_permission(n: usize) -> Faulty {
    Faulty::with_acl(n, "no permissions", &["~*", "&*", "+ping", "+get", "+set"])
}

fn user_without_key_permission(n: usize) -> Faulty {
    Faulty::with_acl(n, "no permissions", &["~other:*", "+@all"])
}

fn read_only_user(n: usize) -> Faulty {
    let rules = ["~*", "&*", "+@read", "+eval", "+evalsha", "+ping"];
    // The message is "can't run this command", or since Redis 7.2 "has no permissions to run the 'set' command".
    Faulty::with_acl(n, "run th", &rules)
}

fn read_only_replica(n: usize) -> Faulty {
    Faulty::with_command(n, "write against a read only", &["REPLICAOF", "127.0.0.1", "1"])
}

fn server_out_of_memory(n: usize) -> Faulty {
    Faulty::with_command(n, "OOM", &["CONFIG", "SET", "maxmemory", "1"])
}

fn failed_rdb_save(n: usize) -> Faulty {
    let servers: Vec<_> = (0..n).map(|_| Server::start_with_failed_save()).collect();
    let urls = servers.iter().map(Server::url).collect();
    Faulty {
        servers,
        proxies: Vec::new(),
        urls,
        expected_cause: "configured to save RDB snapshots",
    }
}

/// The server rejects the password, and replies to the probe with a `MISCONF` error of several hundred bytes.
fn failed_rdb_save_during_auth(n: usize) -> Faulty {
    // These are the last words of the reply.
    Faulty::servers(n, "details about the RDB error", |server| {
        server.force_save_failure();
        server.url().replace("redis://", "redis://:hunter2@")
    })
}

fn server_loading_dataset(n: usize) -> Faulty {
    let error = "LOADING Redis is loading the dataset in memory";
    Faulty::rejecting_scripts(n, "loading the dataset", error)
}

fn server_busy_with_script(n: usize) -> Faulty {
    let error =
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";
    Faulty::rejecting_scripts(n, "busy running a script", error)
}

fn cluster_down(n: usize) -> Faulty {
    Faulty::rejecting_scripts(n, "cluster is down", "CLUSTERDOWN The cluster is down")
}

fn max_clients_reached(n: usize) -> Faulty {
    Faulty::with_command(n, "max number of clients reached", &["CONFIG", "SET", "maxclients", "1"])
}

fn max_clients_reached_during_auth(n: usize) -> Faulty {
    Faulty::servers(n, "max number of clients reached", |server| {
        let url = server.create_user("ann", "right", &["~*", "&*", "+@all"]);
        server.command(&["CONFIG", "SET", "maxclients", "1"]);
        format!("{url}?client_info=no")
    })
}

fn database_out_of_range(n: usize) -> Faulty {
    Faulty::servers(n, "out of range", |server| format!("{}/99", server.url()))
}

fn nonzero_database_on_cluster(n: usize) -> Faulty {
    // Since Valkey 9 a cluster can have several databases, but the default is still one.
    Faulty::with_args(n, "refused to switch database", &["--cluster-enabled", "yes"], "/3")
}

fn scripting_disabled(n: usize) -> Faulty {
    let renamed = ["--rename-command", "EVAL", "", "--rename-command", "EVALSHA", ""];
    Faulty::with_args(n, "unknown command", &renamed, "")
}

fn protected_mode(n: u16) -> Faulty {
    Faulty::addresses(n, "in protected mode", |_| listener(PROTECTED_MODE_REPLY.as_bytes()))
}

#[cfg(any(feature = "tls-rustls", feature = "tls-native-tls"))]
fn tls_to_plaintext_port(n: usize) -> Faulty {
    Faulty::servers(n, "does not speak TLS", |server| server.url().replace("redis:", "rediss:"))
}

/// Simulates a TLS server, which replies with an alert to anything but a TLS handshake.
fn plaintext_to_tls_port(n: u16) -> Faulty {
    Faulty::addresses(n, "speaks TLS on this port", |_| listener(&[0x15, 3, 3, 0, 2, 2, 70]))
}

fn key_of_wrong_type(n: usize) -> Faulty {
    Faulty::with_command(n, "WRONGTYPE", &["RPUSH", "k", "a list"])
}

fn counter_of_wrong_type(n: usize) -> Faulty {
    Faulty::with_command(n, "WRONGTYPE", &["RPUSH", "{k}:fence", "a list"])
}

fn non_numeric_counter(n: usize) -> Faulty {
    Faulty::with_command(n, "fencing counter", &["SET", "{k}:fence", "many"])
}

fn counter_out_of_range(n: usize) -> Faulty {
    Faulty::with_command(n, "fencing counter", &["SET", "{k}:fence", "9999999999999999999"])
}

fn port_closes_connection(n: u16) -> Faulty {
    Faulty::addresses(n, "", |_| listener(b""))
}

fn http_server_on_port(n: u16) -> Faulty {
    let expected_cause = "not a Redis server: it answered \"HTTP/1.1 400 Bad Request\"";
    Faulty::addresses(n, expected_cause, |_| {
        listener(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")
    })
}

/// Starts a listener that sends `greeting` to every client and disconnects, and returns its address. It runs until the
/// process exits.
fn listener(greeting: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port is found");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            drop(client.write_all(greeting));
        }
    });
    address
}
