//! Observers of elections, where what they see and hear is less than all.

use redlatch::{Election, Faults, LeaderWatch, LockManager, Node};
use tokio::time::{sleep, timeout};

use crate::support::{Site, everywhere, millis, on_servers, poll_times, secs, within};

everywhere!(
    a_leader_is_told_that_came_and_went_after_a_look_that_found_nobody,
    a_look_that_is_given_up_is_made_anew,
);

on_servers!(who_campaigned_before_the_first_look_is_the_past);

fn member(site: &Site) -> Election {
    site.manager().election("e").ttl(secs(600))
}

/// Has it look, and find nobody.
async fn finds_nobody(watch: &mut LeaderWatch) {
    assert!(timeout(millis(200), watch.changed()).await.is_err(), "nobody leads");
}

async fn a_leader_is_told_that_came_and_went_after_a_look_that_found_nobody(site: Site) {
    let (election, mut watch) = (member(&site), member(&site).observe());
    finds_nobody(&mut watch).await;
    site.is_listened_to("e").await;
    finds_nobody(&mut watch).await;
    let guard = within(election.campaign()).await.unwrap();
    let term = guard.fencing_token();
    guard.release().await.unwrap();
    let told = within(watch.changed()).await.unwrap();
    assert_eq!(told.map(|leader| leader.term()), Some(term));
    assert_eq!(within(watch.changed()).await.unwrap(), None);
}

async fn a_look_that_is_given_up_is_made_anew(site: Site) {
    let (election, mut watch) = (member(&site), member(&site).observe());
    let first = within(election.campaign()).await.unwrap();
    within(watch.changed()).await.unwrap().expect("the first leads");
    // Now it looks no more before a third of the TTL.
    assert!(timeout(millis(500), watch.changed()).await.is_err(), "the first still leads");
    drop(first);
    let next = within(election.campaign()).await.unwrap();
    // What it has heard is lost with the look, but not that there was a reason for one.
    for _ in 0..50 {
        drop(poll_times(1, watch.changed()).await);
        sleep(millis(2)).await;
    }
    while watch.current().map(|leader| leader.term()) != Some(next.fencing_token()) {
        within(watch.changed()).await.unwrap();
    }
}

async fn who_campaigned_before_the_first_look_is_the_past(site: Site) {
    let election = member(&site);
    within(election.campaign()).await.unwrap().release().await.unwrap();
    let last = within(election.campaign()).await.unwrap();
    let term = last.fencing_token();
    last.release().await.unwrap();
    site.empties("e").await;
    let mut watch = election.observe();
    finds_nobody(&mut watch).await;
    site.is_listened_to("e").await;
    for server in site.all() {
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
    let site = Site::servers(3);
    let election = member(&site);
    let guard = within(election.campaign()).await.unwrap();
    let mut watch = member(&site).observe();
    let leader = within(watch.changed()).await.unwrap().unwrap();
    site.is_listened_to("e").await;
    site.all()[0].command(&["PUBLISH", "{e}:released", &leader.term().to_string()]);
    assert_eq!(within(watch.changed()).await.unwrap(), None);
    assert!(timeout(millis(200), watch.changed()).await.is_err() && guard.is_valid());
}

/// Has a majority of votes for somebody beside these counters.
fn votes(site: &Site, counters: [&str; 3]) {
    for (server, counter) in site.all().iter().zip(counters) {
        server.command(&["SET", "e", "somebody", "PX", "60000", "NX"]);
        server.command(&["SET", "{e}:fence", counter]);
    }
}

fn renew_votes(site: &Site) {
    for server in site.all() {
        server.command(&["PEXPIRE", "e", "120000"]);
    }
}

/// Votes that have not agreed on a term yet are nobody's, however many there are.
#[tokio::test]
async fn votes_that_do_not_agree_are_told_once_they_are_renewed() {
    let site = Site::servers(3);
    votes(&site, ["5", "7", "9"]);
    let mut watch = site.manager().election("e").ttl(secs(6)).observe();
    assert!(timeout(secs(1), watch.changed()).await.is_err(), "it may be an election");
    renew_votes(&site);
    let leader = within(watch.changed()).await.unwrap().unwrap();
    assert_eq!(leader.term().get(), 5, "none that is renewed is behind");
}

/// A node that is behind may be heard while others are not. That the votes were renewed while they were in doubt proves
/// nothing then.
#[tokio::test]
async fn a_leader_that_was_told_is_not_told_under_an_earlier_term() {
    let site = Site::servers(3);
    votes(&site, ["5", "7", "9"]);
    let mut watch = site.manager().election("e").ttl(secs(3)).observe();
    assert!(timeout(secs(1), watch.changed()).await.is_err(), "it may be an election");
    votes(&site, ["5", "9", "9"]);
    let leader = within(watch.changed()).await.unwrap().unwrap();
    assert_eq!(leader.term().get(), 9);
    renew_votes(&site);
    votes(&site, ["5", "7", "9"]);
    let told = timeout(secs(3), watch.changed()).await;
    assert!(told.is_err(), "{told:?}");
}
