//! Chosen owner tokens: a late, lost or undone command must not affect a lock that the same owner acquired afterwards.

use redlatch::{LockManager, OwnerToken, Retry};

use crate::support::{
    Fixture, Proxy, Server, eventually, everywhere, manager_with_slow_node, millis, on_servers,
    poll_times, secs, with_timeout,
};

everywhere!(release_of_expired_guard_keeps_new_lock_of_same_owner);

on_servers!(
    late_undo_keeps_lock_from_next_attempt,
    late_release_keeps_next_lock_of_same_owner,
    second_acquire_by_same_owner_fails_with_counters_ahead_of_clock,
    acquire_or_extend_extends_with_counters_ahead_of_clock,
    cancelled_acquire_or_extend_keeps_existing_lock,
);

fn owner() -> OwnerToken {
    OwnerToken::new("worker-7").unwrap()
}

async fn release_of_expired_guard_keeps_new_lock_of_same_owner(fixture: Fixture) {
    let manager = fixture.manager();
    let old = manager.lock("k").owner(owner()).ttl(millis(200)).await.unwrap();
    let new =
        with_timeout(manager.lock("k").owner(owner()).ttl(secs(600)).acquire()).await.unwrap();
    assert!(!old.is_valid() && new.fencing_token() > old.fencing_token());
    old.release().await.unwrap_err();
    new.extend(secs(600)).await.expect("the lock is still held on a majority");
}

async fn late_undo_keeps_lock_from_next_attempt(fixture: Fixture) {
    let builder = fixture.builder().node_timeout(millis(100)).outage_patience(secs(600));
    let manager = builder.retry(Retry::jittered(millis(5), millis(0))).build().unwrap();
    manager.lock("warm").await.unwrap().release().await.unwrap();
    for round in 0..5 {
        let key = format!("k{round}");
        fixture.servers().iter().for_each(Server::pause);
        let acquire = tokio::spawn(manager.lock(&key).owner(owner()).ttl(secs(600)).acquire());
        tokio::time::sleep(millis(205)).await;
        fixture.servers().iter().for_each(Server::resume);
        let guard = with_timeout(acquire).await.unwrap().unwrap();
        tokio::time::sleep(millis(150)).await;
        guard.extend(secs(600)).await.expect("the lock is still held on a majority");
    }
}

async fn late_release_keeps_next_lock_of_same_owner(fixture: Fixture) {
    let builder = fixture.builder().node_timeout(millis(100)).outage_patience(secs(600));
    let manager = builder.retry(Retry::jittered(millis(1), millis(0))).build().unwrap();
    for round in 0..5 {
        let key = format!("k{round}");
        let guard = manager.lock(&key).owner(owner()).ttl(secs(600)).await.unwrap();
        fixture.servers().iter().for_each(Server::pause);
        drop(guard);
        tokio::time::sleep(millis(105)).await;
        fixture.servers().iter().for_each(Server::resume);
        let next = with_timeout(manager.lock(&key).owner(owner()).ttl(secs(600)).acquire());
        let next = next.await.unwrap();
        tokio::time::sleep(millis(120)).await;
        next.extend(secs(600)).await.expect("the lock is still held on a majority");
    }
}

/// Sets the fencing counters far ahead of the clock.
fn set_counters_ahead(fixture: &Fixture) {
    for server in fixture.servers() {
        server.command(&["SET", "{k}:fence", "4000000000000000", "PX", "86400000"]);
    }
}

async fn second_acquire_by_same_owner_fails_with_counters_ahead_of_clock(fixture: Fixture) {
    set_counters_ahead(&fixture);
    let manager = fixture.manager();
    let _guard = manager.lock("k").owner(owner()).try_acquire().await.unwrap();
    let second = manager.lock("k").owner(owner()).try_acquire().await;
    assert!(second.unwrap_err().is_contended());
}

async fn acquire_or_extend_extends_with_counters_ahead_of_clock(fixture: Fixture) {
    set_counters_ahead(&fixture);
    let request = || fixture.manager().lock("k").owner(owner());
    let first = request().ttl(secs(20)).await.unwrap();
    let second = request().ttl(secs(200)).acquire_or_extend().await.unwrap();
    assert!(second.remaining() > secs(100));
    assert_eq!(first.fencing_token(), second.fencing_token());
}

