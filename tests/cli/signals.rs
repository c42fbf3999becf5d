//! Signal handling while a job runs and while waiting for the lock.

use std::os::unix::process::ExitStatusExt;

use rustix::process::{Pid, Signal, getuid, kill_process, test_kill_process};

use crate::isolation::isolated_command;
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
async fn forwarded_signals_reach_command_and_its_children() {
    let servers = [Server::start()];
    for (signal, name) in ALL {
        // macOS has bash 3.2, in which a background job cannot trap these two.
        if cfg!(target_os = "macos") && matches!(signal, Signal::INT | Signal::QUIT) {
            continue;
        }
        let workdir = WorkDir::new();
        // bash can lose an INT that arrives just as a foreground child exits, hence `wait $!`.
        let script = format!(
            "listen() {{ trap \"echo {name} > $1.heard; exit $2\" {name}; echo up > $1.up
               while :; do sleep 0.02 & wait $!; done; }}
             listen child 0 & trap 'wait; echo {name} > parent.heard; exit 5' {name}; echo up > parent.up
             while :; do sleep 0.02 & wait $!; done"
        );
        let mut command = redlatch(&servers, &["run", "k", "--", "bash", "-c", &script]);
        let running = Running::start(workdir.apply_to(&mut command));
        workdir.wait_for_file("child.up").await;
        workdir.wait_for_file("parent.up").await;
        running.signal(signal);
        running.finish().await.assert_code(5);
        assert!(workdir.contains("child.heard") && workdir.contains("parent.heard"), "{name}");
        assert!(servers[0].lock_keys().is_empty(), "the lock is released");
    }
}

#[tokio::test]
async fn tstp_does_not_suspend_redlatch_during_job() {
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

/// redlatch has a process group of its own within a session, as under supervisord. In a new session, the kernel would
/// discard the signals that stop a process.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn no_catchable_signal_leaves_job_running_without_renewal() {
    use crate::descendants::{STEP, alive};

    let servers = [Server::start()];
    let client = redis::Client::open(servers[0].url()).unwrap();
    let config =
        redis::AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    let check = async |(task, number): (&str, i32)| {
        let (workdir, key) = (WorkDir::new(), format!("{task}-{number}"));
        std::fs::write(workdir.path("step"), STEP).unwrap();
        let script = "trap '' INT QUIT USR1 USR2 TTIN TTOU; exec sh step job > /dev/null 2>&1";
        let mut command = redlatch(&servers, &[task, "--ttl", "6s", &key, "sh", "-c", script]);
        let running = Running::start(workdir.apply_to(&mut command).process_group(0));
        workdir.wait_for_file("job").await;
        let mut kill = tokio::process::Command::new("sh");
        kill.args(["-c", &format!("kill -{number} {}", running.pid())]);
        assert!(kill.status().await.unwrap().success());
        // The exits of so many children would interrupt a blocking query.
        let mut connection =
            client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
        redis::cmd("PERSIST").arg(&key).exec_async(&mut connection).await.unwrap();
        eventually(&format!("{key}: the lock is renewed, or the job has ended"), async || {
            let ttl: i64 = redis::cmd("PTTL").arg(&key).query_async(&mut connection).await.unwrap();
            ttl >= 0 || alive(&workdir, "job") == 0
        })
        .await;
    };
    // 34 and 64 are the first and the last real-time signal.
    let uncatchable = [Signal::KILL, Signal::STOP].map(Signal::as_raw);
    let numbers = (1..=31).chain([34, 64]).filter(|number| !uncatchable.contains(number));
    for task in ["run", "lead"] {
        futures_util::future::join_all(numbers.clone().map(|number| (task, number)).map(check))
            .await;
    }
}

#[tokio::test]
async fn ttin_and_ttou_reach_only_main_process_and_suspend_nothing() {
    let servers = [Server::start()];
    for (signal, name) in [(Signal::TTIN, "TTIN"), (Signal::TTOU, "TTOU")] {
        let workdir = WorkDir::new();
        // The worker has no handler, and the main process has one for the first signal only.
        let script = format!(
            "until test -e stop; do sleep 0.02; done &
             trap 'trap - {name}; echo yes > heard' {name}; echo up > up; wait; wait"
        );
        let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", &script]);
        let mut running = Running::start(workdir.apply_to(&mut command).process_group(0));
        workdir.wait_for_file("up").await;
        running.signal(signal);
        workdir.wait_for_file("heard").await;
        running.signal(signal);
        running.wait_for_stderr("cannot be suspended").await;
        std::fs::write(workdir.path("stop"), "").unwrap();
        running.finish().await.assert_code(0);
    }
}

