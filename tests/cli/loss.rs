//! The job is terminated when its lock is lost, and before the lock expires if renewal fails.

use std::time::{Duration, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use crate::process::{Finished, Running, redlatch, redlatch_with_timeout};
use crate::support::{Server, eventually};
use crate::workdir::{WorkDir, heartbeat_script};

const TTL: Duration = Duration::from_secs(6);

const PROCESSES: [&str; 3] = ["parent", "child", "grandchild"];

/// Starts a job whose main process, child and grandchild all ignore TERM.
async fn start_job_ignoring_term(workdir: &WorkDir, servers: &[Server], args: &[&str]) -> Running {
    let [parent, child, grandchild] = PROCESSES.map(heartbeat_script);
    let script = format!("trap '' TERM; ({grandchild} & {child}) & {parent}");
    let options = ["--json", "run", "--ttl", "6s", "--grace", "4s", "k"];
    // A short node timeout, so that the final release gives up quickly when the servers are gone.
    let mut command = redlatch_with_timeout("2s", servers, &options);
    let running =
        Running::start(workdir.apply_to(&mut command).args(args).args(["--", "sh", "-c", &script]));
    for name in PROCESSES {
        workdir.wait_for_file(name).await;
    }
    running
}

/// Asserts that all three processes died before `end`, the lock's latest possible expiry as a Unix time.
async fn assert_ended_before(end: Duration, workdir: &WorkDir) {
    for name in PROCESSES {
        let beat = workdir.last_heartbeat(name);
        assert!(beat < end, "{name} was alive at {beat:?}, but the lock expired at {end:?}");
        workdir.wait_until_reaped(&format!("{name}.pid")).await;
    }
}

/// The lock's latest possible expiry as a Unix time, provided that no further renewal succeeds.
fn latest_expiry() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap() + TTL
}

/// The key's expiry on the server, as a Unix time.
fn expiry(server: &Server) -> Duration {
    let script = "local t = redis.call('TIME')
                  return t[1] * 1000 + math.floor(t[2] / 1000) + redis.call('PTTL', KEYS[1])";
    Duration::from_millis(server.query(&["EVAL", script, "1", "k"]))
}

#[track_caller]
fn assert_lost(ended: &Finished, reason: &str) {
    ended
        .assert_code(70)
        .assert_stderr(&format!("{{\"event\":\"ending\",\"key\":\"k\",\"reason\":\"{reason}\""));
}

#[tokio::test]
async fn job_is_killed_before_expiry_when_servers_crash() {
    let (workdir, servers) = (WorkDir::new(), Server::start_many(3));
    let running = start_job_ignoring_term(&workdir, &servers, &[]).await;
    servers.iter().for_each(Server::kill);
    let end = latest_expiry();
    assert_lost(&running.finish().await, "not-renewed");
    assert_ended_before(end, &workdir).await;
}

#[tokio::test]
async fn job_is_killed_before_expiry_when_servers_hang() {
    let (workdir, servers) = (WorkDir::new(), Server::start_many(3));
    let running = start_job_ignoring_term(&workdir, &servers, &[]).await;
    servers[1..].iter().for_each(Server::pause);
    let end = latest_expiry();
    assert_lost(&running.finish().await, "not-renewed");
    assert_ended_before(end, &workdir).await;
}

#[tokio::test]
async fn job_is_killed_before_key_expires_when_renewal_is_denied() {
    let (workdir, server) = (WorkDir::new(), Server::start());
    let url = server.create_user("tool", "pw", &["~*", "&*", "+@all"]);
    let mut running = start_job_ignoring_term(&workdir, &[], &["--nodes", &url]).await;
    server.command(&["ACL", "SETUSER", "tool", "-eval", "-evalsha"]);
    let end = expiry(&server); // final, because renewals now fail
    let failed = running.wait_for_event("renewal-failed").await;
    assert!(failed["message"].as_str().is_some_and(|text| text.contains("NoPerm")), "{failed}");
    let ended = running.wait_for_event("ended").await;
    assert!(ended["remaining_ms"].as_u64().is_some_and(|remaining| remaining > 0), "{ended}");
    assert_lost(&running.finish().await, "not-renewed");
    assert_ended_before(end, &workdir).await;
}

