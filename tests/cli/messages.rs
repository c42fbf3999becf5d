//! Messages for common mistakes and unusual keys: each gives the cause, and what to do.

use std::fs;

use crate::process::{Finished, bare_command, redlatch, run, run_on};
use crate::support::shared_process::write_executable;
use crate::support::{Server, secs};
use crate::workdir::WorkDir;

async fn run_in(workdir: &WorkDir, servers: &[Server], args: &[&str]) -> Finished {
    let mut command = redlatch(servers, args);
    workdir.apply_to(&mut command);
    run(command).await
}

#[tokio::test]
async fn single_dead_server_is_named_with_cause() {
    let servers = [Server::start()];
    servers[0].kill();
    for (args, subject) in [
        (&["run", "-n", "k", "true"][..], "lock \"k\" is unavailable"),
        (&["inspect", "k"], "lock \"k\" is unavailable"),
        (&["list"], "redlatch: cannot list the locks"),
    ] {
        let expected = format!("{subject}: cannot connect to {}: ", servers[0].name());
        let ended = run_on(&servers, args).await;
        ended.assert_code(69).assert_stderr(&expected).assert_stderr("refused");
    }
}

#[tokio::test]
async fn disagreement_shows_key_on_each_node() {
    let servers = Server::start_many(3);
    run_on(&servers[..1], &["run", "--once", "1h", "k", "true"]).await.assert_code(0);
    servers[2].kill();
    let [done, free, dead] = [0, 1, 2].map(|index| servers[index].name());
    for option in ["--no-wait", "--once=1h"] {
        run_on(&servers, &["run", option, "k", "true"])
            .await
            .assert_code(69)
            .assert_stderr("2 nodes must agree, but the 2 that answered did not")
            .assert_stderr(&format!("{done}: marked as done, {free}: free, {dead}: failed"));
    }
}

#[tokio::test]
async fn key_of_another_type_is_explained() {
    let servers = [Server::start()];
    servers[0].command(&["HSET", "k", "field", "1"]);
    for args in [&["run", "k", "true"][..], &["inspect", "k"], &["break", "-y", "k"]] {
        let ended = run_on(&servers, args).await;
        ended.assert_code(69).assert_stderr("holds another type").assert_stderr("Redisson lock");
        assert!(!ended.err.contains("script"), "{ended:?}");
    }
}

#[tokio::test]
async fn foreign_key_without_expiry_may_be_data() {
    let servers = [Server::start()];
    run_on(&servers, &["run", "k", "true"]).await.assert_code(0);
    servers[0].command(&["SET", "k", "data"]);
    for args in [&["list"][..], &["inspect", "k"]] {
        run_on(&servers, args)
            .await
            .assert_code(0)
            .assert_stdout("with no expiry (it may be application data)");
    }
}

#[tokio::test]
async fn foreign_lock_has_no_fencing_token() {
    let servers = [Server::start()];
    run_on(&servers, &["run", "k", "true"]).await.assert_code(0);
    assert!(servers[0].foreign_lock("k", "another", secs(600)));
    let ended = run_on(&servers, &["inspect", "k"]).await;
    assert!(!ended.assert_code(0).out.contains("fencing token"), "{ended:?}");
    for args in [&["--json", "inspect", "k"][..], &["--json", "list"]] {
        let lock = run_on(&servers, args).await.json().remove(0);
        assert!(lock["held_by"] == "another" && lock["fencing_token"].is_null(), "{lock}");
    }
}

#[tokio::test]
async fn lock_with_chosen_owner_has_fencing_token() {
    let servers = [Server::start()];
    let node = redlatch::Node::open(servers[0].url()).unwrap();
    let manager = redlatch::LockManager::quorum([node]).node_timeout(secs(10)).build().unwrap();
    let owner = redlatch::OwnerToken::new("worker-7").unwrap();
    let guard = manager.lock("k").ttl(secs(600)).owner(owner).await.unwrap();
    // The reply follows that of the command which marks the lock as held.
    manager.inspect("k").await.unwrap();
    let lock = run_on(&servers, &["--json", "inspect", "k"]).await.json().remove(0);
    assert_eq!(lock["fencing_token"], guard.fencing_token().get());
}

#[tokio::test]
async fn break_of_semaphore_names_its_permits() {
    let servers = [Server::start()];
    for key in ["api#0", "api#2"] {
        assert!(servers[0].foreign_lock(key, "another", secs(600)));
    }
    run_on(&servers, &["break", "-y", "api"])
        .await
        .assert_code(1)
        .assert_stdout("permits taken: api#0, api#2; to break one, repeat this command with the permit's key, such as 'api#0'");
    assert!(servers[0].get("api#0").is_some());
}

#[tokio::test]
async fn program_in_current_directory_needs_path() {
    let (workdir, servers) = (WorkDir::new(), [Server::start()]);
    write_executable(&workdir.path("job.sh"), "#!/bin/sh\n");
    for subcommand in ["run", "lead"] {
        let ended = run_in(&workdir, &servers, &[subcommand, "k", "job.sh"]).await;
        ended.assert_code(127).assert_stderr("job.sh: not in PATH; try ./job.sh");
    }
}

