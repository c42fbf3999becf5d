//! Preflight checks with Cluster and Sentinel.

use redlatch::{Finding, LockManager, LockManagerBuilder, Node, Preflight, Severity};

use crate::cluster_fixture::{Cluster, pool, wait_until};
use crate::sentinel_fixture::Sentinels;
use crate::support::{Server, secs, with_timeout};

#[tokio::test]
async fn preflight_checks_every_cluster_master() {
    let cluster = Cluster::with_masters(3);
    let preflight = run_preflight(cluster.builder()).await;
    assert_eq!(checks(&preflight), ["persistence"; 3], "{preflight}");
    for server in &cluster.servers {
        server.command(&["CONFIG", "SET", "appendonly", "yes"]);
        let address = server.name();
        let names_server = |finding: &Finding| finding.problem().starts_with(&address);
        assert!(preflight.findings().iter().any(names_server), "{address} in {preflight}");
    }
    let preflight = run_preflight(cluster.builder()).await;
    let is_affected = cluster.servers[0].has_aof_replay_bug();
    let unchecked = Vec::from_iter(is_affected.then_some("aof-replay-unchecked"));
    assert_eq!(checks(&preflight), unchecked, "{preflight}");
    assert!(cluster.servers.iter().all(|server| server.calls("acl|dryrun") == 0));
    cluster.servers[1].command(&["CONFIG", "SET", "maxmemory", "100mb"]);
    cluster.servers[1].command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    let preflight = run_preflight(cluster.builder()).await;
    assert_eq!(checks(&preflight), [vec!["eviction"], unchecked].concat(), "{preflight}");
    assert_eq!(preflight.findings()[0].node(), Some(&*cluster.addresses()));
}

#[tokio::test]
async fn preflight_reports_master_that_refuses_login_as_unchecked() {
    let cluster = Cluster::with_masters(3);
    let url = cluster.create_user(&["~*", "&*", "+@all"]);
    cluster.servers[2].command(&["ACL", "DELUSER", "locks"]);
    for url in [url.clone(), format!("{url}?protocol=resp3")] {
        assert_unchecked(&run_preflight(LockManager::single(url)).await, &cluster.servers[2]);
    }
}

#[tokio::test]
async fn preflight_reports_dead_master_as_unchecked() {
    let cluster = Cluster::with_masters(3);
    cluster.servers[1].kill();
    for node in [cluster.node(), Node::from(cluster.pool())] {
        assert_unchecked(&run_preflight(LockManager::single(node)).await, &cluster.servers[1]);
    }
}

#[tokio::test]
async fn preflight_accepts_master_without_slots() {
    let cluster = Cluster::with_empty_master(2);
    let preflight = run_preflight(cluster.builder()).await;
    assert_eq!(checks(&preflight), ["persistence"; 2], "{preflight}");
}

#[tokio::test]
async fn preflight_accepts_announced_host_names() {
    let cluster = Cluster::with_masters(3);
    if cluster.servers[0].skip_if_unsupported("cluster-announce-hostname", (7, 0)) {
        return;
    }
    cluster.configure("cluster-announce-hostname", "localhost");
    cluster.configure("cluster-preferred-endpoint-type", "hostname");
    let knows_all = |server: &Server| {
        server.query::<String>(&["CLUSTER", "NODES"]).matches(",localhost").count() == 3
    };
    wait_until("all servers list the host names", || cluster.servers.iter().all(knows_all));
    let preflight = run_preflight(cluster.builder()).await;
    assert_eq!(checks(&preflight), ["persistence"; 3], "{preflight}");
    assert!(preflight.findings()[0].problem().starts_with("localhost:"), "{preflight}");
}

#[tokio::test]
async fn preflight_reports_failed_query_of_masters() {
    let cluster = Cluster::with_masters(3);
    let manager = LockManager::single(cluster.create_user(&["~*", "&*", "+@all"]));
    let manager = manager.node_timeout(secs(10)).build().unwrap();
    // Connecting needs `CLUSTER SLOTS` too, so it is denied only afterwards.
    assert_eq!(checks(&with_timeout(manager.preflight()).await), ["persistence"; 3]);
    for server in &cluster.servers {
        server.command(&["ACL", "SETUSER", "locks", "-cluster"]);
    }
    let preflight = with_timeout(manager.preflight()).await;
    assert_eq!(checks(&preflight)[3..], ["server-unchecked"], "{preflight}");
    let finding = &preflight.findings()[3];
    assert!(finding.problem().starts_with("CLUSTER SLOTS: "), "{finding}");
    assert!(finding.advice().contains("+cluster|slots") && !finding.advice().contains("+info"));
    let summary = preflight.coverage_summary();
    assert!(
        summary.starts_with(&format!("checked {} in part\n", cluster.addresses())),
        "{summary}"
    );
}