async fn cancelled_acquire_or_extend_keeps_existing_lock(fixture: Fixture) {
    set_counters_ahead(&fixture);
    let manager = fixture.manager();
    let guard = manager.lock("k").owner(owner()).ttl(secs(600)).await.unwrap();
    fixture.wait_until_set("k").await;
    // Cancel the call after one more poll each time, until it completes.
    for polls in 0.. {
        assert!(polls < 1000, "the call never completes");
        let request = manager.lock("k").owner(owner()).acquire_or_extend();
        let outcome = poll_times(polls, request).await;
        // A release that the cancellation started would reach the nodes before these commands do.
        manager.lock("other").await.unwrap().release().await.unwrap();
        let extended = guard.try_extend(secs(600)).await;
        assert!(extended.is_ok(), "after {polls} polls: {extended:?}");
        if let Some(joined) = outcome {
            assert_eq!(joined.unwrap().fencing_token(), guard.fencing_token());
            break;
        }
    }
}

#[tokio::test]
async fn acquire_or_extend_cancelled_after_its_extend_keeps_existing_lock() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.manager();
    let guard = manager.lock("k").owner(owner()).ttl(secs(600)).await.unwrap();
    let mut join = Box::pin(manager.lock("k").owner(owner()).ttl(secs(6000)).acquire_or_extend());
    // After each poll, the other lock waits until the server has run everything that the poll sent.
    with_timeout(async {
        while !fixture.pttl_exceeds("k", secs(600)) {
            assert!(futures_util::FutureExt::now_or_never(join.as_mut()).is_none());
            manager.lock("other").await.unwrap().release().await.unwrap();
        }
    })
    .await;
    drop(join);
    guard.try_extend(secs(600)).await.unwrap();
}

#[tokio::test]
async fn refused_attempt_keeps_lock_of_same_owner_on_slow_node() {
    let fixture = Fixture::with_servers(3);
    let held = fixture.manager().lock("k").owner(owner()).ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || fixture.lock_keys().len() == 3).await;
    let (manager, _slow) = manager_with_slow_node(&fixture, millis(100)).await;
    let request = manager.lock("k").owner(owner()).ttl(secs(600));
    assert!(with_timeout(request.try_acquire()).await.unwrap_err().is_contended());
    assert_eq!(with_timeout(manager.close()).await, 0);
    assert_eq!(fixture.lock_keys().len(), 3);
    held.release().await.unwrap();
}

/// While the undo is being retried, the same owner may acquire the lock through another manager or process.
#[tokio::test]
async fn retried_undo_keeps_lock_acquired_through_other_manager() {
    let fixture = Fixture::with_servers(1);
    let proxy = Proxy::start(&fixture.servers()[0]);
    let builder = LockManager::single(proxy.url()).node_timeout(millis(200));
    let first = builder.build().unwrap();
    first.lock("warm").await.unwrap().release().await.unwrap();
    proxy.drop_replies();
    let request = || first.lock("k").owner(owner()).ttl(secs(600));
    // The server grants the lock and then runs the undo, but both replies are dropped.
    with_timeout(request().try_acquire()).await.unwrap_err();
    eventually("the undo deletes the key", async || fixture.lock_keys().is_empty()).await;
    let other = fixture.manager();
    let guard = other.lock("k").owner(owner()).ttl(secs(600)).await.unwrap();
    proxy.heal();
    proxy.disconnect_all();
    assert_eq!(with_timeout(first.close()).await, 0);
    guard.extend(secs(600)).await.expect("the lock is still held");
}

#[tokio::test]
async fn acquire_or_extend_does_not_join_lock_with_pending_release() {
    let fixture = Fixture::with_servers(1);
    let proxy = Proxy::start(&fixture.servers()[0]);
    let builder = LockManager::single(proxy.url()).node_timeout(millis(200));
    // With a long release timeout, the retry delay grows enough that the release is still pending during the next
    // acquire.
    let builder = builder.release_timeout(secs(3)).outage_patience(secs(600));
    let manager = builder.build().unwrap();
    let request = || manager.lock("k").owner(owner()).ttl(secs(600));
    let first = request().acquire_or_extend().await.unwrap();
    let token = first.fencing_token();
    proxy.drop_requests();
    assert!(first.release().await.unwrap_err().is_unavailable());
    proxy.heal();
    proxy.disconnect_all();
    let second = with_timeout(request().acquire_or_extend()).await.unwrap();
    assert!(second.fencing_token() > token, "the pending release would end a joined lock");
    second.extend(secs(600)).await.expect("the lock is still held");
}
