//! `into_ticket` and `adopt`: handing a lock over to another process.

use std::assert_matches;

use redlatch::{Error, FencingToken, LockTicket, OwnerToken};

use crate::support::{
    Fixture, eventually, everywhere, manager_with_slow_node, millis, on_servers, secs, with_timeout,
};

everywhere!(
    ticket_contains_key_ttl_and_tokens,
    into_ticket_keeps_lock_held,
    adopted_guard_matches_ticket,
    adopted_lock_can_be_extended_and_released,
    adopted_lock_is_released_on_drop,
    rebuilt_ticket_can_be_adopted,
    adopt_of_deleted_lock_returns_not_held,
    adopt_of_stolen_lock_returns_not_held,
    adopt_with_wrong_owner_returns_not_held,
    adopt_with_lower_fencing_token_returns_not_held,
    adopt_with_higher_fencing_token_returns_not_held,
    failed_adopt_does_not_affect_lock,
    adopt_with_invalid_ttl_or_key_is_config_error,
    old_ticket_cannot_adopt_new_lock_of_same_owner,
    fenced_manager_adopts_unfenced_lock,
    unfenced_manager_adopts_fenced_lock,
    rebuilt_unfenced_ticket_can_be_adopted,
    unfenced_adopt_of_released_or_retaken_lock_returns_not_held,
    fenced_ticket_cannot_adopt_unfenced_lock,
);

on_servers!(
    ticket_without_fencing_token_cannot_adopt_chosen_owner_lock,
    adopt_resets_key_ttl,
    adopt_of_expired_lock_returns_not_held,
    into_ticket_stops_renewal,
);

async fn ticket_contains_key_ttl_and_tokens(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(50)).await.unwrap();
    let (owner, fencing) = (guard.owner_token().clone(), guard.fencing_token());
    let ticket = guard.into_ticket();
    assert_eq!((ticket.key(), ticket.ttl()), ("k", secs(50)));
    assert_eq!((ticket.owner_token(), ticket.fencing_token()), (&owner, fencing));
}

async fn into_ticket_keeps_lock_held(fixture: Fixture) {
    let manager = fixture.manager();
    let ticket = manager.lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    manager.close().await;
    let holder = fixture.holder("k").await;
    assert_eq!(holder.as_deref(), Some(ticket.owner_token().as_str()));
}

async fn adopted_guard_matches_ticket(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    let guard = fixture.manager().adopt(ticket.clone()).await.unwrap();
    assert_eq!(guard.key(), "k");
    assert_eq!(guard.owner_token(), ticket.owner_token());
    assert_eq!(guard.fencing_token(), ticket.fencing_token());
    assert_eq!(guard.ttl(), ticket.ttl());
    assert!(guard.is_valid());
}

async fn adopted_lock_can_be_extended_and_released(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    let guard = fixture.manager().adopt(ticket).await.unwrap();
    guard.extend(secs(700)).await.unwrap();
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn adopted_lock_is_released_on_drop(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    drop(fixture.manager().adopt(ticket).await.unwrap());
    fixture.wait_until_empty("k").await;
}

async fn rebuilt_ticket_can_be_adopted(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").await.unwrap().into_ticket();
    let owner = OwnerToken::new(ticket.owner_token().as_str()).unwrap();
    let fencing = FencingToken::new(ticket.fencing_token().get());
    let rebuilt = LockTicket::new(ticket.key(), owner, fencing, ticket.ttl());
    let _guard = fixture.manager().adopt(rebuilt).await.unwrap();
}

async fn adopt_of_deleted_lock_returns_not_held(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").await.unwrap().into_ticket();
    fixture.delete("k", ticket.owner_token()).await;
    let error = fixture.manager().adopt(ticket).await.unwrap_err();
    assert_matches!(&error, Error::NotHeld { key, .. } if key == "k");
    assert_eq!(fixture.holder("k").await, None);
}

async fn adopt_of_stolen_lock_returns_not_held(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").await.unwrap().into_ticket();
    fixture.steal("k", ticket.owner_token()).await;
    let error = fixture.manager().adopt(ticket).await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
    assert_eq!(fixture.holder("k").await.as_deref(), Some("another-owner"));
}

async fn adopt_with_wrong_owner_returns_not_held(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    let other_owner = OwnerToken::random();
    let ticket = LockTicket::new("k", other_owner, guard.fencing_token(), guard.ttl());
    let error = fixture.manager().adopt(ticket).await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
    guard.extend(secs(30)).await.expect("the real owner still holds the lock");
}

async fn adopt_with_lower_fencing_token_returns_not_held(fixture: Fixture) {
    assert_wrong_token_is_refused(&fixture, -1).await;
}

async fn adopt_with_higher_fencing_token_returns_not_held(fixture: Fixture) {
    assert_wrong_token_is_refused(&fixture, 1).await;
}

async fn assert_wrong_token_is_refused(fixture: &Fixture, offset: i64) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let ticket = with_token_offset(&guard.into_ticket(), offset);
    let error = fixture.manager().adopt(ticket).await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
}

