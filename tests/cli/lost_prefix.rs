//! A key prefix that was meant, but would not take effect.

use crate::cluster_fixture::Cluster;
use crate::process::{Finished, redlatch, run, run_on};
use crate::support::Server;

const MISTAKES: [(&str, &str); 19] = [
    ("REDLATCH_PREFIX", "app:"),
    ("redlatch_key_prefix", "app:"),
    ("\u{feff}REDLATCH_KEY_PREFIX", "app:"),
    ("REDLATCH_KEY_PREFIX", "${STAGE}:"),
    ("REDLATCH_KEY_PREFIX", "app:$(STAGE):"),
    ("REDLATCH_KEY_PREFIX", "$STAGE:"),
    ("REDLATCH_KEY_PREFIX", "#optional"),
    ("REDLATCH_KEY_PREFIX", "# such as 'app:'"),
    ("REDLATCH_KEY_PREFIX", "app: #ours"),
    ("REDLATCH_KEY_PREFIX", "app:\t#ours"),
    ("REDLATCH_KEY_PREFIX", "app:# ours"),
    ("REDLATCH_KEY_PREFIX", "app:#same on all hosts"),
    ("REDLATCH_KEY_PREFX", "app:"),
    ("REDLATCH_KEY_PREFFIX", "app:"),
    ("REDLATCH_KEY_PREFIZ", "app:"),
    ("redlatch_keyperfix", "app:"),
    ("REDLATCH_PREFX", "app:"),
    ("REDLACH_KEY_PREFIX", "app:"),
    ("REDLATCHKEYPREFIX", "app:"),
];

async fn run_with(servers: &[Server], variables: &[(&str, &str)], args: &[&str]) -> Finished {
    let mut command = redlatch(servers, args);
    command.envs(variables.iter().copied());
    run(command).await
}

#[tokio::test]
async fn lost_prefix_exits_64_before_connecting() {
    let servers = [Server::start()];
    let accepted = servers[0].accepted();
    let per_query = servers[0].accepted() - accepted;
    for mistake in MISTAKES {
        for args in [&["run", "k", "true"][..], &["lead", "k", "true"], &["break", "-y", "k"]] {
            let ended = run_with(&servers, &[mistake], args).await;
            ended.assert_code(64).assert_stderr("--key-prefix").assert_stderr("stop all");
        }
    }
    assert_eq!(servers[0].accepted(), accepted + 2 * per_query);
}

#[tokio::test]
async fn ping_warns_about_lost_prefix_and_runs() {
    let servers = [Server::start()];
    for mistake in MISTAKES {
        run_with(&servers, &[mistake], &["ping"]).await.assert_code(0).assert_stderr("stop all");
    }
    let nested = ["--key-prefix=app:", "run", "k", "redlatch", "--node-timeout=10s", "ping"];
    run_on(&servers, &nested).await.assert_code(0).assert_stderr("INSIDE_REDLATCH");
}

#[tokio::test]
async fn hash_sign_inside_prefix_is_no_comment() {
    let servers = [Server::start()];
    for prefix in ["app#1:", "app:#", "my app#1:"] {
        let variables = [("REDLATCH_KEY_PREFIX", prefix)];
        run_with(&servers, &variables, &["run", "k", "true"])
            .await
            .assert_code(0)
            .assert_no_stderr();
    }
}

#[tokio::test]
async fn doctor_reports_lost_prefix_as_critical() {
    let servers = [Server::start()];
    for mistake in MISTAKES {
        let ended = run_with(&servers, &[mistake], &["doctor", "-q", "--json"]).await;
        let finding = &ended.assert_code(78).json()[0];
        assert_eq!([&finding["severity"], &finding["check"]], ["critical", "key-prefix"]);
    }
    let nested = run_on(&servers, &["--key-prefix=app:", "run", "k", "redlatch", "doctor"]).await;
    nested.assert_code(78).assert_stdout("[key-prefix]");
}

#[tokio::test]
async fn explicit_prefix_keeps_locks_of_hosts_that_share_mistake() {
    let servers = [Server::start()];
    for (name, value) in MISTAKES {
        let prefix = if name == "REDLATCH_KEY_PREFIX" { value } else { "" };
        let args = ["--key-prefix", prefix, "run", "--min-hold", "1h", "k", "true"];
        run_with(&servers, &[(name, value)], &args).await.assert_code(0);
        assert!(servers[0].get(&format!("{prefix}k")).is_some());
        servers[0].command(&["FLUSHALL"]);
    }
}

