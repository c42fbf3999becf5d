//! The `break` command that `run` suggests for a done mark.

use crate::isolation::isolated_command;
use crate::process::{Finished, redlatch, run, run_on};
use crate::support::Server;

const KEY: &str = "a job";
/// The options with which `run` reports a mark of 12 hours: while it waits, after a refusal, and in a warning.
const OPTIONS_WITH_HINT: [&[&str]; 3] = [&[], &["--no-wait"], &["--once", "1m"]];

async fn run_job(servers: &[Server], prefix: &str, options: &[&str]) -> Finished {
    let prefix = format!("--key-prefix={prefix}");
    run_on(servers, &[&[&prefix, "run"], options, &[KEY, "true"]].concat()).await
}

async fn mark_done(servers: &[Server], prefix: &str) {
    run_job(servers, prefix, &["--once", "12h"]).await.assert_code(0);
}

#[track_caller]
fn suggested_command(ended: &Finished) -> &str {
    let hint = "remove the mark on the same servers and database: ";
    let command = ended.err.lines().find_map(|line| Some(line.split_once(hint)?.1));
    command.unwrap_or_else(|| panic!("no hint is in {ended:?}"))
}

#[tokio::test]
async fn pasted_hint_removes_only_its_own_mark_in_shell_with_other_prefix() {
    let servers = [Server::start()];
    let is_marked = |prefix| servers[0].get(&format!("{prefix}{KEY}")).is_some();
    mark_done(&servers, "prod:").await;
    for prefix in ["staging:", "", "-a:", "it's $HOME:", "env=prod:"] {
        for options in OPTIONS_WITH_HINT {
            mark_done(&servers, prefix).await;
            let ended = run_job(&servers, prefix, options).await;
            let mut shell = isolated_command("/bin/sh");
            shell.env("REDLATCH_NODES", servers[0].url()).env("REDLATCH_NODE_TIMEOUT", "10s");
            shell.env("REDLATCH_KEY_PREFIX", "prod:");
            shell.args(["-c", &format!("{} --yes", suggested_command(&ended))]);
            run(shell).await.assert_code(0);
            assert!(!is_marked(prefix) && is_marked("prod:"), "{ended:?}");
        }
    }
}

#[tokio::test]
async fn hint_has_prefix_from_environment() {
    let servers = [Server::start()];
    mark_done(&servers, "staging:").await;
    let mut command = redlatch(&servers, &["run", KEY, "true"]);
    command.env("REDLATCH_KEY_PREFIX", "staging:");
    let ended = run(command).await;
    assert_eq!(suggested_command(&ended), "redlatch break --key-prefix=staging: 'a job'");
}

#[tokio::test]
async fn hint_and_doctor_hide_prefix_with_password() {
    let servers = [Server::start()];
    for prefix in ["lock: REDLATCH_NODES=redis://:hunter2@redis1", "redis://:hunter2@redis1"] {
        mark_done(&servers, prefix).await;
        for options in OPTIONS_WITH_HINT {
            let ended = run_job(&servers, prefix, options).await;
            assert_eq!(suggested_command(&ended), "redlatch break --key-prefix=<PREFIX> 'a job'");
            assert!(!ended.err.contains("hunter2"), "{ended:?}");
        }
        for args in [&["doctor"][..], &["doctor", "--json"]] {
            let ended = run_on(&servers, &[&["--key-prefix", prefix], args].concat()).await;
            assert!(!format!("{:?}", ended.assert_code(0)).contains("hunter2"), "{ended:?}");
        }
    }
    let ended = run_on(&servers, &["--key-prefix=env=prod:", "doctor"]).await;
    ended.assert_stdout("key prefix: \"env=prod:\"");
}

#[tokio::test]
async fn hint_for_odd_key_works_as_printed_or_fails_in_shell() {
    let servers = [Server::start()];
    for (key, works) in [("-k", true), ("--yes", true), ("a\tb", false)] {
        run_on(&servers, &["run", "--once", "12h", "--", key, "true"]).await.assert_code(0);
        let ended = run_on(&servers, &["run", "--", key, "true"]).await;
        let mut shell = isolated_command("/bin/sh");
        shell.env("REDLATCH_NODES", servers[0].url()).env("REDLATCH_NODE_TIMEOUT", "10s");
        shell.args(["-c", &suggested_command(&ended).replacen("break", "break -y", 1)]);
        // A shell exits with 2 after a syntax error.
        run(shell).await.assert_code(if works { 0 } else { 2 });
        assert_eq!(servers[0].get(key).is_none(), works, "{key:?}");
    }
}
