//! No process of a job outlives its lock, and no other process is signalled.

use std::fs;

use rustix::process::{Pid, Signal, getuid, kill_process, kill_process_group};
use tokio::process::Command;

use crate::isolation::isolated_command;
use crate::process::{Running, redlatch};
use crate::support::{Server, eventually};
use crate::workdir::WorkDir;

/// Scripts that run `step` outside the job's process group.
const ESCAPES: &[&str] = &[
    "timeout 60 sh step job; true",
    "(env -i timeout 60 sh step job &); sh step main; true",
    "set -m; (sh step job 'kill -STOP $$'; true) & sh step main; true",
    "timeout 60 sh step job 'for n in $(seq 50); do (timeout 60 sh step job &); sleep 0.1; done'; true",
    "(ulimit -Sx hard; timeout 60 sh step job); true",
    NESTED,
    "setsid sh step job & wait",
    "setsid bash -c '(ulimit -Sx hard; sh step job &); sh step main' & wait",
];
const NESTED: &str = "redlatch --node-timeout 10s run inner$$ sh -c '(timeout 60 sh step job &); sh step main'; true";

/// Ignores TERM, appends its ID to the file `$1`, runs `$2`, and lives as long as the test's directory.
pub(crate) const STEP: &str =
    "trap '' TERM HUP; echo $$ >> $1; eval \"$2\"; while test -e step; do sleep 0.2; done";

pub(crate) const RUN: &[&str] = &["run", "--grace", "200ms"];
const LEAD: &[&str] = &["lead", "--ttl", "9s"];

/// Starts `script` under a lock, from a shell that runs `before` and then replaces itself by redlatch.
pub(crate) async fn start(
    servers: &[Server],
    before: &str,
    task: &[&str],
    script: &str,
) -> (Running, WorkDir) {
    let workdir = WorkDir::new();
    fs::write(workdir.path("step"), STEP).unwrap();
    let script = format!("exec > /dev/null 2>&1; {script}");
    let inner = redlatch(servers, &[task, &["k", "bash", "-c", &script]].concat());
    let inner = inner.as_std();
    // In a session of its own, as under cron or systemd, so that it does not scan the processes of the other tests.
    let mut command = isolated_command("setsid");
    command
        .args(["sh", "-c", &format!("{before}\nexec redlatch \"$@\""), "sh"])
        .args(inner.get_args());
    command.env("REDLATCH_NODES", servers[0].url());
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("job").await;
    (running, workdir)
}

/// How many of the processes listed in a file are alive.
pub(crate) fn alive(workdir: &WorkDir, file: &str) -> usize {
    let stat = |pid| fs::read_to_string(format!("/proc/{pid}/stat")).ok();
    let pids = workdir.read(file);
    pids.lines().map(str::to_owned).filter_map(stat).filter(|stat| !stat.contains(") Z ")).count()
}

pub(crate) fn watchdog(running: &Running) -> Option<Pid> {
    let expected = format!("job-watchdog\0--internal-watchdog\0{}\0", running.pid());
    fs::read_dir("/proc").unwrap().flatten().find_map(|entry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        line.starts_with(&expected).then_some(pid)
    })
}

#[tokio::test]
async fn term_stops_descendants_in_other_groups() {
    let servers = [Server::start()];
    for (task, script) in ESCAPES.iter().map(|script| (RUN, *script)).chain([(LEAD, ESCAPES[0])]) {
        let (running, workdir) = start(&servers, "", task, script).await;
        running.signal(Signal::TERM);
        let ended = running.finish().await;
        ended.assert_code(143);
        assert_eq!(alive(&workdir, "job"), 0, "{script}");
        // On a busy machine, the inner watchdog can scan `/proc` for so long that it is reported as a survivor.
        let keeps_lock = script == NESTED && ended.err.contains("still running after KILL");
        assert_eq!(servers[0].get("k").is_some(), keeps_lock, "{script}: {ended:?}");
        // A kept lock would block the next script.
        servers[0].del("k");
    }
}

#[tokio::test]
async fn term_stops_orphan_of_nested_redlatch_that_has_exited() {
    let servers = [Server::start()];
    let script = "redlatch --node-timeout 10s run inner sh -c \
                  'timeout 60 sh step job & until test -s job; do sleep 0.02; done'; sh step main; true";
    let (running, workdir) = start(&servers, "", RUN, script).await;
    workdir.wait_for_file("main").await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
    assert_eq!(alive(&workdir, "job"), 0);
}

#[tokio::test]
async fn lost_lock_stops_descendants_in_other_groups() {
    for task in [&["run", "--ttl", "3s"], LEAD] {
        let servers = [Server::start()];
        let (mut running, workdir) = start(&servers, "", task, ESCAPES[1]).await;
        servers[0].command(&["SET", "k", "another"]);
        running.wait_for_stderr("the command ended").await;
        assert_eq!(alive(&workdir, "job"), 0, "{task:?}");
    }
}

