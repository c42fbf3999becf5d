//! `redlatch doctor`.

use crate::process::run_on;
use crate::support::Server;

#[tokio::test]
async fn doctor_exits_0_for_healthy_server() {
    let server = [Server::start_with(&["--appendonly", "yes", "--appendfsync", "always"])];
    run_on(&server, &["doctor"]).await.assert_code(0).assert_stdout("no problems found");
    if server[0].version() < (7, 0) {
        run_on(&server, &["doctor"]).await.assert_code(0).assert_stdout("note: ");
    }
    let ended = run_on(&server, &["doctor", "--json"]).await;
    assert_eq!(ended.assert_code(0).out, "");
}

#[tokio::test]
async fn doctor_exits_78_for_critical_finding() {
    let servers = Server::start_many(3);
    for replica in &servers[1..] {
        replica.command(&["REPLICAOF", "127.0.0.1", &servers[0].port().to_string()]);
    }
    let ended = run_on(&servers, &["doctor"]).await;
    let expected = format!("critical: {}: ", servers[1].name());
    ended
        .assert_code(78)
        .assert_stdout(&expected)
        .assert_stdout("[not-master]")
        .assert_stdout("what to do: ");
    let found = run_on(&servers, &["doctor", "--json"]).await.json();
    assert_eq!(found[0]["severity"], "critical");
    assert_eq!(
        (&found[0]["check"], &found[0]["node"]),
        (&"not-master".into(), &servers[1].name().into())
    );
    for field in ["problem", "consequence", "advice"] {
        assert!(found[0][field].as_str().is_some_and(|text| !text.is_empty()), "{found:?}");
    }
}

#[tokio::test]
async fn doctor_exits_69_without_majority() {
    let servers = Server::start_many(3);
    servers[0].kill();
    run_on(&servers, &["doctor"]).await.assert_code(0).assert_stdout("[no-answer]");
    servers[1].kill();
    run_on(&servers, &["doctor"]).await.assert_code(69).assert_stdout("[no-answer]");
}

#[tokio::test]
async fn doctor_reports_missing_acl_permissions() {
    let server = Server::start();
    if server.skip_if_unsupported("redis.acl_check_cmd", (7, 0)) {
        return;
    }
    let url = server.create_user("tool", "hunter2", &["~*", "&*", "+@all", "-evalsha"]);
    let ended = run_on(&[], &["--nodes", &url, "doctor"]).await;
    ended.assert_code(78).assert_stdout("[rights]").assert_stdout("evalsha");
    assert!(!ended.out.contains("hunter2"), "{ended:?}");
}

#[tokio::test]
async fn doctor_exits_78_when_writes_or_scripts_are_disabled() {
    let renamed = Server::start_with(&["--rename-command", "EVAL", ""]);
    let without_replicas = Server::start_with(&["--min-replicas-to-write", "1"]);
    for (server, check) in [
        (Server::start_with_failed_save(), "[no-writes]"),
        (without_replicas, "[no-writes]"),
        (renamed, "[no-command]"),
    ] {
        run_on(&[server], &["doctor"])
            .await
            .assert_code(78)
            .assert_stdout("critical: ")
            .assert_stdout(check);
    }
}
