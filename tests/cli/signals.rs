//! Signals: to the command and all that it has started, or to one who waits.

use std::os::unix::process::ExitStatusExt;

use rustix::process::{Pid, Signal, getuid, kill_process, test_kill_process};

use crate::process::{Running, redlatch};
use crate::support::{Server, eventually, secs, with_timeout};
use crate::workdir::WorkDir;

const ALL: [(Signal, &str); 6] = [
    (Signal::TERM, "TERM"),
    (Signal::INT, "INT"),
    (Signal::HUP, "HUP"),
    (Signal::QUIT, "QUIT"),
    (Signal::USR1, "USR1"),
    (Signal::USR2, "USR2"),
];

#[tokio::test]
async fn every_signal_reaches_the_command_and_its_children() {
    let servers = [Server::start()];
    for (signal, name) in ALL {
        let workdir = WorkDir::new();
        let script = format!(
            "listen() {{ trap \"echo {name} > $1.heard; exit $2\" {name}; echo up > $1.up
               while :; do sleep 0.02; done; }}
             listen child 0 & trap 'wait; echo {name} > parent.heard; exit 5' {name}; echo up > parent.up
             while :; do sleep 0.02; done"
        );
        let mut command = redlatch(&servers, &["run", "k", "--", "bash", "-c", &script]);
        let running = Running::start(workdir.apply_to(&mut command));
        workdir.wait_for_file("child.up").await;
        workdir.wait_for_file("parent.up").await;
        running.signal(signal);
        running.finish().await.assert_code(5);
        assert!(workdir.contains("child.heard") && workdir.contains("parent.heard"), "{name}");
        assert!(servers[0].lock_keys().is_empty(), "it is released");
    }
}

#[tokio::test]
async fn who_watches_over_a_command_cannot_be_suspended() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let mut running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    running.signal(Signal::TSTP);
    running.wait_for_stderr("cannot be suspended").await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0);
}

#[tokio::test]
async fn a_command_killed_by_a_signal_is_128_and_that() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "echo up > up; exec sleep 600";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
    assert!(servers[0].lock_keys().is_empty(), "it is released");
}

#[tokio::test]
async fn a_signal_ends_the_waiting_and_leaves_nothing() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    for (signal, _) in ALL {
        let workdir = WorkDir::new();
        let mut command = redlatch(&servers, &["run", "k", "--", "touch", "ran"]);
        let mut waiter = Running::start(workdir.apply_to(&mut command));
        waiter.wait_for_stderr("waiting for k").await;
        waiter.signal(signal);
        let ended = waiter.finish().await;
        ended.assert_code(128 + signal.as_raw()).assert_stderr("stopped waiting for k");
        assert!(!workdir.contains("ran"));
    }
    assert_eq!(servers[0].get("k").as_deref(), Some("another"));
    assert_eq!(servers[0].lock_keys(), ["k"]);
}

#[tokio::test]
async fn what_was_ignored_stays_ignored() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let inner = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    // As `nohup` does. The shell replaces itself, so that its process is the command's.
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", r#"trap "" HUP; exec "$0" "$@""#]).arg(inner.as_std().get_program());
    command.args(inner.as_std().get_args()).env("REDLATCH_NODES", servers[0].url());
    let running = Running::start(workdir.apply_to(&mut command).kill_on_drop(true));
    workdir.wait_for_file("up").await;
    running.signal(Signal::HUP);
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0);
}

#[tokio::test]
async fn what_the_command_leaves_running_is_ended_before_the_release() {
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
    assert!(servers[0].lock_keys().is_empty(), "it is released");
}

#[tokio::test]
async fn what_is_left_running_does_not_end_with_its_ttl_but_soon() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let script = "(trap '' TERM; echo up > up; exec sleep 600) &
                  until test -s up; do sleep 0.02; done; exit 6";
    let args = ["run", "--ttl", "10h", "k", "--", "sh", "-c", script];
    let mut command = redlatch(&servers, &args);
    Running::start(workdir.apply_to(&mut command)).finish().await.assert_code(6);
}

/// Their parents have ended, and nobody else waits for their ends.
#[tokio::test]
async fn what_has_left_the_group_is_no_zombie_when_it_ends() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let script = "for n in 1 2 3; do setsid -f sh -c 'echo $$ >> pids'; done; exec sleep 600";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    eventually("all have run", async || workdir.read("pids").lines().count() == 3).await;
    let pids: Vec<i32> = workdir.read("pids").lines().map(|pid| pid.parse().unwrap()).collect();
    eventually("nothing is left of them", async || {
        let is_there = |&pid: &i32| test_kill_process(Pid::from_raw(pid).unwrap()).is_ok();
        !pids.iter().any(is_there)
    })
    .await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
}

#[tokio::test]
async fn what_has_a_session_of_its_own_outlives_the_lock() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "setsid sh -c 'echo $$ > pid; exec sleep 600' > /dev/null 2>&1 &
                  until test -s pid; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    Running::start(workdir.apply_to(&mut command)).finish().await.assert_code(0).assert_silent();
    assert!(servers[0].lock_keys().is_empty(), "it is released");
    let pid = workdir.read("pid").trim().parse().unwrap();
    let pid = Pid::from_raw(pid).unwrap();
    kill_process(pid, Signal::KILL).expect("it is there");
}

/// A process that runs as another user goes on, and the lock with it.
#[tokio::test]
async fn what_cannot_be_ended_keeps_the_lock() {
    if !getuid().is_root() {
        eprintln!("skipped: only root can have a command run as another user");
        return;
    }
    let servers = [Server::start()];
    let script = "setpriv --reuid 65534 --clear-groups sleep 600 > /dev/null 2>&1 & echo $!
        until grep -q 'Uid:.65534.65534' /proc/$!/status; do sleep 0.02; done";
    let args = ["run", "--ttl", "600s", "--grace", "1s", "k", "--", "sh", "-c", script];
    let inner = redlatch(&servers, &args);
    // It may signal its own processes only, as whoever is not root.
    let mut command = tokio::process::Command::new("setpriv");
    command.arg("--bounding-set=-kill").arg(inner.as_std().get_program());
    command.args(inner.as_std().get_args()).env("REDLATCH_NODES", servers[0].url());
    let ended = Running::start(command.kill_on_drop(true)).finish().await;
    let left = Pid::from_raw(ended.out.trim().parse().unwrap()).unwrap();
    kill_process(left, Signal::KILL).unwrap();
    ended.assert_code(0).assert_stderr("a process of the command is still there after KILL");
    assert_eq!(servers[0].lock_keys(), ["k"]);
}

/// A shell does so whose last command was ended by Ctrl-C.
#[tokio::test]
async fn a_code_like_that_of_a_signal_is_a_code() {
    let servers = [Server::start()];
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", "exit 130"]);
    assert_eq!(with_timeout(command.status()).await.unwrap().code(), Some(130));
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", "kill -INT $$"]);
    assert_eq!(with_timeout(command.status()).await.unwrap().signal(), Some(2));
}
