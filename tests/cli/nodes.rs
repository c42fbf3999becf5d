//! Selecting and reaching the servers, and keeping their passwords out of the output.

use crate::isolation::isolated_command;
use crate::process::{bare_command, redlatch, run, run_on};
use crate::support::{Proxy, Server, secs};
use crate::workdir::WorkDir;

#[tokio::test]
async fn nodes_are_set_by_option_or_variable() {
    let servers = Server::start_many(3);
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    let all = urls.join(",");
    for args in [&["ping", "--nodes", &all][..], &["--nodes", &all, "ping"]] {
        assert_eq!(run_on(&[], args).await.assert_code(0).out.lines().count(), 3);
    }
    let repeated = ["ping", "--nodes", &urls[0], "--nodes", &urls[1]];
    assert_eq!(run_on(&[], &repeated).await.assert_code(0).out.lines().count(), 2);
    let mut command = redlatch(&[], &["ping"]);
    command.env("REDLATCH_NODES", format!(" {}, {},", urls[0], urls[1]));
    assert_eq!(run(command).await.assert_code(0).out.lines().count(), 2);
    let mut command = redlatch(&[], &["ping", "--nodes", &urls[0]]);
    command.env("REDLATCH_NODES", &all);
    assert_eq!(run(command).await.assert_code(0).out.lines().count(), 1, "the option wins");
}

#[tokio::test]
async fn list_that_lacks_url_is_refused() {
    let (url, workdir) = ("redis://:hunter2@127.0.0.1:1", WorkDir::new());
    for (list, code_in_file) in
        [("A,", 69), ("A; ", 69), ("A,,", 64), ("A,,redis://127.0.0.1:2", 64)]
    {
        let list = list.replace('A', url);
        let mut by_variable = bare_command(&["doctor"]);
        by_variable.env("REDLATCH_NODES", &list);
        for command in [by_variable, bare_command(&["--nodes", &list, "ping"])] {
            let ended = run(command).await;
            ended.assert_code(64).assert_stderr("a URL may be missing");
            assert!(!ended.err.contains("hunter2"), "{ended:?}");
        }
        std::fs::write(workdir.path("nodes"), list).unwrap();
        let mut by_file = bare_command(&["--nodes-file", "nodes", "ping"]);
        workdir.apply_to(&mut by_file);
        run(by_file).await.assert_code(code_in_file);
    }
}

#[tokio::test]
async fn password_with_adjacent_separators_logs_in() {
    let server = Server::start();
    let url = server.create_user("tool", ",,a,;b;,c;;", &["~*", "&*", "+@all"]);
    let args = ["--node-timeout", "10s", "--nodes", &url, "ping"];
    run(bare_command(&args)).await.assert_code(0);
}

#[tokio::test]
async fn missing_nodes_error_names_option_and_variable() {
    for nodes in [None, Some(""), Some(" ,")] {
        let mut command = bare_command(&["run", "k", "--", "true"]);
        nodes.map(|nodes| command.env("REDLATCH_NODES", nodes));
        run(command).await.assert_code(64).assert_stderr("REDLATCH_NODES").assert_stderr("--nodes");
    }
}

#[tokio::test]
async fn output_never_contains_password() {
    let server = Server::start();
    let good = server.create_user("tool", "hunter2", &["~*", "&*", "+@all"]);
    let wrong = good.replace("hunter2", "hunter2x");
    let down = "redis://tool:hunter2@127.0.0.1:1";
    let twice = format!("{good},{good}");
    let bad = "http://tool:hunter2@127.0.0.1:1";
    for nodes in [&*good, &wrong, down, &twice, bad] {
        for args in [
            &["ping"][..],
            &["inspect", "k", "--json"],
            &["run", "--json", "k", "--", "true"],
            &["run", "--help"],
            &["run", "--frob"],
            &["break", "k"],
        ] {
            let mut command = bare_command(args);
            command.env("REDLATCH_NODES", nodes);
            let by_environment = run(command).await;
            let by_option = run(bare_command(&[&["--nodes", nodes], args].concat())).await;
            for ended in [by_environment, by_option] {
                assert!(!format!("{ended:?}").contains("hunter2"), "{ended:?}");
            }
        }
    }
}

