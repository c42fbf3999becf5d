//! `redlatch run --shared`, and how the other subcommands show and break a shared lock.

use redlatch::OwnerToken;
use serde_json::{Value, json};
use tokio::{select, time::sleep};

use crate::process::{Running, redlatch, redlatch_with_timeout, run_on};
use crate::support::{Server, eventually, millis, secs, with_timeout};
#[cfg(target_os = "linux")]
use crate::terminal::Session;
use crate::workdir::WorkDir;

const SERVER_COUNTS: [usize; 2] = [1, 3];
const READER_REFUSAL: &str = "a writer is waiting";

/// A `redlatch run` that holds the lock `k` until it is stopped.
struct Job {
    process: Running,
    workdir: WorkDir,
}

impl Job {
    fn start(servers: &[Server], options: &[&str]) -> Self {
        let script = "echo $REDLATCH_FENCING_TOKEN > up; while ! test -e stop; do sleep 0.02; done";
        let args = [&["run"], options, &["k", "sh", "-c", script]].concat();
        let workdir = WorkDir::new();
        Self { process: Running::start(workdir.apply_to(&mut redlatch(servers, &args))), workdir }
    }

    /// Starts a reader, and waits until its command runs.
    async fn reader(servers: &[Server], name: &str, options: &[&str]) -> Self {
        let job = Self::start(servers, &[&["--shared", "--holder", name], options].concat());
        job.workdir.wait_for_file("up").await;
        job
    }

    async fn fencing_token(&self) -> u64 {
        self.workdir.wait_for_file("up").await;
        self.workdir.read("up").trim().parse().unwrap()
    }

    async fn stop(self) {
        std::fs::write(self.workdir.path("stop"), "").unwrap();
        self.process.finish().await.assert_code(0);
    }
}

/// Stores readers of `k` with the given names and leases in seconds, which must ascend. Their owner tokens end with
/// `secret`.
fn store_readers(servers: &[Server], secret: &OwnerToken, readers: &[(&str, u64)]) {
    let line =
        |(name, lease): &(&str, u64)| format!("\n{name}/\u{1}{}\t{lease}000", secret.as_str());
    let list = format!("readers \u{1}0{}", readers.iter().map(line).collect::<String>());
    let ttl = readers.last().unwrap().1.to_string();
    for server in servers {
        server.command(&["SET", "{k}:fence", "1", "EX", "3600", "NX"]);
        server.command(&["SET", "k", &list, "EX", &ttl]);
    }
}

fn reader_names(report: &Value) -> Vec<&str> {
    let readers = report["readers"].as_array().unwrap();
    readers.iter().map(|reader| reader["held_by"].as_str().unwrap()).collect()
}

async fn inspect_json(servers: &[Server]) -> Value {
    run_on(servers, &["--json", "inspect", "k"]).await.json().remove(0)
}

/// Returns the next line of `watch` that does not report a renewal.
async fn next_change(watch: &mut Running) -> String {
    with_timeout(async {
        loop {
            let line = watch.next_stdout_line().await;
            if !line.contains("renewed:") && !line.contains(r#""event":"renewed""#) {
                return line;
            }
        }
    })
    .await
}

#[tokio::test]
async fn shared_with_unsupported_option_exits_64() {
    let servers = [Server::start()];
    for option in ["--permits=2", "--once=1h", "--min-hold=1s"] {
        let ended = run_on(&servers, &["run", "-s", option, "k", "true"]).await;
        ended.assert_code(64).assert_stderr("'--shared' cannot be used with");
    }
    run_on(&servers, &["lead", "-s", "k", "true"]).await.assert_code(64);
    run_on(&servers, &["lead", "k", "--shared", "true"]).await.assert_code(64);
    assert!(servers[0].dump_all().is_empty());
}