#[tokio::test]
async fn script_without_interpreter_line_runs_in_shell() {
    let (workdir, servers) = (WorkDir::new(), [Server::start()]);
    write_executable(&workdir.path("job.sh"), "echo \"$REDLATCH_KEY $# $1\"; exit 7\n");
    let ended = run_in(&workdir, &servers, &["run", "k", "./job.sh", "a  $b"]).await;
    ended.assert_code(7).assert_stdout("k 1 a  $b\n");
    let mut command = redlatch(&servers, &["lead", "e", "job.sh"]);
    command.env("PATH", workdir.path(""));
    run(command).await.assert_code(7).assert_stdout("e 0 \n");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn unknown_binary_format_is_not_run_in_shell() {
    let (workdir, servers) = (WorkDir::new(), [Server::start()]);
    write_executable(&workdir.path("job"), "\x7fELF\0\0\0\0\nexit 7\n");
    let ended = run_in(&workdir, &servers, &["--json", "run", "k", "./job"]).await;
    ended.assert_code(126).assert_stderr(r#""event":"failed""#);
}

#[tokio::test]
async fn subcommands_of_other_tools_point_to_ours() {
    for (typed, ours) in
        [("lock", "run"), ("unlock", "break"), ("release", "break"), ("status", "inspect")]
    {
        let ended = run(bare_command(&[typed, "k"])).await;
        ended.assert_code(64).assert_stderr(&format!("write: redlatch {ours} KEY"));
    }
}

#[tokio::test]
async fn list_without_wildcard_suggests_one() {
    run_on(&[Server::start()], &["list", "jobs:"])
        .await
        .assert_code(0)
        .assert_stdout("no lock matching jobs: is held; to match a prefix, write 'jobs:*'\n");
}

#[tokio::test]
async fn max_hold_names_grace_in_help_and_message() {
    let help = run(bare_command(&["run", "-h"])).await.out;
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(help.contains("the command gets TERM the --grace time before that"), "{help}");
    run_on(&[Server::start()], &["run", "--max-hold", "3s", "k", "sleep", "600"])
        .await
        .assert_code(70)
        .assert_stderr("--max-hold ends the lock in ")
        .assert_stderr("(--grace sets how early TERM is sent)");
}

#[tokio::test]
async fn quiet_ping_names_only_dead_server() {
    let servers = Server::start_many(3);
    run_on(&servers, &["-q", "ping"]).await.assert_code(0).assert_silent();
    servers[1].kill();
    let ended = run_on(&servers, &["-q", "ping"]).await;
    ended.assert_code(0).assert_stdout(&servers[1].name());
    assert_eq!(ended.out.lines().count(), 1, "{ended:?}");
}

#[tokio::test]
async fn der_certificate_is_rejected_with_advice_to_use_pem() {
    let workdir = WorkDir::new();
    // The start of a certificate, and of an EC key that happens to have no NUL byte.
    for der in [&b"\x30\x82\x01\x00\x30\x81\xa7"[..], b"\x30\x77\x02\x01\x01\x04\x20\xf3"] {
        fs::write(workdir.path("ca.der"), der).unwrap();
        let args = ["--nodes", "rediss://127.0.0.1:1", "--tls-ca", "ca.der", "ping"];
        let ended = run_in(&workdir, &[], &args).await;
        ended.assert_code(64).assert_stderr("PEM");
        assert!(!ended.err.contains("UTF-8"), "{ended:?}");
    }
}

#[tokio::test]
async fn password_variable_is_answered_with_places_for_password() {
    let servers = [Server::start()];
    for name in ["REDLATCH_PASSWORD", "REDLATCH_PASS", "REDLATCH_PASSWORD_FILE", "REDLATCH_AUTH"] {
        let mut command = redlatch(&servers, &["ping"]);
        command.env(name, "hunter2");
        let ended = run(command).await;
        ended.assert_code(0).assert_stderr("put a password into the URL");
        assert!(!ended.err.contains("hunter2") && !ended.err.contains("TIMEOUT"), "{ended:?}");
    }
}

#[tokio::test]
async fn free_key_that_begins_with_prefix_is_pointed_out() {
    let servers = [Server::start()];
    for task in ["inspect", "break"] {
        for (prefix, key, is_pointed_out) in
            [("lock:", "lock:k", true), ("lock:", "k", false), ("", "lock:k", false)]
        {
            let ended = run_on(&servers, &["--key-prefix", prefix, task, key]).await;
            let first_line = ended.assert_code(1).out.lines().next().unwrap();
            assert_eq!(first_line.contains("key prefix"), is_pointed_out, "{ended:?}");
        }
    }
}

#[tokio::test]
async fn too_short_max_hold_is_blamed_on_that_option() {
    for options in [&["--max-hold=0"][..], &["--max-hold=1ms"], &["--max-hold=0", "--grace=1s"]] {
        let args = [&["--nodes=redis://127.0.0.1:1", "run"], options, &["k", "true"]].concat();
        let ended = run_on(&[], &args).await;
        ended.assert_code(64).assert_stderr("--max-hold");
        assert!(!ended.err.contains("TTL"), "{ended:?}");
    }
}
