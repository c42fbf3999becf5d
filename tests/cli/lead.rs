//! `redlatch lead` and `redlatch leader`.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::time::sleep;

use crate::isolation::isolated_command;
use crate::process::{Running, redlatch, run_on};
use crate::support::{Server, eventually, secs, with_timeout};
use crate::workdir::{WorkDir, heartbeat_script};

const TTL: Duration = Duration::from_secs(3);

/// Starts `lead` with a command that appends its term to `terms` and runs until it is terminated.
fn candidate(servers: &[Server], workdir: &WorkDir) -> Running {
    let script = "echo $REDLATCH_FENCING_TOKEN >> terms; exec sleep 600";
    let args = ["--json", "lead", "--ttl", "3s", "job", "sh", "-c", script];
    Running::start(workdir.apply_to(&mut redlatch(servers, &args)))
}

#[tokio::test]
async fn killed_leader_is_replaced_after_ttl_with_higher_term() {
    let (servers, workdirs) =
        (Server::start_many(3), [WorkDir::new(), WorkDir::new(), WorkDir::new()]);
    let mut candidates: Vec<_> =
        workdirs.iter().map(|workdir| Some(candidate(&servers, workdir))).collect();
    let mut terms = Vec::new();
    let mut vacant_since = None;
    for _ in 0..3 {
        let leading = with_timeout(next_leader(&workdirs, &terms)).await;
        if let Some(since) = vacant_since {
            let vacancy = Instant::now() - since;
            // Failover should take at most the TTL plus a second. The rest is slack for a busy machine.
            assert!(vacancy < TTL + Duration::from_secs(4), "{vacancy:?}");
        }
        terms.push(term(&workdirs[leading]).unwrap());
        let leader = candidates[leading].take().expect("no candidate leads twice");
        vacant_since = Some(Instant::now());
        leader.signal(Signal::KILL);
    }
    assert!(terms.is_sorted(), "{terms:?}");
}

/// Waits until a candidate leads in a term that is not in `terms`, and returns its index.
async fn next_leader(workdirs: &[WorkDir], terms: &[u64]) -> usize {
    loop {
        let is_new = |workdir: &WorkDir| term(workdir).is_some_and(|term| !terms.contains(&term));
        if let Some(leader) = workdirs.iter().position(is_new) {
            return leader;
        }
        sleep(Duration::from_millis(10)).await;
    }
}

fn term(workdir: &WorkDir) -> Option<u64> {
    workdir.read("terms").lines().last()?.parse().ok()
}

#[tokio::test]
async fn leader_resigns_on_term_or_int() {
    for signal in [Signal::TERM, Signal::INT] {
        let (servers, workdir) = (Server::start_many(3), WorkDir::new());
        let mut leader = candidate(&servers, &workdir);
        let elected = leader.wait_for_event("elected").await;
        workdir.wait_for_file("terms").await;
        assert_eq!(elected["term"].as_u64(), term(&workdir));
        let elsewhere = WorkDir::new();
        let mut other = candidate(&servers, &elsewhere);
        other.wait_for_event("waiting").await;
        leader.signal(signal);
        leader.wait_for_event("released").await;
        leader.finish().await.assert_code(128 + signal.as_raw());
        other.wait_for_event("elected").await;
        other.signal(signal);
        other.finish().await.assert_code(128 + signal.as_raw());
    }
}

#[tokio::test]
async fn waiting_candidate_exits_on_term() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let mut leader = candidate(&servers, &workdir);
    leader.wait_for_event("elected").await;
    let mut other = candidate(&servers, &workdir);
    other.wait_for_event("waiting").await;
    other.signal(Signal::TERM);
    other.finish().await.assert_code(143).assert_stderr("\"interrupted\"");
    leader.signal(Signal::TERM);
    leader.finish().await.assert_code(143);
}

