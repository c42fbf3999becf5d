//! `redlatch run --once`.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::process::{Running, redlatch, redlatch_with_timeout, run_on};
use crate::support::{MAX_WAIT, Server, eventually, millis, secs};
use crate::workdir::WorkDir;

#[tokio::test]
async fn once_skips_command_after_success() {
    let servers = Server::start_many(3);
    let args = ["run", "--once", "24h", "k", "--", "echo", "ran"];
    run_on(&servers, &args).await.assert_code(0).assert_stdout("ran\n");
    let again = run_on(&servers, &args).await;
    again.assert_code(0).assert_stderr("k is already done; it can run again in 23h");
    assert_eq!(again.out, "");
    run_on(&servers, &["inspect", "k"])
        .await
        .assert_code(0)
        .assert_stdout("k is done: ")
        .assert_stdout("can run again in 23h");
    run_on(&servers, &["break", "--yes", "k"]).await.assert_code(0).assert_stdout("(done)");
    run_on(&servers, &args).await.assert_code(0).assert_stdout("ran\n");
}

#[tokio::test]
async fn done_event_is_emitted_in_json_and_hidden_by_quiet() {
    let servers = [Server::start()];
    run_on(&servers, &["run", "--once", "1h", "k", "--", "true"]).await.assert_code(0);
    run_on(&servers, &["run", "-q", "--once", "1h", "k", "--", "true"])
        .await
        .assert_code(0)
        .assert_silent();
    let args = ["--json", "run", "--once", "1h", "k", "--", "true"];
    let mut second_run = Running::start(&mut redlatch(&servers, &args));
    let done = second_run.wait_for_event("done").await;
    assert!(
        done["forgotten_in_ms"].as_u64().is_some_and(|remaining| remaining > 3_000_000),
        "{done}"
    );
}

#[tokio::test]
async fn once_runs_command_again_after_failure() {
    let servers = Server::start_many(3);
    let args = ["run", "--once", "24h", "k", "--", "sh", "-c", "exit 3"];
    run_on(&servers, &args).await.assert_code(3);
    run_on(&servers, &args).await.assert_code(3);
    run_on(&servers, &["run", "--once", "24h", "k", "--", "/nowhere/to/be/found"])
        .await
        .assert_code(127);
    run_on(&servers, &["run", "--once", "24h", "k", "--", "true"])
        .await
        .assert_code(0)
        .assert_silent();
}

#[tokio::test]
async fn once_waits_for_running_command_only_with_wait() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["run", "--once", "24h", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    run_on(&servers, &["run", "--once", "24h", "k", "--", "true"])
        .await
        .assert_code(75)
        .assert_stderr("k, held by ");
    let args = ["run", "--once", "24h", "--wait", "10m", "k", "--", "echo", "ran"];
    let mut waiting = Running::start(&mut redlatch(&servers, &args));
    waiting.wait_for_stderr("waiting for k").await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0);
    let waited = waiting.finish().await;
    waited.assert_code(0).assert_stderr("k is already done");
    assert_eq!(waited.out, "", "the waiter must not run the command");
}

#[tokio::test]
async fn once_rejects_excessive_period_and_min_hold() {
    let servers = [Server::start()];
    for time in ["0", "31days"] {
        run_on(&servers, &["run", "--once", time, "k", "--", "true"])
            .await
            .assert_code(64)
            .assert_stderr("--once must be from 1 ms to 30 days");
    }
    let both = ["run", "--once", "1h", "--min-hold", "1m", "k", "--", "true"];
    run_on(&servers, &both).await.assert_code(64);
}

/// The TTL in `run_round`. It leaves time for several round trips to a slow server.
const TTL: Duration = secs(8);

/// Five processes start the same job at once. Two are killed while running it, and one run of the job fails.
#[tokio::test]
async fn once_succeeds_exactly_once_despite_crashes_and_failure() {
    let servers = Server::start_many(3);
    // Run several rounds concurrently, because each waits for two TTLs.
    let rounds = stream::iter(0..rounds()).for_each_concurrent(7, async |round| {
        let (workdir, key) = (WorkDir::new(), format!("job{round}"));
        let round_ended = timeout(2 * TTL + MAX_WAIT, run_round(&servers, &workdir, &key));
        round_ended.await.expect("the round ends");
        let successes = workdir.read("succeeded").lines().count();
        assert_eq!(successes, 1, "round {round}");
    });
    rounds.await;
}