#[tokio::test]
async fn descendants_in_other_groups_survive_only_a_normal_exit() {
    let servers = [Server::start()];
    for (end, code, survivors) in [
        ("exit 0", 0, 1),
        ("exit 3", 3, 1),
        ("kill -KILL $$", 137, 0),
        ("trap 'exit 0' TERM; kill $PPID; wait", 0, 0),
        ("trap 'exit 1' USR1; kill -USR1 $PPID; wait", 1, 0),
    ] {
        let script =
            format!("timeout 60 sh step job & until test -s job; do sleep 0.02; done; {end}");
        let (running, workdir) = start(&servers, "", RUN, &script).await;
        running.finish().await.assert_code(code);
        assert_eq!(alive(&workdir, "job"), survivors, "{end}");
    }
}

#[tokio::test]
async fn killing_redlatch_or_its_group_kills_the_job() {
    for script in ESCAPES {
        for (task, kill) in [(RUN, kill_process_group as fn(_, _) -> _), (LEAD, kill_process)] {
            let servers = [Server::start()];
            let (running, workdir) = start(&servers, "", task, script).await;
            kill(Pid::from_raw(running.pid().try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
            eventually(script, async || alive(&workdir, "job") + alive(&workdir, "main") == 0)
                .await;
            eventually("the watchdog exits", async || watchdog(&running).is_none()).await;
        }
    }
}

#[tokio::test]
async fn lost_lock_stops_child_in_new_session() {
    let servers = [Server::start()];
    let task = ["run", "--ttl", "3s"];
    let (mut running, workdir) = start(&servers, "", &task, "setsid sh step job & wait").await;
    servers[0].command(&["SET", "k", "another"]);
    running.wait_for_stderr("the command ended").await;
    assert_eq!(alive(&workdir, "job"), 0);
}

#[tokio::test]
async fn child_in_new_session_is_stopped_after_forwarded_signal_ends_its_parent() {
    let servers = [Server::start()];
    for (forward_to, signal) in [("job", Signal::HUP), ("command", Signal::TERM)] {
        let task = [RUN, &["--forward-to", forward_to]].concat();
        let (running, workdir) = start(&servers, "", &task, "setsid sh step job & wait").await;
        running.signal(signal);
        running.finish().await.assert_code(128 + signal.as_raw());
        assert_eq!(alive(&workdir, "job"), 0, "{forward_to}");
    }
}

#[tokio::test]
async fn crash_of_main_process_stops_its_child_in_new_session_but_no_daemon() {
    let servers = [Server::start()];
    // The periodic scan has no visible effect, so each `sleep` lasts for several of its intervals.
    let script = "setsid sh step job & (setsid sh step others & sleep 7); sleep 7; kill -KILL $$";
    let (running, workdir) = start(&servers, "", RUN, script).await;
    running.finish().await.assert_code(137);
    assert_eq!((alive(&workdir, "job"), alive(&workdir, "others")), (0, 1));
}

#[tokio::test]
async fn watchdog_kills_child_in_new_session_whose_parent_was_terminated() {
    for is_replaced in [false, true] {
        let servers = [Server::start()];
        // The main process outlives TERM, but the parent of `step` does not.
        let script =
            "sh -c 'echo $$ > parent; setsid sh step job & wait' & trap '' TERM; sh step main";
        let (running, workdir) = start(&servers, "", RUN, script).await;
        workdir.wait_for_file("main").await;
        running.signal(Signal::TERM);
        eventually("the parent exits", async || alive(&workdir, "parent") == 0).await;
        if is_replaced {
            let first = watchdog(&running).unwrap();
            kill_process(first, Signal::KILL).unwrap();
            eventually("a new watchdog has read its input", async || {
                let second = watchdog(&running).filter(|pid| *pid != first);
                second.is_some_and(|pid| is_sleeping(pid.as_raw_pid()))
                    && is_sleeping(running.pid())
            })
            .await;
        }
        running.signal(Signal::KILL);
        eventually("the job is killed", async || alive(&workdir, "job") == 0).await;
    }
}

fn is_sleeping(pid: impl std::fmt::Display) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") S "))
}

#[tokio::test]
async fn job_under_su_is_stopped() {
    if !getuid().is_root() {
        Server::skip("su requires root");
        return;
    }
    for signal in [Signal::TERM, Signal::KILL] {
        let servers = [Server::start()];
        let script = "chmod a+rwX . step; exec su -s /bin/sh nobody -c 'sh step job; true'";
        let (running, workdir) = start(&servers, "", RUN, script).await;
        running.signal(signal);
        eventually("the watchdog exits", async || watchdog(&running).is_none()).await;
        running.finish().await;
        assert_eq!(alive(&workdir, "job"), 0, "{signal:?}");
    }
}

