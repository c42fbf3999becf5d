//! Ending a lock with `release` or `forget`.

use std::assert_matches;

use futures_util::future::join3;
use redlatch::{Error, LockManager, LockRequest, Result};
use tokio::task::JoinHandle;
use tokio::time::{Instant, pause};

use crate::support::{
    Fixture, Proxy, Server, advance_clock, eventually, everywhere, millis, on_servers, secs,
    wait_until_all_reply, with_timeout,
};

everywhere!(
    release_frees_lock,
    release_of_deleted_key_returns_not_held,
    release_keeps_lock_of_other_owner,
    forgotten_lock_stays_held_after_close,
    forgotten_lock_is_not_renewed,
);

on_servers!(
    release_deletes_key_on_every_server,
    release_keeps_foreign_key_and_its_ttl,
    release_of_expired_lock_returns_not_held,
    release_of_expired_lock_in_outage_returns_not_held,
    release_returns_unavailable_after_release_timeout,
    timed_out_release_continues_in_background,
    release_survives_broken_connection,
    release_survives_flushed_scripts,
    release_succeeds_when_servers_resume_within_timeout,
    release_after_server_restart_returns_not_held,
    release_is_sent_after_overlapping_refusals,
    release_succeeds_after_reply_timeout,
    unfenced_release_succeeds_after_reply_timeout,
    unfenced_release_returns_not_held_when_reply_is_lost_in_disconnect,
    release_succeeds_when_reply_is_lost_in_disconnect,
    acquire_failed_by_proxy_error_is_released,
);

async fn release_frees_lock(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    guard.release().await.unwrap();
    let _guard = fixture.manager().lock("k").try_acquire().await.unwrap();
}

async fn release_of_expired_lock_in_outage_returns_not_held(fixture: Fixture) {
    let manager = fixture.builder().ttl(secs(60)).release_timeout(millis(100)).build().unwrap();
    let (plain, job) = (manager.lock("plain").await.unwrap(), manager.lock("job").await.unwrap());
    let set = manager.lock_all(["a", "b"]).await.unwrap();
    let valid = manager.lock("valid").ttl(secs(600)).await.unwrap();
    wait_until_all_reply(&manager).await;
    fixture.servers().iter().for_each(Server::pause);
    advance_clock(secs(60)).await;
    for result in [plain.release().await, job.complete(secs(60)).await, set.release().await] {
        assert_matches!(result, Err(Error::NotHeld { .. }));
    }
    // This lock expires only after its release has begun.
    let (result, ()) = tokio::join!(biased; valid.release(), advance_clock(secs(600)));
    assert_matches!(result, Err(Error::Unavailable { .. }));
}

async fn release_of_deleted_key_returns_not_held(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    fixture.delete("k", guard.owner_token()).await;
    let error = guard.release().await.unwrap_err();
    assert_matches!(&error, Error::NotHeld { key, .. } if key == "k");
    assert!(error.is_not_held());
}

async fn release_keeps_lock_of_other_owner(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    fixture.steal("k", guard.owner_token()).await;
    let error = guard.release().await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
    assert_eq!(fixture.holder("k").await.as_deref(), Some("another-owner"));
}

async fn forgotten_lock_stays_held_after_close(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    let owner = guard.owner_token().as_str().to_owned();
    guard.forget();
    manager.close().await;
    assert_eq!(fixture.holder("k").await, Some(owner));
}

async fn forgotten_lock_is_not_renewed(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(1));
    request.auto_renew_every(millis(20)).await.unwrap().forget();
    fixture.wait_until_empty("k").await;
}

