//! No process of a job outlives its lock, and no other process is signalled.

use std::fs;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::Command;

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
    "$TOOL --node-timeout 10s run inner$$ sh -c '(timeout 60 sh step job &); sh step main'; true",
];

/// Ignores TERM, appends its ID to the file `$1`, runs `$2`, and lives as long as the test's directory.
pub(crate) const STEP: &str =
    "trap '' TERM HUP; echo $$ >> $1; eval \"$2\"; while test -e step; do sleep 0.2; done";

const RUN: &[&str] = &["run", "--grace", "200ms"];
const LEAD: &[&str] = &["lead", "--ttl", "9s"];

/// Starts `script` under a lock, from a shell that runs `before` and then replaces itself by redlatch.
async fn start(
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
    let mut command = Command::new("setsid");
    command
        .args(["sh", "-c", &format!("{before}\nexec \"$TOOL\" \"$@\""), "sh"])
        .args(inner.get_args());
    command.env("TOOL", inner.get_program()).env("REDLATCH_NODES", servers[0].url());
    let running = Running::start(workdir.apply_to(&mut command).kill_on_drop(true));
    workdir.wait_for_file("job").await;
    (running, workdir)
}

/// How many of the processes listed in a file are alive.
pub(crate) fn alive(workdir: &WorkDir, file: &str) -> usize {
    let stat = |pid| fs::read_to_string(format!("/proc/{pid}/stat")).ok();
    let pids = workdir.read(file);
    pids.lines().map(str::to_owned).filter_map(stat).filter(|stat| !stat.contains(") Z ")).count()
}

fn watchdog(running: &Running) -> Option<Pid> {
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
        running.finish().await.assert_code(143);
        assert_eq!(alive(&workdir, "job"), 0, "{script}");
        assert_eq!(servers[0].get("k"), None, "{script}");
    }
}

#[tokio::test]
async fn term_stops_orphan_of_nested_redlatch_that_has_exited() {
    let servers = [Server::start()];
    let script = "$TOOL --node-timeout 10s run inner sh -c \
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
        let script = "setsid sh step others & timeout 60 sh step job; true";
        let (running, workdir) = start(&servers, before, RUN, script).await;
        eventually("all have started", async || alive(&workdir, "others") == 3).await;
        running.signal(signal);
        eventually("the watchdog exits", async || watchdog(&running).is_none()).await;
        running.finish().await;
        assert_eq!((alive(&workdir, "job"), alive(&workdir, "others")), (0, 3), "{signal:?}");
    }
}