#[tokio::test]
async fn nodes_are_exported_to_command_unless_hidden() {
    let server = Server::start();
    let url = server.create_user("tool", "hunter2", &["~*", "&*", "+@all"]);
    let script = ["k", "--", "sh", "-c", r#"echo "[$REDLATCH_NODES]""#];
    let exported_nodes = async |node_args: &[&str], options: &[&str]| {
        let mut command = redlatch(&[], &[node_args, &["run"], options, &script].concat());
        command.env("REDLATCH_NODES", &url);
        run(command).await.assert_code(0).out.clone()
    };
    for node_args in [&[][..], &["--nodes", &url]] {
        assert_eq!(exported_nodes(node_args, &[]).await, format!("[{url}]\n"));
        assert_eq!(exported_nodes(node_args, &["--pass-nodes"]).await, format!("[{url}]\n"));
        assert_eq!(exported_nodes(node_args, &["--hide-nodes"]).await, "[]\n");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &url).unwrap();
    let by_file = ["--nodes-file", file.path().to_str().unwrap()];
    assert_eq!(
        exported_nodes(&by_file, &[]).await,
        "[]\n",
        "URLs from a file are hidden by default"
    );
    assert_eq!(exported_nodes(&by_file, &["--pass-nodes"]).await, format!("[{url}]\n"));
    let plain = format!("{url}?protocol=resp3");
    assert_eq!(
        exported_nodes(&["--nodes", &plain], &["--pass-nodes"]).await,
        format!("[{plain}]\n")
    );
}

#[tokio::test]
async fn nested_redlatch_works_unless_nodes_are_hidden() {
    let servers = [Server::start()];
    run_on(&servers, &["run", "k", "redlatch", "ping"]).await.assert_code(0).assert_stdout(" ms");
    run_on(&servers, &["lead", "k", "redlatch", "run", "other", "echo", "ran"])
        .await
        .assert_code(0)
        .assert_stdout("ran");
    let ended = run_on(&servers, &["run", "--hide-nodes", "k", "redlatch", "ping"]).await;
    ended.assert_code(64).assert_stderr("--hide-nodes");
}

#[tokio::test]
async fn wrong_password_reports_authentication_failure() {
    let server = Server::start();
    let url = server.create_user("tool", "right", &["~*", "&*", "+@all"]).replace("right", "left");
    let ended = run_on(&[], &["--nodes", &url, "run", "k", "--", "true"]).await;
    ended.assert_code(69).assert_stderr("Password authentication failed");
}

#[tokio::test]
async fn ping_reports_every_node_and_requires_majority() {
    let servers = Server::start_many(3);
    servers[2].kill();
    let ended = run_on(&servers, &["ping"]).await;
    ended
        .assert_code(0)
        .assert_stdout(&format!("{}  ", servers[0].name()))
        .assert_stdout(" ms")
        .assert_stdout("refused");
    let pings = run_on(&servers, &["ping", "--json"]).await.json();
    assert_eq!(pings[1]["node"], servers[1].name());
    assert!(pings[1]["round_trip_ms"].is_f64() && pings[1]["error"].is_null(), "{pings:?}");
    assert!(pings[2]["round_trip_ms"].is_null() && pings[2]["error"].is_string(), "{pings:?}");
    servers[1].kill();
    run_on(&servers, &["ping"]).await.assert_code(69).assert_stdout("refused");
}

#[tokio::test]
async fn node_error_shows_cause_only_once() {
    let servers = Server::start_many(3);
    servers[2].kill();
    for args in [&["ping"][..], &["inspect", "k"]] {
        let out = run_on(&servers, args).await.out;
        let line = out.lines().find(|line| line.contains(&servers[2].name())).unwrap();
        assert_eq!(line.matches("refused").count(), 1, "{line}");
    }
}

#[tokio::test]
async fn invalid_url_error_identifies_node_and_problem() {
    for (nodes, expected) in [
        ("localhost:6379", &["write redis://localhost:6379"][..]),
        ("redis://a,redis://b?ssl=true", &["node 2 of 2", "b:6379", "`ssl`", "rediss://"]),
        ("redis://ann:57#hunter2@a", &["%23"]),
        ("http://a:6379", &["a:6379", "redis://"]),
        ("redis://a,b", &["redis-cluster://host1:7000,host2:7000"]),
        ("redis-cluster://ann:hunter2@a,b/x", &["a:6379,b:6379", "database"]),
        ("redis-sentinel://ann:hunter2@a,b", &["redis-sentinel://host1:26379"]),
    ] {
        let mut command = bare_command(&["ping"]);
        command.env("REDLATCH_NODES", nodes);
        let ended = run(command).await;
        for expected in expected {
            ended.assert_code(64).assert_stderr(expected);
        }
        assert!(!ended.err.contains("hunter2") && !ended.err.contains("57"), "{ended:?}");
    }
}

#[tokio::test]
async fn nodes_are_read_from_nodes_file() {
    let servers = Server::start_many(3);
    let workdir = WorkDir::new();
    let [one, two, three] = [0, 1, 2].map(|index| servers[index].url());
    std::fs::write(workdir.path("nodes"), format!("# ours\n{one}, {two}\n\n  {three}\n")).unwrap();
    let file = workdir.path("nodes").display().to_string();
    let command = redlatch(&servers[..1], &["--nodes-file", &file, "ping"]);
    assert_eq!(run(command).await.assert_code(0).out.lines().count(), 3);
    let script = ["run", "--pass-nodes", "k", "--", "sh", "-c", "echo $REDLATCH_NODES"];
    let ended = run(bare_command(&[&["--nodes-file", &file], &script[..]].concat())).await;
    ended.assert_code(0).assert_stdout(&format!("{one},{two},{three}\n"));
    run(bare_command(&["--nodes-file", "/there/is/none", "ping"]))
        .await
        .assert_code(64)
        .assert_stderr("--nodes-file");
}

#[tokio::test]
async fn nodes_and_nodes_file_together_are_refused_on_either_side_of_subcommand() {
    let (server, workdir) = (Server::start(), WorkDir::new());
    std::fs::write(workdir.path("nodes"), server.url()).unwrap();
    let nodes = format!("--nodes={}", server.url());
    let file = format!("--nodes-file={}", workdir.path("nodes").display());
    for args in [
        [&nodes, &file, "run"],
        [&nodes, "run", &file],
        [&file, "run", &nodes],
        ["run", &file, &nodes],
    ] {
        let ended = run(bare_command(&[&args[..], &["k", "echo", "ran"]].concat())).await;
        ended.assert_code(64).assert_stderr("--nodes cannot be combined with --nodes-file");
    }
    assert!(server.dump_all().is_empty());
}

#[tokio::test]
async fn different_nodes_before_and_after_subcommand_are_refused() {
    let (servers, workdir) = (Server::start_many(2), WorkDir::new());
    let by_url = [0, 1].map(|n| format!("--nodes={}", servers[n].url()));
    let by_file = [0, 1].map(|n| {
        let file = workdir.path(&n.to_string());
        std::fs::write(&file, servers[n].url()).unwrap();
        format!("--nodes-file={}", file.display())
    });
    for [one, other] in [by_url, by_file] {
        let ended = run(bare_command(&[&one, "run", &other, "k", "true"])).await;
        ended.assert_code(64).assert_stderr("before and after the subcommand");
        run(bare_command(&[&one, "run", &one, "k", "echo", &other])).await.assert_code(0);
    }
    assert!(servers[1].dump_all().is_empty());
}

/// While SIGCHLD is ignored, the kernel discards the exit statuses of children.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn password_command_works_when_sigchld_is_ignored() {
    let servers = [Server::start()];
    let url = servers[0].create_user("ann", "right", &["~*", "&*", "+@all"]).replace("right", "");
    let inner = bare_command(&["--password-command", "echo right", "--nodes", &url, "ping"]);
    let mut command = isolated_command("env");
    command.arg("--ignore-signal=CHLD").arg(inner.as_std().get_program());
    command.args(inner.as_std().get_args());
    run(command).await.assert_code(0);
}