#[tokio::test]
async fn leader_that_loses_lock_kills_process_group_and_campaigns_again() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    // Both processes ignore TERM, but must be gone before the next term starts.
    let heartbeats = format!("{} & {}", heartbeat_script("child"), heartbeat_script("parent"));
    let script = format!("trap '' TERM; echo $REDLATCH_FENCING_TOKEN >> terms; {heartbeats}");
    let args = ["--json", "lead", "--ttl", "3s", "job", "sh", "-c", &script];
    let mut leader = Running::start(workdir.apply_to(&mut redlatch(&servers, &args)));
    workdir.wait_for_file("child").await;
    workdir.wait_for_file("parent").await;
    let (first, pids) =
        (term(&workdir).unwrap(), ["child.pid", "parent.pid"].map(|pid| workdir.read(pid)));
    servers.iter().for_each(|server| server.del("job"));
    assert_eq!(leader.wait_for_event("ending").await["reason"], "taken");
    let again = leader.wait_for_event("elected").await;
    assert!(again["term"].as_u64() > Some(first), "{again}");
    for pid in pids {
        let pid = rustix::process::Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
        assert!(
            rustix::process::test_kill_process(pid).is_err(),
            "the process must exit before the next election"
        );
    }
    eventually("the command restarts", async || workdir.read("terms").lines().count() == 2).await;
    // The command ignores TERM, so only losing the lock ends it. After TERM, `lead` must not campaign again.
    leader.signal(Signal::TERM);
    servers.iter().for_each(|server| server.del("job"));
    leader.finish().await.assert_code(143);
}

/// Many programs reload their configuration on HUP.
#[tokio::test]
async fn hup_handled_by_command_does_not_cancel_next_campaign() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let script = "trap 'echo HUP > heard' HUP; echo up > up; while :; do sleep 0.02; done";
    let args = ["--json", "lead", "--ttl", "3s", "job", "sh", "-c", script];
    let mut leader = Running::start(workdir.apply_to(&mut redlatch(&servers, &args)));
    leader.wait_for_event("elected").await;
    workdir.wait_for_file("up").await;
    leader.signal(Signal::HUP);
    workdir.wait_for_file("heard").await;
    servers[0].del("job");
    leader.wait_for_event("elected").await;
    leader.signal(Signal::TERM);
    leader.finish().await.assert_code(143);
}

/// The signal was meant for the command, which has exited by the time redlatch handles it.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn hup_during_termination_does_not_cancel_next_campaign() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let script = "trap '' HUP; trap 'kill -HUP $PPID' TERM; grep SigBlk /proc/self/status >> masks; while :; do sleep 0.02; done";
    let args = ["--json", "lead", "--ttl", "3s", "job", "sh", "-c", script];
    let mut leader = Running::start(workdir.apply_to(&mut redlatch(&servers, &args)));
    leader.wait_for_event("elected").await;
    workdir.wait_for_file("masks").await;
    servers[0].del("job");
    leader.wait_for_event("elected").await;
    eventually("the command restarts", async || workdir.read("masks").lines().count() == 2).await;
    let masks = workdir.read("masks");
    let masks: Vec<_> = masks.lines().collect();
    assert_eq!(masks[0], masks[1], "every term starts with the same signal mask");
    leader.signal(Signal::TERM);
    servers[0].del("job");
    leader.finish().await.assert_code(143);
}

#[tokio::test]
async fn lead_keeps_campaigning_through_outage() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    servers[0].kill();
    let args = ["--json", "--outage-patience", "0s", "lead", "job", "echo", "ran"];
    let mut leader = Running::start(workdir.apply_to(&mut redlatch(&servers, &args)));
    leader.wait_for_event("not-elected").await;
    servers[0].restart();
    leader.finish().await.assert_code(0).assert_stdout("ran\n");
}

#[tokio::test]
async fn lead_resigns_and_exits_with_code_of_command() {
    let servers = Server::start_many(3);
    run_on(&servers, &["lead", "job", "sh", "-c", "exit 3"])
        .await
        .assert_code(3)
        .assert_stderr("leading job, term ");
    assert!(servers.iter().filter(|server| server.get("job").is_some()).count() <= 1);
    run_on(&servers, &["lead", "job", "/no/such/command"])
        .await
        .assert_code(127)
        .assert_stderr("/no/such/command: ");
    run_on(&servers, &["lead", "--ttl", "25h", "job", "true"])
        .await
        .assert_code(64)
        .assert_stderr("TTL");
}

