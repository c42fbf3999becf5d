//! Renewing a lock without its guard through `inspect`, `LockTicket::new`, `adopt` and `forget`.

use std::time::Duration;

use redlatch::{FencingToken, LockManager, LockRequest, LockTicket, OwnerToken};

use crate::support::{Fixture, LONG_TTL, eventually, on_servers, secs};

on_servers!(
    renewal_extends_lock_and_keeps_its_tokens,
    renewal_extends_unfenced_and_foreign_locks,
    renewal_does_not_recreate_lock_that_is_gone,
    renewal_leaves_lock_of_other_owner_unchanged,
    renewal_leaves_shared_lock_unchanged,
    renewal_does_not_affect_existing_guard,
);

/// Far below the TTL of the renewals.
const SHORT_TTL: Duration = Duration::from_secs(100);

/// Returns `false` if `owner` does not hold the lock. Unlike PEXPIRE, it never moves the deadline earlier.
async fn renew(
    manager: &LockManager,
    key: &str,
    owner: &OwnerToken,
    ttl: Duration,
) -> redlatch::Result<bool> {
    let token = manager.inspect(key).await?.fencing_token().unwrap_or(FencingToken::NONE);
    let ticket = LockTicket::new(key, owner.clone(), token, ttl);
    match manager.adopt(ticket).await {
        Ok(guard) => guard.forget(), // dropping the guard would release the lock
        Err(error) if error.is_not_held() => return Ok(false),
        Err(error) => return Err(error),
    }
    Ok(true)
}

async fn renewal_extends_lock_and_keeps_its_tokens(fixture: Fixture) {
    let manager = fixture.manager();
    let requests = [manager.lock("random"), manager.lock("chosen").owner(instance(7))];
    for request in requests {
        let lock = ticket_on_all_servers(&fixture, request.ttl(SHORT_TTL)).await;
        let (key, owner) = (lock.key(), lock.owner_token());
        assert!(renew(&manager, key, owner, LONG_TTL).await.unwrap());
        assert_renews(&fixture, key, owner).await;
        assert_eq!(manager.inspect(key).await.unwrap().fencing_token(), Some(lock.fencing_token()));
    }
}

async fn renewal_extends_unfenced_and_foreign_locks(fixture: Fixture) {
    let manager = fixture.manager();
    // An earlier fenced holder leaves a counter, which `inspect` reports for these locks.
    for key in ["unfenced:used", "foreign:used"] {
        manager.lock(key).await.unwrap().release().await.unwrap();
        fixture.wait_until_deleted(key).await;
    }
    for key in ["unfenced:new", "unfenced:used"] {
        let request = manager.lock(key).unfenced().ttl(SHORT_TTL);
        let lock = ticket_on_all_servers(&fixture, request).await;
        assert_renews(&fixture, key, lock.owner_token()).await;
    }
    for key in ["foreign:new", "foreign:used"] {
        for server in fixture.servers() {
            server.command(&["SET", key, instance(7).as_str(), "PX", "100000"]);
        }
        assert_renews(&fixture, key, &instance(7)).await;
    }
}

async fn renewal_does_not_recreate_lock_that_is_gone(fixture: Fixture) {
    let manager = fixture.manager();
    assert!(!renew(&manager, "k", &instance(7), LONG_TTL).await.unwrap());
    for request in [manager.lock("random"), manager.lock("chosen").owner(instance(7))] {
        let lock = ticket_on_all_servers(&fixture, request).await;
        let (key, owner) = (lock.key(), lock.owner_token());
        fixture.delete(key, owner).await;
        assert!(!renew(&manager, key, owner, LONG_TTL).await.unwrap());
    }
    manager.close().await;
    assert_eq!(fixture.lock_keys(), [""; 0]);
}

async fn renewal_leaves_lock_of_other_owner_unchanged(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").owner(instance(8)).ttl(SHORT_TTL).await.unwrap();
    fixture.wait_until_set("k").await;
    for owner in [instance(7), OwnerToken::random()] {
        assert!(!renew(&manager, "k", &owner, LONG_TTL).await.unwrap());
    }
    assert!(guard.is_valid());
    guard.forget();
    manager.close().await;
    assert_eq!(fixture.holder("k").await.as_deref(), Some(instance(8).as_str()));
    assert_not_extended(&fixture, "k");
}

async fn renewal_leaves_shared_lock_unchanged(fixture: Fixture) {
    let manager = fixture.manager();
    let reader = manager.lock("k").shared().ttl(SHORT_TTL).await.unwrap();
    fixture.wait_until_set("k").await;
    assert!(!renew(&manager, "k", reader.owner_token(), LONG_TTL).await.unwrap());
    assert_not_extended(&fixture, "k");
}

async fn renewal_does_not_affect_existing_guard(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(SHORT_TTL).await.unwrap();
    fixture.wait_until_set("k").await;
    assert!(renew(&manager, "k", guard.owner_token(), LONG_TTL).await.unwrap());
    assert!(guard.is_valid());
    drop(guard);
    fixture.wait_until_deleted("k").await;
}

#[tokio::test]
async fn renewal_with_node_down_needs_lock_on_both_other_nodes() {
    let fixture = Fixture::with_servers(3);
    let (manager, owner) = (fixture.manager(), instance(7));
    let guard = manager.lock("k").owner(owner.clone()).await.unwrap();
    fixture.wait_until_set("k").await;
    guard.forget();
    fixture.servers()[2].kill();
    assert!(renew(&manager, "k", &owner, LONG_TTL).await.unwrap());
    fixture.servers()[1].del("k");
    assert!(renew(&manager, "k", &owner, LONG_TTL).await.unwrap_err().is_unavailable());
}

async fn ticket_on_all_servers(fixture: &Fixture, request: LockRequest) -> LockTicket {
    let guard = request.await.unwrap();
    fixture.wait_until_set(guard.key()).await;
    guard.into_ticket()
}

/// Renews with a new manager, and closes it so that any release would have been sent.
async fn assert_renews(fixture: &Fixture, key: &str, owner: &OwnerToken) {
    let manager = fixture.manager();
    for server in fixture.servers() {
        server.command(&["PEXPIRE", key, "100000"]);
    }
    assert!(renew(&manager, key, owner, LONG_TTL).await.unwrap(), "{key}");
    manager.close().await;
    let servers = fixture.servers();
    eventually("a majority has extended the key", async || {
        let extended = servers.iter().filter(|server| server.pttl(key) > Some(secs(300)));
        extended.count() > servers.len() / 2
    })
    .await;
    assert_eq!(fixture.holder(key).await.as_deref(), Some(owner.as_str()));
}

fn assert_not_extended(fixture: &Fixture, key: &str) {
    for server in fixture.servers() {
        assert!(server.pttl(key).is_some_and(|remaining| remaining <= SHORT_TTL));
    }
}

fn instance(number: u32) -> OwnerToken {
    OwnerToken::new(format!("instance-{number}")).unwrap()
}