#[tokio::test]
async fn password_command_output_is_used_as_password() {
    let server = Server::start();
    server.create_user("tool", "right", &["~*", "&*", "+@all"]);
    let workdir = WorkDir::new();
    std::fs::write(workdir.path("password"), "right\n").unwrap();
    let url = format!("redis://tool:@{}", server.name());
    let run_with = async |password_command: &str, code: i32| {
        let args = ["--node-timeout", "10s", "--nodes", &url, "run", "k", "--", "echo", "ran"];
        let mut command = bare_command(&args);
        command
            .env("REDLATCH_PASSWORD_COMMAND", password_command)
            .env("REDLATCH_OUTAGE_PATIENCE", "0s");
        workdir.apply_to(&mut command);
        let ended = run(command).await;
        ended.assert_code(code);
        ended
    };
    run_with("cat password", 0).await.assert_stdout("ran\n");
    run_with("echo left", 69).await.assert_stderr("Password authentication failed");
    run_with("echo oh >&2; exit 3", 69).await.assert_stderr("exit status: 3").assert_stderr("oh");
}

#[tokio::test]
async fn key_prefix_applies_in_redis_but_not_to_exported_key() {
    let servers = [Server::start()];
    let script = "redis-cli -u $URL keys '*'; echo $REDLATCH_KEY";
    let mut command =
        redlatch(&servers, &["--key-prefix", "app:", "run", "k", "--", "sh", "-c", script]);
    command.env("URL", servers[0].url());
    run(command).await.assert_code(0).assert_stdout("app:k\n").assert_stdout("\nk\n");
}

