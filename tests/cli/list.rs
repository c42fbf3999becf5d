//! `redlatch list` and `redlatch watch`.

use std::process::Stdio;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::isolation::isolated_command;
use crate::process::{Running, redlatch, run, run_on};
use crate::support::{Server, millis, secs, with_timeout};
use crate::workdir::WorkDir;

#[tokio::test]
async fn list_shows_held_locks_with_holders() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["run", "app:1", "sh", "-c", script]);
    let holder = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    run_on(&servers, &["run", "--once", "1h", "job", "true"]).await.assert_code(0);
    // None of these may be listed: unrelated keys, a lock on a minority, and a released lock.
    for server in &servers {
        server.command(&["SET", "cache", "some page"]);
        server.command(&["RPUSH", "app:list", "1"]);
    }
    servers[0].command(&["SET", "app:2", "0123456789abcdef0123456789abcdef", "EX", "60"]);
    run_on(&servers, &["run", "app:3", "true"]).await.assert_code(0);

    let name = format!("-{}", holder.pid());
    let all = run_on(&servers, &["list"]).await;
    all.assert_code(0).assert_stdout("app:1  held by ").assert_stdout(&format!("{name} since "));
    all.assert_stdout("job    done: it already succeeded on ")
        .assert_stdout("; it can run again in 59m");
    assert_eq!(all.out.lines().count(), 2, "{all:?}");
    let some = run_on(&servers, &["list", "--json", "app:*"]).await.assert_code(0).json();
    assert_eq!((some.len(), &some[0]["key"]), (1, &"app:1".into()));
    assert!(some[0]["held_by"].as_str().unwrap().ends_with(&name), "{some:?}");
    assert!(
        some[0]["expires_in_ms"].as_u64().is_some_and(|remaining| remaining <= 30_000),
        "{some:?}"
    );
    run_on(&servers, &["list", "none*"])
        .await
        .assert_code(0)
        .assert_stdout("no lock matching none* is held\n");
    run_on(&servers, &["list", "--limit", "1"])
        .await
        .assert_code(0)
        .assert_stdout("there may be more");

    servers[2].kill();
    run_on(&servers, &["list"]).await.assert_code(0).assert_stdout("app:1  held by ");
    servers[1].kill();
    run_on(&servers, &["list"]).await.assert_code(69).assert_stderr("2 nodes must agree");
    std::fs::write(workdir.path("stop"), "").unwrap();
    holder.finish().await;
}

#[tokio::test]
async fn list_applies_limit_and_strips_key_prefix() {
    let servers = [Server::start()];
    let args: Vec<_> = (0..1_200).flat_map(|n| [format!("a[b]*:{n}"), "0".repeat(32)]).collect();
    let args: Vec<_> = ["MSET"].into_iter().chain(args.iter().map(String::as_str)).collect();
    servers[0].command(&args);
    servers[0].command(&["SET", "ab:1", &"0".repeat(32)]);
    let list_json = async |args: &[&str]| {
        let args = [&["--json", "--key-prefix", "a[b]*:", "list"], args].concat();
        run_on(&servers, &args).await.assert_code(0).json()
    };
    assert_eq!(list_json(&[]).await.len(), 1_000);
    assert_eq!(list_json(&["--limit", "5000"]).await.len(), 1_200);
    assert_eq!(list_json(&["7"]).await[0]["key"], "7");
}

