//! `redlatch doctor` on a cluster.

use crate::cluster_fixture::Cluster;
use crate::process::{Finished, run_on};
use crate::support::Server;

#[tokio::test]
async fn doctor_warns_of_master_that_refuses_login() {
    let cluster = Cluster::with_masters(3);
    let url = cluster.create_user(&["~*", "&*", "+@all"]);
    for master in &cluster.servers {
        master.command(&["ACL", "SETUSER", "locks", "off"]);
        assert_warns_of(master, &cluster, &url).await;
        master.command(&["ACL", "SETUSER", "locks", "on"]);
    }
    doctor(&url, &["-q"]).await.assert_code(0).assert_silent();
    let ended = doctor(&url, &[]).await;
    assert!(
        ended.out.starts_with(&format!("checked {} (version, ", cluster.addresses())),
        "{ended:?}"
    );
}

#[tokio::test]
async fn doctor_warns_of_dead_master() {
    let cluster = Cluster::with_masters(3);
    cluster.servers[1].kill();
    assert_warns_of(&cluster.servers[1], &cluster, &cluster.url()).await;
}

#[tokio::test]
async fn doctor_counts_unchecked_masters_if_cluster_announces_no_hosts() {
    let cluster = Cluster::with_masters(3);
    if cluster.servers[0].skip_if_unsupported("cluster-preferred-endpoint-type", (7, 0)) {
        return;
    }
    cluster.configure("cluster-preferred-endpoint-type", "unknown-endpoint");
    doctor(&cluster.url(), &["-q"]).await.assert_code(0).assert_silent();
    cluster.servers[1].kill();
    let node = cluster.addresses();
    doctor(&cluster.url(), &[])
        .await
        .assert_code(0)
        .assert_stdout(&format!("\nskipped on 1 of the 3 masters of {node}: all checks\n"))
        .assert_stdout(&format!(
            "\nwarning: {node}: there is no connection to 1 of its 3 masters ["
        ));
}

/// Asserts that every form of the output reports `master`, and no other, as unchecked.
async fn assert_warns_of(master: &Server, cluster: &Cluster, url: &str) {
    let (node, address) = (cluster.addresses(), master.name());
    let problem = format!("{address}: there is no connection to this master");
    let line = format!("warning: {node}: {problem} [master-unchecked]\n");

    let quiet = doctor(url, &["-q"]).await;
    assert!(quiet.assert_code(0).out.starts_with(&line), "{quiet:?}");
    assert_eq!(quiet.out.matches("warning: ").count(), 1, "{quiet:?}");

    let full = doctor(url, &[]).await;
    assert!(full.assert_code(0).out.starts_with(&format!("checked {node} in part\n")), "{full:?}");
    full.assert_stdout(&format!("\nskipped on {address}: all checks\n")).assert_stdout(&line);
    assert_eq!(full.out.matches(": all checks\n").count(), 1, "{full:?}");

    // The other masters have the advice `persistence`, which must come after the warning.
    for (args, count) in [(&["--json"][..], 3), (&["--json", "-q"], 1)] {
        let found = doctor(url, args).await.assert_code(0).json();
        assert_eq!(found.len(), count, "{found:?}");
        let fields = ["severity", "check", "node", "problem"].map(|field| found[0][field].clone());
        assert_eq!(fields, ["warning", "master-unchecked", &node, &problem], "{found:?}");
    }
}

async fn doctor(url: &str, args: &[&str]) -> Finished {
    run_on(&[], &[&["--nodes", url, "doctor"], args].concat()).await
}

#[tokio::test]
async fn one_url_for_each_server_of_cluster_is_refused_with_advice_to_join_them() {
    let cluster = Cluster::with_masters(3);
    let nodes = format!(
        "--nodes=redis-cluster://{}",
        cluster.addresses().replace(',', ",redis-cluster://")
    );
    run_on(&[], &[&nodes, "run", "-n", "k", "true"])
        .await
        .assert_code(64)
        .assert_stderr("in one URL");
    let report = run_on(&[], &[&nodes, "doctor", "--json"]).await;
    report.assert_code(78).assert_stdout("in one URL");
}
