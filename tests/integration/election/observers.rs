//! Observers of elections, where what they see and hear is less than all.

use redlatch::{Election, Faults, LeaderWatch, LockManager, Node};
use tokio::time::{sleep, timeout};

use crate::support::{Fixture, everywhere, millis, on_servers, poll_times, secs, with_timeout};

everywhere!(
    a_leader_is_told_that_came_and_went_after_a_look_that_found_nobody,
    a_look_that_is_given_up_is_made_anew,
);

on_servers!(who_campaigned_before_the_first_look_is_the_past);

fn member(fixture: &Fixture) -> Election {
    fixture.manager().election("e").ttl(secs(600))
}

/// Has it look, and find nobody.
async fn finds_nobody(watch: &mut LeaderWatch) {
    assert!(timeout(millis(200), watch.changed()).await.is_err(), "nobody leads");
}

async fn a_leader_is_told_that_came_and_went_after_a_look_that_found_nobody(fixture: Fixture) {
    let (election, mut watch) = (member(&fixture), member(&fixture).observe());
    finds_nobody(&mut watch).await;
    fixture.wait_for_subscriber("e").await;
    finds_nobody(&mut watch).await;
    let guard = with_timeout(election.campaign()).await.unwrap();
    let term = guard.fencing_token();
    guard.release().await.unwrap();
    let told = with_timeout(watch.changed()).await.unwrap();
    assert_eq!(told.map(|leader| leader.term()), Some(term));
    assert_eq!(with_timeout(watch.changed()).await.unwrap(), None);
}

async fn a_look_that_is_given_up_is_made_anew(fixture: Fixture) {
    let (election, mut watch) = (member(&fixture), member(&fixture).observe());
    let first = with_timeout(election.campaign()).await.unwrap();
    with_timeout(watch.changed()).await.unwrap().expect("the first leads");
    // Now it looks no more before a third of the TTL.
    assert!(timeout(millis(500), watch.changed()).await.is_err(), "the first still leads");
    drop(first);
    let next = with_timeout(election.campaign()).await.unwrap();
    // What it has heard is lost with the look, but not that there was a reason for one.
    for _ in 0..50 {
        drop(poll_times(1, watch.changed()).await);
        sleep(millis(2)).await;
    }
    while watch.current().map(|leader| leader.term()) != Some(next.fencing_token()) {
        with_timeout(watch.changed()).await.unwrap();
    }
}

async fn who_campaigned_before_the_first_look_is_the_past(fixture: Fixture) {
    let election = member(&fixture);
    with_timeout(election.campaign()).await.unwrap().release().await.unwrap();
    let last = with_timeout(election.campaign()).await.unwrap();
    let term = last.fencing_token();
    last.release().await.unwrap();
    fixture.wait_until_empty("e").await;
    let mut watch = election.observe();
    finds_nobody(&mut watch).await;
    fixture.wait_for_subscriber("e").await;
    for server in fixture.servers() {
        // Of a release that was late.
        server.command(&["PUBLISH", "{e}:released", &term.to_string()]);
    }
    finds_nobody(&mut watch).await;
}

/// Three nodes, the switches of their faults, and a manager.
fn faulty() -> (Vec<Faults>, LockManager) {
    let (nodes, faults): (Vec<_>, Vec<_>) = (0..3).map(|_| Node::in_memory_with_faults()).unzip();
    (faults, LockManager::quorum(nodes).build().unwrap())
}

/// One node has lost the lock, one is silent: the leader may still have a majority, and has it here.
#[tokio::test(start_paused = true)]
async fn whoever_may_still_lead_is_not_told_to_be_gone() {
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

/// Its votes lie about where its release has not arrived.
#[tokio::test]
async fn whoever_has_resigned_is_not_told_to_lead() {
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

/// Has a majority of votes for somebody beside these counters.
fn votes(fixture: &Fixture, counters: [&str; 3]) {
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

/// Votes that have not agreed on a term yet are nobody's, however many there are.
#[tokio::test]
async fn votes_that_do_not_agree_are_told_once_they_are_renewed() {
    let fixture = Fixture::with_servers(3);
    votes(&fixture, ["5", "7", "9"]);
    let mut watch = fixture.manager().election("e").ttl(secs(6)).observe();
    assert!(timeout(secs(1), watch.changed()).await.is_err(), "it may be an election");
    renew_votes(&fixture);
    let leader = with_timeout(watch.changed()).await.unwrap().unwrap();
    assert_eq!(leader.term().get(), 5, "none that is renewed is behind");
}

/// A node that is behind may be heard while others are not. That the votes were renewed while they were in doubt proves
/// nothing then.
#[tokio::test]
async fn a_leader_that_was_told_is_not_told_under_an_earlier_term() {
    let fixture = Fixture::with_servers(3);
    votes(&fixture, ["5", "7", "9"]);
    let mut watch = fixture.manager().election("e").ttl(secs(3)).observe();
    assert!(timeout(secs(1), watch.changed()).await.is_err(), "it may be an election");
    votes(&fixture, ["5", "9", "9"]);
    let leader = with_timeout(watch.changed()).await.unwrap().unwrap();
    assert_eq!(leader.term().get(), 9);
    renew_votes(&fixture);
    votes(&fixture, ["5", "7", "9"]);
    let told = timeout(secs(3), watch.changed()).await;
    assert!(told.is_err(), "{told:?}");
}