#[tokio::test]
async fn readers_run_together_and_waiting_writer_goes_before_new_readers() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        let anna = Job::reader(&servers, "anna", &[]).await;
        let bert = Job::reader(&servers, "bert", &[]).await;
        let read_token = anna.fencing_token().await.max(bert.fencing_token().await);
        let refused = run_on(&servers, &["run", "-n", "k", "true"]).await;
        refused
            .assert_code(75)
            .assert_stderr("did not acquire k, shared by 2 readers for another ");

        let mut writer = Job::start(&servers, &["--holder", "walt"]);
        writer.process.wait_for_stderr("waiting for k, shared by 2 readers for another ").await;
        let refusal = format!("did not acquire k, shared by 2 readers: {READER_REFUSAL}");
        eventually("a new reader is refused", async || {
            let ended = run_on(&servers, &["run", "-s", "-n", "k", "true"]).await;
            ended.code == 75 && ended.err.contains(&refusal)
        })
        .await;
        anna.stop().await;
        assert!(!writer.workdir.contains("up"));
        bert.stop().await;
        assert!(writer.fencing_token().await > read_token);
        let refused = run_on(&servers, &["run", "-s", "-n", "k", "true"]).await;
        refused.assert_code(75).assert_stderr("did not acquire k, held by walt");
        writer.stop().await;
    }
}

#[tokio::test]
async fn reader_behind_waiting_writer_does_not_blame_a_holder() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        // The turn of a writer that has been waiting since 1970.
        for server in &servers {
            server.command(&["SET", "{k}:fence", "05", "EX", "600"]);
            server.command(&["SET", "{k}:{next}:fence", "1w", "EX", "600"]);
        }
        store_readers(&servers, &OwnerToken::random(), &[("anna", 600)]);
        let mut waiter = Running::start(&mut redlatch(&servers, &["run", "-s", "k", "true"]));
        let line = waiter.wait_for_stderr("waiting for k").await;
        assert_eq!(line, format!("redlatch: waiting for k, shared by 1 reader: {READER_REFUSAL}"));
        waiter.signal(rustix::process::Signal::TERM);
        waiter.finish().await.assert_code(143);

        servers.iter().for_each(|server| server.del("k"));
        run_on(&servers, &["run", "-s", "-n", "k", "true"])
            .await
            .assert_code(75)
            .assert_stderr("did not acquire k: a writer is waiting");
    }
}

#[tokio::test]
async fn writer_behind_older_request_does_not_blame_a_holder() {
    let servers = [Server::start()];
    let store_turn = || {
        servers[0].command(&["SET", "{k}:fence", "05", "EX", "600"]);
        servers[0].command(&["SET", "{k}:{next}:fence", "1r", "EX", "600"]);
    };
    // A refusal cuts the turn to 300 ms, so it is stored again and again.
    let keep_turn = async || loop {
        sleep(millis(20)).await;
        store_turn();
    };
    // The wait may end before a slow server has replied, so each run waits longer.
    let mut wait = millis(50);
    eventually("a writer times out behind the turn", async || {
        wait *= 2;
        store_turn();
        let args = ["run", "--wait", &format!("{}ms", wait.as_millis()), "k", "true"];
        let ended =
            select! { ended = run_on(&servers, &args) => ended, ended = keep_turn() => ended };
        ended.code == 75 && ended.err.contains("did not acquire k: an older request is waiting")
    })
    .await;
}

#[tokio::test]
async fn inspect_shows_waiting_writer() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        store_readers(&servers, &OwnerToken::random(), &[("anna", 600)]);
        assert_eq!(inspect_json(&servers).await.get("writer_waiting_since"), Some(&json!(null)));
        for server in &servers {
            server.command(&["SET", "{k}:fence", "05", "EX", "600"]);
            server.command(&["SET", "{k}:{next}:fence", "1700000000000000w", "EX", "600"]);
        }
        assert_eq!(inspect_json(&servers).await["writer_waiting_since"], "2023-11-14T22:13:20Z");
        let line = "\n  a writer has been waiting since ";
        run_on(&servers, &["inspect", "k"]).await.assert_code(0).assert_stdout(line);
        servers.iter().for_each(|server| server.del("k"));
        run_on(&servers, &["inspect", "k"]).await.assert_code(1).assert_stdout(line);
    }
}

