//! Servers that are full and evict nothing: who holds a lock keeps it, and gives it back.

use redlatch::{Error, OwnerToken};

use crate::support::{Events, Fixture, Server, eventually, millis, on_servers, secs, with_timeout};

on_servers!(
    a_held_lock_is_extended,
    a_lock_is_extended_to_less_than_is_left,
    a_lock_is_renewed,
    a_lock_is_renewed_where_its_counter_is_behind,
    a_lock_is_shared_and_handed_over,
    a_lock_is_released,
    a_dropped_lock_is_released,
    a_lock_is_kept_for_its_min_hold,
    a_held_lock_is_known_to_be_held,
    a_held_lock_is_waited_for,
    an_unfenced_lock_is_extended_known_and_released,
);

async fn a_held_lock_is_extended(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(60)).await.unwrap();
    fill(&fixture).await;
    with_timeout(guard.try_extend(secs(600))).await.unwrap();
    assert!(guard.remaining() > secs(300));
}

async fn a_lock_is_extended_to_less_than_is_left(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    fill(&fixture).await;
    with_timeout(guard.try_extend(secs(60))).await.unwrap();
    let kept = fixture.servers().iter().filter(|server| server.pttl("k") > Some(secs(300)));
    assert_eq!(kept.count(), fixture.servers().len(), "nothing is shortened");
}

async fn a_lock_is_renewed(fixture: Fixture) {
    let events = Events::default();
    let request = fixture.manager().lock("k").ttl(secs(600)).on_renewal(events.callback());
    let guard = request.auto_renew_every(millis(20)).await.unwrap();
    fill(&fixture).await;
    events.wait_for_renewals(3).await;
    with_timeout(guard.release()).await.unwrap();
    empty(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn a_lock_is_renewed_where_its_counter_is_behind(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    fill(&fixture).await;
    fixture.servers().iter().for_each(|server| server.del("{k}:fence"));
    with_timeout(guard.try_extend(secs(60))).await.unwrap();
    // Reading what no majority has confirmed would be too early on the last of them.
    eventually("the counters are put back", async || {
        let token = guard.fencing_token().get();
        fixture.servers().iter().all(|server| server.counter("{k}:fence") == Some(token))
    })
    .await;
}

async fn a_lock_is_shared_and_handed_over(fixture: Fixture) {
    let (manager, us) = (fixture.manager(), OwnerToken::new("us").unwrap());
    let request = || manager.lock("k").owner(us.clone());
    let guard = request().ttl(secs(600)).acquire_or_extend().await.unwrap();
    fill(&fixture).await;
    let joined = with_timeout(request().ttl(secs(60)).acquire_or_extend()).await.unwrap();
    assert_eq!(joined.fencing_token(), guard.fencing_token());
    guard.forget();
    let adopted = with_timeout(fixture.manager().adopt(joined.into_ticket())).await.unwrap();
    with_timeout(adopted.release()).await.unwrap();
    empty(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn a_lock_is_released(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    fill(&fixture).await;
    with_timeout(guard.release()).await.unwrap();
    empty(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn a_dropped_lock_is_released(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fill(&fixture).await;
    drop(guard);
    assert_eq!(with_timeout(manager.close()).await, 0);
    empty(&fixture);
    fixture.wait_until_empty("k").await;
}

async fn a_lock_is_kept_for_its_min_hold(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(600)).min_hold(secs(60));
    let guard = request.await.unwrap();
    fill(&fixture).await;
    with_timeout(guard.release()).await.unwrap();
    let status = fixture.manager().inspect("k").await.unwrap();
    assert!(status.is_kept(), "{status:?}");
    let ended = fixture.servers().iter().filter(|server| server.pttl("k") <= Some(secs(60)));
    assert!(ended.count() > fixture.servers().len() / 2);
}

async fn a_held_lock_is_known_to_be_held(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    fill(&fixture).await;
    let error = with_timeout(fixture.manager().lock("k").try_acquire()).await.unwrap_err();
    assert!(matches!(error, Error::AlreadyHeld { .. }), "{error:?}");
    let error = with_timeout(fixture.manager().lock("other").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    with_timeout(guard.release()).await.unwrap();
}

async fn a_held_lock_is_waited_for(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    fill(&fixture).await;
    let waiter = tokio::spawn(fixture.manager().lock("k").ttl(secs(600)).acquire());
    eventually("it waits", async || fixture.servers().iter().all(has_received_subscribe)).await;
    assert!(!waiter.is_finished());
    empty(&fixture);
    with_timeout(guard.release()).await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

async fn an_unfenced_lock_is_extended_known_and_released(fixture: Fixture) {
    let manager = fixture.builder().unfenced().build().unwrap();
    let guard = manager.lock("k").ttl(secs(60)).await.unwrap();
    fill(&fixture).await;
    with_timeout(guard.try_extend(secs(600))).await.unwrap();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(
        matches!(error, Error::AlreadyHeld { retry_after: Some(left), .. } if left > secs(300)),
        "{error:?}"
    );
    let error = with_timeout(manager.lock("other").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    with_timeout(guard.release()).await.unwrap();
    empty(&fixture);
    fixture.wait_until_empty("k").await;
}

/// Redis 8.8 refuses `SUBSCRIBE` when it is full, and the waiter then polls. The statistics list refused commands too.
fn has_received_subscribe(server: &Server) -> bool {
    server.query::<String>(&["INFO", "commandstats"]).contains("cmdstat_subscribe:")
}

/// Leaves no room for anything new, once every server has the lock.
async fn fill(fixture: &Fixture) {
    eventually("all have it", async || fixture.lock_keys().len() == fixture.servers().len()).await;
    for server in fixture.servers() {
        server.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]);
        server.command(&["CONFIG", "SET", "maxmemory", "1"]);
        let refused = server.try_query::<()>(&["SET", "more", ""]).unwrap_err();
        assert_eq!(refused.code(), Some("OOM"), "{refused}");
    }
}

fn empty(fixture: &Fixture) {
    fixture
        .servers()
        .iter()
        .for_each(|server| drop(server.command(&["CONFIG", "SET", "maxmemory", "0"])));
}
