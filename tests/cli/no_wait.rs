//! Requests that do not wait for a holder, during an outage.

use redlatch::LockManager;
use rustix::{process::Signal, system::uname};

use crate::process::{Running, redlatch, redlatch_with_timeout, run_on};
use crate::support::{Proxy, Server, eventually, secs};

const NO_WAIT: [&[&str]; 4] = [&["-n"], &["-n", "-s"], &["-n", "--permits=2"], &["--once=1h"]];
const PATIENT_RUN: [&str; 3] = ["-v", "run", "--outage-patience=10m"];

/// Starts a run on a dead server, and waits until its first attempt has failed.
async fn start_in_outage(servers: &[Server], options: &[&str]) -> Running {
    servers[0].kill();
    let args = [&PATIENT_RUN, options, &["k", "echo", "ran"]].concat();
    let mut running = Running::start(&mut redlatch(servers, &args));
    running.wait_for_stderr("node unreachable").await;
    running
}

#[tokio::test]
async fn no_wait_runs_command_after_outage() {
    for options in NO_WAIT {
        let servers = [Server::start()];
        let running = start_in_outage(&servers, options).await;
        servers[0].restart();
        running.finish().await.assert_code(0).assert_stdout("ran\n");
    }
}

#[tokio::test]
async fn signal_ends_retries_of_no_wait() {
    let servers = [Server::start()];
    let running = start_in_outage(&servers, &["-n"]).await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143).assert_stderr("stopped waiting for k");
}

#[tokio::test]
async fn no_wait_exits_69_after_outage_patience() {
    let servers = [Server::start()];
    servers[0].kill();
    for patience in ["--outage-patience=0", "--outage-patience=300ms"] {
        for options in NO_WAIT {
            let args = [&["run", patience], options, &["k", "true"]].concat();
            run_on(&servers, &args).await.assert_code(69).assert_stderr("refused");
        }
    }
}

/// Another host may have run the job at the start of the outage, and its key would be gone by the end.
#[tokio::test]
async fn no_wait_retries_outage_for_less_time_than_key_is_kept() {
    let servers = [Server::start()];
    servers[0].kill();
    for options in [&["-n", "--min-hold=1s"][..], &["--once=1s"]] {
        let args = [&PATIENT_RUN, options, &["k", "true"]].concat();
        run_on(&servers, &args).await.assert_code(69).assert_stderr("refused");
    }
}

#[tokio::test]
async fn no_wait_does_not_retry_permanent_error() {
    let server = Server::start();
    let no_keys = server.create_user("tool", "right", &["~other", "+@all"]);
    for url in [no_keys.replace("right", "wrong"), no_keys] {
        for options in NO_WAIT {
            let args = [&PATIENT_RUN, options, &["--nodes", &url, "k", "true"]].concat();
            run_on(&[], &args).await.assert_code(69);
        }
    }
}

/// Starts a run behind a proxy that stalls, and waits until its first attempt has timed out.
async fn start_in_stall(proxy: &Proxy, options: &[&str]) -> Running {
    proxy.hold_requests();
    let url = proxy.url();
    let args = [&PATIENT_RUN, options, &["--nodes", &url, "k", "echo", "ran"]].concat();
    let mut running = Running::start(&mut redlatch_with_timeout("500ms", &[], &args));
    running.wait_for_stderr("node unreachable").await;
    running
}

#[tokio::test]
async fn no_wait_exits_75_if_lock_is_held_after_outage() {
    let server = Server::start();
    assert!(server.foreign_lock("k", "another", secs(600)));
    let proxy = Proxy::start(&server);
    let running = start_in_stall(&proxy, &["-n"]).await;
    proxy.heal();
    running.finish().await.assert_code(75);
}

#[tokio::test]
async fn no_wait_outlasts_its_own_late_grant() {
    for option in ["-n", "--once=1h"] {
        let server = Server::start();
        let proxy = Proxy::start(&server);
        let running = start_in_stall(&proxy, &[option]).await;
        // A lock with the holder name of the process stands in for a grant whose release is slow.
        let name = format!("{}-{}", uname().nodename().to_string_lossy(), running.pid());
        let manager = LockManager::single(server.url()).node_timeout(secs(10)).build().unwrap();
        let late_grant = manager.lock("k").ttl(secs(600)).holder(name).await.unwrap();
        server.reset_calls();
        proxy.heal();
        eventually("more attempts were refused than for another holder", async || {
            server.script_calls() >= 20
        })
        .await;
        late_grant.release().await.unwrap();
        running.finish().await.assert_code(0).assert_stdout("ran\n");
    }
}
