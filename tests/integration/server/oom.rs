//! Servers at `maxmemory` with the `noeviction` policy. A holder must still be able to keep and release its lock.

use std::assert_matches;

use redlatch::{Error, OwnerToken};

use crate::support::{Events, Fixture, Server, eventually, millis, on_servers, secs, with_timeout};

on_servers!(
    extend_succeeds_when_out_of_memory,
    shorter_extend_keeps_expiry_when_out_of_memory,
    renewal_succeeds_when_out_of_memory,
    extend_restores_missing_counter_when_out_of_memory,
    acquire_or_extend_and_adopt_succeed_when_out_of_memory,
    release_succeeds_when_out_of_memory,
    drop_releases_lock_when_out_of_memory,
    min_hold_keeps_key_when_out_of_memory,
    held_lock_returns_already_held_when_out_of_memory,
    acquire_waits_for_held_lock_when_out_of_memory,
    unfenced_lock_stays_usable_when_out_of_memory,
);

async fn extend_succeeds_when_out_of_memory(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(60)).await.unwrap();
    exhaust_memory(&fixture).await;
    with_timeout(guard.try_extend(secs(600))).await.unwrap();
    assert!(guard.remaining() > secs(300));
}

async fn shorter_extend_keeps_expiry_when_out_of_memory(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    exhaust_memory(&fixture).await;
    with_timeout(guard.try_extend(secs(60))).await.unwrap();
    let kept = fixture.servers().iter().filter(|server| server.pttl("k") > Some(secs(300)));
    assert_eq!(kept.count(), fixture.servers().len(), "the expiry is never shortened");
}

async fn renewal_succeeds_when_out_of_memory(fixture: Fixture) {
    let events = Events::default();
    let request = fixture.manager().lock("k").ttl(secs(600)).on_renewal(events.callback());
    let guard = request.auto_renew_every(millis(20)).await.unwrap();
    exhaust_memory(&fixture).await;
    events.wait_for_renewals(3).await;
    with_timeout(guard.release()).await.unwrap();
    lift_memory_limit(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn extend_restores_missing_counter_when_out_of_memory(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    exhaust_memory(&fixture).await;
    fixture.servers().iter().for_each(|server| server.del("{k}:fence"));
    with_timeout(guard.try_extend(secs(60))).await.unwrap();
    // `try_extend` returns once a majority has confirmed, so the last server may not have run it yet.
    eventually("the counters are restored", async || {
        let token = guard.fencing_token().get();
        fixture.servers().iter().all(|server| server.counter("{k}:fence") == Some(token))
    })
    .await;
}

async fn acquire_or_extend_and_adopt_succeed_when_out_of_memory(fixture: Fixture) {
    let (manager, us) = (fixture.manager(), OwnerToken::new("us").unwrap());
    let request = || manager.lock("k").owner(us.clone());
    let guard = request().ttl(secs(600)).acquire_or_extend().await.unwrap();
    exhaust_memory(&fixture).await;
    let joined = with_timeout(request().ttl(secs(60)).acquire_or_extend()).await.unwrap();
    assert_eq!(joined.fencing_token(), guard.fencing_token());
    guard.forget();
    let adopted = with_timeout(fixture.manager().adopt(joined.into_ticket())).await.unwrap();
    with_timeout(adopted.release()).await.unwrap();
    lift_memory_limit(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn release_succeeds_when_out_of_memory(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    exhaust_memory(&fixture).await;
    with_timeout(guard.release()).await.unwrap();
    lift_memory_limit(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn drop_releases_lock_when_out_of_memory(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    exhaust_memory(&fixture).await;
    drop(guard);
    assert_eq!(with_timeout(manager.close()).await, 0);
    lift_memory_limit(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn min_hold_keeps_key_when_out_of_memory(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(600)).min_hold(secs(60));
    let guard = request.await.unwrap();
    exhaust_memory(&fixture).await;
    with_timeout(guard.release()).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_kept(), "{status:?}");
    let ended = fixture.servers().iter().filter(|server| server.pttl("k") <= Some(secs(60)));
    assert!(ended.count() > fixture.servers().len() / 2);
}

async fn held_lock_returns_already_held_when_out_of_memory(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    exhaust_memory(&fixture).await;
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::AlreadyHeld { .. });
    let error = with_timeout(fixture.manager().lock("other").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    with_timeout(guard.release()).await.unwrap();
}

async fn acquire_waits_for_held_lock_when_out_of_memory(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    exhaust_memory(&fixture).await;
    let waiter = tokio::spawn(fixture.manager().lock("k").ttl(secs(600)).acquire());
    eventually("the waiter sends SUBSCRIBE", async || {
        fixture.servers().iter().all(has_received_subscribe)
    })
    .await;
    assert!(!waiter.is_finished());
    lift_memory_limit(&fixture);
    with_timeout(guard.release()).await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

async fn unfenced_lock_stays_usable_when_out_of_memory(fixture: Fixture) {
    let manager = fixture.builder().unfenced().build().unwrap();
    let guard = manager.lock("k").ttl(secs(60)).await.unwrap();
    exhaust_memory(&fixture).await;
    with_timeout(guard.try_extend(secs(600))).await.unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert_matches!(error, Error::AlreadyHeld { retry_after: Some(left), .. } if left > secs(300));
    let error = with_timeout(manager.lock("other").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    with_timeout(guard.release()).await.unwrap();
    lift_memory_limit(&fixture);
    fixture.wait_until_empty("k").await;
}

/// Redis 8.8 rejects `SUBSCRIBE` when it is out of memory, and the waiter then polls. `commandstats` also lists
/// rejected commands.
fn has_received_subscribe(server: &Server) -> bool {
    server.query::<String>(&["INFO", "commandstats"]).contains("cmdstat_subscribe:")
}

/// Waits until every server has the lock, then lowers `maxmemory` so that new writes fail.
async fn exhaust_memory(fixture: &Fixture) {
    eventually("every server has the key", async || {
        fixture.lock_keys().len() == fixture.servers().len()
    })
    .await;
    for server in fixture.servers() {
        server.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
        server.command(&["CONFIG", "SET", "maxmemory", "1"]);
        let refused = server.try_query::<()>(&["SET", "more", ""]).unwrap_err();
        assert_eq!(refused.code(), Some("OOM"), "{refused}");
    }
}

fn lift_memory_limit(fixture: &Fixture) {
    fixture
        .servers()
        .iter()
        .for_each(|server| drop(server.command(&["CONFIG", "SET", "maxmemory", "0"])));
}
