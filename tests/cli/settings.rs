//! Parsing of variables and files, including typos and the quirks of editors and env file parsers.

use std::fs;

use futures_util::future::join_all;

use crate::process::{bare_command, redlatch, run, run_on};
use crate::support::Server;
use crate::workdir::WorkDir;

#[tokio::test]
async fn empty_variable_counts_as_unset() {
    let server = Server::start();
    let url = server.create_user("tool", "right", &["~*", "&*", "+@all"]);
    for name in [
        "KEY_PREFIX",
        "NODE_TIMEOUT",
        "OUTAGE_PATIENCE",
        "RESTART_QUARANTINE",
        "PASSWORD_COMMAND",
        "PASSWORD_TIMEOUT",
        "TLS_CA",
        "TLS_CERT",
        "TLS_KEY",
    ] {
        for value in ["", "\"\"", "\r"] {
            let mut command = bare_command(&["run", "k", "echo", "ran"]);
            command.env("REDLATCH_NODES", &url).env(format!("REDLATCH_{name}"), value);
            run(command).await.assert_code(0).assert_stdout("ran\n").assert_no_stderr();
        }
    }
}

#[tokio::test]
async fn hosts_with_different_env_file_parsers_share_lock() {
    let (server, workdir) = (Server::start(), WorkDir::new());
    let file = [("REDLATCH_NODES", server.url()), ("REDLATCH_KEY_PREFIX", "\"app:\"".to_owned())];
    let systemd = |value: &str| value.trim_matches('"').to_owned();
    let docker = str::to_owned;
    let saved_on_windows = |value: &str| format!("{value}\r");
    let parsers: [fn(&str) -> String; 3] = [systemd, docker, saved_on_windows];
    let hosts = parsers.map(|read| {
        let job = ["--once", "1h", "--wait", "1m", "nightly", "sh", "-c", "echo ran >> ran"];
        let mut command = bare_command(&[&["--node-timeout", "10s", "run"], &job[..]].concat());
        command.envs(file.iter().map(|(name, value)| (name, read(value))));
        workdir.apply_to(&mut command);
        run(command)
    });
    for host in join_all(hosts).await {
        host.assert_code(0);
    }
    assert_eq!(workdir.read("ran"), "ran\n");
}

#[tokio::test]
async fn invalid_variable_error_names_variable_not_option() {
    for (name, value, expected) in [
        ("REDLATCH_NODE_TIMEOUT", "soon", "500ms"),
        ("REDLATCH_OUTAGE_PATIENCE", "-1", "500ms"),
        ("REDLATCH_RESTART_QUARANTINE", "1 parsec", "500ms"),
        ("REDLATCH_PASSWORD_TIMEOUT", "x", "500ms"),
        ("REDLATCH_TLS_CA", "/there/is/none", "/there/is/none"),
        ("REDLATCH_TLS_CERT", "/there/is/none", "REDLATCH_TLS_KEY"),
        ("REDLATCH_KEY_PREFIX", "\"app: \"", "white space"),
        ("REDLATCH_KEY_PREFIX", "\"\"app:\"\"", "quote"),
        ("REDLATCH_KEY_PREFIX", "app:\rREDLATCH_TLS_CA=", "line break"),
        ("REDLATCH_NODES", "redis://a,redis://b?ssl=true", "node 2 of 2"),
        ("REDLATCH_NODES", "\"redis://a\",\"redis://b\"", "quotes"),
    ] {
        let mut command = bare_command(&["ping"]);
        command.env("REDLATCH_NODES", "redis://127.0.0.1:1").env(name, value);
        let ended = run(command).await;
        ended.assert_code(64).assert_stderr(name).assert_stderr(expected);
        assert!(!ended.err.contains("--node-timeout"), "{ended:?}");
    }
}

#[tokio::test]
async fn option_overrides_variable_even_if_invalid() {
    let servers = [Server::start()];
    let args = ["--outage-patience", "1s", "--key-prefix", "b:", "run", "k", "--"];
    let script = ["redis-cli", "-u", &servers[0].url(), "keys", "b:*"];
    let mut command = redlatch(&servers, &[&args[..], &script].concat());
    command.env("REDLATCH_OUTAGE_PATIENCE", "soon").env("REDLATCH_KEY_PREFIX", "a:");
    run(command).await.assert_code(0).assert_stdout("b:k\n");
}

