//! Warnings about settings, and the library's events about nodes.

use std::assert_matches;

use serde_json::Value;

use crate::process::{Finished, Running, redlatch, run, run_on};
use crate::sentinel_fixture::Sentinels;
use crate::support::Server;
use crate::workdir::WorkDir;

fn events(ended: &Finished, name: &str) -> Vec<Value> {
    let events = ended.err.lines().map(|line| serde_json::from_str(line).expect("stderr is JSON"));
    events.filter(|event: &Value| event["event"] == name).collect()
}

#[tokio::test]
async fn ignored_url_parameter_is_reported_once() {
    let server = Server::start();
    let url = format!("{}?key_prefix=app:", server.url());
    let warning =
        format!("{}: a part of the URL has no effect: the parameter `key_prefix`", server.name());
    for args in [&["-q", "run", "k", "true"][..], &["ping"], &["-v", "doctor"]] {
        let ended = run_on(&[], &[&["--nodes", &url], args].concat()).await;
        assert_eq!(ended.assert_code(0).err, format!("redlatch: {warning}"));
    }
    let ended = run_on(&[], &["--nodes", &url, "--json", "ping"]).await;
    assert_eq!(ended.json().len(), 1);
    assert_eq!(events(&ended, "warning")[0]["message"], warning);
}

#[tokio::test]
async fn url_warnings_contain_no_password() {
    let server = Server::start();
    let url = format!("redis://hunter2@{}?secret=hunter2#hunter2", server.name());
    for args in [&["-v", "ping"][..], &["doctor"], &["--json", "doctor"]] {
        let ended = run_on(&[], &[&["--nodes", &url], args].concat()).await;
        ended.assert_code(0).assert_stderr("write `redis://:PASSWORD@host`");
        assert!(!format!("{ended:?}").contains("hunter2"), "{ended:?}");
    }
}

#[tokio::test]
async fn doctor_lists_warnings_about_settings_as_findings() {
    let server = Server::start_with(&["--appendonly", "yes", "--appendfsync", "always"]);
    let url = format!("{}?key_prefix=app:", server.url());
    let doctor = |args: &[&str]| {
        let mut command = redlatch(&[], &[&["--nodes", &url, "doctor"], args].concat());
        command.env("REDLATCH_TIMEOUT", "1s");
        run(command)
    };
    let ended = doctor(&[]).await;
    ended
        .assert_code(0)
        .assert_stdout("the parameter `key_prefix` [setting]\n")
        .assert_stdout("warning: unknown environment variable REDLATCH_TIMEOUT");
    assert!(!ended.out.contains("no problems found"), "{ended:?}");
    let ended = doctor(&["--json"]).await;
    let checks: Vec<_> = ended.json().iter().map(|finding| finding["check"].clone()).collect();
    assert_eq!(checks, ["setting", "setting"]);
    assert_eq!(events(&ended, "warning").len(), 2);
}

#[tokio::test]
async fn dead_node_is_reported_only_with_verbose() {
    let servers = Server::start_many(3);
    servers[2].kill();
    // `inspect` waits for every node.
    let ended = run_on(&servers, &["-v", "inspect", "k"]).await;
    ended.assert_stderr(&format!("{}: node unreachable: ", servers[2].name()));
    ended.assert_stderr("refused");
    let ended = run_on(&servers, &["-v", "--json", "inspect", "k"]).await;
    assert_eq!(events(&ended, "node")[0]["node"], servers[2].name());
    run_on(&servers, &["--json", "inspect", "k"]).await.assert_no_stderr();
    run_on(&servers, &["run", "k", "true"]).await.assert_code(0).assert_silent();
}

#[tokio::test]
async fn verbose_run_reports_failure_and_recovery_of_node() {
    let (workdir, servers) = (WorkDir::new(), Server::start_many(3));
    servers[2].kill();
    let script = "while ! test -e stop; do sleep 0.02; done";
    let mut command = redlatch(&servers, &["-v", "run", "--ttl", "9s", "k", "sh", "-c", script]);
    let mut running = Running::start(workdir.apply_to(&mut command));
    running.wait_for_stderr(&format!("{}: node unreachable", servers[2].name())).await;
    servers[2].restart();
    running.wait_for_stderr(&format!("{}: node reachable again", servers[2].name())).await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0);
}

#[tokio::test]
async fn verbose_run_reports_sentinel_failover_with_addresses() {
    let (workdir, fixture) = (WorkDir::new(), Sentinels::start());
    let (url, script) = (fixture.node_url(), "while ! test -e stop; do sleep 0.02; done");
    let args = ["--nodes", &url, "-v", "run", "--ttl", "10m", "k", "sh", "-c", script];
    let mut running = Running::start(workdir.apply_to(&mut redlatch(&[], &args)));
    running.wait_for_stderr("acquired k").await;
    fixture.wait_for_replication("k");
    fixture.fail_over();
    let [old, new] = fixture.servers.each_ref().map(Server::name);
    let line = format!("{}: master changed from {old} to {new}", fixture.name());
    running.wait_for_stderr(&line).await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0);
}

#[tokio::test]
async fn verbose_run_prints_no_debug_events_of_library() {
    let ended = run_on(&[Server::start()], &["-v", "run", "k", "true"]).await;
    let lines: Vec<_> = ended.assert_code(0).err.lines().collect();
    assert_matches!(lines[..], [first, "redlatch: released k"] if first.starts_with("redlatch: acquired k"),
        "{lines:?}");
}
