//! Runs the programs in `examples/`, in memory and on real servers, and checks their output.

use std::path::PathBuf;
use std::process::Stdio;

use tokio::process::Command;

use crate::support::{Fixture, Server, with_timeout};

/// Generates tests that run each example in memory, on one server and on three, and check for the expected output.
macro_rules! examples {
    ($($name:ident: $expected:expr;)+) => {$(
        mod $name {
            use crate::support::Fixture;

            #[tokio::test]
            async fn runs_in_memory() {
                super::assert_prints(stringify!($name), None, $expected).await;
            }

            #[tokio::test]
            async fn runs_on_one_server() {
                super::assert_prints(stringify!($name), Some(Fixture::with_servers(1)), $expected).await;
            }

            #[tokio::test]
            async fn runs_on_three_servers() {
                super::assert_prints(stringify!($name), Some(Fixture::with_servers(3)), $expected).await;
            }
        }
    )+};
}

examples! {
    quickstart: &["Alice", "Bob", "done: the second token is higher"];
    quorum: &["acquired, fencing token", "extended to 30s", "still held: false"];
    critical_section: &["returned 42", "page 1", "stopped: it expired before it was extended"];
    watchdog: &["renewed, valid for", "still held: false"];
    worker: &["works on page 2", "stops: its guard gave it up"];
    cancellation: &["is cancelled: it expired before it was extended", "3 of 3 workers have stopped"];
    leader: &["leads in term", "has a late write of term", ": 0 rows", "by replica 2"];
    partitions: &["c joins    a, b and c have [2, 2, 2]", "a hangs    a, b and c have [0, 3, 3]", "[0, 0, 6]"];
    pool: &["under reports#", "8 reports are done"];
    shared_lock: &["3 jobs hold the lock together", "migrates to schema 2", "job 4      works with schema 2"];
    blocking: &["step 3 is done, the lock is valid", "locks left unreleased: 0"];
    blocking_sql: &["has archived Some(2) rows", "has archived None"];
    fencing: &["refuses holder 1", "is stale", "report by holder 2", "cannot release: lock"];
    fencing_sql: &["writes its draft: 1 row", "wakes up and writes: 0 rows", "report by holder 2"];
    fencing_objects: &["refuses holder 1: 412", "is stale", "report by holder 2"];
    fencing_http: &["wakes up, PUT /report: 412", "without a token, PUT /report: 428"];
    spans: &["wait{key=", "}:acquire{key=", "lock acquired", "lock renewed", "}: spans: charging the card", "lock released"];
}

#[cfg(feature = "metrics")]
examples! {
    metrics: &["redlatch_acquire_seconds_count{outcome=\"acquired\"} 9", "redlatch_losses_total"];
}

#[tokio::test]
async fn deadpool_runs_on_one_server() {
    let servers = [Server::start()];
    let output = with_timeout(run("deadpool", &servers)).await;
    assert!(output.contains("read under fencing token"), "{output}");
    assert!(servers[0].lock_keys().is_empty());
}

/// Asserts that the example succeeds, prints every string in `expected`, uses the servers, and leaves no lock held.
async fn assert_prints(name: &str, fixture: Option<Fixture>, expected: &[&str]) {
    let servers = fixture.as_ref().map_or(&[][..], Fixture::servers);
    let output = with_timeout(run(name, servers)).await;
    for text in expected {
        assert!(output.contains(text), "{text:?} is not in {output}");
    }
    for server in servers {
        assert!(output.contains(&server.name()), "a server was not used: {output}");
    }
    // A majority has released the locks, but the process may exit before the release reaches the last server.
    let left: Vec<_> = servers.iter().filter(|server| !server.lock_keys().is_empty()).collect();
    assert!(left.len() <= servers.len() / 2, "{left:?}");
}

/// Runs the example and returns its stdout.
async fn run(name: &str, servers: &[Server]) -> String {
    let mut command = Command::new(binary(name));
    command.env_remove("REDLATCH_NODES").stdin(Stdio::null()).kill_on_drop(true);
    if !servers.is_empty() {
        let urls: Vec<_> = servers.iter().map(Server::url).collect();
        command.env("REDLATCH_NODES", urls.join(","));
    }
    let output = command.output().await.expect("the example can be started");
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{name} ended with {}: {out}{err}", output.status);
    out.into_owned()
}

/// Returns `target/PROFILE/examples/NAME`, where cargo puts the example.
fn binary(name: &str) -> PathBuf {
    // Cargo sets this variable even if it does not build the command. The test's own path would not work, because it depends on
    // cargo's version and on `build.build-dir`.
    let command = PathBuf::from(env!("CARGO_BIN_EXE_redlatch"));
    let file = format!("{name}{}", std::env::consts::EXE_SUFFIX);
    let path = command.with_file_name("examples").join(file);
    assert!(path.is_file(), "the example is not built: run `cargo build --examples` first");
    path
}