#[tokio::test]
async fn name_with_invisible_first_or_last_character_is_rejected() {
    let servers = [Server::start()];
    for key in ["k ", "k\r", "\tk", "k\n", "\u{feff}k", "k\u{a0}"] {
        for args in [
            &["run", key, "true"][..],
            &["lead", key, "true"],
            &["leader", key],
            &["inspect", key],
            &["watch", "k", key],
            &["break", "--yes", key],
            &["--key-prefix", key, "run", "k", "true"],
        ] {
            run_on(&servers, args)
                .await
                .assert_code(64)
                .assert_stderr("white space or a control character");
        }
    }
    run_on(&servers, &["run", "a key", "true"]).await.assert_code(0);
}

#[tokio::test]
async fn nodes_file_accepts_common_encodings_and_separators() {
    let servers = Server::start_many(2);
    let [a, b] = [0, 1].map(|index| servers[index].url());
    let utf16 = |text: String| {
        let units = text.encode_utf16().flat_map(u16::to_le_bytes);
        [0xff, 0xfe].into_iter().chain(units).collect::<Vec<_>>()
    };
    let workdir = WorkDir::new();
    let file = workdir.path("nodes").display().to_string();
    for text in [
        format!("{a}\r\n{b}\r\n").into_bytes(),
        format!("\u{feff}# ours\r\n{a}\r\n{b}").into_bytes(),
        format!("# ours\r{a}\r{b}\r").into_bytes(),
        format!("{a} # rack 1\n{b}\t# rack 2, the old one\n").into_bytes(),
        format!("{a}; {b}").into_bytes(),
        format!("{a};{b};\n").into_bytes(),
        format!("  {a}   {b}\n\n").into_bytes(),
        format!("\"{a},{b}\"\n").into_bytes(),
        utf16(format!("{a}\r\n{b}\r\n")),
    ] {
        fs::write(&file, &text).unwrap();
        let args = ["--node-timeout", "10s", "--nodes-file", &file, "ping"];
        let ended = run(bare_command(&args)).await;
        assert_eq!(
            ended.assert_code(0).out.lines().count(),
            2,
            "{}",
            String::from_utf8_lossy(&text)
        );
    }
}

#[tokio::test]
async fn nodes_file_error_names_file_and_line() {
    let workdir = WorkDir::new();
    let file = workdir.path("nodes").display().to_string();
    let long = "# and so on\n".repeat(100_000);
    for (text, expected) in [
        (&b"# ours\n\nredis://ann:hunter2@a\nredis://ann:hunter2@b/x\n"[..], "line 4"),
        (b"redis://a\n\"redis://:hunter2@b\"\n", "quotes"),
        (b"# gr\xfcn\nredis://a\n", "save it as UTF-8"),
        (b"r\0e\0d\0i\0s\0:\0/\0/\0a\0", "save it as UTF-8"),
        (b"# nothing yet\n", "no URL"),
        (long.as_bytes(), "1 MB"),
    ] {
        fs::write(&file, text).unwrap();
        let ended = run(bare_command(&["--nodes-file", &file, "ping"])).await;
        ended.assert_code(64).assert_stderr(&file).assert_stderr(expected);
        assert!(!ended.err.contains("hunter2"), "{ended:?}");
    }
}

#[tokio::test]
async fn misspelt_variable_warns_with_suggestion() {
    let servers = [Server::start()];
    let mut command = redlatch(&servers, &["--key-prefix=app:", "run", "k", "true"]);
    command.env("REDLATCH_PREFIX", "app:").env("redlatch_key_prefix", "app:");
    let ended = run(command).await;
    ended.assert_code(0).assert_stderr("REDLATCH_PREFIX: did you mean REDLATCH_KEY_PREFIX?");
    ended.assert_stderr("redlatch_key_prefix: did you mean REDLATCH_KEY_PREFIX?");
    assert_eq!(ended.err.lines().count(), 2, "{ended:?}");
    // The variables that redlatch exports to a job cause no warning in a nested redlatch.
    run_on(&servers, &["run", "--pass-nodes", "k", "redlatch", "inspect", "j"])
        .await
        .assert_code(1)
        .assert_no_stderr();
}