#[tokio::test]
async fn leader_subcommand_shows_current_leader_and_changes() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    run_on(&servers, &["leader", "job"]).await.assert_code(1).assert_stdout("job has no leader\n");
    let leader = candidate(&servers, &workdir);
    workdir.wait_for_file("terms").await;
    let (name, term) = (format!("-{}", leader.pid()), term(&workdir).unwrap());
    let shown = run_on(&servers, &["leader", "job"]).await;
    shown
        .assert_code(0)
        .assert_stdout("job is led by ")
        .assert_stdout(&format!("{name}, term {term}\n"));
    let json = run_on(&servers, &["leader", "job", "--json"]).await.assert_code(0).json().remove(0);
    assert_eq!((&json["election"], &json["term"]), (&"job".into(), &term.into()));
    assert!(json["leader"].as_str().unwrap().ends_with(&name), "{json}");

    let mut watch = Running::start(&mut redlatch(&servers, &["leader", "--watch", "job"]));
    assert!(watch.next_stdout_line().await.contains(&name));
    leader.signal(Signal::TERM);
    leader.finish().await.assert_code(143);
    assert_eq!(watch.next_stdout_line().await, "job has no leader");
}

#[tokio::test]
async fn leader_watch_warns_once_for_each_outage() {
    let servers = [Server::start()];
    let server = &servers[0];
    let url = server.create_user("watcher", "right", &["~*", "&*", "+@all"]);
    let election = redlatch::LockManager::single(server.url()).node_timeout(secs(10));
    let election = election.build().unwrap().election("job").ttl(secs(600));
    let first = election.clone().holder("first").campaign().await.unwrap();
    let mut command = redlatch(&servers, &["--json", "leader", "--watch", "job"]);
    let mut watch = Running::start(command.env("REDLATCH_NODES", url));
    assert!(watch.next_stdout_line().await.contains("first"));

    server.command(&["ACL", "SETUSER", "watcher", "-@scripting"]);
    let warning = watch.wait_for_event("warning").await;
    assert!(warning["message"].as_str().unwrap().contains("leader of job"), "{warning}");
    // Longer than the interval between two checks.
    sleep(secs(7)).await;
    first.release().await.unwrap();
    let _second = election.holder("second").campaign().await.unwrap();
    server.command(&["ACL", "SETUSER", "watcher", "+@scripting"]);
    while !watch.next_stdout_line().await.contains("second") {}

    server.kill();
    let warning = watch.wait_for_event("warning").await;
    assert!(!warning["message"].as_str().unwrap().contains("permissions"), "{warning}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn standby_without_terminal_ignores_reload_signals() {
    const RELOAD: [Signal; 5] =
        [Signal::HUP, Signal::USR1, Signal::USR2, Signal::TTIN, Signal::TTOU];
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let url = servers[0].create_user("tool", "right", &["~*", "&*", "+@all"]).replace("right", "");
    assert!(servers[0].foreign_lock("job", "another", Duration::from_secs(600)));
    let password = "echo up > fetching; while ! test -e go; do sleep 0.02; done; echo right";
    let mut command = isolated_command("setsid");
    command
        .args(["redlatch", "--json", "--node-timeout=10s", "--nodes", &url])
        .args(["--password-command", password, "lead", "job"])
        .args(["sh", "-c", "echo up > up; exec sleep 600"]);
    let mut standby = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("fetching").await;
    RELOAD.into_iter().for_each(|signal| standby.signal(signal));
    std::fs::write(workdir.path("go"), "").unwrap();
    standby.wait_for_event("waiting").await;
    RELOAD.into_iter().for_each(|signal| standby.signal(signal));
    servers[0].del("job");
    workdir.wait_for_file("up").await;
    // The exit code shows that the job neither got the earlier HUP or USR1, nor inherited USR2 as ignored.
    standby.signal(Signal::USR2);
    standby.finish().await.assert_code(128 + Signal::USR2.as_raw());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn standby_exits_when_its_terminal_hangs_up() {
    let (server, workdir) = (Server::start(), WorkDir::new());
    assert!(server.foreign_lock("job", "another", Duration::from_secs(600)));
    let line =
        format!("echo $$ > '{}'; exec redlatch lead job true", workdir.path("pid").display());
    let mut session = crate::terminal::Session::start(&server, &line);
    session.wait_for_output("waiting for job").await;
    drop(session);
    workdir.wait_for_exit("pid").await;
}