#[tokio::test]
async fn list_hint_for_pattern_with_backslash_works_in_shell() {
    let servers = [Server::start()];
    let (job, indexed, share) = (r"job:App\Jobs\Send:42", r"App\Jobs[1]", r"\\files\it's $HOME");
    for key in [job, indexed, share] {
        assert!(servers[0].foreign_lock(key, &"0".repeat(32), secs(600)));
    }
    for (pattern, key) in [
        (job, job),
        (r"job:App\", job),
        (r"job:App\*", job),
        (r"*\Jobs\Send:4?", job),
        (share, share),
        (r"job:App\\Jobs", job),
        (r"App\Jobs\[1\]", indexed),
    ] {
        let ended = run_on(&servers, &["list", pattern]).await;
        ended.assert_stdout("a literal backslash must be doubled");
        let (_, hint) = ended.assert_code(0).out.split_once(" write ").unwrap();
        let mut shell = isolated_command("/bin/sh");
        shell.env("REDLATCH_NODES", servers[0].url()).env("REDLATCH_NODE_TIMEOUT", "10s");
        shell.args(["-c", &format!("redlatch list {hint}")]);
        run(shell).await.assert_code(0).assert_stdout(&format!("{key}  held by "));
    }
    run_on(&servers, &["list", r"a\[1\]"]).await.assert_stdout(" must be doubled\n");
    run_on(&[], &["list", "--help"]).await.assert_stdout("backslash");
}

#[tokio::test]
async fn json_list_warns_on_stderr_only_when_it_reaches_limit() {
    let servers = [Server::start()];
    for key in ["a", "b", "c"] {
        assert!(servers[0].foreign_lock(key, &"0".repeat(32), secs(600)));
    }
    let warning = json!({"event": "warning", "message": "showing 2; there may be more (--limit)"});
    let cut = run_on(&servers, &["--json", "list", "--limit", "2"]).await;
    assert_eq!(cut.assert_code(0).json().len(), 2);
    assert_eq!(serde_json::from_str(&cut.err).ok(), Some(warning), "{cut:?}");
    // With `-q`, there is no list to warn about.
    run_on(&servers, &["--json", "-q", "list", "--limit", "2"]).await.assert_silent();
    let all = run_on(&servers, &["--json", "list", "--limit", "4"]).await;
    assert_eq!(all.assert_code(0).assert_no_stderr().json().len(), 3);
}

#[tokio::test]
async fn watch_reports_each_state_change() {
    let (servers, workdir) = (Server::start_many(3), WorkDir::new());
    let mut watch = Running::start(&mut redlatch(&servers, &["--json", "watch", "k"]));
    let mut event = async |name: &str| -> Value {
        let line = watch.next_stdout_line().await;
        let event: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&event["event"], &event["key"]), (&name.into(), &"k".into()), "{line}");
        event
    };
    event("free").await;
    let script = "while ! test -e stop; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["run", "--ttl", "9s", "k", "sh", "-c", script]);
    let holder = Running::start(workdir.apply_to(&mut command));
    let name = format!("-{}", holder.pid());
    assert!(event("taken").await["held_by"].as_str().unwrap().ends_with(&name));
    assert!(event("renewed").await["held_by"].as_str().unwrap().ends_with(&name));
    std::fs::write(workdir.path("stop"), "").unwrap();
    holder.finish().await.assert_code(0);
    // The lock may have been renewed once more before the release.
    let last = watch.next_stdout_line().await;
    let last = if last.contains("renewed") { watch.next_stdout_line().await } else { last };
    assert!(last.contains("released") && last.contains(&name), "{last}");

    servers.iter().for_each(|server| assert!(server.foreign_lock("k", "another", millis(2_500))));
    assert!(watch.next_stdout_line().await.contains("taken"));
    // The keys were set one after another, so their expiries differ slightly. That can look like a renewal.
    let lost = watch.next_stdout_line().await;
    let lost = if lost.contains("renewed") { watch.next_stdout_line().await } else { lost };
    assert!(lost.contains("lost") && lost.contains("another"), "{lost}");
}

#[tokio::test]
async fn watch_exits_when_stdout_is_closed() {
    let servers = [Server::start()];
    for args in [&["watch", "k"][..], &["leader", "--watch", "k"]] {
        let mut command = redlatch(&servers, args);
        let mut watch = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut out = BufReader::new(watch.stdout.take().unwrap()).lines();
        with_timeout(out.next_line()).await.unwrap().expect("the initial state is printed");
        drop(out);
        assert!(with_timeout(watch.wait()).await.unwrap().success());
    }
}

#[tokio::test]
async fn watch_of_several_locks_continues_through_outage() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("a", "another", secs(600)));
    let mut watch = Running::start(&mut redlatch(&servers, &["watch", "a", "b"]));
    let mut first = [watch.next_stdout_line().await, watch.next_stdout_line().await];
    first.sort();
    assert!(first[0].starts_with("a is held by another for another "), "{first:?}");
    assert_eq!(first[1], "b is free");
    servers[0].kill();
    assert!(watch.next_stdout_line().await.contains("cannot be inspected: "));
    assert!(watch.next_stdout_line().await.contains("cannot be inspected: "));
    servers[0].restart();
    let mut back = [watch.next_stdout_line().await, watch.next_stdout_line().await];
    back.sort();
    assert_eq!(back, ["a is free", "b is free"], "the restart lost all keys");
    run_on(&servers, &["watch", "{k}:fence"]).await.assert_code(64);
}
