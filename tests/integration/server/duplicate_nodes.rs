//! One server under two names: it must not vote twice.

use std::time::Duration;

use redlatch::{LockManager, LockManagerBuilder};

use crate::support::{Events, Fixture, Proxy, Server, eventually, millis, secs, with_timeout};

/// Patient with the machine, and without any end with an outage: whoever takes a wrong setting for one fails the test.
fn patient(urls: Vec<String>) -> LockManagerBuilder {
    LockManager::quorum(urls).node_timeout(secs(10)).outage_patience(Duration::MAX)
}

#[tokio::test]
async fn two_names_of_one_server_are_refused_before_anything_is_locked() {
    let server = Server::start();
    let alias = format!("localhost:{}", server.port());
    let manager = patient(vec![server.url(), format!("redis://{alias}")]).build().unwrap();
    for _ in 0..2 {
        let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
        assert!(error.is_config(), "{error:?}");
        let text = error.to_string();
        assert!(text.contains(&server.name()) && text.contains(&alias), "{text}");
    }
    assert!(with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().is_config());
    assert_eq!(server.query::<u64>(&["DBSIZE"]), 0, "not even a counter was made");
}

#[tokio::test]
async fn a_name_that_is_mended_is_used() {
    let servers = Server::start_many(2);
    let proxy = Proxy::start(&servers[0]);
    let manager = patient(vec![servers[0].url(), proxy.url()]).build().unwrap();
    assert!(with_timeout(manager.lock("k").acquire()).await.unwrap_err().is_config());
    proxy.set_upstream(&servers[1]);
    eventually("it is taken", async || manager.lock("k").try_acquire().await.is_ok()).await;
}

/// With two nodes both must agree, so that the vote of one server for two would be seen.
#[tokio::test]
async fn a_name_that_comes_to_lead_to_anothers_server_is_an_outage_and_no_loss() {
    let fixture = Fixture::with_servers(2);
    let (proxies, builder) = fixture.proxied();
    let builder = builder.outage_patience(millis(100)).release_timeout(millis(500));
    let manager = builder.build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    proxies[1].set_upstream(&fixture.servers()[0]);
    proxies[1].disconnect_all();
    eventually("it is told", async || {
        let error = manager.lock("other").acquire().await.expect_err("one server is no majority");
        assert!(error.is_unavailable(), "{error:?}");
        error.to_string().contains("are the same server")
    })
    .await;
    assert!(guard.is_valid());
    let error = with_timeout(guard.release()).await.unwrap_err();
    assert!(error.is_unavailable(), "it is not known to be lost: {error:?}");
    proxies[1].set_upstream(&fixture.servers()[1]);
    fixture.wait_until_empty("k").await;
    eventually("it is taken", async || manager.lock("k").try_acquire().await.is_ok()).await;
}

#[tokio::test]
async fn a_lock_is_renewed_while_a_minority_leads_elsewhere() {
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
async fn servers_that_do_not_tell_who_they_are_are_used() {
    let fixture = Fixture::with_servers(3);
    let (proxies, builder) = fixture.proxied();
    // One has hidden it, one gives no number of its own, and one hangs up at the question.
    proxies[0].fake_info("", 1);
    proxies[1].fake_info("0000000000000000000000000000000000000000", 1);
    proxies[2].disconnect_all_on("\r\nINFO\r\n");
    let manager = builder.build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap();
    fixture.wait_until_set("k").await;
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty("k").await;
}
