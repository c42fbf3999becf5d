//! `run` exits with 78 if it gives up on a lock that never expires, and that `break` frees.

use crate::break_foreign::{COUNTER, EXPIRY, NOTHING, store};
use crate::process::{Running, redlatch, run_on};
use crate::support::Server;

const NAMED_LOCK: &str = "db1/\u{1}UUID";

async fn assert_code(servers: &[Server], options: &[&str], code: i32) {
    let args = [&["run", "-E", "0"], options, &["k", "echo", "ran"]].concat();
    let ended = run_on(servers, &args).await;
    assert_eq!(ended.assert_code(code).out, "", "the job must not run");
    if code == 78 {
        ended.assert_stderr("no expiry").assert_stderr("redlatch break --key-prefix=''");
    }
}

#[tokio::test]
async fn each_kind_of_lock_without_expiry_exits_78_however_run_gives_up() {
    let servers = Server::start_many(3);
    for value in [NAMED_LOCK, "readers \u{1}7\nUUID\t600000", "\u{1}UUID", "\u{1}\u{1}UUID"] {
        store(&servers, value, NOTHING);
        for options in [&["-n"][..], &["--wait", "2s"], &["-n", "--shared"], &["--once", "1h"]] {
            assert_code(&servers, options, 78).await;
        }
    }
    // A run without a time limit stops waiting at a done mark.
    assert_code(&servers, &[], 78).await;
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0);
    run_on(&servers, &["run", "-n", "k", "true"]).await.assert_code(0);
}

/// Each server counts the ends of the readers by its own clock.
fn store_own_list_of_readers(servers: &[Server]) {
    for (index, server) in servers.chunks(1).enumerate() {
        store(server, &format!("readers \u{1}7\nUUID\t60000{index}"), NOTHING);
    }
}

#[tokio::test]
async fn differing_lists_of_readers_exit_78_and_can_be_broken() {
    for up_count in [3, 2] {
        let servers = Server::start_many(3);
        store_own_list_of_readers(&servers);
        servers[up_count..].iter().for_each(Server::kill);
        assert_code(&servers, &["-n"], 78).await;
        run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0);
        assert!(servers[..up_count].iter().all(|server| server.get("k").is_none()));
    }
}

#[tokio::test]
async fn break_of_differing_lists_spares_live_readers_and_data() {
    let servers = Server::start_many(3);
    for (value, commands) in [
        ("readers \u{1}7\nUUID\t500000", EXPIRY),
        ("readers \u{1}of a newsletter", NOTHING),
        ("data", NOTHING),
    ] {
        store_own_list_of_readers(&servers[..2]);
        store(&servers[2..], value, commands);
        run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0);
        let has_key: Vec<_> = servers.iter().map(|server| server.get("k").is_some()).collect();
        assert_eq!(has_key, [false, false, true], "{value:?}");
    }
}

#[tokio::test]
async fn hint_for_permit_without_expiry_names_that_permit() {
    let servers = [Server::start()];
    store(&servers, NAMED_LOCK, &[&["RENAME", "k", "k#0"]]);
    let ended = run_on(&servers, &["run", "-n", "--permits", "1", "k", "true"]).await;
    ended.assert_code(78).assert_stderr("'k#0'");
}

#[tokio::test]
async fn value_that_break_refuses_keeps_conflict_exit_code() {
    let servers = [Server::start()];
    for value in ["data", "UUID", "order-1042-UUID", "\u{1}"] {
        store(&servers, value, COUNTER);
        assert_code(&servers, &["-n"], 0).await;
    }
}

#[tokio::test]
async fn lock_exits_78_only_if_no_server_that_answers_has_its_expiry() {
    let servers = Server::start_many(3);
    store(&servers[..2], NAMED_LOCK, NOTHING);
    store(&servers[2..], NAMED_LOCK, EXPIRY);
    assert_code(&servers, &["-n"], 0).await;
    servers[2].kill();
    assert_code(&servers, &["-n"], 78).await;
}

/// The server that is down may complete the majority of either lock.
#[tokio::test]
async fn lock_without_expiry_beside_live_lock_keeps_conflict_exit_code() {
    let servers = Server::start_many(3);
    store(&servers[..1], NAMED_LOCK, NOTHING);
    store(&servers[1..], "db2/\u{1}UUID", EXPIRY);
    assert_code(&servers, &["-n"], 0).await;
    servers[2].kill();
    assert_code(&servers, &["-n"], 0).await;
}

#[tokio::test]
async fn lock_without_expiry_is_not_shown_as_renewed() {
    let servers = [Server::start()];
    let args = ["run", "--ttl", "1h", "k", "sh", "-c", "echo started; sleep 600"];
    let mut holder = Running::start(&mut redlatch(&servers, &args));
    holder.next_stdout_line().await;
    run_on(&servers, &["inspect", "k"]).await.assert_stdout(", renewed");
    servers[0].command(&["PERSIST", "k"]);
    let ended = run_on(&servers, &["inspect", "k"]).await;
    assert!(!ended.assert_stdout(" with no expiry").out.contains("renewed"), "{ended:?}");
    holder.signal(rustix::process::Signal::TERM);
    holder.finish().await;
}

#[tokio::test]
async fn run_stops_at_data_that_begins_like_done_mark() {
    let servers = [Server::start()];
    store(&servers, "\u{1}\u{1}worker-7", NOTHING);
    assert_code(&servers, &[], 0).await;
    let skipped = run_on(&servers, &["run", "--once", "1h", "k", "true"]).await;
    skipped.assert_code(78).assert_stderr("may be application data");
    assert!(!skipped.err.contains("redlatch break"), "{skipped:?}");
}
