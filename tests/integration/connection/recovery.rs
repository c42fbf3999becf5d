//! What a manager does after an outage, and while only some nodes are reachable.

use std::time::Duration;

use futures_util::future::join_all;
use redlatch::{LockGuard, LockManager};

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, advance_clock, eventually, millis, secs, with_timeout,
};

const TURN: &str = "{k}:{next}:fence";

#[tokio::test]
async fn all_first_calls_wait_for_reconnect() {
    let fixture = Fixture::with_servers(1);
    let (manager, server) = (fixture.manager(), &fixture.servers()[0]);
    server.kill();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_unavailable());
    server.restart();
    advance_clock(secs(2)).await;
    let locks = join_all((0..6).map(|job| manager.lock(format!("job-{job}")).try_acquire()));
    let (locks, set) = tokio::join!(locks, manager.lock_all(["a", "b"]).try_acquire());
    assert!(locks.iter().all(Result::is_ok) && set.is_ok(), "{locks:?} {set:?}");
}

#[tokio::test]
async fn waiter_gives_up_turn_while_it_reaches_only_minority() {
    let fixture = Fixture::with_servers(3);
    let (proxies, builder) = fixture.proxied();
    let _holder = fixture.manager().lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    let manager = builder.outage_patience(LONG_TTL).build().unwrap();
    let _waiter = tokio::spawn(manager.lock("k").acquire());
    let has_turn = || fixture.servers()[0].get(TURN).is_some();
    eventually("the waiter has the turn", async || has_turn()).await;
    for proxy in &proxies[1..] {
        proxy.reject_scripts("LOADING Redis is loading the dataset in memory");
    }
    eventually("the turn is gone", async || !has_turn()).await;
    proxies.iter().for_each(Proxy::heal);
    eventually("the waiter has the turn again", async || has_turn()).await;
}

/// Acquires `k` on two of three servers, and kills one of the two. The third refuses it, and is not healed.
async fn lose_one_of_two_votes(fixture: &Fixture, min_hold: Duration) -> (LockManager, LockGuard) {
    assert!(fixture.servers()[2].foreign_lock("k", "another", LONG_TTL));
    let manager = fixture.builder().release_timeout(secs(1)).build().unwrap();
    let guard = manager.lock("k").min_hold(min_hold).await.unwrap();
    // A node gets no release if its refusal is known, and the reply to a ping follows that refusal.
    for _ in 0..2 {
        manager.ping().await;
    }
    fixture.servers()[0].kill();
    (manager, guard)
}

#[tokio::test]
async fn release_on_bare_majority_with_failed_node_leaves_nothing_for_close() {
    let fixture = Fixture::with_servers(3);
    let (manager, guard) = lose_one_of_two_votes(&fixture, secs(0)).await;
    guard.release().await.unwrap();
    assert_eq!(with_timeout(manager.close()).await, 0);
}

/// The paused clock rules out a heal in flight, with which the refusing node would confirm the release too.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn release_on_bare_majority_with_failed_node_leaves_nothing_for_close_in_memory() {
    let (nodes, faults): (Vec<_>, Vec<_>) =
        (0..3).map(|_| redlatch::Node::in_memory_with_faults()).unzip();
    let _rival = LockManager::single(nodes[0].clone()).build().unwrap().lock("k").await.unwrap();
    let manager = LockManager::quorum(nodes).build().unwrap();
    let guard = manager.lock("k").await.unwrap();
    faults[1].down();
    guard.release().await.unwrap();
    assert_eq!(manager.close().await, 0);
}

#[tokio::test]
async fn release_fails_if_only_minority_keeps_key_for_min_hold() {
    let fixture = Fixture::with_servers(3);
    let (_manager, guard) = lose_one_of_two_votes(&fixture, 2 * MAX_WAIT).await;
    assert!(guard.release().await.unwrap_err().is_unavailable());
}

#[tokio::test]
async fn release_ignores_min_hold_that_has_passed() {
    let fixture = Fixture::with_servers(3);
    let (_manager, guard) = lose_one_of_two_votes(&fixture, millis(1)).await;
    advance_clock(millis(2)).await;
    guard.release().await.unwrap();
}