async fn run_round(servers: &[Server], workdir: &WorkDir, key: &str) {
    // The first two runs kill their redlatch process, the third fails, and the fourth succeeds.
    let script = "n=$(ls -d turn* 2>/dev/null | wc -l | tr -d ' '); mkdir turn$n || exit 9
                  case $n in 0|1) kill -KILL $PPID; exit 8;; 2) exit 7;; *) echo $n >> succeeded;; esac";
    let ttl = format!("{}s", TTL.as_secs());
    let args =
        ["run", "--ttl", &ttl, "--once", "24h", "--wait", "1h", key, "--", "sh", "-c", script];
    let mut processes: Vec<_> = (0..5)
        .map(|_| {
            let mut command = redlatch(servers, &args);
            let piped = workdir.apply_to(&mut command).stdout(std::process::Stdio::null());
            piped.stderr(std::process::Stdio::null()).spawn().expect("redlatch starts")
        })
        .collect();
    let (mut killed, mut codes) = (0, Vec::new());
    for process in &mut processes {
        match process.wait().await.expect("redlatch exits").code() {
            Some(code) => codes.push(code),
            None => killed += 1,
        }
    }
    codes.sort_unstable();
    assert_eq!((killed, codes), (2, vec![0, 0, 7]), "one run succeeds, and one is skipped");
}

/// The number of rounds: `REDLATCH_ONCE_ROUNDS`, or 20 by default.
fn rounds() -> usize {
    let value = std::env::var("REDLATCH_ONCE_ROUNDS").ok();
    value.map_or(20, |value| value.parse().expect("REDLATCH_ONCE_ROUNDS is a number"))
}

#[tokio::test]
async fn command_killed_by_signal_is_not_marked_as_done() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let args = ["run", "--once", "24h", "k", "--", "sh", "-c", "echo up > up; exec sleep 600"];
    let mut command = redlatch(&servers, &args);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
    run_on(&servers, &["run", "--once", "24h", "k", "--", "echo", "ran"])
        .await
        .assert_code(0)
        .assert_stdout("ran\n");
}

/// Starts a job, simulates an outage by denying scripts, and lets the job succeed `after` the outage began.
async fn succeed_during_outage(server: &Server, ttl: &str, after: Duration) -> (Running, WorkDir) {
    let url = server.create_user("tool", "pw", &["~*", "&*", "+@all"]);
    let workdir = WorkDir::new();
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let args = ["--nodes", &url, "run", "--ttl", ttl, "--once", "24h", "k", "sh", "-c", script];
    let mut command = redlatch_with_timeout("500ms", &[], &args);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    server.command(&["ACL", "SETUSER", "tool", "-eval", "-evalsha"]);
    tokio::time::sleep(after).await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    (running, workdir)
}

/// Longer than the time limit of an ordinary release.
const LONG_OUTAGE: Duration = secs(7);

#[tokio::test]
async fn success_during_outage_is_marked_as_done_after_recovery() {
    let server = Server::start();
    let (running, _workdir) = succeed_during_outage(&server, "10m", secs(0)).await;
    tokio::time::sleep(LONG_OUTAGE).await;
    server.command(&["ACL", "SETUSER", "tool", "+eval", "+evalsha"]);
    running.finish().await.assert_code(0).assert_silent();
    run_on(&[server], &["inspect", "k"]).await.assert_code(0).assert_stdout("(done)");
}

#[tokio::test]
async fn term_cancels_wait_for_done_marker() {
    let server = Server::start();
    let (running, _workdir) = succeed_during_outage(&server, "10m", secs(0)).await;
    tokio::time::sleep(LONG_OUTAGE).await;
    running.signal(Signal::TERM);
    running
        .finish()
        .await
        .assert_code(0)
        .assert_stderr("the command may run again: interrupted by signal 15");
}

#[tokio::test]
async fn expiry_after_success_is_not_reported_as_lost_lock() {
    let server = Server::start();
    // The job succeeds just before a renewal is due. The release then retries for one TTL, which outlasts the key.
    let (running, _workdir) = succeed_during_outage(&server, "9s", millis(2_500)).await;
    eventually("the key expires during the outage", async || server.get("k").is_none()).await;
    server.command(&["ACL", "SETUSER", "tool", "+eval", "+evalsha"]);
    running.finish().await.assert_code(0).assert_stderr("the command may run again");
}

#[tokio::test]
async fn exit_0_after_term_int_or_quit_is_not_marked_as_done() {
    for (signal, code) in [
        (Signal::TERM, 143),
        (Signal::INT, 130),
        (Signal::QUIT, 131),
        (Signal::HUP, 0),
        (Signal::USR1, 0),
    ] {
        let is_done = code == 0;
        let (servers, workdir) = ([Server::start()], WorkDir::new());
        let script = "ulimit -c 0; trap 'exit 0' TERM INT QUIT HUP USR1; echo up > up; while test -e up; do sleep 0.02; done";
        let mut command =
            redlatch(&servers, &["-q", "run", "--once", "1h", "k", "sh", "-c", script]);
        let running = Running::start(workdir.apply_to(&mut command));
        workdir.wait_for_file("up").await;
        running.signal(signal);
        let first = running.finish().await;
        let second = run_on(&servers, &["run", "--once", "1h", "k", "echo", "ran"]).await;
        assert_eq!(second.assert_code(0).out.is_empty(), is_done, "{signal:?}");
        assert_eq!(
            first.assert_code(code).err.contains("k is not marked as done"),
            !is_done,
            "{first:?}"
        );
    }
}

