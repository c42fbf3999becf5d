//! Exit codes: the command's own, and those of `redlatch`.

use std::collections::BTreeSet;

use crate::isolation::isolated_command;
use crate::process::{
    Finished, Running, bare_command, redlatch, redlatch_with_timeout, run, run_on,
};
use crate::support::{Server, eventually, secs};
use crate::workdir::{WorkDir, is_zombie};

#[tokio::test]
async fn run_exits_with_code_of_command() {
    let servers = [Server::start()];
    for (script, code) in [("exit 0", 0), ("exit 7", 7), ("exit 255", 255), ("kill -9 $$", 137)] {
        run_on(&servers, &["run", "k", "--", "sh", "-c", script])
            .await
            .assert_code(code)
            .assert_silent();
        assert!(servers[0].lock_keys().is_empty(), "the lock is released");
    }
}

#[tokio::test]
async fn command_gets_arguments_stdio_and_lock_variables() {
    let servers = Server::start_many(3);
    let script = r#"cat in; echo "$1 $REDLATCH_KEY $REDLATCH_FENCING_TOKEN"; echo oops >&2"#;
    let workdir = WorkDir::new();
    std::fs::write(workdir.path("in"), "given\n").unwrap();
    let args = ["run", "nightly report", "--", "sh", "-c", script, "name", "an arg"];
    let mut command = redlatch(&servers, &args);
    workdir.apply_to(&mut command).env("REDLATCH_KEY", "of an outer one");
    let ended = run(command).await;
    // The acquire does not wait for the slowest node, which may not have a counter.
    let token = servers.iter().find_map(|server| server.counter("{nightly report}:fence")).unwrap();
    assert_eq!(ended.out, format!("given\nan arg nightly report {token}\n"));
    assert_eq!((ended.code, ended.err.as_str()), (0, "oops"));
}