#[tokio::test]
async fn job_is_killed_when_key_is_deleted() {
    let (workdir, servers) = (WorkDir::new(), Server::start_many(3));
    let running = start_job_ignoring_term(&workdir, &servers, &[]).await;
    let is_on_all = async || servers.iter().all(|server| server.get("k").is_some());
    eventually("the slowest server has the key too", is_on_all).await;
    let end = expiry(&servers[0]) + TTL; // renewed at most once more
    servers[..2].iter().for_each(|server| server.del("k"));
    assert_lost(&running.finish().await, "taken");
    assert_ended_before(end, &workdir).await;
    assert!(servers.iter().all(|server| server.get("k").is_none()), "the last key is released");
}

/// Starts a job that records TERM in the file `heard`, and exits only once the file `stop` exists.
async fn start_job_recording_term(workdir: &WorkDir, servers: &[Server], args: &[&str]) -> Running {
    let script = "trap 'echo TERM > heard' TERM; echo $$ > up
                  while ! test -e stop; do sleep 0.02; done; exit 4";
    let mut command = redlatch(servers, args);
    let running =
        Running::start(workdir.apply_to(&mut command).args(["k", "--", "sh", "-c", script]));
    workdir.wait_for_file("up").await;
    running
}

#[tokio::test]
async fn job_gets_term_before_kill_when_lock_is_taken() {
    let (workdir, servers) = (WorkDir::new(), [Server::start()]);
    let args = ["run", "--ttl", "30s", "--grace", "27s"]; // renewed every 1.5 seconds
    let running = start_job_recording_term(&workdir, &servers, &args).await;
    servers[0].command(&["SET", "k", "another", "PX", "600000"]);
    workdir.wait_for_file("heard").await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(70).assert_stderr("ending the command: k was taken away");
    assert_eq!(servers[0].get("k").as_deref(), Some("another"));
}

#[tokio::test]
async fn late_renewal_does_not_cancel_termination() {
    let (workdir, server) = (WorkDir::new(), Server::start());
    let url = server.create_user("tool", "pw", &["~*", "&*", "+@all"]);
    let args = ["--nodes", &url, "--json", "run", "--ttl", "30s", "--grace", "26s"];
    let mut running = start_job_recording_term(&workdir, &[], &args).await;
    server.command(&["ACL", "SETUSER", "tool", "-eval", "-evalsha"]);
    running.wait_for_event("ending").await;
    server.command(&["ACL", "SETUSER", "tool", "+eval", "+evalsha"]);
    running.wait_for_event("renewed").await;
    workdir.wait_for_file("heard").await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.wait_for_event("renewed-too-late").await;
    running.finish().await.assert_code(70);
    assert_eq!(server.lock_keys(), [] as [&str; 0], "the lock is released, not left to expire");
}

#[tokio::test]
async fn loss_detected_at_release_exits_70() {
    let (workdir, servers) = (WorkDir::new(), [Server::start()]);
    let running = start_job_recording_term(&workdir, &servers, &["run", "--ttl", "1h"]).await;
    servers[0].del("k"); // long before the next renewal
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(70).assert_stderr("k was lost before the command ended");
}

#[tokio::test]
async fn stopped_job_is_resumed_to_handle_term() {
    let (workdir, servers) = (WorkDir::new(), [Server::start()]);
    let args = ["run", "--ttl", "30s", "--grace", "27s"]; // renewed every 1.5 seconds
    let running = start_job_recording_term(&workdir, &servers, &args).await;
    let pid = workdir.read("up").trim().parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::STOP).unwrap();
    servers[0].del("k");
    workdir.wait_for_file("heard").await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(70);
}
