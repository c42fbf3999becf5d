//! `redlatch run` on a lock that is already held: waiting, not waiting, minimum hold time and permits.

use std::fs;

use redlatch::LockManager;
use serde_json::Value;

use crate::process::{Running, redlatch, run, run_on};
use crate::support::shared_process::write_executable;
use crate::support::{LONG_TTL, Server, millis, secs, with_timeout};
use crate::workdir::WorkDir;

#[tokio::test]
async fn no_wait_on_held_lock_exits_75() {
    let servers = Server::start_many(3);
    servers.iter().for_each(|server| assert!(server.foreign_lock("k", "another", secs(60))));
    let ended = run_on(&servers, &["run", "--no-wait", "k", "--", "echo", "ran"]).await;
    ended.assert_code(75).assert_stderr("did not acquire k, held by another for another ");
    assert_eq!(ended.out, "");
}

#[tokio::test]
async fn lock_with_implied_renewal_is_not_said_to_end() {
    let servers = [Server::start()];
    let manager = LockManager::single(servers[0].url()).renewed_ttl(LONG_TTL).build().unwrap();
    let _guard = manager.lock("k").await.unwrap();
    run_on(&servers, &["list"]).await.assert_stdout(" unless it is renewed");
    run_on(&servers, &["inspect", "k"]).await.assert_stdout(" unless it is renewed");
    run_on(&servers, &["run", "-n", "k", "true"]).await.assert_stderr(" unless it is renewed");
}

#[tokio::test]
async fn wait_timeout_on_held_lock_exits_75() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(60)));
    let ended = run_on(&servers, &["run", "--wait", "3s", "k", "--", "echo", "ran"]).await;
    ended.assert_code(75).assert_stderr("did not acquire k, held by another for another ");
    assert_eq!(ended.out, "");
}

#[tokio::test]
async fn quiet_prints_nothing_when_lock_is_held() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(60)));
    run_on(&servers, &["run", "-q", "--wait", "1s", "k", "--", "true"])
        .await
        .assert_code(75)
        .assert_silent();
}

#[tokio::test]
async fn waiter_reports_holder_and_acquires_after_release() {
    let servers = Server::start_many(3);
    let workdir = WorkDir::new();
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let holder = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;

    let mut waiter = Running::start(&mut redlatch(&servers, &["run", "k", "--", "echo", "ran"]));
    let waiting = waiter.wait_for_stderr("waiting for k").await;
    assert!(waiting.contains(&format!("-{} since ", holder.pid())), "{waiting}");
    fs::write(workdir.path("stop"), "").unwrap();
    holder.finish().await.assert_code(0).assert_silent();
    waiter
        .finish()
        .await
        .assert_code(0)
        .assert_stderr("acquired k, fencing token ")
        .assert_stdout("ran\n");
}

#[tokio::test]
async fn json_reports_waiting_acquired_and_released_events() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(60)));
    let mut command = redlatch(&servers, &["--json", "run", "k", "--", "sh", "-c", "exit 3"]);
    let mut waiter = Running::start(&mut command);
    let waiting = waiter.wait_for_event("waiting").await;
    assert_eq!((&waiting["key"], &waiting["held_by"]), (&"k".into(), &"another".into()));
    assert!(
        waiting["expires_in_ms"].as_u64().is_some_and(|remaining| remaining <= 60_000),
        "{waiting}"
    );
    servers[0].del("k");
    let acquired = waiter.wait_for_event("acquired").await;
    let owner = acquired["owner"].as_str().unwrap();
    assert!(owner.ends_with(&format!("-{}", waiter.pid())), "{acquired}");
    assert_eq!(acquired["fencing_token"].as_u64(), servers[0].counter("{k}:fence"));
    let released = waiter.wait_for_event("released").await;
    assert_eq!((&released["key"], &released["exit_code"]), (&"k".into(), &Value::from(3)));
    waiter.finish().await.assert_code(3);
}

#[tokio::test]
async fn concurrent_commands_never_overlap() {
    let servers = Server::start_many(3);
    let workdir = WorkDir::new();
    // `mkdir` fails if another job is running at the same time.
    let script = "mkdir busy && echo $REDLATCH_FENCING_TOKEN >> tokens && rmdir busy";
    let run_job = async || {
        let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
        workdir.apply_to(&mut command);
        run(command).await.assert_code(0);
    };
    with_timeout(async { tokio::join!(run_job(), run_job(), run_job(), run_job()) }).await;
    let tokens: Vec<u64> =
        workdir.read("tokens").lines().map(|token| token.parse().unwrap()).collect();
    assert!(tokens.len() == 4 && tokens.is_sorted(), "{tokens:?}");
}