#[tokio::test]
async fn inspect_and_list_show_readers_without_owner_tokens() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        assert_eq!(inspect_json(&servers).await["readers"], json!([]));
        let secret = OwnerToken::random();
        store_readers(&servers, &secret, &[("anna", 600), ("bert", 900)]);
        let text = run_on(&servers, &["inspect", "k"]).await;
        text.assert_code(0).assert_stdout("k is shared by 2 readers for another ");
        text.assert_stdout("\n  reader anna, expires in ").assert_stdout("\n  reader bert, ");
        assert_eq!(text.out.matches("  2 of 2 readers, expires in ").count(), servers.len());
        let list = run_on(&servers, &["list"]).await;
        list.assert_code(0).assert_stdout("k  shared by 2 readers for another ");
        let mut output = text.out + &list.out;
        for args in [&["--json", "inspect", "k"][..], &["--json", "list"]] {
            let report = run_on(&servers, args).await.assert_code(0).json().remove(0);
            assert_eq!(reader_names(&report), ["bert", "anna"]);
            assert_eq!(
                (&report["held_by"], &report["fencing_token"]),
                (&json!("bert"), &json!(null))
            );
            assert!(report["readers"][1]["expires_in_ms"].as_u64().unwrap() <= 600_000, "{report}");
            output += &report.to_string();
        }
        assert!(!output.contains(&secret.as_str()[..9]), "{output}");
    }
}

#[tokio::test]
async fn text_for_1000_readers_is_bounded_and_break_releases_all() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        let names: Vec<_> = (0..1_000).map(|n| format!("r{n}")).collect();
        let readers: Vec<_> = names.iter().map(String::as_str).zip(600..).collect();
        store_readers(&servers, &OwnerToken::random(), &readers);
        let text = run_on(&servers, &["inspect", "k"]).await;
        text.assert_code(0).assert_stdout("shared by 1000 readers").assert_stdout("and 980 more");
        assert_eq!(text.out.lines().count(), 22 + servers.len());
        assert_eq!(reader_names(&inspect_json(&servers).await).len(), 1_000);
        // Each of the releases rewrites the list of readers, which takes long on a busy machine.
        let mut command = redlatch_with_timeout("60s", &servers, &["break", "--yes", "k"]);
        let broken = Running::start(&mut command).finish_within(secs(240)).await;
        let line = "broke k, shared by 1000 readers: r999, r998, r997, r996, r995 and 995 more\n";
        assert_eq!(broken.assert_code(0).out, line);
        assert!(servers.iter().all(|server| server.get("k").is_none()));
    }
}

#[tokio::test]
async fn watch_reports_readers_that_join_and_leave() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        let mut watch = Running::start(&mut redlatch(&servers, &["watch", "k"]));
        assert_eq!(next_change(&mut watch).await, "k is free");
        let anna = Job::reader(&servers, "anna", &["--ttl", "10m"]).await;
        assert_eq!(next_change(&mut watch).await, "k was taken, and is shared by 1 reader: anna");
        let bert = Job::reader(&servers, "bert", &["--ttl", "20m"]).await;
        assert_eq!(next_change(&mut watch).await, "k is shared by 2 readers: bert joined");
        bert.stop().await;
        assert_eq!(next_change(&mut watch).await, "k is shared by 1 reader: bert left");
        anna.stop().await;
        assert_eq!(next_change(&mut watch).await, "k was released by anna");
    }
}