#[tokio::test]
async fn shared_settings_have_documented_variables() {
    let help = run(bare_command(&["--help"])).await;
    for variable in ["NODES", "KEY_PREFIX", "RESTART_QUARANTINE", "NODE_TIMEOUT"] {
        help.assert_code(0).assert_stdout(&format!("REDLATCH_{variable}"));
        assert!(include_str!("../../docs/cli.md").contains(&format!("| `REDLATCH_{variable}` |")));
    }
    let mut command = bare_command(&["ping"]);
    command.env("REDLATCH_NODES", "redis://a").env("REDLATCH_NODE_TIMEOUT", "0s");
    run(command).await.assert_code(64).assert_stderr("node timeout");
}

#[tokio::test]
async fn restart_quarantine_excludes_recently_started_server() {
    let servers = [Server::start()];
    let args = ["--restart-quarantine", "1h", "run", "k", "--", "echo", "ran"];
    let ended = run_on(&servers, &args).await;
    ended.assert_code(69).assert_stderr(&servers[0].name());
    assert_eq!(ended.out, "");
    let mut command = redlatch(&servers, &["run", "k", "--", "true"]);
    command.env("REDLATCH_RESTART_QUARANTINE", "1h");
    run(command).await.assert_code(69).assert_stderr(&servers[0].name());
    // A TTL that is longer than the quarantine would defeat it.
    let args = ["--restart-quarantine", "1s", "run", "--ttl", "2s", "k", "--", "true"];
    run_on(&servers, &args).await.assert_code(64).assert_stderr("TTL");
}

#[tokio::test]
async fn duplicate_server_is_rejected_before_command_runs() {
    let server = Server::start();
    let alias = format!("localhost:{}", server.port());
    let nodes = format!("{},redis://{alias}", server.url());
    let args = ["--node-timeout", "10s", "--nodes", &nodes, "run", "k", "--", "echo", "ran"];
    let ended = run(bare_command(&args)).await;
    ended.assert_code(64).assert_stderr(&server.name()).assert_stderr(&alias);
    assert_eq!(ended.out, "");
}

#[tokio::test]
async fn commands_reach_server_whose_handshake_takes_longer_than_node_timeout() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.delay_handshakes(secs(1));
    let options = ["--nodes", &proxy.url(), "--node-timeout", "500ms"];
    for args in [&["ping"][..], &["doctor"], &["list"], &["run", "-n", "k", "--", "true"]] {
        run(bare_command(&[&options, args].concat())).await.assert_code(0);
    }
}
