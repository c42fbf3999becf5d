//! Default TTLs under a restart quarantine that is shorter than they are.

use crate::process::{bare_command, run};
use crate::support::{Proxy, Server, secs};

/// Starts a proxy that reports a long uptime, so that the server is not in quarantine.
fn long_running(server: &Server) -> Proxy {
    let proxy = Proxy::start(server);
    proxy.fake_info("run", 3_600);
    proxy
}

fn with_quarantine<'a>(url: &'a str, args: &[&'a str]) -> Vec<&'a str> {
    [&["--nodes", url, "--node-timeout", "10s", "--restart-quarantine"], args].concat()
}

#[tokio::test]
async fn run_caps_default_ttl_but_rejects_explicit_ttl() {
    let server = Server::start();
    let proxy = long_running(&server);
    let url = proxy.url();
    let args = with_quarantine(&url, &["29s", "run", "k", "--", "echo", "ran"]);
    run(bare_command(&args)).await.assert_code(0).assert_stdout("ran");
    let args = with_quarantine(&url, &["29s", "run", "--ttl", "30s", "k", "--", "true"]);
    run(bare_command(&args)).await.assert_code(64).assert_stderr("restart quarantine");
}

#[tokio::test]
async fn break_works_with_short_quarantine() {
    let server = Server::start();
    let proxy = long_running(&server);
    let url = proxy.url();
    assert!(server.foreign_lock("k", "another", secs(600)));
    let args = with_quarantine(&url, &["4900ms", "break", "--yes", "--foreign", "k"]);
    run(bare_command(&args)).await.assert_code(0);
    assert_eq!(server.get("k"), None);
}

#[tokio::test]
async fn min_hold_above_quarantine_is_rejected_with_its_name() {
    let server = Server::start();
    let url = server.url();
    let args = with_quarantine(&url, &["30s", "run", "-n", "--min-hold", "60s", "k", "true"]);
    run(bare_command(&args)).await.assert_code(64).assert_stderr("restart quarantine of 30s");
}

#[tokio::test]
async fn invalid_quarantine_is_rejected_with_its_name() {
    let server = Server::start();
    for (value, message) in [
        ("0", "the restart quarantine must be from 1 ms to 24 h"),
        ("48h", "the restart quarantine must be from 1 ms to 24 h"),
        ("1ms", "leaves nothing of the restart quarantine"),
    ] {
        let mut command = bare_command(&["--nodes", &server.url(), "run", "k", "true"]);
        command.env("REDLATCH_RESTART_QUARANTINE", value);
        run(command).await.assert_code(64).assert_stderr(message);
    }
}