#[tokio::test]
async fn unknown_variable_that_loses_no_prefix_only_warns() {
    let servers = [Server::start()];
    for variables in [
        &[("REDLATCH_PREFIX", "")][..],
        &[("REDLATCH_PREFIX", "\"\"\r")],
        &[("REDLATCH_PREFIX", "app:"), ("REDLATCH_KEY_PREFIX", "app:")],
        &[("REDLATCH_KEY_PREFX", "")],
        &[("REDLATCH_KEY_PREFX", "app:"), ("REDLATCH_KEY_PREFIX", "app:")],
        &[("REDLATCH_KEY_PRFX", "app:")],
        &[("REDLATCH_KEY_NAME", "app:")],
        &[("REDLATCH_KEY_FILE", "app:")],
        &[("REDLATCH_KEY_SUFFIX", "app:")],
    ] {
        let ended = run_with(&servers, variables, &["run", "k", "true"]).await;
        ended.assert_code(0).assert_stderr("unknown environment variable");
    }
}

#[tokio::test]
async fn nested_command_exits_64_only_if_it_uses_same_nodes_without_their_prefix() {
    let (servers, other) = ([Server::start()], Server::start());
    let (same, other) = (servers[0].url(), other.url());
    let variables = [("REDLATCH_NODE_TIMEOUT", "10s"), ("SAME", &same), ("OTHER", &other)];
    for (script, code) in [
        ("redlatch run j true", 64),
        ("redlatch --key-prefix=b: run j redlatch inspect j", 64),
        ("test -z \"${REDLATCH_KEY_PREFIX+set}\"", 0),
        ("REDLATCH_KEY_PREFIX=app: redlatch run j true", 0),
        ("redlatch --key-prefix= run j redlatch run i true", 0),
        ("redlatch --nodes $SAME run j true", 64),
        ("redlatch --nodes $SAME/1 run j true", 0),
        ("REDLATCH_NODES=$OTHER redlatch run j true", 0),
    ] {
        for task in ["run", "lead"] {
            let args = ["--key-prefix=app:", task, "k", "sh", "-c", script];
            run_with(&servers, &variables, &args).await.assert_code(code);
        }
    }
}

#[tokio::test]
async fn nested_command_exits_64_whatever_source_order_and_password_of_its_nodes() {
    let servers = Server::start_many(3);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("nodes").display().to_string();
    let urls: Vec<_> = servers.iter().rev().map(Server::url).collect();
    std::fs::write(&file, urls.join("\n")).unwrap();
    let with_password = urls.join(",").replace("//", "//ann:other@");
    for (outer, inner) in [
        (&["run"][..], ["--nodes-file", &file]),
        (&["run", "--hide-nodes"], ["--nodes-file", &file]),
        (&["--nodes-file", &file, "run"], ["--nodes-file", &file]),
        (&["--nodes-file", &file, "lead"], ["--nodes", &with_password]),
    ] {
        let args =
            [&["--key-prefix=app:"], outer, &["k", "redlatch"], &inner, &["run", "j", "true"]];
        run_on(&servers, &args.concat()).await.assert_code(64).assert_stderr("INSIDE_REDLATCH");
    }
}

#[tokio::test]
async fn nested_command_exits_64_whatever_order_of_servers_in_url_of_cluster() {
    let cluster = Cluster::with_masters(2);
    let [first, second] = [0, 1].map(|index| cluster.servers[index].name());
    let outer = format!("--nodes=redis-cluster://{first},{second}");
    let inner = format!("--nodes=redis-cluster://{second},{first}");
    let args = [&outer, "--key-prefix=app:", "run", "k", "redlatch", &inner, "run", "j", "true"];
    run_on(&[], &args).await.assert_code(64).assert_stderr("INSIDE_REDLATCH");
}

#[tokio::test]
async fn message_about_unexpanded_variable_shows_no_part_of_password() {
    let servers = [Server::start()];
    let prefix = "redis://:a$hunter2@host";
    let variable = [("REDLATCH_KEY_PREFIX", prefix)];
    let option = format!("--key-prefix={prefix}");
    for (variables, args) in [(&variable[..], &["ping"][..]), (&[], &[&option, "ping"])] {
        let ended = run_with(&servers, variables, args).await;
        ended.assert_stderr("has an unexpanded variable");
        assert!(!ended.err.contains("hunter2"), "{ended:?}");
    }
}
