//! `redlatch doctor`.

use crate::process::run_on;
use crate::sentinel_fixture::{MASTER_NAME, fixed_sentinel};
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
async fn doctor_advises_role_if_master_behind_sentinel_denies_it() {
    let master = Server::start();
    let sentinel = fixed_sentinel(&master, 0);
    master.create_user("tool", "hunter2", &["~*", "&*", "+@all", "-role", "-info"]);
    let url = format!("redis-sentinel://tool:hunter2@{}/{MASTER_NAME}", sentinel.name());
    let ended = run_on(&[], &["--nodes", &url, "doctor"]).await;
    ended.assert_code(69).assert_stdout("'role'").assert_stdout("ACL SETUSER: +role\n");
    assert!(!ended.out.contains("can reach it") && !ended.out.contains("hunter2"), "{ended:?}");
    master.command(&["ACL", "SETUSER", "tool", "+role"]);
    run_on(&[], &["--nodes", &url, "doctor"]).await.assert_code(0);
}

#[tokio::test]
async fn doctor_advises_permission_if_connect_is_denied() {
    let server = Server::start();
    let url = server.create_user("tool", "hunter2", &["~*", "&*", "+@all", "-select"]);
    let ended = run_on(&[], &["--nodes", &format!("{url}/3"), "doctor"]).await;
    ended.assert_code(69).assert_stdout("'select'").assert_stdout("what to do: grant ");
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

#[tokio::test]
async fn doctor_does_not_list_skipped_checks_as_checked() {
    let server = Server::start();
    let all = "version, role, writes, replicas, eviction, persistence, clock";
    let ended = run_on(&[], &["--nodes", &server.url(), "doctor"]).await;
    ended.assert_stdout(&format!("checked {} ({all}", server.name()));
    let has_acl_check = server.version() >= (7, 0);
    assert_eq!(ended.out.contains("clock, ACL permissions)"), has_acl_check, "{ended:?}");
    assert_eq!(ended.out.contains("skipped on "), !has_acl_check, "{ended:?}");

    let url = server.create_user("tool", "hunter2", &["~*", "&*", "+@all", "-info", "-time"]);
    let ended = run_on(&[], &["--nodes", &url, "doctor"]).await;
    let checked = if has_acl_check { "writes, ACL permissions" } else { "writes" };
    let skipped = "version, role, replicas, eviction, persistence, clock";
    let expected = format!("checked {0} ({checked})\nskipped on {0}: {skipped}", server.name());
    assert!(ended.assert_code(0).out.starts_with(&expected), "{ended:?}");
}

#[tokio::test]
async fn doctor_does_not_list_unreachable_node_as_checked() {
    let servers = Server::start_many(3);
    servers[0].kill();
    let ended = run_on(&servers, &["doctor"]).await;
    let checked = format!("checked {}, {} (version, ", servers[1].name(), servers[2].name());
    assert!(ended.out.starts_with(&checked), "{ended:?}");
    ended.assert_stdout(&format!("\nskipped on {}: all checks\n", servers[0].name()));
    let ended = run_on(&servers[..1], &["doctor"]).await;
    assert!(ended.assert_code(69).out.starts_with("no server was checked\n"), "{ended:?}");
}

#[tokio::test]
async fn quiet_doctor_prints_only_warnings_and_critical_findings() {
    // The missing append-only file of a single server is only advice.
    let server = [Server::start_with(&["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"])];
    run_on(&server, &["doctor"]).await.assert_stdout("advice: ");
    let ended = run_on(&server, &["doctor", "-q"]).await;
    ended.assert_code(0).assert_stdout("[eviction]\n").assert_stdout("what to do: ");
    assert!(ended.out.starts_with("warning: ") && ended.out.lines().count() == 3, "{ended:?}");
    let found = run_on(&server, &["doctor", "-q", "--json"]).await.assert_no_stderr().json();
    assert_eq!(found.iter().map(|finding| &finding["check"]).collect::<Vec<_>>(), ["eviction"]);
    server[0].command(&["REPLICAOF", "127.0.0.1", &server[0].port().to_string()]);
    run_on(&server, &["doctor", "-q"]).await.assert_code(78).assert_stdout("[not-master]");
}