#[tokio::test]
async fn job_that_handles_term_keeps_its_exit_code_unless_it_is_0_with_once() {
    for (task, code) in [(&["run"][..], 0), (&["lead"], 0), (&["run", "--once", "1h"], 3)] {
        let servers = [Server::start()];
        let script = format!("trap 'exit {code}' TERM; echo up; sleep 600 & wait");
        let args = [task, &["k", "sh", "-c", &script]].concat();
        let mut running = Running::start(&mut redlatch(&servers, &args));
        running.next_stdout_line().await;
        running.signal(Signal::TERM);
        running.finish().await.assert_code(code);
    }
}

/// A service manager can signal both processes, so that the job ends before redlatch has forwarded anything.
#[tokio::test]
async fn exit_0_with_pending_quit_is_not_marked_as_done() {
    let servers = [Server::start()];
    // `cat` ends when the main process exits, so redlatch continues with both events pending.
    let script = "mkfifo pipe; (cat pipe; kill -CONT $PPID) & exec 3> pipe
                  kill -STOP $PPID; kill -QUIT $PPID";
    let workdir = WorkDir::new();
    let mut command = redlatch(&servers, &["run", "--once", "1h", "k", "sh", "-c", script]);
    let finished = Running::start(workdir.apply_to(&mut command)).finish().await;
    finished.assert_code(131).assert_stderr("interrupted by signal 3");
    assert_eq!(servers[0].get("k"), None);
}

#[tokio::test]
async fn skip_for_nearly_expired_mark_warns_even_with_quiet() {
    let servers = [Server::start()];
    let args = ["run", "--once", "24h", "k", "echo", "ran"];
    let run_with = async |option| run_on(&servers, &[&[option][..], &args].concat()).await;
    run_with("-q").await.assert_stdout("ran\n");
    servers[0].command(&["EXPIRE", "k", "9000"]);
    run_with("-q").await.assert_code(0).assert_silent();
    servers[0].command(&["EXPIRE", "k", "8000"]);
    let skipped = run_with("-q").await;
    skipped.assert_code(0).assert_stderr("skipped k, whose done mark expires in only 2h");
    assert_eq!(skipped.out, "");
    let skipped = run_with("--json").await;
    skipped.assert_stderr(r#"{"event":"done""#).assert_stderr(r#"{"event":"warning""#);
}

#[tokio::test]
async fn skip_for_mark_longer_than_once_warns_even_with_quiet() {
    let servers = [Server::start()];
    let run_once =
        async |time| run_on(&servers, &["-q", "run", "--once", time, "k", "echo", "ran"]).await;
    run_once("12h").await.assert_stdout("ran\n");
    for shorter in ["7m", "11h 58m"] {
        let skipped = run_once(shorter).await;
        skipped.assert_code(0).assert_stderr(&format!("longer than --once {shorter}"));
        assert_eq!(skipped.out, "");
    }
    run_once("12h").await.assert_code(0).assert_silent();
    // As if the server's clock had been set back by four seconds.
    servers[0].command(&["EXPIRE", "k", "43204"]);
    run_once("12h").await.assert_code(0).assert_silent();
}

#[tokio::test]
async fn upload_recipe_is_marked_done_only_if_dump_and_upload_succeed() {
    let guide = include_str!("../../docs/signals-and-processes.md");
    let (_, section) = guide.split_once("## Which processes are stopped").unwrap();
    let (_, rest) = section.split_once("```bash\n").unwrap();
    let (recipe, _) = rest.split_once("```").unwrap();
    let servers = [Server::start()];
    for (dump_code, upload_code, code) in [(3, 0, 3), (0, 7, 7), (0, 0, 0)] {
        // The upload takes longer than redlatch would wait for it.
        let script = format!(
            "dump() {{ echo data; return {dump_code}; }}
             upload() {{ cat > part; sleep 0.5; mv part uploaded; return {upload_code}; }}
             {recipe}"
        );
        let workdir = WorkDir::new();
        let args = ["run", "--once", "1h", "--grace", "100ms", "k", "bash", "-c", &script];
        let mut command = redlatch(&servers, &args);
        Running::start(workdir.apply_to(&mut command)).finish().await.assert_code(code);
        assert_eq!(servers[0].get("k").is_some(), code == 0, "the done mark");
        if dump_code == 0 {
            assert_eq!([workdir.read("uploaded"), workdir.read("copy")], ["data\n"; 2]);
        }
    }
}