#[tokio::test]
async fn unkillable_child_in_new_session_is_not_reported_as_ended() {
    if !getuid().is_root() {
        Server::skip("running a command as another user requires root");
        return;
    }
    let servers = [Server::start()];
    // Without CAP_KILL, redlatch can signal only its own user's processes, like a non-root user.
    let before = r#"exec setpriv --bounding-set=-kill redlatch "$@""#;
    let script =
        "chmod a+rwX . step; setsid setpriv --reuid 65534 --clear-groups sh step job & wait";
    let (running, workdir) = start(&servers, before, &["run", "--ttl", "3s"], script).await;
    servers[0].command(&["SET", "k", "another"]);
    let ended = running.finish().await;
    ended.assert_code(70).assert_stderr("still running after KILL");
    assert!(!ended.err.contains("the command ended"), "{ended:?}");
    assert_eq!(alive(&workdir, "job"), 1);
}

#[tokio::test]
async fn forward_to_command_spares_workers_until_command_exits() {
    for task in [&["run", "--ttl", "3s"], &["lead", "--ttl", "3s"]] {
        let servers = [Server::start()];
        let task = [task, &["--forward-to", "command"][..]].concat();
        let script = "trap 'echo >> heard' HUP TERM
            sh -c 'echo $$ > job; while :; do sleep 0.2; done' &
            until test -e stop; do sleep 0.02; done";
        let (running, workdir) = start(&servers, "", &task, script).await;
        for (signal, count) in [(Signal::HUP, 1), (Signal::TERM, 2)] {
            running.signal(signal);
            eventually("the signal arrives", async || workdir.read("heard").len() == count).await;
        }
        servers[0].command(&["PERSIST", "k"]);
        eventually("the lock is renewed", async || servers[0].pttl("k").is_some()).await;
        assert_eq!(alive(&workdir, "job"), 1, "{task:?}");

        fs::write(workdir.path("stop"), "").unwrap();
        running.finish().await.assert_code(0);
        assert_eq!((alive(&workdir, "job"), servers[0].get("k")), (0, None), "{task:?}");
    }
}

#[tokio::test]
async fn lost_lock_stops_whole_job_despite_forward_to_command() {
    let servers = [Server::start()];
    let task = ["run", "--ttl", "3s", "--forward-to", "command"];
    let (running, workdir) = start(&servers, "", &task, ESCAPES[1]).await;
    servers[0].command(&["SET", "k", "another"]);
    running.finish().await.assert_code(70);
    assert_eq!(alive(&workdir, "job") + alive(&workdir, "main"), 0);
}

#[tokio::test]
async fn killed_watchdog_is_replaced() {
    let servers = [Server::start()];
    let (running, workdir) = start(&servers, "", RUN, ESCAPES[0]).await;
    let first = watchdog(&running).unwrap();
    kill_process(first, Signal::KILL).unwrap();
    eventually("a new watchdog runs", async || watchdog(&running).is_some_and(|pid| pid != first))
        .await;
    kill_process(watchdog(&running).unwrap(), Signal::TERM).unwrap();
    running.signal(Signal::KILL);
    eventually("the job is killed", async || alive(&workdir, "job") == 0).await;
}

#[tokio::test]
async fn daemons_and_unrelated_children_are_left_alone() {
    // redlatch inherits one child, and adopts an orphan of that child while the job runs.
    let before = "sh step others 'until test -s job; do sleep 0.02; done
                  (timeout 60 sh step others &)' > /dev/null 2>&1 &";
    for signal in [Signal::TERM, Signal::KILL] {
        let servers = [Server::start()];
        let script = "setsid -f sh step others; timeout 60 sh step job; true";
        let (running, workdir) = start(&servers, before, RUN, script).await;
        eventually("all have started", async || alive(&workdir, "others") == 3).await;
        running.signal(signal);
        eventually("the watchdog exits", async || watchdog(&running).is_none()).await;
        running.finish().await;
        assert_eq!((alive(&workdir, "job"), alive(&workdir, "others")), (0, 3), "{signal:?}");
    }
}

#[tokio::test]
async fn descendants_are_stopped_although_no_thread_can_be_started() {
    let servers = [Server::start()];
    // No stack of this size can be allocated. Unlike the limit on processes, this also applies to root.
    let before = format!("export RUST_MIN_STACK={}", usize::MAX / 16 * 15);
    let (running, workdir) = start(&servers, &before, RUN, ESCAPES[0]).await;
    assert_eq!(fs::read_dir(format!("/proc/{}/task", running.pid())).unwrap().count(), 1);
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
    assert_eq!((alive(&workdir, "job"), servers[0].get("k")), (0, None));
}