#[tokio::test]
async fn min_hold_blocks_second_run_of_short_command() {
    let servers = Server::start_many(3);
    let args = ["run", "--no-wait", "--min-hold", "60s", "k", "--", "echo", "ran"];
    run_on(&servers, &args).await.assert_code(0).assert_stdout("ran\n");
    let late = run_on(&servers, &args).await;
    late.assert_code(75).assert_stderr("(released) for another ");
    assert!(!late.err.contains("renewed"), "{late:?}");
    assert_eq!(late.out, "");
    let too_long = ["run", "--min-hold", "25h", "k", "--", "true"];
    run_on(&servers, &too_long).await.assert_code(64).assert_stderr("min_hold");
}

#[tokio::test]
async fn min_hold_does_not_apply_when_command_cannot_start() {
    let servers = Server::start_many(3);
    // A missing program is reported before the lock is acquired, but a missing interpreter only afterwards.
    let workdir = WorkDir::new();
    let script = workdir.path("script");
    write_executable(&script, "#!/nowhere/to/be/found\n");
    let args = ["-v", "run", "--no-wait", "--min-hold", "60s", "k", "--", script.to_str().unwrap()];
    run_on(&servers, &args).await.assert_code(127).assert_stderr("acquired k");
    let kept = servers.iter().filter(|server| server.get("k").is_some()).count();
    assert!(kept <= 1, "a majority is free again");
}

#[tokio::test]
async fn wait_continues_through_outage() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    let args = ["run", "--wait", "60s", "k", "--", "echo", "ran"];
    let mut waiter = Running::start(&mut redlatch(&servers, &args));
    waiter.wait_for_stderr("waiting for k").await;
    servers[0].kill();
    tokio::time::sleep(millis(300)).await;
    servers[0].restart();
    waiter.finish().await.assert_code(0).assert_stdout("ran\n");
}

#[tokio::test]
async fn outage_patience_is_set_by_option_or_variable() {
    let servers = [Server::start()];
    servers[0].kill();
    let args = ["run", "--wait", "60s", "--outage-patience", "0s", "k", "--", "echo", "ran"];
    assert_eq!(with_timeout(run_on(&servers, &args)).await.assert_code(69).out, "");
    let mut command = redlatch(&servers, &["run", "--wait", "60s", "k", "--", "echo", "ran"]);
    command.env("REDLATCH_OUTAGE_PATIENCE", "10ms");
    assert_eq!(with_timeout(run(command)).await.assert_code(69).out, "");
}

#[tokio::test]
async fn permits_limit_concurrent_commands() {
    let servers = Server::start_many(3);
    let workdirs = [WorkDir::new(), WorkDir::new()];
    let script = "echo $REDLATCH_KEY > up; while ! test -e stop; do sleep 0.02; done";
    let args = ["run", "k", "--permits", "2", "--", "sh", "-c", script];
    let mut holders = Vec::new();
    for workdir in &workdirs {
        holders.push(Running::start(workdir.apply_to(&mut redlatch(&servers, &args))));
    }
    for workdir in &workdirs {
        workdir.wait_for_file("up").await;
    }
    let mut slots = workdirs.each_ref().map(|workdir| workdir.read("up").trim().to_owned());
    slots.sort();
    assert_eq!(slots, ["k#0", "k#1"]);
    let third = ["run", "--no-wait", "--permits", "2", "k", "--", "true"];
    run_on(&servers, &third).await.assert_code(75).assert_stderr("did not acquire k#");

    let third = ["run", "--permits", "2", "k", "--", "echo", "ran"];
    let mut waiter = Running::start(&mut redlatch(&servers, &third));
    assert!(waiter.wait_for_stderr("waiting for k#").await.contains(", held by "));
    fs::write(workdirs[1].path("stop"), "").unwrap();
    waiter.finish().await.assert_code(0).assert_stdout("ran\n");
    fs::write(workdirs[0].path("stop"), "").unwrap();
    for holder in holders {
        holder.finish().await.assert_code(0);
    }
}

#[tokio::test]
async fn zero_permits_is_usage_error() {
    let servers = [Server::start()];
    let ended = run_on(&servers, &["run", "--permits", "0", "k", "--", "echo", "ran"]).await;
    ended.assert_code(64).assert_stderr("a semaphore must have 1 to 1024 permits, not 0");
    assert_eq!(ended.out, "");
}