async fn release_deletes_key_on_every_server(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn release_keeps_foreign_key_and_its_ttl(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").await.unwrap();
    for server in fixture.servers() {
        server.command(&["SET", "k", "foreign", "PX", "600000"]);
    }
    assert!(guard.release().await.unwrap_err().is_not_held());
    manager.close().await;
    for server in fixture.servers() {
        assert_eq!(server.get("k").as_deref(), Some("foreign"));
        assert!(server.pttl("k") > Some(secs(300)));
    }
}

async fn release_of_expired_lock_returns_not_held(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(millis(300)).await.unwrap();
    eventually("the key expires", async || fixture.lock_keys().is_empty()).await;
    let error = guard.release().await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
}

async fn release_returns_unavailable_after_release_timeout(fixture: Fixture) {
    let builder = fixture.builder().node_timeout(millis(100));
    let manager = builder.release_timeout(millis(400)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    // No server replies, so the clock can jump from timer to timer, whatever the speed of the machine.
    pause();
    let started = Instant::now();
    let error = with_timeout(guard.release()).await.unwrap_err();
    let waited = started.elapsed();
    assert!((millis(400)..millis(410)).contains(&waited), "{waited:?}");
    let Error::Unavailable { key, nodes, reached: 0, .. } = &error else {
        panic!("{error:?}");
    };
    assert_eq!(key, "k");
    assert!(error.is_unavailable() && !nodes.is_empty());
    fixture.servers().iter().for_each(Server::resume);
}

async fn timed_out_release_continues_in_background(fixture: Fixture) {
    let builder = fixture.builder().node_timeout(millis(100));
    let manager = builder.release_timeout(millis(200)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    with_timeout(guard.release()).await.unwrap_err();
    fixture.servers().iter().for_each(Server::resume);
    fixture.wait_until_empty("k").await;
}

async fn release_survives_broken_connection(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    for server in fixture.servers() {
        server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    }
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn release_survives_flushed_scripts(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    for server in fixture.servers() {
        server.command(&["SCRIPT", "FLUSH"]);
    }
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn release_succeeds_when_servers_resume_within_timeout(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    let release = guard.release();
    let resume = async {
        tokio::time::sleep(millis(600)).await;
        fixture.servers().iter().for_each(Server::resume);
    };
    let (released, ()) = with_timeout(futures_util::future::join(release, resume)).await;
    released.expect("the servers came back within the release timeout");
    fixture.wait_until_empty("k").await;
}

async fn release_after_server_restart_returns_not_held(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::restart);
    let error = with_timeout(guard.release()).await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
}

#[tokio::test]
async fn release_succeeds_when_majority_still_has_key() {
    let fixture = Fixture::with_servers(3);
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || fixture.lock_keys().len() == 3).await;
    fixture.servers()[0].del("k");
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn release_returns_not_held_when_majority_lost_key() {
    let fixture = Fixture::with_servers(3);
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || fixture.lock_keys().len() == 3).await;
    fixture.servers()[..2].iter().for_each(|server| server.del("k"));
    let error = guard.release().await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
    fixture.wait_until_empty("k").await;
}

async fn release_succeeds_after_reply_timeout(fixture: Fixture) {
    assert_confirmed_on_retry(&fixture, |request| request).await;
}

async fn unfenced_release_succeeds_after_reply_timeout(fixture: Fixture) {
    assert_confirmed_on_retry(&fixture, LockRequest::unfenced).await;
}

async fn assert_confirmed_on_retry(
    fixture: &Fixture,
    request: impl Fn(LockRequest) -> LockRequest,
) {
    let (proxies, release) = release_without_replies(fixture, request, Proxy::hold_replies).await;
    eventually("the release is retried", async || {
        fixture.servers().iter().all(|s| s.script_calls() >= 2)
    })
    .await;
    proxies.iter().for_each(Proxy::heal);
    with_timeout(release).await.unwrap().expect("the first release deleted our key");
}

/// After a reconnect, a missing key could also mean that the server restarted. An unfenced lock has no counter to rule
/// that out.
async fn unfenced_release_returns_not_held_when_reply_is_lost_in_disconnect(fixture: Fixture) {
    let unfenced = LockRequest::unfenced;
    let (proxies, release) = release_without_replies(&fixture, unfenced, Proxy::drop_replies).await;
    proxies.iter().for_each(Proxy::disconnect_all);
    proxies.iter().for_each(Proxy::heal);
    assert!(with_timeout(release).await.unwrap().unwrap_err().is_not_held());
}

/// Starts a release and waits until every server has deleted the key. `fault` is applied to each proxy first, so that
/// the replies do not reach the client.
async fn release_without_replies(
    fixture: &Fixture,
    request: impl Fn(LockRequest) -> LockRequest,
    fault: impl Fn(&Proxy),
) -> (Vec<Proxy>, JoinHandle<Result<()>>) {
    let (proxies, builder) = fixture.proxied();
    // A connection is retired after three timeouts, so the caller has that long to heal the proxies.
    let manager = builder.node_timeout(secs(2)).build().unwrap();
    let guard = request(manager.lock("k").ttl(secs(600))).await.unwrap();
    fixture.wait_until_set("k").await;
    fixture.servers().iter().for_each(Server::reset_calls);
    proxies.iter().for_each(fault);
    let release = tokio::spawn(guard.release());
    eventually("the key is deleted", async || fixture.lock_keys().is_empty()).await;
    (proxies, release)
}

/// When commands overlap, their replies do not show which one ran last, because a script that got `NOSCRIPT` is resent
/// after the others. The release must therefore be sent even though the server refused both extends.
async fn release_is_sent_after_overlapping_refusals(fixture: Fixture) {
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let guard = builder.build().unwrap().lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    fixture.delete("k", guard.owner_token()).await;
    proxies.iter().for_each(Proxy::hold_replies);
    fixture.servers().iter().for_each(Server::reset_calls);
    let all_ran_scripts =
        |times| fixture.servers().iter().all(|server| server.script_calls() >= times);
    let resume_replies = async {
        eventually("both extends have reached the servers", async || all_ran_scripts(2)).await;
        proxies.iter().for_each(Proxy::heal);
    };
    let extend = || guard.try_extend(secs(700));
    let (one, other, ()) = with_timeout(join3(extend(), extend(), resume_replies)).await;
    assert!(one.unwrap_err().is_not_held() && other.unwrap_err().is_not_held());
    fixture.servers().iter().for_each(Server::reset_calls);
    assert!(guard.release().await.unwrap_err().is_not_held());
    eventually("the release reaches the servers", async || all_ran_scripts(1)).await;
}

async fn release_succeeds_when_reply_is_lost_in_disconnect(fixture: Fixture) {
    let proxies: Vec<_> = fixture.servers().iter().map(Proxy::start).collect();
    let builder = LockManager::quorum(proxies.iter().map(Proxy::url));
    let manager = builder.node_timeout(secs(10)).release_timeout(secs(10)).build().unwrap();
    let all_have_key = async || fixture.lock_keys().len() == fixture.servers().len();
    // Load the scripts on every server.
    let warm = manager.lock("warm").await.unwrap();
    eventually("every server has the key", all_have_key).await;
    warm.release().await.unwrap();
    fixture.wait_until_empty("warm").await;
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    eventually("every server has the key", all_have_key).await;
    proxies.iter().for_each(Proxy::drop_replies);
    let release = tokio::spawn(guard.release());
    eventually("the key is deleted", async || fixture.lock_keys().is_empty()).await;
    proxies.iter().for_each(Proxy::heal);
    proxies.iter().for_each(Proxy::disconnect_all);
    with_timeout(release).await.unwrap().expect("the first release deleted our key");
}

#[tokio::test]
async fn release_confirmed_by_minority_returns_unavailable() {
    let servers = Server::start_many(2);
    let unreachable_url = "redis://127.0.0.1:1".to_owned();
    let builder = LockManager::quorum([servers[0].url(), servers[1].url(), unreachable_url]);
    let builder = builder.node_timeout(millis(200)).release_timeout(secs(1));
    let guard = builder.build().unwrap().lock("k").await.unwrap();
    servers[1].pause();
    let error = with_timeout(guard.release()).await.unwrap_err();
    servers[1].resume();
    assert!(error.is_unavailable(), "{error:?}");
}

/// The acquire may have run despite the error: twemproxy returns this error when the server replies too slowly.
async fn acquire_failed_by_proxy_error_is_released(fixture: Fixture) {
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied_framed();
    let manager = builder.build().unwrap();
    assert!(with_timeout(manager.ping()).await.iter().all(|node| node.round_trip().is_ok()));
    for unfenced in [false, true] {
        proxies.iter().for_each(|proxy| proxy.replace_replies("ERR Connection timed out"));
        let request = manager.lock("k").ttl(secs(600));
        let request = if unfenced { request.unfenced() } else { request };
        let error = with_timeout(request.try_acquire()).await.unwrap_err();
        assert!(error.is_unavailable(), "{error:?}");
        fixture.wait_until_empty("k").await;
        proxies.iter().for_each(Proxy::heal);
        with_timeout(manager.lock("k").try_acquire()).await.unwrap().release().await.unwrap();
    }
}