#[tokio::test]
async fn command_killed_by_signal_exits_128_plus_signal() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "echo up > up; exec sleep 600";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
    assert!(servers[0].lock_keys().is_empty(), "the lock is released");
}

#[tokio::test]
async fn signal_cancels_wait_and_leaves_no_key() {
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

#[cfg(target_os = "linux")]
#[tokio::test]
async fn inherited_ignored_signal_stays_ignored() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let inner = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    // Ignore HUP as `nohup` does. The shell then execs redlatch, so the signal below goes to redlatch.
    let mut command = isolated_command("sh");
    command.args(["-c", r#"trap "" HUP; exec "$0" "$@""#]).arg(inner.as_std().get_program());
    command.args(inner.as_std().get_args()).env("REDLATCH_NODES", servers[0].url());
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    running.signal(Signal::HUP);
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0);
}

/// A handler on another thread might not run until the main thread has seen the job exit. `--once` would then mark an
/// interrupted job as done.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn helper_threads_block_forwarded_signals() {
    let servers = [Server::start()];
    // A thread that has just exited reports no threads and an empty mask.
    let script = "cd /proc/$PPID/task; for t in *; do
                    [ $t = $PPID ] || awk '/^Threads/ { n = $2 } n && /^SigBlk/' $t/status
                  done; true";
    let mut command = redlatch(&servers, &["run", "k", "sh", "-c", script]);
    let finished = Running::start(&mut command).finish().await;
    assert!(!finished.out.is_empty(), "{finished:?}");
    for line in finished.out.lines() {
        let blocked = u64::from_str_radix(line.trim_start_matches("SigBlk:\t"), 16).unwrap();
        assert!(
            ALL.iter().all(|(signal, _)| blocked & (1 << (signal.as_raw() - 1)) != 0),
            "{line}"
        );
    }
}

/// redlatch adopts these orphans, so no other process would reap them.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn orphans_outside_process_group_are_reaped() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let script = "for n in 1 2 3; do setsid -f sh -c 'echo $$ >> pids'; done; exec sleep 600";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    eventually("all have run", async || workdir.read("pids").lines().count() == 3).await;
    let pids: Vec<i32> = workdir.read("pids").lines().map(|pid| pid.parse().unwrap()).collect();
    eventually("all orphans are reaped", async || {
        let exists = |&pid: &i32| test_kill_process(Pid::from_raw(pid).unwrap()).is_ok();
        !pids.iter().any(exists)
    })
    .await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn process_in_own_session_survives_normal_exit() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    let script = "setsid sh -c 'echo $$ > pid; exec sleep 600' > /dev/null 2>&1 &
                  until test -s pid; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    Running::start(workdir.apply_to(&mut command)).finish().await.assert_code(0).assert_silent();
    assert!(servers[0].lock_keys().is_empty(), "the lock is released");
    let pid = workdir.read("pid").trim().parse().unwrap();
    let pid = Pid::from_raw(pid).unwrap();
    kill_process(pid, Signal::KILL).expect("the process is still running");
}

/// redlatch cannot kill a process of another user, so it must not release the lock.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn unkillable_process_prevents_release() {
    if !getuid().is_root() {
        Server::skip("running a command as another user requires root");
        return;
    }
    let servers = [Server::start()];
    let script = "setpriv --reuid 65534 --clear-groups sleep 600 > /dev/null 2>&1 & echo $!
        until grep -q 'Uid:.65534.65534' /proc/$!/status; do sleep 0.02; done";
    let args = ["run", "--ttl", "600s", "--grace", "1s", "k", "--", "sh", "-c", script];
    let inner = redlatch(&servers, &args);
    // Without CAP_KILL, redlatch can signal only its own user's processes, like a non-root user.
    let mut command = isolated_command("setpriv");
    command.arg("--bounding-set=-kill").arg(inner.as_std().get_program());
    command.args(inner.as_std().get_args()).env("REDLATCH_NODES", servers[0].url());
    let ended = Running::start(&mut command).finish().await;
    let survivor = Pid::from_raw(ended.out.trim().parse().unwrap()).unwrap();
    kill_process(survivor, Signal::KILL).unwrap();
    ended.assert_code(0).assert_stderr("a process of the command is still running after KILL");
    assert_eq!(servers[0].lock_keys(), ["k"]);
}

/// A shell exits normally with 130 if Ctrl-C killed its last command.
#[tokio::test]
async fn exit_130_is_distinguished_from_death_by_int() {
    let servers = [Server::start()];
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", "exit 130"]);
    assert_eq!(with_timeout(command.status()).await.unwrap().code(), Some(130));
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", "kill -INT $$"]);
    assert_eq!(with_timeout(command.status()).await.unwrap().signal(), Some(2));
}
