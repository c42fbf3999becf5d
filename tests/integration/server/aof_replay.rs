//! Servers that replay their AOF with the ACL permissions of `default`: the manual's remedy, and the preflight check.

use std::assert_matches;

use redlatch::{LockManager, LockManagerBuilder, Once, Preflight, Severity};

use crate::guide::acl_rules_after;
use crate::support::{LONG_TTL, Proxy, Server, eventually, secs, with_timeout};

const WARNING: (&str, Severity) = ("aof-replay", Severity::Warning);
const UNCHECKED: (&str, Severity) = ("aof-replay-unchecked", Severity::Unchecked);

#[tokio::test]
async fn lock_and_done_mark_survive_restart_with_documented_users() {
    let server = start_server(&acl_rules_after("default").join(" ")).await;
    drop(assert_findings(prefixed(&server), &[]).await);
    let manager = build(prefixed(&server));
    let guard = with_timeout(manager.lock("k").ttl(LONG_TTL).acquire()).await.unwrap();
    assert_matches!(run_job(&manager).await, Once::Ran(()));

    restart(&server).await;
    let rival = build(prefixed(&server));
    let error = with_timeout(rival.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    assert_matches!(run_job(&rival).await, Once::Done { .. });
    assert_eq!(server.counter("{app:k}:fence"), Some(guard.fencing_token().get()));
}

#[tokio::test]
async fn preflight_warns_if_restart_can_lose_lock_or_counter() {
    for rules in ["off", "off ~* +@read", "off ~app:* +@all", "off ~{app:* +@all", "off ~* +@write"]
    {
        let server = start_server(rules).await;
        let expected = if_affected(&server, WARNING);
        drop(assert_findings(prefixed(&server), &expected).await);
        let request = build(prefixed(&server)).lock("k").ttl(LONG_TTL);
        let _guard = with_timeout(request.acquire()).await.unwrap();
        restart(&server).await;
        // A warning without a loss is allowed, because a patch release may have the fix.
        let kept: u64 = server.query(&["EXISTS", "app:k", "{app:k}:fence"]);
        assert!(kept == 2 || expected == [WARNING], "{rules}: {kept} keys are left");
    }
}

#[tokio::test]
async fn denied_command_is_warning_with_quarantine_with_resp3_and_without_prefix() {
    // The second user is denied the keys as well as `SELECT`.
    for rules in ["off", "off ~cache:* +@write"] {
        let server = start_server(rules).await;
        let expected = if_affected(&server, WARNING);
        drop(assert_findings(prefixed(&server).restart_quarantine(secs(60)), &expected).await);
        let url = format!("{}?protocol=resp3", admin_url(&server.url()));
        let preflight = assert_findings(LockManager::single(url), &expected).await;
        for finding in preflight.findings() {
            assert!(finding.problem().contains("no permissions to run"), "{finding}");
            assert!(finding.advice().contains("AOF and the default user"), "{finding}");
        }
    }
}

#[tokio::test]
async fn denied_counter_is_not_reported_for_unfenced_locks() {
    let server = start_server("off ~app:* +@write +select").await;
    drop(assert_findings(prefixed(&server).unfenced(), &[]).await);
}

#[tokio::test]
async fn denied_key_is_unchecked_without_prefix() {
    let server = start_server("off ~app:* +@all").await;
    let builder = LockManager::single(admin_url(&server.url()));
    let preflight = assert_findings(builder, &if_affected(&server, UNCHECKED)).await;
    assert_eq!(is_persistence_skipped(&preflight), server.has_aof_replay_bug());
}

#[tokio::test]
async fn denied_or_interrupted_query_is_unchecked_and_keeps_other_findings() {
    let server = start_server("off").await;
    server.command(&["CONFIG", "SET", "maxmemory", "100mb"]);
    server.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    server.command(&["ACL", "SETUSER", "locks", "-acl"]);
    let proxy = Proxy::start(&server);
    proxy.disconnect_all_on("DRYRUN");
    let mut expected = vec![("eviction", Severity::Warning)];
    expected.extend(if_affected(&server, UNCHECKED));
    for builder in [
        prefixed(&server),
        prefixed(&server).restart_quarantine(secs(60)),
        LockManager::single(admin_url(&proxy.url())),
    ] {
        let preflight = assert_findings(builder, &expected).await;
        assert_eq!(is_persistence_skipped(&preflight), server.has_aof_replay_bug());
    }
}

#[tokio::test]
async fn only_affected_server_with_aof_is_queried() {
    for appendonly in ["yes", "no"] {
        let server = Server::start_with(&["--appendonly", appendonly]);
        drop(with_timeout(build(LockManager::single(server.url())).preflight()).await);
        let expected = if appendonly == "yes" && server.has_aof_replay_bug() { 3 } else { 0 };
        // Redis 6.2 does not count subcommands separately.
        assert_eq!(server.calls("acl|dryrun") + server.calls("acl"), expected, "{appendonly}");
    }
}

/// Starts a server with AOF, the manual's user `locks`, and these rules for `default`.
async fn start_server(default_rules: &str) -> Server {
    let args = format!(
        "--appendonly yes --appendfsync always --user admin on >admin ~* &* +@all \
         --user default {default_rules} --user locks {} +select +info +acl|dryrun",
        acl_rules_after("locks").join(" "),
    );
    let server = Server::start_with(&args.split(' ').collect::<Vec<_>>());
    log_in_when_loaded(&server).await;
    server
}

async fn restart(server: &Server) {
    server.restart();
    log_in_when_loaded(server).await;
}

/// Prepares the test's own connection for the database of the locks.
async fn log_in_when_loaded(server: &Server) {
    server.command(&["AUTH", "admin", "admin"]);
    server.command(&["SELECT", "3"]);
    eventually("the AOF is loaded", async || server.try_query::<u64>(&["DBSIZE"]).is_ok()).await;
}

fn admin_url(url: &str) -> String {
    url.replace("://", "://admin:admin@")
}

/// Uses a database other than 0, so that the replay needs `SELECT`.
fn prefixed(server: &Server) -> LockManagerBuilder {
    LockManager::single(format!("redis://locks:password@{}/3", server.name())).key_prefix("app:")
}

fn build(builder: LockManagerBuilder) -> LockManager {
    builder.node_timeout(secs(10)).build().unwrap()
}

async fn run_job(manager: &LockManager) -> Once<(), ()> {
    with_timeout(manager.lock("job").run_once(LONG_TTL, async |_guard| Ok(()))).await.unwrap()
}

fn if_affected<T>(server: &Server, finding: T) -> Vec<T> {
    Vec::from_iter(server.has_aof_replay_bug().then_some(finding))
}

async fn assert_findings(builder: LockManagerBuilder, expected: &[(&str, Severity)]) -> Preflight {
    let preflight = with_timeout(build(builder).preflight()).await;
    let found = preflight.findings().iter().map(|finding| (finding.check(), finding.severity()));
    assert_eq!(found.collect::<Vec<_>>(), expected, "{preflight}");
    preflight
}

fn is_persistence_skipped(preflight: &Preflight) -> bool {
    let summary = preflight.coverage_summary();
    summary.lines().any(|line| line.starts_with("skipped on") && line.contains("persistence"))
}
