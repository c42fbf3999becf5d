//! Processes that the command leaves running in its process group.

use std::fs;

use rustix::process::Signal;

use crate::descendants::{alive, start};
use crate::process::{Running, redlatch, run_on};
use crate::support::{Server, eventually};
use crate::workdir::WorkDir;

/// With these options, the lock is renewed every 1.5 seconds, and redlatch waits for leftovers for 10 seconds.
const RUN_ONCE: &[&str] = &["run", "--once", "1h", "--ttl", "30s", "--grace", "27s"];
const WAITING: &str = "waiting for processes that the command left running";
pub(crate) const ENDING: &str =
    "ending processes that the command left running; their work may be incomplete";

#[tokio::test]
async fn process_substitution_finishes_under_renewed_lock_despite_hup() {
    let servers = [Server::start()];
    let script = "echo data | tee >(cat > job; until test -e go; do sleep 0.02; done; mv job uploaded) > copy";
    let (mut running, workdir) = start(&servers, "", RUN_ONCE, script).await;
    running.wait_for_stderr(WAITING).await;
    running.signal(Signal::HUP);
    servers[0].command(&["PERSIST", "k"]);
    eventually("the lock is renewed", async || servers[0].pttl("k").is_some()).await;
    fs::write(workdir.path("go"), "").unwrap();
    let ended = running.finish().await;
    assert!(!ended.assert_code(0).err.contains("ending"), "{ended:?}");
    assert_eq!(workdir.read("uploaded"), "data\n");
    run_on(&servers, &["inspect", "k"]).await.assert_stdout("done");
}

#[tokio::test]
async fn signal_ends_wait_for_leftovers_and_job_is_reported_as_not_done() {
    let servers = [Server::start()];
    for (task, signal) in
        [(RUN_ONCE, Signal::TERM), (RUN_ONCE, Signal::INT), (&["run"], Signal::TERM)]
    {
        let (mut running, workdir) = start(&servers, "", task, "sleep 600 & echo $! > job").await;
        running.wait_for_stderr(WAITING).await;
        running.signal(signal);
        let ended = running.finish().await;
        ended.assert_code(128 + signal.as_raw()).assert_stderr(ENDING);
        assert_eq!(ended.err.contains("k is not marked as done"), task == RUN_ONCE, "{ended:?}");
        assert_eq!((alive(&workdir, "job"), servers[0].get("k")), (0, None));
    }
}

#[tokio::test]
async fn lost_lock_ends_wait_for_leftovers() {
    let servers = [Server::start()];
    // This process would end within the wait, or within the usual time between TERM and KILL.
    let script = "(trap '' TERM; sleep 9.5; echo late > late) & echo $! > job";
    let (mut running, workdir) = start(&servers, "", RUN_ONCE, script).await;
    running.wait_for_stderr(WAITING).await;
    servers[0].command(&["SET", "k", "another"]);
    running.finish().await.assert_code(70).assert_stderr(ENDING);
    assert_eq!((alive(&workdir, "job"), workdir.path("late").exists()), (0, false));
}

#[tokio::test]
async fn wait_for_leftovers_ends_after_grace_time() {
    let servers = [Server::start()];
    let task = ["run", "--grace", "300ms"];
    let (running, workdir) = start(&servers, "", &task, "sleep 5 & echo $! > job").await;
    running.finish().await.assert_code(0).assert_stderr(ENDING);
    assert_eq!((alive(&workdir, "job"), servers[0].get("k")), (0, None));
}

/// After a wait of the full 10 seconds, only two would be left between TERM and KILL.
#[tokio::test]
async fn wait_for_leftovers_leaves_them_their_grace_time_before_max_hold() {
    let servers = [Server::start()];
    let task = ["run", "--max-hold", "13s", "--grace", "10s"];
    let script = "(trap 'sleep 3; echo > cleaned; exit' TERM; sleep 600 & wait) & echo $! > job";
    let (running, workdir) = start(&servers, "", &task, script).await;
    running.finish().await.assert_code(0).assert_stderr(ENDING);
    assert!(workdir.path("cleaned").exists());
}

#[tokio::test]
async fn failed_job_and_lead_do_not_wait_for_leftovers() {
    let servers = [Server::start()];
    for (task, code) in [("run", 3), ("lead", 0)] {
        let script = format!("sleep 600 & echo $! > job; exit {code}");
        let (running, _workdir) = start(&servers, "", &[task], &script).await;
        let ended = running.finish().await;
        assert!(!ended.assert_code(code).assert_stderr(ENDING).err.contains(WAITING), "{ended:?}");
    }
}

#[tokio::test]
async fn leftover_processes_are_terminated_before_release() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "(trap 'redis-cli -u $URL get k > held; exit' TERM; echo up > up
                   while :; do sleep 0.02; done) &
                  until test -s up; do sleep 0.02; done; exit 6";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command).env("URL", servers[0].url()));
    running
        .finish()
        .await
        .assert_code(6)
        .assert_stderr("ending processes that the command left running");
    assert!(
        workdir.read("held").trim().len() > 32,
        "the lock was still held: {:?}",
        workdir.read("held")
    );
    assert!(servers[0].lock_keys().is_empty(), "the lock is released");
}

#[tokio::test]
async fn leftover_grace_period_is_capped_with_long_ttl() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let script = "(trap '' TERM; echo up > up; exec sleep 600) &
                  until test -s up; do sleep 0.02; done; exit 6";
    let args = ["run", "--ttl", "10h", "k", "--", "sh", "-c", script];
    let mut command = redlatch(&servers, &args);
    Running::start(workdir.apply_to(&mut command)).finish().await.assert_code(6);
}