#[tokio::test]
async fn doctor_shows_shared_settings_and_checksum() {
    let servers = Server::start_many(2);
    let [a, b] =
        [0, 1].map(|index| servers[index].create_user("tool", "hunter2", &["~*", "&*", "+@all"]));
    let shown = async |nodes: String, prefix: &str| {
        let mut command = bare_command(&["--node-timeout", "10s", "doctor"]);
        command.env("REDLATCH_NODES", nodes).env("REDLATCH_KEY_PREFIX", prefix);
        let ended = run(command).await;
        assert!(!ended.out.contains("hunter2"), "{ended:?}");
        let (_, sum) = ended.out.split_once("checksum ").expect("the output has a checksum");
        (sum.lines().next().unwrap().to_owned(), ended)
    };
    let (sum, ended) = shown(format!("{a},{b}/3"), "app:").await;
    ended
        .assert_stdout(&format!("{}/3", servers[1].name()))
        .assert_stdout("\"app:\"")
        .assert_stdout("quarantine: off");
    assert_eq!(shown(format!("{b}/3;{a}"), "\"app:\"\r").await.0, sum, "the same settings");
    for (nodes, prefix) in
        [(format!("{a},{b}"), "app:"), (a.clone(), "app:"), (format!("{a},{b}/3"), "")]
    {
        assert_ne!(shown(nodes, prefix).await.0, sum);
    }
    let mut command = bare_command(&["--node-timeout", "10s", "--json", "doctor"]);
    command.env("REDLATCH_NODES", format!("{a},{b}/3")).env("REDLATCH_KEY_PREFIX", "app:");
    let ended = run(command).await;
    ended.assert_stderr(&format!("\"checksum\":\"{sum}\""));
    assert!(ended.json().iter().all(|found| found["settings"]["checksum"] == *sum), "{ended:?}");
}

#[tokio::test]
async fn unexpanded_variable_in_prefix_option_warns() {
    let servers = [Server::start()];
    for prefix in ["${STAGE}:", "app:$(STAGE):", "$STAGE:"] {
        let ended = run_on(&servers, &["--key-prefix", prefix, "ping"]).await;
        ended.assert_code(0).assert_stderr("--key-prefix has an unexpanded variable, STAGE");
    }
    run_on(&servers, &["--key-prefix", "{app}:", "run", "k", "true"])
        .await
        .assert_code(0)
        .assert_silent();
}

#[tokio::test]
async fn multiline_setting_does_not_leak_following_line() {
    let servers = [Server::start()];
    for value in ["true\nPASSWORD=hunter2", "\"true\rA=hunter2 \"", "unix:///none\nA=hunter2"] {
        // The shell itself reports a password command that it cannot run.
        for name in
            redlatch::internals::config::SETTINGS.iter().filter(|name| !name.ends_with("COMMAND"))
        {
            let option = name.replace("REDLATCH_", "--").replace('_', "-").to_lowercase();
            for args in [&["doctor"][..], &["--help"], &[&option, value, "--json", "doctor"]] {
                let mut command = bare_command(args);
                command.env("REDLATCH_NODES", servers[0].url()).env(name, value);
                let output = format!("{:?}", run(command).await);
                assert!(!output.contains("hunter2"), "{name} {args:?}: {output}");
            }
        }
    }
}

#[tokio::test]
async fn misplaced_credentials_are_not_echoed() {
    let servers = [Server::start()];
    let url = "redis://:hunter2@127.0.0.1:1";
    for args in [
        &[url, "ping"][..],
        &["ping", url],
        &["man", url],
        &["completions", url],
        &["--nodes-file", url, "ping"],
        &["run", "--ttl", url, "k", "true"],
        &["run", "k", url],
        &["inspect", &format!("--nodes {url}")],
        &["inspect", "k\nhunter2\n"],
        &["ping", &format!("--json={url}")],
        &["ping", "--tls-ca=-----BEGIN PRIVATE KEY----- hunter2"],
    ] {
        let mut command = redlatch(&servers, args);
        command.env(format!("REDLATCH_NODES: {url}?db"), "1");
        let ended = run(command).await;
        assert!(ended.code != 0 && !ended.err.contains("hunter2"), "{args:?}: {ended:?}");
    }
}

#[tokio::test]
async fn unknown_variable_gets_suggestion_only_if_one_is_close() {
    let servers = [Server::start()];
    let mut command = redlatch(&servers, &["run", "k", "true"]);
    command.envs(
        ["URL", "REDIS_URL", "HOST", "NODES_FILE", "TTL"]
            .map(|name| (format!("REDLATCH_{name}"), "1")),
    );
    let ended = run(command).await;
    for name in ["URL", "REDIS_URL", "HOST"] {
        ended.assert_stderr(&format!("REDLATCH_{name}: did you mean REDLATCH_NODES?"));
    }
    ended.assert_stderr("REDLATCH_NODES_FILE: did you mean the option --nodes-file?");
    ended.assert_code(0).assert_stderr("unknown environment variable REDLATCH_TTL\n");
}