/// A copy of `ticket` with `offset` added to its fencing token.
fn with_token_offset(ticket: &LockTicket, offset: i64) -> LockTicket {
    let wrong = ticket.fencing_token().get().checked_add_signed(offset).unwrap();
    let owner = ticket.owner_token().clone();
    LockTicket::new(ticket.key(), owner, FencingToken::new(wrong), ticket.ttl())
}

async fn failed_adopt_does_not_affect_lock(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    let manager = fixture.manager();
    for wrong in [with_token_offset(&ticket, -1), with_token_offset(&ticket, 1)] {
        manager.adopt(wrong).await.unwrap_err();
    }
    manager.close().await;
    let guard = fixture.manager().adopt(ticket).await.expect("the correct ticket is still valid");
    guard.release().await.unwrap();
}

async fn adopt_with_invalid_ttl_or_key_is_config_error(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").await.unwrap().into_ticket();
    for ttl in [secs(0), secs(86_401)] {
        let owner = ticket.owner_token().clone();
        let wrong = LockTicket::new("k", owner, ticket.fencing_token(), ttl);
        assert!(fixture.manager().adopt(wrong).await.unwrap_err().is_config());
    }
    let owner = ticket.owner_token().clone();
    let keyless = LockTicket::new("", owner, ticket.fencing_token(), ticket.ttl());
    assert!(fixture.manager().adopt(keyless).await.unwrap_err().is_config());
}

async fn fenced_manager_adopts_unfenced_lock(fixture: Fixture) {
    let ticket = unfenced_ticket(&fixture).await;
    assert!(ticket.fencing_token().is_none());
    let guard = fixture.manager().adopt(ticket.clone()).await.unwrap();
    assert_eq!(guard.owner_token(), ticket.owner_token());
    assert!(guard.is_valid() && guard.fencing_token().is_none());
    guard.extend(secs(900)).await.unwrap();
    assert!(guard.remaining() > secs(600));
    guard.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn unfenced_manager_adopts_fenced_lock(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    let manager = fixture.builder().unfenced().build().unwrap();
    let guard = manager.adopt(ticket.clone()).await.unwrap();
    assert_eq!(guard.fencing_token(), ticket.fencing_token());
    guard.extend(secs(900)).await.unwrap();
    let status = manager.inspect("k").await.unwrap();
    assert_eq!(status.owner_token(), Some(ticket.owner_token()));
    guard.release().await.unwrap();
    let next = fixture.manager().lock("k").try_acquire().await.unwrap();
    assert!(next.fencing_token() > ticket.fencing_token());
}

async fn rebuilt_unfenced_ticket_can_be_adopted(fixture: Fixture) {
    let ticket = unfenced_ticket(&fixture).await;
    let owner = OwnerToken::new(ticket.owner_token().as_str()).unwrap();
    let fencing = FencingToken::new(ticket.fencing_token().get());
    let rebuilt = LockTicket::new(ticket.key(), owner, fencing, ticket.ttl());
    fixture.manager().adopt(rebuilt).await.unwrap().release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn unfenced_adopt_of_released_or_retaken_lock_returns_not_held(fixture: Fixture) {
    let ticket = unfenced_ticket(&fixture).await;
    let manager = fixture.manager();
    manager.adopt(ticket.clone()).await.unwrap().release().await.unwrap();
    assert!(manager.adopt(ticket.clone()).await.unwrap_err().is_not_held());
    let next = manager.lock("k").unfenced().ttl(secs(600)).try_acquire().await.unwrap();
    assert!(manager.adopt(ticket).await.unwrap_err().is_not_held());
    next.release().await.expect("the next owner still holds the lock");
}

async fn fenced_ticket_cannot_adopt_unfenced_lock(fixture: Fixture) {
    let ticket = unfenced_ticket(&fixture).await;
    let wrong = with_token_offset(&ticket, 7);
    assert!(fixture.manager().adopt(wrong).await.unwrap_err().is_not_held());
    let guard = fixture.manager().adopt(ticket).await.expect("the correct ticket is still valid");
    guard.release().await.unwrap();
}

/// Acquires an unfenced lock and returns its ticket.
async fn unfenced_ticket(fixture: &Fixture) -> LockTicket {
    let request = fixture.manager().lock("k").unfenced().ttl(secs(600));
    request.await.unwrap().into_ticket()
}

async fn old_ticket_cannot_adopt_new_lock_of_same_owner(fixture: Fixture) {
    let owner = OwnerToken::new("worker-7").unwrap();
    let request = || fixture.manager().lock("k").owner(owner.clone());
    let ticket = request().acquire().await.unwrap().into_ticket();
    fixture.delete("k", &owner).await;
    let _new_guard = request().try_acquire().await.unwrap();
    let error = fixture.manager().adopt(ticket).await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
    assert_eq!(fixture.holder("k").await.as_deref(), Some("worker-7"));
}

async fn adopt_resets_key_ttl(fixture: Fixture) {
    let original = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || {
        fixture.lock_keys().len() == fixture.servers().len()
    })
    .await;
    let ticket = original.into_ticket();
    for server in fixture.servers() {
        server.command(&["PEXPIRE", "k", "30000"]);
    }
    let _guard = fixture.manager().adopt(ticket).await.unwrap();
    eventually("every server has reset the key to the ticket's TTL", async || {
        fixture.servers().iter().all(|server| server.pttl("k") > Some(secs(300)))
    })
    .await;
}

async fn adopt_of_expired_lock_returns_not_held(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").ttl(millis(300)).await.unwrap().into_ticket();
    eventually("the key expires", async || fixture.lock_keys().is_empty()).await;
    let error = with_timeout(fixture.manager().adopt(ticket)).await.unwrap_err();
    assert_matches!(error, Error::NotHeld { .. });
    assert!(fixture.lock_keys().is_empty());
}

async fn into_ticket_stops_renewal(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(1));
    let _ticket = request.auto_renew_every(millis(20)).await.unwrap().into_ticket();
    eventually("the key expires", async || fixture.lock_keys().is_empty()).await;
}

