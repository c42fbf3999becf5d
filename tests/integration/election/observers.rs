//! Election observers with incomplete information: missed polls, late notices and nodes that disagree.

use redlatch::{Election, Faults, LeaderWatch, LockManager, Node};
use tokio::time::{sleep, timeout};

use crate::support::{Fixture, everywhere, millis, on_servers, poll_times, secs, with_timeout};

everywhere!(
    short_lived_leader_after_vacant_poll_is_reported,
    cancelled_changed_does_not_lose_triggered_poll,
);

on_servers!(terms_before_first_poll_are_not_reported);

fn member(fixture: &Fixture) -> Election {
    fixture.manager().election("e").ttl(secs(600))
}

/// Lets `watch` poll, and asserts that it reports no leader.
async fn assert_no_leader(watch: &mut LeaderWatch) {
    assert!(timeout(millis(200), watch.changed()).await.is_err(), "there is no leader");
}

async fn short_lived_leader_after_vacant_poll_is_reported(fixture: Fixture) {
    let (election, mut watch) = (member(&fixture), member(&fixture).observe());
    assert_no_leader(&mut watch).await;
    fixture.wait_for_subscriber("e").await;
    assert_no_leader(&mut watch).await;
    let guard = with_timeout(election.campaign()).await.unwrap();
    let term = guard.fencing_token();
    guard.release().await.unwrap();
    let change = with_timeout(watch.changed()).await.unwrap();
    assert_eq!(change.map(|leader| leader.term()), Some(term));
    assert_eq!(with_timeout(watch.changed()).await.unwrap(), None);
}

async fn cancelled_changed_does_not_lose_triggered_poll(fixture: Fixture) {
    let (election, mut watch) = (member(&fixture), member(&fixture).observe());
    let first = with_timeout(election.campaign()).await.unwrap();
    with_timeout(watch.changed()).await.unwrap().expect("there is a leader");
    // After this, the next scheduled poll is a third of the TTL away.
    assert!(timeout(millis(500), watch.changed()).await.is_err(), "the first still leads");
    drop(first);
    let next = with_timeout(election.campaign()).await.unwrap();
    // Cancelling `changed` after it has consumed the release notice must not lose the poll that the notice triggered.
    for _ in 0..50 {
        drop(poll_times(1, watch.changed()).await);
        sleep(millis(2)).await;
    }
    with_timeout(async {
        while watch.current().map(|leader| leader.term()) != Some(next.fencing_token()) {
            watch.changed().await.unwrap();
        }
    })
    .await;
}

async fn terms_before_first_poll_are_not_reported(fixture: Fixture) {
    let election = member(&fixture);
    with_timeout(election.campaign()).await.unwrap().release().await.unwrap();
    let last = with_timeout(election.campaign()).await.unwrap();
    let term = last.fencing_token();
    last.release().await.unwrap();
    fixture.wait_until_empty("e").await;
    let mut watch = election.observe();
    assert_no_leader(&mut watch).await;
    fixture.wait_for_subscriber("e").await;
    for server in fixture.servers() {
        // Simulate a delayed notice of the last release.
        server.command(&["PUBLISH", "{e}:released", &term.to_string()]);
    }
    assert_no_leader(&mut watch).await;
}

/// Returns a manager over three in-memory nodes, and their fault handles.
fn faulty() -> (Vec<Faults>, LockManager) {
    let (nodes, faults): (Vec<_>, Vec<_>) = (0..3).map(|_| Node::in_memory_with_faults()).unzip();
    (faults, LockManager::quorum(nodes).build().unwrap())
}

/// One node has lost the key and one is down. The leader may still have a majority, and in this test it does.
#[tokio::test(start_paused = true)]
async fn vacancy_is_not_reported_while_leader_may_have_majority() {
    let (faults, manager) = faulty();
    let election = manager.election("e").ttl(secs(9));
    let guard = election.campaign().await.unwrap();
    let mut watch = election.observe();
    let leader = watch.changed().await.unwrap().unwrap();
    for _ in 0..3 {
        faults[0].lose("e");
        faults[2].down();
        assert!(timeout(millis(4_000), watch.changed()).await.is_err(), "{leader:?} still leads");
        faults[2].up();
        assert!(timeout(millis(4_000), watch.changed()).await.is_err(), "{leader:?} still leads");
    }
    assert!(guard.is_valid());
    guard.release().await.unwrap();
    assert_eq!(watch.changed().await.unwrap(), None);
}

/// The leader's keys remain on the nodes that its release has not reached yet.
#[tokio::test]
async fn resigned_leader_is_not_reported_despite_leftover_keys() {
    let fixture = Fixture::with_servers(3);
    let election = member(&fixture);
    let guard = with_timeout(election.campaign()).await.unwrap();
    let mut watch = member(&fixture).observe();
    let leader = with_timeout(watch.changed()).await.unwrap().unwrap();
    fixture.wait_for_subscriber("e").await;
    fixture.servers()[0].command(&["PUBLISH", "{e}:released", &leader.term().to_string()]);
    assert_eq!(with_timeout(watch.changed()).await.unwrap(), None);
    assert!(timeout(millis(200), watch.changed()).await.is_err() && guard.is_valid());
}

/// Stores the same owner on all three servers, with these fencing counters.
fn store_votes(fixture: &Fixture, counters: [&str; 3]) {
    for (server, counter) in fixture.servers().iter().zip(counters) {
        server.command(&["SET", "e", "somebody", "PX", "60000", "NX"]);
        server.command(&["SET", "{e}:fence", counter]);
    }
}

fn renew_votes(fixture: &Fixture) {
    for server in fixture.servers() {
        server.command(&["PEXPIRE", "e", "120000"]);
    }
}

/// Votes that disagree on the term do not make a leader, even if all nodes have them.
#[tokio::test]
async fn votes_with_different_terms_are_reported_after_renewal() {
    let fixture = Fixture::with_servers(3);
    store_votes(&fixture, ["5", "7", "9"]);
    let mut watch = fixture.manager().election("e").ttl(secs(6)).observe();
    assert!(timeout(secs(1), watch.changed()).await.is_err(), "the term is unconfirmed");
    renew_votes(&fixture);
    let leader = with_timeout(watch.changed()).await.unwrap().unwrap();
    assert_eq!(leader.term().get(), 5, "the lowest renewed counter is the term");
}

/// A poll may reach a node with a lower counter and miss others. A renewal since the time when the votes were still
/// unconfirmed must not confirm that lower term.
#[tokio::test]
async fn reported_leader_is_not_reported_again_with_lower_term() {
    let fixture = Fixture::with_servers(3);
    store_votes(&fixture, ["5", "7", "9"]);
    let mut watch = fixture.manager().election("e").ttl(secs(3)).observe();
    assert!(timeout(secs(1), watch.changed()).await.is_err(), "the term is unconfirmed");
    store_votes(&fixture, ["5", "9", "9"]);
    let leader = with_timeout(watch.changed()).await.unwrap().unwrap();
    assert_eq!(leader.term().get(), 9);
    renew_votes(&fixture);
    store_votes(&fixture, ["5", "7", "9"]);
    let change = timeout(secs(3), watch.changed()).await;
    assert!(change.is_err(), "{change:?}");
}
