//! `--password-command`.

use std::time::Instant;

use futures_util::future::join_all;
use rustix::process::Signal;
use tokio::process::Command;

use crate::process::{Running, bare_command, run};
use crate::support::{Server, secs};
use crate::workdir::WorkDir;

/// Starts a server whose user has the password `right`. The returned URL omits the password.
fn server_with_password() -> (Server, String) {
    let server = Server::start();
    server.create_user("tool", "right", &["~*", "&*", "+@all"]);
    let url = format!("redis://tool:@{}", server.name());
    (server, url)
}

fn with_password_command(password_command: &str, url: &str, args: &[&str]) -> Command {
    let mut command = bare_command(&[&["--nodes", url], args].concat());
    command.env("REDLATCH_PASSWORD_COMMAND", password_command);
    command
}

#[tokio::test]
async fn user_without_password_in_url_causes_no_warning() {
    let (_server, url) = server_with_password();
    let url = url.replace(":@", "@");
    let ended = run(with_password_command("echo right", &url, &["run", "k", "true"])).await;
    ended.assert_code(0).assert_silent();
}

#[tokio::test]
async fn output_with_several_lines_is_named_but_not_quoted() {
    let (_server, url) = server_with_password();
    for args in [&["-q", "run", "k", "true"][..], &["doctor"]] {
        let ended = run(with_password_command("echo right; echo hunter2", &url, args)).await;
        ended.assert_code(69).assert_stderr("printed several lines");
        assert!(!format!("{ended:?}").contains("hunter2"), "{ended:?}");
    }
    let args = ["--node-timeout", "10s", "run", "k", "true"];
    let ended = run(with_password_command("echo right; echo", &url, &args)).await;
    ended.assert_code(0).assert_silent();
}

#[tokio::test]
async fn password_command_may_exceed_node_timeout() {
    let (_server, url) = server_with_password();
    let commands = [&["run", "-n", "k", "true"][..], &["ping"], &["list"], &["doctor"]];
    let ended = commands.map(|args| {
        let args = [&["--node-timeout", "2s"], args].concat();
        run(with_password_command("sleep 3; echo right", &url, &args))
    });
    for ended in join_all(ended).await {
        assert!(!format!("{ended:?}").contains("no answer"), "{ended:?}");
        assert!([0, 78].contains(&ended.code), "{ended:?}");
    }
}

#[tokio::test]
async fn password_command_runs_once_for_all_nodes() {
    let servers = Server::start_many(3);
    let urls = servers.iter().map(|server| {
        server.create_user("tool", "right", &["~*", "&*", "+@all"]);
        format!("redis://tool:@{}", server.name())
    });
    let (urls, workdir) = (urls.collect::<Vec<_>>().join(","), WorkDir::new());
    let args = ["--node-timeout", "10s", "ping"];
    let mut command = with_password_command("echo asked >> asked; echo right", &urls, &args);
    workdir.apply_to(&mut command);
    assert_eq!(run(command).await.assert_code(0).out.lines().count(), 3);
    assert_eq!(workdir.read("asked"), "asked\n");
}

#[tokio::test]
async fn password_is_stripped_of_bom_quotes_and_white_space() {
    let (_server, url) = server_with_password();
    for password_command in
        [r"printf '\357\273\277right\r\n'", r#"echo '"right"'"#, "echo; echo ' right '"]
    {
        run(with_password_command(password_command, &url, &["--node-timeout", "10s", "ping"]))
            .await
            .assert_code(0);
    }
}

#[tokio::test]
async fn password_timeout_kills_command_and_its_children() {
    let ((_server, url), workdir) = (server_with_password(), WorkDir::new());
    let password_command = "echo hunter2; sleep 600 & echo $! > sleeper; wait";
    let args = ["--password-timeout", "3s", "--outage-patience", "0s", "run", "k", "true"];
    let mut command = with_password_command(password_command, &url, &args);
    workdir.apply_to(&mut command);
    let ended = run(command).await;
    let mentions = ended.err.matches("password command `echo` took longer than 3 s").count();
    assert_eq!((ended.code, mentions), (69, 2), "once as a warning, once in the error: {ended:?}");
    assert!(!ended.err.contains("hunter2"), "{ended:?}");
    workdir.wait_for_exit("sleeper").await;
}

/// The retries run the command again, so the error itself may only be a node timeout.
#[tokio::test]
async fn password_timeout_at_startup_causes_warning() {
    let (_server, url) = server_with_password();
    let args = ["-q", "--password-timeout", "3s", "run", "k", "true"];
    let ended = run(with_password_command("sleep 600", &url, &args)).await;
    ended
        .assert_code(69)
        .assert_stderr("the password command `sleep` took longer than 3 s; it cannot prompt");
    assert_eq!(ended.err.matches("--password-timeout").count(), 1, "{ended:?}");
}

#[tokio::test]
async fn run_retries_password_command_after_timeout_at_startup() {
    let ((_server, url), workdir) = (server_with_password(), WorkDir::new());
    let password_command = "mkdir first 2>/dev/null && sleep 600; echo right";
    let args = ["--password-timeout", "3s", "--outage-patience", "1h", "run", "k", "true"];
    let mut command = with_password_command(password_command, &url, &args);
    workdir.apply_to(&mut command);
    run(command).await.assert_code(0).assert_stderr("--password-timeout");
}

#[tokio::test]
async fn password_command_with_endless_or_empty_output_fails() {
    let (_server, url) = server_with_password();
    let started = Instant::now();
    for (password_command, expected) in
        [("yes", "`yes` printed more than 64 kB"), ("true", "`true` printed nothing")]
    {
        let ended =
            run(with_password_command(password_command, &url, &["--node-timeout", "10s", "ping"]))
                .await;
        ended.assert_code(69).assert_stdout(expected);
        assert!(!ended.err.contains("--password-timeout"), "{ended:?}");
    }
    assert!(started.elapsed() < secs(20), "both must fail before the password timeout");
}

#[tokio::test]
async fn term_during_password_command_kills_it_and_exits() {
    let ((_server, url), workdir) = (server_with_password(), WorkDir::new());
    for args in [&["ping"][..], &["run", "k", "true"]] {
        let password_command = "echo $$ > asking; sleep 600";
        let running = Running::start(workdir.apply_to(&mut with_password_command(
            password_command,
            &url,
            args,
        )));
        workdir.wait_for_file("asking").await;
        running.signal(Signal::TERM);
        running.finish().await.assert_code(143);
        workdir.wait_for_exit("asking").await;
        std::fs::remove_file(workdir.path("asking")).unwrap();
    }
}

#[tokio::test]
async fn int_still_ends_watch_after_password_command() {
    let (_server, url) = server_with_password();
    let args = ["--node-timeout", "10s", "watch", "k"];
    let mut running = Running::start(&mut with_password_command("echo right", &url, &args));
    assert!(running.next_stdout_line().await.contains("free"));
    running.signal(Signal::INT);
    running.finish().await.assert_code(130);
}