#[cfg(feature = "serde")]
#[tokio::test]
async fn ticket_survives_serde_round_trip() {
    let fixture = Fixture::in_memory(1);
    let ticket = fixture.manager().lock("k").ttl(secs(50)).await.unwrap().into_ticket();
    let text = serde_json::to_string(&ticket).unwrap();
    let read: LockTicket = serde_json::from_str(&text).unwrap();
    assert_eq!(read.ttl(), ticket.ttl());
    let guard = fixture.manager().adopt(read).await.unwrap();
    assert_eq!(guard.fencing_token(), ticket.fencing_token());
}

#[cfg(feature = "serde")]
#[tokio::test]
async fn unfenced_ticket_survives_serde_round_trip() {
    let fixture = Fixture::in_memory(1);
    let ticket = unfenced_ticket(&fixture).await;
    let text = serde_json::to_string(&ticket).unwrap();
    let read: LockTicket = serde_json::from_str(&text).unwrap();
    assert_eq!(read.fencing_token(), FencingToken::NONE);
    let guard = fixture.manager().adopt(read).await.unwrap();
    assert!(guard.fencing_token().is_none());
    guard.release().await.unwrap();
}

#[cfg(feature = "serde")]
#[test]
fn invalid_owner_token_fails_to_deserialize() {
    assert!(serde_json::from_str::<OwnerToken>("\"\"").is_err());
    let long = serde_json::to_string(&"x".repeat(257)).unwrap();
    assert!(serde_json::from_str::<OwnerToken>(&long).is_err());
}

/// Without a fencing token, a ticket does not identify which of a chosen owner's locks it belongs to.
async fn ticket_without_fencing_token_cannot_adopt_chosen_owner_lock(fixture: Fixture) {
    let (manager, owner) = (fixture.manager(), OwnerToken::new("worker-7").unwrap());
    let guard = manager.lock("k").owner(owner.clone()).ttl(secs(600)).await.unwrap();
    fixture.wait_until_set("k").await;
    let ticket = LockTicket::new("k", owner, FencingToken::NONE, secs(600));
    assert!(with_timeout(manager.adopt(ticket)).await.unwrap_err().is_not_held());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn adopted_lock_is_released_on_node_with_higher_counter() {
    let fixture = Fixture::with_servers(3);
    fixture.servers()[2].command(&["SET", "{k}:fence", "4000000000000000"]);
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || fixture.lock_keys().len() == 3).await;
    let adopted = fixture.manager().adopt(guard.into_ticket()).await.unwrap();
    adopted.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn adopted_lock_is_released_on_node_with_lower_counter() {
    let fixture = Fixture::with_servers(3);
    for server in &fixture.servers()[..2] {
        server.command(&["SET", "{k}:fence", "4000000000000000"]);
    }
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || fixture.lock_keys().len() == 3).await;
    let (manager, _slow) = manager_with_slow_node(&fixture, millis(200)).await;
    let adopted = manager.adopt(guard.into_ticket()).await.unwrap();
    adopted.release().await.unwrap();
    fixture.wait_until_empty("k").await;
}