#[tokio::test]
async fn watch_reports_new_last_ending_reader_as_renewal() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        let secret = OwnerToken::random();
        store_readers(&servers, &secret, &[("anna", 600), ("bert", 900)]);
        let mut watch = Running::start(&mut redlatch(&servers, &["--json", "watch", "k"]));
        let parse = |line: String| serde_json::from_str::<Value>(&line).unwrap();
        assert_eq!(reader_names(&parse(watch.next_stdout_line().await)), ["bert", "anna"]);
        store_readers(&servers, &secret, &[("bert", 900), ("anna", 1_200)]);
        with_timeout(async {
            loop {
                let event = parse(watch.next_stdout_line().await);
                assert_eq!(event["event"], "renewed", "{event}");
                if event["held_by"] == "anna" {
                    break;
                }
            }
        })
        .await;
        store_readers(&servers, &secret, &[("cleo", 900), ("anna", 1_200)]);
        let mut changes = Vec::new();
        // A poll between the writes to two servers may see the two changes separately.
        while changes.len() < 2 {
            let event = parse(next_change(&mut watch).await);
            assert_eq!(event["event"], "readers-changed", "{event}");
            for kind in ["joined", "left", "expired"] {
                let names = event[kind].as_array().unwrap();
                changes
                    .extend(names.iter().map(|name| format!("{} {kind}", name.as_str().unwrap())));
            }
        }
        changes.sort();
        assert_eq!(changes, ["bert left", "cleo joined"]);
    }
}

#[tokio::test]
async fn watch_reports_expiry_of_killed_readers() {
    let servers = [Server::start()];
    let anna = Job::reader(&servers, "anna", &["--ttl", "6s"]).await;
    let bert = Job::reader(&servers, "bert", &["--ttl", "6s"]).await;
    let mut watch = Running::start(&mut redlatch(&servers, &["watch", "k"]));
    assert!(next_change(&mut watch).await.starts_with("k is shared by 2 readers for another "));
    drop(anna);
    assert_eq!(next_change(&mut watch).await, "k is shared by 1 reader: anna expired");
    drop(bert);
    assert_eq!(next_change(&mut watch).await, "k was lost by bert: it expired");
}

#[tokio::test]
async fn break_needs_confirmation_and_terminates_commands_of_readers() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        // The lock is renewed every 1.5 seconds, so the loss is detected quickly.
        let anna = Job::reader(&servers, "anna", &["--ttl", "30s", "--grace", "27s"]).await;
        run_on(&servers, &["break", "k"]).await.assert_code(64).assert_stderr("--yes");
        let broken = run_on(&servers, &["--json", "break", "--yes", "k"]).await;
        let report = broken.assert_code(0).json().remove(0);
        assert_eq!((&report["outcome"], reader_names(&report)), (&json!("broken"), vec!["anna"]));
        anna.process.finish().await.assert_code(70).assert_stderr("k was taken away");
        run_on(&servers, &["inspect", "k"]).await.assert_code(1);
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn break_spares_readers_that_join_during_prompt() {
    for servers in SERVER_COUNTS.map(Server::start_many) {
        let urls = servers.iter().map(Server::url).collect::<Vec<_>>().join(",");
        let line = format!("redlatch --nodes {urls} break k; exit $?");
        let secret = OwnerToken::random();
        for (at_answer, result, code) in [
            (&[("anna", 600), ("bert", 900)][..], "broke k, shared by 1 reader: anna", 0),
            (&[("bert", 900)], "k is no longer held by anna; nothing was broken", 1),
        ] {
            store_readers(&servers, &secret, &[("anna", 600)]);
            let mut session = Session::start(&servers[0], &line);
            session.wait_for_output("reader anna, expires in ").await;
            session.wait_for_output("[y/N] ").await;
            store_readers(&servers, &secret, at_answer);
            session.type_keys("y\n").await;
            session.wait_for_output(result).await;
            assert_eq!(session.end().await, Some(code));
            assert_eq!(reader_names(&inspect_json(&servers).await), ["bert"]);
        }
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn list_watch_shows_number_of_readers_and_their_renewal() {
    let (servers, secret) = ([Server::start()], OwnerToken::random());
    store_readers(&servers, &secret, &[("anna", 600), ("bert", 900)]);
    let mut session = Session::start(&servers[0], "redlatch list --watch");
    session.wait_for_output("shared by 2 readers  -      expires in ").await;
    store_readers(&servers, &secret, &[("bert", 900), ("anna", 1_200)]);
    session.wait_for_output("shared by 2 readers  -      renewed").await;
    session.type_keys("\x03").await;
    session.end().await;
}