#[tokio::test]
async fn command_that_cannot_start_leaves_no_lock() {
    let servers = [Server::start()];
    for (program, code) in [("/no/such/command", 127), ("no-such-command", 127), ("/", 126)] {
        let ended = run_on(&servers, &["run", "k", "--", program]).await;
        ended.assert_code(code).assert_stderr(&format!("redlatch: {program}: "));
        assert!(servers[0].lock_keys().is_empty(), "the lock is released");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn every_exit_code_in_help_occurs_as_documented() {
    let servers = [Server::start()];
    let (server, url) = (&servers[0], servers[0].url());
    let mut seen = BTreeSet::new();
    let mut expect_code = |ended: Finished, code: i32| {
        ended.assert_code(code);
        seen.insert(if code > 128 { "128+n".to_owned() } else { code.to_string() });
    };
    expect_code(run_on(&servers, &["run", "k", "--", "true"]).await, 0);
    expect_code(run_on(&servers, &["inspect", "k"]).await, 1);
    expect_code(run_on(&servers, &["break", "--yes", "k"]).await, 1);
    expect_code(run_on(&servers, &["run", "", "--", "true"]).await, 64);
    let script = format!("redis-cli -u {url} del k");
    expect_code(run_on(&servers, &["run", "k", "--", "sh", "-c", &script]).await, 70);
    // With too few file descriptors, the tokio runtime cannot be created.
    let mut starved = isolated_command("sh");
    starved
        .args(["-c", "exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; ulimit -n 4; exec redlatch ping"]);
    expect_code(run(starved).await, 71);
    assert!(server.foreign_lock("held", "another", secs(600)));
    expect_code(run_on(&servers, &["run", "--no-wait", "held", "--", "true"]).await, 75);
    expect_code(run_on(&servers, &["break", "--foreign", "held"]).await, 64);
    expect_code(run_on(&servers, &["run", "k", "--", "/"]).await, 126);
    expect_code(run_on(&servers, &["run", "k", "--", "/no/such/command"]).await, 127);
    expect_code(run_on(&servers, &["run", "k", "--", "sh", "-c", "kill -9 $$"]).await, 137);
    server.command(&["REPLICAOF", "127.0.0.1", "1"]);
    expect_code(run_on(&servers, &["doctor"]).await, 78);
    server.kill();
    expect_code(run_on(&servers, &["inspect", "k"]).await, 69);

    let help = run(bare_command(&["--help"])).await.out;
    let (_, table) = help.split_once("Exit codes:\n").unwrap();
    let documented: BTreeSet<_> =
        table.lines().filter_map(|line| Some(line.split_whitespace().next()?.to_owned())).collect();
    assert_eq!(documented, seen, "{help}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn zombie_is_not_reported_as_leftover_process() {
    let servers = [Server::start()];
    let workdir = WorkDir::new();
    // The child exits after the shell has exec'd `cat`. `cat` never reaps it, so it becomes a zombie.
    let script = "mkfifo stop
                  (until grep -q cat /proc/$$/comm; do sleep 0.02; done) & echo $! > pid
                  exec cat stop";
    let mut command = redlatch(&servers, &["run", "k", "--", "sh", "-c", script]);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("pid").await;
    let pid = workdir.pid("pid");
    eventually("the child is a zombie", async || is_zombie(pid)).await;
    std::fs::write(workdir.path("stop"), "").unwrap();
    running.finish().await.assert_code(0).assert_silent();
}

#[tokio::test]
async fn invalid_arguments_exit_64_without_running_scripts() {
    let server = [Server::start()];
    for args in [
        &["run", "--ttl", "soon", "k", "--", "true"][..],
        &["run", "{k}:fence", "--", "true"],
        &["inspect", "{k}:fence"],
        &["break", "--yes", "{k}:fence"],
        &["run", "--ttl", "25h", "k", "--", "true"],
        &["run", "--ttl", "0s", "k", "--", "true"],
        &["run", "--grace", "30s", "k", "--", "true"],
        &["run", "--grace", "0s", "k", "--", "true"],
        &["run", "--wait", "1s", "--no-wait", "k", "--", "true"],
        &["run", "", "--", "true"],
        &["run", "k"],
        &["frob"],
        &[],
    ] {
        let ended = run_on(&server, args).await;
        assert!(ended.code == 64 && !ended.err.is_empty() && ended.out.is_empty(), "{ended:?}");
    }
    assert_eq!(server[0].script_calls(), 0, "nothing was sent");
}

#[tokio::test]
async fn help_and_version_exit_0() {
    let help = run(bare_command(&["run", "--help"])).await;
    help.assert_code(0)
        .assert_stdout("REDLATCH_FENCING_TOKEN")
        .assert_stdout("no limit")
        .assert_stdout("setsid");
    run(bare_command(&["--version"])).await.assert_code(0).assert_stdout(env!("CARGO_PKG_VERSION"));
}

#[tokio::test]
async fn unreachable_majority_exits_69() {
    let servers = Server::start_many(3);
    servers[1..].iter().for_each(Server::kill);
    for args in [
        &["run", "k", "--", "echo", "ran"][..],
        &["run", "--no-wait", "k", "--", "echo", "ran"],
        &["inspect", "k"],
        &["break", "--yes", "k"],
    ] {
        let ended = run_on(&servers, args).await;
        ended.assert_code(69).assert_stderr(&servers[1].name()).assert_stderr("refused");
        assert_eq!(ended.out, "");
    }
}

#[tokio::test]
async fn json_reports_error_as_failed_event() {
    let servers = [Server::start()];
    servers[0].kill();
    let mut failed = Running::start(&mut redlatch(&servers, &["inspect", "k", "--json"]));
    let event = failed.wait_for_event("failed").await;
    assert_eq!(event["exit_code"], 69);
    assert!(event["message"].as_str().is_some_and(|text| text.contains("refused")), "{event}");
    failed.finish().await.assert_code(69);
}

#[tokio::test]
async fn unconfirmed_release_keeps_exit_code_of_command() {
    let servers = [Server::start()];
    let url = servers[0].create_user("tool", "pw", &["~*", "&*", "+@all"]);
    let workdir = WorkDir::new();
    let script = "echo up > up; while ! test -e stop; do sleep 0.02; done; exit 4";
    let args = ["--nodes", &url, "run", "k", "--", "sh", "-c", script];
    let mut command = redlatch_with_timeout("1s", &[], &args);
    let running = Running::start(workdir.apply_to(&mut command));
    workdir.wait_for_file("up").await;
    servers[0].command(&["ACL", "SETUSER", "tool", "-eval", "-evalsha"]);
    std::fs::write(workdir.path("stop"), "").unwrap();
    let ended = running.finish().await;
    ended
        .assert_code(4)
        .assert_stderr("could not confirm the release of k")
        .assert_stderr("NoPerm");
    eventually("the key is left to its TTL", async || servers[0].get("k").is_some()).await;
}
