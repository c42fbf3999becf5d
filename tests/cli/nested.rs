//! A `redlatch` in the job of another, on the same key.

use std::fs;

use rustix::process::Signal;

use crate::process::{Running, redlatch, run, run_on};
use crate::support::{Server, eventually};
use crate::workdir::WorkDir;

const VARIABLE: &str = "INSIDE_REDLATCH";
const WARNING: &str = "is held by an enclosing redlatch";

/// Starts a reader of `k` that writes its variable to `up`, and runs `then` once the file `go` exists.
async fn start_reader(servers: &[Server], workdir: &WorkDir, then: &str) -> Running {
    let script = format!("echo ${VARIABLE} > up; while ! test -e go; do sleep 0.02; done; {then}");
    let mut command = redlatch(servers, &["run", "-s", "k", "sh", "-c", &script]);
    let reader = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    reader
}

/// Starts a writer of `k`, and waits until it keeps new readers out.
async fn start_writer(servers: &[Server]) -> Running {
    let writer = Running::start(&mut redlatch(servers, &["run", "k", "true"]));
    eventually("a new reader is refused", async || {
        run_on(servers, &["run", "-s", "-n", "k", "true"]).await.code == 75
    })
    .await;
    writer
}

#[tokio::test]
async fn nested_reader_goes_before_waiting_writer() {
    for servers in [1, 3].map(Server::start_many) {
        let workdir = WorkDir::new();
        // The second one has another lock between the two readers.
        let inner = r#"set -e; run="redlatch --node-timeout 10s run"
            $run -s k echo one; $run other $run -s -n k echo two; $run -s --wait 10m k echo three"#;
        let reader = start_reader(&servers, &workdir, inner).await;
        let writer = start_writer(&servers).await;
        fs::write(workdir.path("go"), "").unwrap();
        let ended = reader.finish().await;
        ended.assert_code(0).assert_stdout("one\ntwo\nthree\n");
        assert!(!ended.err.contains(WARNING) && !ended.err.contains("unknown"), "{ended:?}");
        writer.finish().await.assert_code(0);
    }
}

#[tokio::test]
async fn reader_yields_to_writer_after_enclosing_reader_has_ended() {
    let (servers, ended_dir, live_dir) = ([Server::start()], WorkDir::new(), WorkDir::new());
    let _live = start_reader(&servers, &live_dir, "").await;
    let enclosing = start_reader(&servers, &ended_dir, "").await;
    let _writer = start_writer(&servers).await;
    let nested = || {
        let mut command = redlatch(&servers, &["run", "-s", "-n", "k", "true"]);
        command.env(VARIABLE, ended_dir.read("up").trim());
        run(command)
    };
    nested().await.assert_code(0);
    fs::write(ended_dir.path("go"), "").unwrap();
    enclosing.finish().await.assert_code(0);
    nested().await.assert_code(75).assert_stderr("a writer is waiting");
}

#[tokio::test]
async fn wait_for_enclosing_lock_warns_once_even_with_quiet() {
    let cases: [(&[&str], &[&str]); 5] = [
        (&["run"], &["run"]),
        (&["run"], &["run", "-s"]),
        (&["run", "-s"], &["run"]),
        (&["run", "--permits=1"], &["run", "--permits=1"]),
        (&["lead"], &["lead"]),
    ];
    for (outer, inner) in cases {
        let servers = [Server::start()];
        let args = [outer, &["k", "redlatch", "-q", "--node-timeout=10s"], inner, &["k", "true"]];
        let mut running = Running::start(&mut redlatch(&servers, &args.concat()));
        running.wait_for_stderr(WARNING).await;
        running.signal(Signal::TERM);
        let ended = running.finish().await;
        assert_eq!(ended.err.matches(WARNING).count(), 1, "{ended:?}");
    }
}

/// The shorter wait ends before a wait is reported, and the longer one after that.
#[tokio::test]
async fn run_that_gives_up_on_enclosing_lock_warns_once_and_keeps_exit_code() {
    let cases = [
        ("run", "-n"),
        ("run", "--wait=0"),
        ("run", "--wait=100ms"),
        ("run", "--wait=2s"),
        ("run", "--once=1h"),
        ("run", "-s -n"),
        ("run -s", "-n"),
        ("run --permits=1", "--permits=1 -n"),
        ("lead", "-n"),
    ];
    let servers = [Server::start()];
    for (outer, inner) in cases {
        let line = format!("-q {outer} k redlatch -q --node-timeout=10s run -E 7 {inner} k true");
        let ended = run_on(&servers, &line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(ended.assert_code(7).err.matches(WARNING).count(), 1, "{line}: {ended:?}");
        if !inner.starts_with("--wait") {
            ended.assert_stderr("this command is skipped");
        }
    }
}

#[tokio::test]
async fn run_that_gives_up_on_unrelated_lock_does_not_warn() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let _holder = start_reader(&servers, &workdir, "").await;
    let line = "-q run other redlatch -q --node-timeout=10s run -E 7 -n k true";
    let ended = run_on(&servers, &line.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(ended.assert_code(7).err, "");
}

#[tokio::test]
async fn wait_for_same_key_under_other_prefix_does_not_warn() {
    let (servers, workdir) = ([Server::start()], WorkDir::new());
    let _holder = start_reader(&servers, &workdir, "").await;
    let inner = ["redlatch", "--key-prefix=", "--node-timeout=10s", "run", "k", "true"];
    let args = [&["--key-prefix=app:", "run", "k"], &inner[..]].concat();
    let mut running = Running::start(&mut redlatch(&servers, &args));
    running.wait_for_stderr("waiting for k").await;
    fs::write(workdir.path("go"), "").unwrap();
    let ended = running.finish().await;
    assert!(!ended.assert_code(0).err.contains(WARNING), "{ended:?}");
}
