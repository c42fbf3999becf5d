//! After a forwarded TERM has ended a script, its other processes may clean up without getting a second TERM.
//!
//! If the wait for them lasts until its limit, KILL follows the second TERM at once. So a process that has time to handle
//! that TERM shows that the wait ended early.

use rustix::process::Signal;

use crate::descendants::{alive, start};
use crate::leftovers::ENDING;
use crate::process::Running;
use crate::support::{Server, eventually, millis};
use crate::workdir::WorkDir;

/// With these options, the lock is renewed every 3 seconds, and the wait lasts at most 10 seconds.
const RUN_RENEWING_OFTEN: &[&str] = &["run", "--ttl", "30s", "--grace", "24s"];
const SLOW_EXIT: &str = "sleep 0.3; echo > cleaned; exit";

/// Shell code for a process that survives one TERM, and runs `on_second_term` at the next one.
fn worker(on_second_term: &str) -> String {
    format!(
        "(second() {{ {on_second_term}; }}; trap 'trap second TERM; echo > survived' TERM
          echo $$ > main; echo $BASHPID > job; while :; do sleep 0.02; done)"
    )
}

/// Runs a [`worker`] under a script, and ends that script with TERM.
async fn start_wait(servers: &[Server], task: &[&str], on_second_term: &str) -> (Running, WorkDir) {
    let script = format!("{}; true", worker(on_second_term));
    let (running, workdir) = start(servers, "", task, &script).await;
    running.signal(Signal::TERM);
    workdir.wait_for_file("survived").await;
    workdir.wait_until_reaped("main").await;
    (running, workdir)
}

#[tokio::test]
async fn one_term_lets_program_under_script_clean_up_under_lock() {
    let servers = [Server::start()];
    let program = format!(
        "sh -c 'trap \"sleep 0.5 && redis-cli -u {} exists k > held; exit\" TERM
                echo $$ > job; while :; do sleep 0.02; done'",
        servers[0].url()
    );
    for (task, script, code) in [
        ("run", format!("{program}; true"), 143),
        ("lead", format!("{program}; true"), 143),
        ("run", format!("setsid -w {program}; true"), 143),
        ("run", format!("trap 'exit 3' TERM; {program} & wait"), 3),
    ] {
        let (running, workdir) = start(&servers, "", &[task], &script).await;
        running.signal(Signal::TERM);
        let ended = running.finish().await;
        assert!(!ended.assert_code(code).err.contains(ENDING), "{task} {script}: {ended:?}");
        assert_eq!(workdir.read("held"), "1\n", "{task} {script}");
        assert_eq!(servers[0].get("k"), None);
    }
}