pub(crate) async fn skip_without_namespaces() -> bool {
    let unshare = Command::new("unshare").args(["-Urm", "true"]).status().await;
    let is_skipped = !unshare.is_ok_and(|status| status.success());
    if is_skipped {
        Server::skip("user and mount namespaces are not available");
    }
    is_skipped
}

/// QEMU's user mode makes up the `stat` file of the process that it runs, with session 0.
#[tokio::test]
async fn own_session_is_left_alone_although_proc_self_reports_session_0() {
    if skip_without_namespaces().await {
        return;
    }
    let before = r#"sh step others > /dev/null 2>&1 &
        awk '{ $6 = 0; print }' /proc/$$/stat > stat
        exec unshare -Urm sh -c 'mount --bind stat /proc/$$/stat && exec redlatch "$@"' sh "$@""#;
    let servers = [Server::start()];
    let (running, workdir) = start(&servers, before, RUN, ESCAPES[0]).await;
    workdir.wait_for_file("others").await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(143);
    assert_eq!((alive(&workdir, "job"), alive(&workdir, "others")), (0, 1));
}

#[tokio::test]
async fn lock_is_kept_while_entry_of_member_blocks() {
    if skip_without_namespaces().await {
        return;
    }
    let before = r#"mkfifo stuck; exec unshare -Urm redlatch "$@""#;
    // The member has no children, which would keep the lock too.
    let script = "trap 'mount --bind stuck /proc/$(cat job)/stat; exit 0' TERM
                  setsid sh step job 'exec sleep 600' & wait";
    let servers = [Server::start()];
    let task = ["run", "--ttl", "10m", "--grace", "3s"];
    let (running, workdir) = start(&servers, before, &task, script).await;
    running.signal(Signal::TERM);
    let ended = running.finish().await;
    let (alive_count, is_held) = (alive(&workdir, "job"), servers[0].get("k").is_some());
    let member = Pid::from_raw(workdir.read("job").trim().parse().unwrap()).unwrap();
    kill_process(member, Signal::KILL).unwrap();
    assert_eq!((alive_count, is_held), (1, true));
    ended.assert_stderr("still running after KILL");
}

/// A FIFO over the `stat` file of a process stands in for one that is stuck in `execve`.
#[tokio::test]
async fn job_is_stopped_although_entry_of_other_process_blocks() {
    if skip_without_namespaces().await {
        return;
    }
    // The stuck process becomes a child of redlatch, so that no scan can leave it out.
    let before = r#"mkfifo stuck; setsid sh step others > /dev/null 2>&1 &
        exec unshare -Urm sh -c "mount --bind stuck /proc/$!/stat"' && exec redlatch "$@"' sh "$@""#;
    for signal in [None, Some(Signal::TERM), Some(Signal::KILL)] {
        let servers = [Server::start()];
        let task = [RUN, &["--ttl", "9s"]].concat();
        let script = "setsid sh step job & sh step main; true";
        let (running, workdir) = start(&servers, before, &task, script).await;
        workdir.wait_for_file("main").await;
        match signal {
            Some(signal) => running.signal(signal),
            None => servers[0].del("k"),
        }
        let is_stopped = async || alive(&workdir, "job") + alive(&workdir, "main") == 0;
        eventually(&format!("the job is stopped after {signal:?}"), is_stopped).await;
        eventually("the watchdog exits", async || watchdog(&running).is_none()).await;
        running.finish().await.assert_code(signal.map_or(70, |signal| 128 + signal.as_raw()));
        assert_eq!(alive(&workdir, "others"), 1);
    }
}

/// Each blocked entry delays a scan and costs a thread, so the number of threads shows how far the scan has got.
#[tokio::test]
async fn kill_does_not_wait_for_scan_of_many_blocked_entries() {
    const BLOCKED_COUNT: usize = 30;
    if skip_without_namespaces().await {
        return;
    }
    let before = format!(
        r#"mkfifo stuck
        for n in $(seq {BLOCKED_COUNT}); do setsid sh step others > /dev/null 2>&1 & echo $! >> blocked; done
        exec unshare -Urm sh -c 'for pid in $(cat blocked); do mount --bind stuck /proc/$pid/stat; done
            exec redlatch "$@"' sh "$@""#
    );
    let servers = [Server::start()];
    let task = ["run", "--ttl", "3s", "--max-hold", "3s", "--grace", "1s"];
    let (running, workdir) = start(&servers, &before, &task, "exec sh step job").await;
    let mut thread_count = 0;
    let is_stopped = async || {
        let count = fs::read_dir(format!("/proc/{}/task", running.pid())).map(Iterator::count);
        let is_running = alive(&workdir, "job") > 0;
        thread_count = if is_running { count.unwrap_or(thread_count) } else { thread_count };
        !is_running
    };
    eventually("the job is killed", is_stopped).await;
    assert!(thread_count < BLOCKED_COUNT - 3, "{thread_count}");
}
