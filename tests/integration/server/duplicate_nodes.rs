//! Two node addresses that resolve to the same server, which must not vote twice.

use std::time::Duration;

use redlatch::{LockManager, LockManagerBuilder};

use crate::support::{
    Events, Fixture, Proxy, Server, Trace, eventually, millis, secs, with_timeout,
};

/// Returns a builder with a generous node timeout and unlimited `outage_patience`, so that mistaking a configuration
/// error for an outage fails the test by timing out.
fn quorum_builder(urls: Vec<String>) -> LockManagerBuilder {
    LockManager::quorum(urls).node_timeout(secs(10)).outage_patience(Duration::MAX)
}

#[tokio::test]
async fn two_addresses_of_one_server_are_rejected_before_locking() {
    let server = Server::start();
    let alias = format!("localhost:{}", server.port());
    let manager = quorum_builder(vec![server.url(), format!("redis://{alias}")]).build().unwrap();
    for _ in 0..2 {
        let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
        assert!(error.is_config(), "{error:?}");
        let text = error.to_string();
        assert!(text.contains(&server.name()) && text.contains(&alias), "{text}");
    }
    assert!(with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().is_config());
    assert_eq!(server.query::<u64>(&["DBSIZE"]), 0, "not even a fencing counter was written");
}

#[tokio::test]
async fn duplicate_address_is_accepted_once_it_points_to_other_server() {
    let servers = Server::start_many(2);
    let proxy = Proxy::start(&servers[0]);
    let manager = quorum_builder(vec![servers[0].url(), proxy.url()]).build().unwrap();
    assert!(with_timeout(manager.lock("k").acquire()).await.unwrap_err().is_config());
    proxy.set_upstream(&servers[1]);
    eventually("the lock is acquired", async || manager.lock("k").try_acquire().await.is_ok())
        .await;
}

/// With two nodes both must agree, so the test would notice if one server voted for both.
#[tokio::test]
async fn node_becoming_duplicate_is_outage_not_loss() {
    let fixture = Fixture::with_servers(2);
    let (proxies, builder) = fixture.proxied();
    let builder = builder.outage_patience(millis(100)).release_timeout(millis(500));
    let manager = builder.build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    proxies[1].set_upstream(&fixture.servers()[0]);
    proxies[1].disconnect_all();
    eventually("the duplicate is reported", async || {
        let error =
            manager.lock("other").acquire().await.expect_err("one server is not a majority");
        assert!(error.is_unavailable(), "{error:?}");
        error.to_string().contains("are the same server")
    })
    .await;
    assert!(guard.is_valid());
    let error = with_timeout(guard.release()).await.unwrap_err();
    assert!(error.is_unavailable(), "the lock is not known to be lost: {error:?}");
    proxies[1].set_upstream(&fixture.servers()[1]);
    fixture.wait_until_empty("k").await;
    eventually("the lock is acquired", async || manager.lock("k").try_acquire().await.is_ok())
        .await;
}

#[tokio::test]
async fn lock_is_renewed_while_minority_node_is_duplicate() {
    let (fixture, events) = (Fixture::with_servers(3), Events::default());
    let (proxies, builder) = fixture.proxied();
    let request = builder.build().unwrap().lock("k").on_renewal(events.callback());
    let guard = with_timeout(request.auto_renew_every(millis(20)).acquire()).await.unwrap();
    proxies[2].set_upstream(&fixture.servers()[0]);
    proxies[2].disconnect_all();
    events.wait_for_renewals(20).await;
    with_timeout(guard.release()).await.unwrap();
}

#[tokio::test]
async fn node_returning_as_duplicate_is_logged_once_per_outage() {
    let (fixture, trace) = (Fixture::with_servers(2), Trace::start());
    let (proxies, builder) = fixture.proxied();
    let manager = builder.build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    let count = |level: &str, text: &str| {
        let events = trace.events().into_iter().filter(|event| event.level == level);
        events.filter(|event| event.fields.values().any(|value| value.contains(text))).count()
    };
    let extend_error = async || guard.try_extend(secs(600)).await.unwrap_err().to_string();
    for outage in 1..=2 {
        proxies[1].set_upstream(&fixture.servers()[0]);
        proxies[1].disconnect_all_on("\r\n");
        eventually("the node is down", async || {
            extend_error().await;
            count("WARN", "node unreachable") == 2 * outage - 1
        })
        .await;

        proxies[1].heal();
        for _ in 0..3 {
            let is_ignored = async || extend_error().await.contains("are the same server");
            eventually("the node is ignored", is_ignored).await;
            // A duplicate replies to queries, which is no recovery.
            with_timeout(manager.ping()).await;
        }
        assert_eq!(count("WARN", "are the same server"), outage);
        assert_eq!(count("INFO", "node reachable again"), outage - 1);

        proxies[1].set_upstream(&fixture.servers()[1]);
        eventually("the node votes", async || guard.try_extend(secs(600)).await.is_ok()).await;
        assert_eq!(count("WARN", "node unreachable"), 2 * outage);
        assert_eq!(count("INFO", "node reachable again"), outage);
    }
}

#[tokio::test]
async fn servers_without_usable_run_id_are_accepted() {
    let fixture = Fixture::with_servers(3);
    let (proxies, builder) = fixture.proxied();
    // The first reports an empty run ID, the second a placeholder of zeros, and the third disconnects on `INFO`.
    proxies[0].fake_info("", 1);
    proxies[1].fake_info("0000000000000000000000000000000000000000", 1);
    proxies[2].disconnect_all_on("\r\nINFO\r\n");
    let manager = builder.build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty("k").await;
}