#[tokio::test]
async fn process_that_starts_after_term_or_ignores_it_or_stops_causes_no_wait() {
    let servers = [Server::start()];
    let functions = format!(
        "await() {{ until test -e $1; do sleep 0.02; done; }}
         serve() {{ trap '{SLOW_EXIT}' TERM; echo > ready; \"$@\"; await never; }}
         finish() {{ echo > go; await ready; exit 3; }}"
    );
    for script in [
        "trap 'serve & finish' TERM; echo > job; await never",
        "trap finish TERM; (trap '' TERM; echo > job; await go; serve) & wait",
        // The process stops after the main process is reaped, so that the CONT after the first TERM cannot continue it.
        "stop() { while kill -0 $$; do sleep 0.02; done; kill -STOP $BASHPID; }
         trap finish TERM; (trap : TERM; echo > job; await go; serve stop) & wait",
    ] {
        let (running, workdir) =
            start(&servers, "", &["run"], &format!("{functions}\n{script}")).await;
        running.signal(Signal::TERM);
        running.finish().await.assert_code(3).assert_stderr(ENDING);
        assert!(workdir.contains("cleaned"), "{script}");
        assert_eq!(servers[0].get("k"), None);
    }
}

/// Ends a script with `signal`, which its worker survives. The worker must then get TERM in time to handle it.
async fn assert_signal_causes_no_wait(task: &[&str], signal: Signal) {
    let servers = [Server::start()];
    let script = format!(
        "trap 'exit 3' TERM INT HUP
         (trap '' INT HUP; trap '{SLOW_EXIT}' TERM; echo > job; while :; do sleep 0.02; done) & wait"
    );
    let (running, workdir) = start(&servers, "", task, &script).await;
    running.signal(signal);
    running.finish().await.assert_code(3).assert_stderr(ENDING);
    assert!(workdir.contains("cleaned"));
    assert_eq!(servers[0].get("k"), None);
}

#[tokio::test]
async fn forwarded_int_causes_no_wait() {
    assert_signal_causes_no_wait(&["run"], Signal::INT).await;
}

#[tokio::test]
async fn forwarded_hup_causes_no_wait() {
    assert_signal_causes_no_wait(&["run"], Signal::HUP).await;
}

#[tokio::test]
async fn forwarded_term_to_command_alone_causes_no_wait() {
    assert_signal_causes_no_wait(&["run", "--forward-to", "command"], Signal::TERM).await;
}

#[tokio::test]
async fn another_term_or_int_ends_wait_but_hup_does_not() {
    let servers = [Server::start()];
    for signal in [Signal::TERM, Signal::INT] {
        let (running, workdir) = start_wait(&servers, RUN_RENEWING_OFTEN, SLOW_EXIT).await;
        running.signal(Signal::HUP);
        servers[0].command(&["PERSIST", "k"]);
        eventually("the lock is renewed", async || servers[0].pttl("k").is_some()).await;
        assert!(!workdir.contains("cleaned"));
        running.signal(signal);
        running.finish().await.assert_code(143).assert_stderr(ENDING);
        assert!(workdir.contains("cleaned"), "{signal:?}");
        assert_eq!(servers[0].get("k"), None);
    }
}

#[tokio::test]
async fn broken_lock_ends_wait() {
    let servers = [Server::start()];
    // This cleanup would finish within the wait.
    let script = "(cleanup() { trap '' TERM; sleep 9; echo > late; exit; }; trap cleanup TERM
                   echo $$ > main; echo $BASHPID > job; while :; do sleep 0.02; done); true";
    let (running, workdir) = start(&servers, "", RUN_RENEWING_OFTEN, script).await;
    running.signal(Signal::TERM);
    workdir.wait_until_reaped("main").await;
    servers[0].del("k");
    running.finish().await.assert_code(70).assert_stderr(ENDING);
    assert_eq!((alive(&workdir, "job"), workdir.contains("late")), (0, false));
}

#[tokio::test]
async fn term_older_than_grace_time_causes_no_wait() {
    let servers = [Server::start()];
    let script = format!("trap 'sleep 4; exit 3' TERM; {} & wait", worker(SLOW_EXIT));
    let (running, workdir) = start(&servers, "", &["run", "--grace", "4s"], &script).await;
    running.signal(Signal::TERM);
    running.finish().await.assert_code(3).assert_stderr(ENDING);
    assert!(workdir.contains("cleaned"));
}

#[tokio::test]
async fn wait_does_not_postpone_kill() {
    let servers = [Server::start()];
    let task = ["run", "--grace", "4s"];
    let (running, workdir) = start_wait(&servers, &task, "sleep 3; echo > late").await;
    running.finish().await.assert_code(143).assert_stderr(ENDING);
    assert_eq!((alive(&workdir, "job"), workdir.contains("late")), (0, false));
    assert_eq!(servers[0].get("k"), None);
}

#[tokio::test]
async fn expiring_lock_ends_wait_and_kill_precedes_expiry() {
    let servers = [Server::start()];
    let task = ["run", "--ttl", "12s", "--grace", "8s"];
    let (_running, workdir) = start_wait(&servers, &task, "sleep 0.3; echo > handled").await;
    // Without scripts, the lock can be neither renewed nor released.
    servers[0].command(&["ACL", "SETUSER", "default", "-@scripting"]);
    workdir.wait_for_exit("job").await;
    let remaining = servers[0].pttl("k");
    assert!(remaining > Some(millis(500)), "{remaining:?}");
    assert!(workdir.contains("handled"));
}
