//! `run --once` fails if it finds a done mark that a run with its options cannot have set.

use std::time::{Duration, UNIX_EPOCH};

use crate::process::{Finished, Running, redlatch, run_on};
use crate::support::{Fixture, Server};

/// The mark and the counter of a run that started in April 2024.
const OLD_MARK: &str = "\u{1}\u{1}db1/\u{1}f2bc3137e9a84dc9827c5e7d57a8807f";
const OLD_COUNTER: u64 = 1_712_740_610_085_755;
const HOUR_SECS: u64 = 3_600;

fn store_old_mark(server: &Server, remaining_hours: u64) {
    server.command(&["SET", "{k}:fence", &OLD_COUNTER.to_string()]);
    server.command(&["SET", "k", OLD_MARK, "EX", &(remaining_hours * HOUR_SECS).to_string()]);
}

/// The `--max-hold` with which the run of [`OLD_MARK`] has ended at least `hours` ago.
fn max_hold_for_age(hours: u64) -> String {
    let started_at = UNIX_EPOCH + Duration::from_micros(OLD_COUNTER);
    format!("{}s", started_at.elapsed().unwrap().as_secs() - hours * HOUR_SECS)
}

/// Sets the mark on each server, whichever of them would be slow in a quorum.
async fn mark_each(servers: &[Server], time: &str) {
    run_on(&servers[..1], &["run", "--once", time, "k", "true"]).await.assert_code(0);
    for server in &servers[1..] {
        for key in ["k", "{k}:fence"] {
            let (value, ttl) = (servers[0].get(key).unwrap(), servers[0].pttl(key).unwrap());
            server.command(&["SET", key, &value, "PX", &ttl.as_millis().to_string()]);
        }
    }
}

async fn skip(servers: &[Server], options: &[&str]) -> Finished {
    let args = [&["-q", "run", "-E", "0"], options, &["k", "echo", "ran"]].concat();
    let ended = run_on(servers, &args).await;
    assert_eq!(ended.out, "", "the job must not run");
    ended
}

#[tokio::test]
async fn mark_without_expiry_exits_78_with_hint() {
    for (count, down) in [(1, 0), (3, 0), (3, 1), (4, 2)] {
        let servers = Server::start_many(count);
        mark_each(&servers, "12h").await;
        servers.iter().for_each(|server| drop(server.command(&["PERSIST", "k"])));
        servers[..down].iter().for_each(Server::kill);
        // Without a majority of the servers, a waiting run reports the outage instead.
        let waits = if down * 2 < count { &["0s", "1m"][..] } else { &["0s"] };
        for wait in waits {
            let ended = skip(&servers, &["--once", "12h", "--wait", wait]).await;
            ended.assert_code(78).assert_stderr("no expiry").assert_stderr("redlatch break");
        }
    }
}

#[tokio::test]
async fn ordinary_mark_exits_0_while_half_of_servers_are_down() {
    let servers = Server::start_many(4);
    mark_each(&servers, "12h").await;
    servers[..2].iter().for_each(Server::kill);
    skip(&servers, &["--once", "12h"]).await.assert_code(0).assert_silent();
}

#[tokio::test]
async fn mark_exits_0_while_one_server_has_its_expiry() {
    let servers = Server::start_many(3);
    mark_each(&servers, "12h").await;
    servers[1..].iter().for_each(|server| drop(server.command(&["PERSIST", "k"])));
    skip(&servers, &["--once", "12h"]).await.assert_code(0);
}

#[tokio::test]
async fn long_mark_exits_78_only_if_its_run_is_older_than_once() {
    let servers = Server::start_many(3);
    mark_each(&servers, "6d").await;
    skip(&servers, &["--once", "12h"]).await.assert_code(0).assert_stderr("longer than --once");
    let ended = skip(&servers, &["--once", "1ms"]).await;
    ended.assert_code(78).assert_stderr("longer than --once").assert_stderr("redlatch break");
}

/// The counter records when the run started, and expires after a day.
#[tokio::test]
async fn long_mark_without_counter_counts_as_one_day_old() {
    let servers = [Server::start()];
    mark_each(&servers, "6d").await;
    servers[0].del("{k}:fence");
    skip(&servers, &["--once", "1d"]).await.assert_code(78);
    // That day counts from the run's end.
    skip(&servers, &["--once", "1d", "--max-hold", "5h"]).await.assert_code(78);
    skip(&servers, &["--once", "2d"]).await.assert_code(0).assert_stderr("longer than --once");
    // An unfenced lock of the library never had a counter.
    servers[0].command(&["SET", "k", "\u{1}\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", "KEEPTTL"]);
    skip(&servers, &["--once", "12h"]).await.assert_code(0).assert_stderr("longer than --once");
}

#[tokio::test]
async fn mark_exits_78_only_if_its_run_started_before_once_plus_max_hold() {
    let servers = [Server::start()];
    for (remaining_hours, cause) in [(8, "clock"), (100, "longer than --once")] {
        store_old_mark(&servers[0], remaining_hours);
        skip(&servers, &["--once", "10h", "--max-hold", &max_hold_for_age(9)]).await.assert_code(0);
        let ended = skip(&servers, &["--once", "10h", "--max-hold", &max_hold_for_age(11)]).await;
        ended.assert_code(78).assert_stderr(cause).assert_stderr("redlatch break");
    }
}

#[tokio::test]
async fn mark_within_once_exits_0_without_max_hold_or_known_start() {
    let servers = [Server::start()];
    store_old_mark(&servers[0], 8);
    skip(&servers, &["--once", "10h"]).await.assert_code(0).assert_silent();
    servers[0].del("{k}:fence");
    skip(&servers, &["--once", "10h", "--max-hold", "1h"]).await.assert_code(0).assert_silent();
}

#[tokio::test]
async fn mark_of_run_that_was_seen_running_exits_0_whatever_its_age() {
    let servers = [Server::start()];
    for (remaining_hours, options) in [(100, &[][..]), (8, &["--max-hold", "1h"])] {
        servers[0].command(&["SET", "k", OLD_MARK.trim_start_matches('\u{1}'), "EX", "600"]);
        let args = [&["run", "--json", "--once", "10h", "--wait", "1h"], options, &["k", "false"]];
        let mut standby = Running::start(&mut redlatch(&servers, &args.concat()));
        standby.wait_for_event("waiting").await;
        store_old_mark(&servers[0], remaining_hours);
        standby.finish().await.assert_code(0);
    }
}

/// The run ends before the standby has reported its wait.
#[tokio::test]
async fn mark_of_run_that_ends_at_start_of_wait_exits_0() {
    let fixture = Fixture::with_servers(1);
    let servers = fixture.servers();
    let job = ["run", "--once", "1h", "k", "sh", "-c", "echo started; read line || true"];
    let (input, end_job) = std::io::pipe().unwrap();
    let mut holder = Running::start(redlatch(servers, &job).stdin(input));
    holder.next_stdout_line().await;
    let args = ["run", "--once", "1ms", "--wait", "1h", "k", "false"];
    let standby = Running::start(&mut redlatch(servers, &args));
    fixture.wait_for_subscriber("k").await;
    drop(end_job);
    holder.finish().await.assert_code(0);
    standby.finish().await.assert_code(0);
}