#[tokio::test]
async fn preflight_advises_own_user_for_cluster_with_replicas() {
    let cluster = Cluster::with_replicas(1);
    let preflight = run_preflight(cluster.builder()).await;
    assert_eq!(checks(&preflight), ["persistence", "replicas"], "{preflight}");
    assert!(preflight.findings()[1].advice().contains("its own user"), "{preflight}");
}

#[tokio::test]
async fn preflight_reports_cluster_master_that_rejects_writes() {
    let cluster = Cluster::with_masters(3);
    let found = async || {
        let preflight = run_preflight(cluster.builder()).await;
        let found = preflight.findings().iter().filter(|finding| finding.check() == "no-writes");
        found.map(|finding| finding.problem().to_owned()).collect::<Vec<_>>()
    };
    let [without_replicas, failing_saves, _] = &cluster.servers[..] else {
        panic!("three servers")
    };
    without_replicas.command(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    assert_eq!(found().await.len(), 1);
    assert!(found().await[0].starts_with(&without_replicas.name()));
    without_replicas.command(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    failing_saves.force_save_failure();
    assert!(found().await[0].starts_with(&failing_saves.name()));
    // With snapshots disabled, the failed one no longer blocks writes.
    failing_saves.command(&["CONFIG", "SET", "save", ""]);
    assert_eq!(found().await, Vec::<String>::new());
}

#[tokio::test]
async fn preflight_reports_cluster_and_its_member_as_same_server() {
    let cluster = Cluster::with_masters(3);
    let nodes = [Node::from(cluster.pool()), Node::open(cluster.servers[2].url()).unwrap()];
    let preflight = run_preflight(LockManager::quorum(nodes)).await;
    assert_eq!(checks(&preflight)[0], "same-server", "{preflight}");
}

#[tokio::test]
async fn preflight_reports_missing_acl_permission_on_cluster() {
    let cluster = Cluster::with_masters(3);
    if cluster.servers[0].skip_if_unsupported("redis.acl_check_cmd", (7, 0)) {
        return;
    }
    let rules = "~app:* ~{app:*}:fence resetchannels &app:*:released &{app:*}:released -@all +eval +evalsha \
                 +ping +get +set +pttl +pexpire +publish +cluster|slots";
    let rules: Vec<&str> = rules.split_whitespace().collect();
    let urls = cluster.servers.iter().map(|server| server.create_user("locks", "secret", &rules));
    let builder = LockManager::single(pool(urls.collect())).key_prefix("app:");
    let preflight = run_preflight(builder).await;
    let expected = ["rights", "server-unchecked", "clock-unchecked"];
    assert_eq!(checks(&preflight), expected, "{preflight}");
    assert!(preflight.findings()[0].problem().ends_with("run DEL"), "{preflight}");
}

#[tokio::test]
async fn preflight_reports_replicas_and_same_server_under_sentinel() {
    let fixture = Sentinels::start();
    let preflight =
        run_preflight(fixture.builder().ttl(secs(60)).restart_quarantine(secs(60))).await;
    assert_eq!(checks(&preflight), ["replicas"], "{preflight}");
    assert_eq!(preflight.worst(), Some(Severity::Advice));
    assert!(!preflight.findings()[0].advice().contains("its own user"), "{preflight}");
    let master: &Server = &fixture.servers[0];
    let nodes = [Node::from(fixture.pool()), Node::open(master.url()).unwrap()];
    let preflight = run_preflight(LockManager::quorum(nodes)).await;
    assert_eq!(checks(&preflight)[0], "same-server", "{preflight}");
}

async fn run_preflight(builder: LockManagerBuilder) -> Preflight {
    with_timeout(builder.node_timeout(secs(10)).build().unwrap().preflight()).await
}

/// Asserts that two of three masters were checked, and that `master` is reported as the third.
#[track_caller]
fn assert_unchecked(preflight: &Preflight, master: &Server) {
    assert_eq!(
        checks(preflight),
        ["persistence", "persistence", "master-unchecked"],
        "{preflight}"
    );
    let finding = &preflight.findings()[2];
    assert!(finding.problem().starts_with(&format!("{}: ", master.name())), "{finding}");
    assert_eq!(finding.severity(), Severity::Unchecked);
    assert!(preflight.is_ok());
}

fn checks(preflight: &Preflight) -> Vec<&str> {
    preflight.findings().iter().map(Finding::check).collect()
}
