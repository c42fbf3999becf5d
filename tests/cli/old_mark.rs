//! `run --once` fails if it is skipped for a done mark that is too old.

use crate::process::{Finished, Running, redlatch, run_on};
use crate::support::{Fixture, Server, secs};

/// The mark and the counter of a run that started in April 2024, with a TTL of 30 s. Its stamp bounds that TTL by 36 s.
const OLD_MARK: &str = "\u{1}\u{1}db1/\u{1}f2bc3137e9a84dc9827c5e7d57a8807f";
const OLD_COUNTER: u64 = 1_712_740_610_085_755;
const HOUR_SECS: u64 = 3_600;

/// Stores [`OLD_MARK`], as if its lock had last been renewed `renewed_secs_ago`.
fn store_mark(server: &Server, renewed_secs_ago: u64, remaining_hours: u64) {
    let counter_secs = (24 * HOUR_SECS - renewed_secs_ago).to_string();
    server.command(&["SET", "{k}:fence", &OLD_COUNTER.to_string(), "EX", &counter_secs]);
    server.command(&["SET", "k", OLD_MARK, "EX", &(remaining_hours * HOUR_SECS).to_string()]);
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

/// A long run by hand has just ended.
#[tokio::test]
async fn long_mark_of_run_that_has_just_ended_only_warns() {
    let servers = Server::start_many(3);
    servers.iter().for_each(|server| store_mark(server, 0, 100));
    for options in [&["--once", "12h"][..], &["--once", "12h", "--max-hold", "1h"]] {
        skip(&servers, options).await.assert_code(0).assert_stderr("longer than --once");
    }
}

/// The counter expires a day after the run's end.
#[tokio::test]
async fn long_mark_without_counter_counts_as_one_day_old() {
    let servers = [Server::start()];
    mark_each(&servers, "6d").await;
    servers[0].del("{k}:fence");
    skip(&servers, &["--once", "1d"]).await.assert_code(78);
    skip(&servers, &["--once", "2d"]).await.assert_code(0).assert_stderr("longer than --once");
    // An unfenced lock of the library never had a counter.
    servers[0].command(&["SET", "k", "\u{1}\u{1}0f3c9a1e5b7d42688c1f2e3d4a5b6c7d", "KEEPTTL"]);
    skip(&servers, &["--once", "12h"]).await.assert_code(0).assert_stderr("longer than --once");
}

/// The run can have ended up to its own TTL after its last renewal. The options of the skipped run do not matter.
#[tokio::test]
async fn mark_exits_78_only_if_its_run_ended_longer_ago_than_once() {
    let servers = [Server::start()];
    for options in [&["--once", "2h"][..], &["--once", "2h", "--max-hold", "3h", "--ttl", "1h"]] {
        store_mark(&servers[0], 2 * HOUR_SECS + 5, 1);
        skip(&servers, options).await.assert_code(0).assert_silent();
        store_mark(&servers[0], 2 * HOUR_SECS + 37, 1);
        let ended = skip(&servers, options).await;
        ended.assert_code(78).assert_stderr("ended longer ago").assert_stderr("redlatch break");
    }
}

#[tokio::test]
async fn old_mark_exits_78_unless_one_server_that_answers_has_recent_one() {
    let servers = Server::start_many(3);
    servers[..2].iter().for_each(|server| store_mark(server, 3 * HOUR_SECS, 1));
    store_mark(&servers[2], 0, 1);
    skip(&servers, &["--once", "2h"]).await.assert_code(0);
    servers[2].kill();
    skip(&servers, &["--once", "2h"]).await.assert_code(78);
}

#[tokio::test]
async fn mark_of_unknown_age_exits_0() {
    let servers = [Server::start()];
    let other_counter = (OLD_COUNTER + 1_000_000_000).to_string();
    for change in [
        &["DEL", "{k}:fence"][..],
        &["PERSIST", "{k}:fence"],
        &["SET", "{k}:fence", &other_counter, "KEEPTTL"],
    ] {
        store_mark(&servers[0], 3 * HOUR_SECS, 1);
        servers[0].command(change);
        skip(&servers, &["--once", "2h"]).await.assert_code(0).assert_silent();
    }
}

/// The counter seems older than the run itself.
#[tokio::test]
async fn mark_of_program_with_short_retention_exits_0() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.builder().fencing_retention(secs(HOUR_SECS)).build().unwrap();
    let guard = manager.lock("k").auto_renew().await.unwrap();
    guard.complete(secs(HOUR_SECS)).await.unwrap();
    skip(fixture.servers(), &["--once", "1h"]).await.assert_code(0).assert_silent();
}

#[tokio::test]
async fn mark_of_run_that_ends_during_wait_exits_0() {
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
