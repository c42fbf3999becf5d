//! Which processes outlive a job: for each way in which it can end, under one lock and under two.

use std::fs;

use futures_util::future::join_all;
use rustix::process::{Signal, getuid};

use crate::descendants::{RUN, STEP, alive, start, watchdog};
use crate::process::{Running, redlatch};
use crate::support::{Server, eventually};
use crate::workdir::WorkDir;

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    NormalExit,
    Crash,
    Signal(Signal),
    Lost(&'static str),
}

/// Starts a daemon, a child in a new session and, as root, a child under `su`. Then runs the command in the file `end`.
///
/// bash can lose an INT that arrives just as a foreground child exits, hence `wait $!`.
const DEPLOY: &str = "chmod a+rwX . step
    setsid -f sh step daemon
    test $(id -u) != 0 || su -s /bin/sh nobody -c 'sh step su; true' &
    setsid sh step child &
    echo up > job
    until test -s end; do sleep 0.05 & wait $!; done; . ./end";

/// Returns whether the daemon, the child and the child under `su` are alive after the job has ended.
async fn survivors(is_nested: bool, end: End) -> [bool; 3] {
    let servers = [Server::start()];
    let inner = "exec redlatch --node-timeout 10s run --grace 200ms --ttl 9s inner";
    let script = format!("{} bash deploy", if is_nested { inner } else { "exec" });
    let before = format!("cat > deploy <<'END'\n{DEPLOY}\nEND");
    let task = [RUN, &["--ttl", "9s"]].concat();
    let (running, workdir) = start(&servers, &before, &task, &script).await;
    let files = ["daemon", "child", "su"];
    for file in &files[..if getuid().is_root() { 3 } else { 2 }] {
        workdir.wait_for_file(file).await;
    }
    match end {
        End::NormalExit => fs::write(workdir.path("end"), "exit 0").unwrap(),
        // The periodic scan has no visible effect, so this sleeps for several of its intervals.
        End::Crash => fs::write(workdir.path("end"), "sleep 5; kill -KILL $$").unwrap(),
        End::Signal(signal) => running.signal(signal),
        End::Lost(key) => servers[0].del(key),
    }
    eventually("the watchdog exits", async || watchdog(&running).is_none()).await;
    running.finish().await;
    files.map(|file| alive(&workdir, file) > 0)
}

#[tokio::test]
async fn only_daemon_survives_interrupted_job_under_one_lock_or_two() {
    let ends = [Signal::TERM, Signal::INT, Signal::KILL].map(End::Signal);
    let ends = ends.into_iter().chain([End::Crash, End::Lost("k")]);
    let cases =
        ends.flat_map(|end| [(false, end), (true, end)]).chain([(true, End::Lost("inner"))]);
    let check = async |(is_nested, end)| {
        let survivors = survivors(is_nested, end).await;
        assert_eq!(survivors, [true, false, false], "{end:?}, nested: {is_nested}");
    };
    join_all(cases.map(check)).await;
}

#[tokio::test]
async fn daemon_and_child_in_new_session_survive_normal_exit_under_one_lock_or_two() {
    for is_nested in [false, true] {
        let [daemon, child, _] = survivors(is_nested, End::NormalExit).await;
        assert!(daemon && child, "nested: {is_nested}");
    }
}

/// On a busy machine the daemon may need more time than redlatch gives it, so one success is enough.
#[tokio::test]
async fn daemon_survives_if_it_leaves_group_just_after_normal_exit() {
    let servers = [Server::start()];
    let script = "(sleep 0.08; exec setsid sh step daemon) > /dev/null 2>&1 &";
    let mut has_survived = false;
    for _ in 0..20 {
        let workdir = WorkDir::new();
        fs::write(workdir.path("step"), STEP).unwrap();
        let mut command = redlatch(&servers, &["run", "k", "sh", "-c", script]);
        let ended = Running::start(workdir.apply_to(&mut command)).finish().await;
        if ended.assert_code(0).err.is_empty() {
            eventually("the daemon runs", async || alive(&workdir, "daemon") == 1).await;
            has_survived = true;
            break;
        }
    }
    assert!(has_survived);
}

/// `prlimit` resets the tag, as `su` does. The inner redlatch has no job any more while its release is delayed.
#[tokio::test]
async fn daemon_without_tag_survives_while_inner_lock_is_released() {
    let (servers, inner) = ([Server::start()], Server::start());
    let script = format!(
        "REDLATCH_NODES={} redlatch --node-timeout 10s run inner sh -c \
         'prlimit --locks=unlimited setsid -f sh step daemon; echo $$ > job; until test -s end; do sleep 0.05; done'
         true",
        inner.url()
    );
    let (running, workdir) = start(&servers, "", RUN, &script).await;
    workdir.wait_for_file("daemon").await;
    inner.command(&["CLIENT", "PAUSE", "10000", "WRITE"]);
    fs::write(workdir.path("end"), "end").unwrap();
    let is_releasing =
        async || format!("{:?}", inner.command(&["INFO", "clients"])).contains("blocked_clients:1");
    eventually("the inner lock is being released", is_releasing).await;
    running.signal(Signal::TERM);
    running.finish().await;
    assert_eq!(alive(&workdir, "daemon"), 1);
}

#[tokio::test]
async fn failure_after_ttin_is_normal_exit() {
    let servers = [Server::start()];
    let script = "trap 'exit 1' TTIN; setsid sh step job & while true; do sleep 0.05; done";
    let (running, workdir) = start(&servers, "", RUN, script).await;
    running.signal(Signal::TTIN);
    running.finish().await.assert_code(1);
    assert_eq!(alive(&workdir, "job"), 1);
}
