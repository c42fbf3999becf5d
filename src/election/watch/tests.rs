//! What an observer makes of what it sees and hears.

use std::io;

use Reply::{Free, Held, Kept, NoReply};

use super::*;
use crate::{
    LockManager, OwnerToken,
    claim::command::KeyState,
    election::leader::{self, last_term},
    error::NodeError,
    inspect::NodeVote,
    types::{attempt_id::AttemptId, token::Mark},
};

const TTL: Duration = Duration::from_secs(30);

const NO_CHANGES: [u64; 0] = [];

/// What one node says.
#[derive(Clone, Copy)]
enum Reply {
    /// Whose the key is there, under which term.
    Held(&'static str, u64),
    /// That nobody leads. The last term that it has counted.
    Free(u64),
    /// That this one has left the key in place.
    Kept(&'static str, u64),
    NoReply,
}

fn vote(reply: Reply, expires_in: Duration) -> NodeVote {
    let owner = |name| OwnerToken::new(name).unwrap();
    let (value, token) = match reply {
        Held(name, term) => (Some(owner(name)), term),
        Kept(name, term) => (Some(owner(name).marked(Mark::Kept)), term),
        Free(term) => (None, term),
        NoReply => {
            let error = NodeError::new(&"a:1".into(), io::Error::other("no route"));
            return NodeVote::new("a:1".to_owned(), Err(error));
        }
    };
    let expires_in = value.is_some().then_some(expires_in);
    let state = KeyState { value, expires_in, token, id: AttemptId::EMPTY, is_held: true };
    NodeVote::new("a:1".to_owned(), Ok(state))
}

/// What three nodes say together.
fn status_from<const NODES: usize>(reply: [Reply; NODES]) -> LockStatus {
    LockStatus::from_votes(reply.map(|reply| vote(reply, TTL)).into())
}

fn observer() -> LeaderWatch {
    let mut watch = LockManager::in_memory().election("e").ttl(TTL).observe();
    watch.subscribe().unwrap();
    watch
}

impl LeaderWatch {
    /// Looks at this, and returns the terms of those who are told since, 0 for nobody.
    fn apply_poll(&mut self, status: &LockStatus) -> Vec<u64> {
        self.tracker.init_baseline(status);
        self.on_poll(status, Instant::now());
        self.drain_changes()
    }

    fn apply_release(&mut self, term: u64) -> Vec<u64> {
        self.election.engine.queues.on_released("e", term, || true);
        assert!(self.drain_releases());
        self.drain_changes()
    }

    fn drain_changes(&mut self) -> Vec<u64> {
        let mut terms = Vec::new();
        while let Some(change) = self.tracker.changes.pop_front() {
            terms.push(change.as_ref().map_or(0, |leader| leader.term().get()));
            self.current = change;
        }
        terms
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_is_told_once() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [7]);
    for again in [
        [Held("a", 7); 3],
        [Held("a", 7), Held("a", 7), NoReply],
        [Held("a", 7), Held("a", 8), Held("a", 7)],
    ] {
        assert_eq!(watch.apply_poll(&status_from(again)), NO_CHANGES);
    }
    assert_eq!(watch.apply_poll(&status_from([Held("b", 8); 3])), [8]);
    // Its votes had not agreed when it was told.
    assert_eq!(watch.apply_poll(&status_from([Held("b", 9); 3])), [9]);
    assert_eq!(watch.apply_poll(&status_from([Held("b", 8); 3])), NO_CHANGES);
}

#[tokio::test(start_paused = true)]
async fn nobody_leads_after_two_looks_in_a_row_or_a_resignation_and_one() {
    let mut watch = observer();
    let (held, free) = (status_from([Held("a", 7); 3]), status_from([Free(7); 3]));
    assert_eq!(watch.apply_poll(&free), NO_CHANGES, "nobody was told");
    assert_eq!(watch.apply_poll(&held), [7]);
    // A vote may have gone from one node to another meanwhile.
    for _ in 0..2 {
        assert_eq!(watch.apply_poll(&free), NO_CHANGES);
        assert_eq!(watch.apply_poll(&held), NO_CHANGES);
    }
    assert_eq!(
        [watch.apply_poll(&free), watch.apply_poll(&free), watch.apply_poll(&free)],
        [vec![], vec![0], vec![]]
    );

    assert_eq!(watch.apply_poll(&status_from([Held("b", 8); 3])), [8]);
    assert_eq!(watch.apply_release(8), NO_CHANGES, "it is seen first");
    assert_eq!(watch.apply_poll(&free), [0]);
}

#[tokio::test(start_paused = true)]
async fn who_has_resigned_leads_no_more_although_its_votes_lie_about() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [7]);
    watch.apply_release(7);
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [0]);
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), NO_CHANGES);
    // Who came and went meanwhile is told all the same.
    assert_eq!(watch.apply_release(8), [8]);
    assert_eq!(watch.apply_release(8), NO_CHANGES);
    assert_eq!(watch.apply_poll(&status_from([Held("b", 8), Held("b", 8), Free(7)])), [0]);
    assert_eq!(watch.apply_poll(&status_from([Held("c", 9); 3])), [9]);
}

/// Votes that were seen beside several terms may be about to agree, or be left from one before. Those of a leader are
/// renewed.
#[tokio::test(start_paused = true)]
async fn who_is_in_doubt_leads_once_it_has_renewed() {
    let unconfirmed = |expires_in| {
        let votes = [Held("a", 6), Held("a", 7), NoReply].map(|reply| vote(reply, expires_in));
        LockStatus::from_votes(votes.into())
    };
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&unconfirmed(TTL)), NO_CHANGES);
    tokio::time::advance(TTL / 3).await;
    assert_eq!(watch.apply_poll(&unconfirmed(TTL * 2 / 3)), NO_CHANGES, "it is as old as it was");
    // Another's votes are another doubt.
    let other = LockStatus::from_votes(
        [Held("b", 7), Held("b", 8), NoReply].map(|reply| vote(reply, 2 * TTL)).into(),
    );
    assert_eq!(watch.apply_poll(&other), NO_CHANGES);
    assert_eq!(watch.apply_poll(&unconfirmed(TTL)), NO_CHANGES);
    tokio::time::advance(TTL / 3).await;
    assert_eq!(watch.apply_poll(&unconfirmed(TTL)), [6], "it was renewed");
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [7]);

    // A leader from before the last that was told.
    assert_eq!(watch.apply_poll(&status_from([Held("c", 5); 3])), NO_CHANGES);
}

#[tokio::test(start_paused = true)]
async fn votes_that_last_longer_at_another_majority_are_not_renewed() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&status_from([Held("a", 4); 3])), [4]);
    for votes in [
        [(Held("dead", 7), TTL), (Held("dead", 9), TTL / 2), (NoReply, TTL)],
        [(Held("dead", 7), TTL), (NoReply, TTL), (Held("dead", 2), TTL)],
    ] {
        let status =
            LockStatus::from_votes(votes.map(|(reply, expires_in)| vote(reply, expires_in)).into());
        assert_eq!(watch.apply_poll(&status), NO_CHANGES);
    }
}

#[tokio::test(start_paused = true)]
async fn it_looks_each_third_of_the_ttl_and_sooner_while_nobody_leads() {
    let mut watch = observer();
    let next_delay = |watch: &LeaderWatch| watch.next_poll.unwrap() - Instant::now();
    watch.apply_poll(&status_from([Held("a", 7); 3]));
    assert_eq!(next_delay(&watch), TTL / 3);
    let expiring = [Held("a", 7); 3].map(|reply| vote(reply, TTL / 10));
    watch.apply_poll(&LockStatus::from_votes(expiring.into()));
    assert_eq!(next_delay(&watch), TTL / 10 + EXPIRY_MARGIN);
    let mut max_delay = INITIAL_DELAY;
    for poll in 0..20 {
        watch.apply_poll(&status_from([Free(7); 3]));
        // The second look tells that nobody leads, and begins anew.
        max_delay = if poll == 1 { INITIAL_DELAY } else { max_delay };
        let next_delay = next_delay(&watch);
        assert!(
            next_delay > max_delay * 3 / 4 && next_delay <= max_delay,
            "{poll}: {next_delay:?} of {max_delay:?}"
        );
        max_delay = (max_delay * 2).min(TTL / 3);
    }
}

#[test]
fn nobody_leads_where_no_majority_can_be_one_owners() {
    for (votes, is_vacant) in [
        ([Free(7), Free(7), Free(7)], true),
        ([Held("a", 7), Free(7), Free(7)], true),
        ([Held("a", 7), Held("b", 7), Free(7)], true),
        ([Held("a", 7), Free(7), NoReply], false),
        ([Held("a", 7), Held("a", 7), Free(7)], false),
        ([Kept("a", 7), Kept("a", 7), Kept("a", 7)], true),
        ([Free(7), Free(7), NoReply], true),
    ] {
        assert_eq!(leader::is_vacant(&status_from(votes)), is_vacant);
    }
}

#[test]
fn each_term_was_counted_by_a_majority() {
    let last = |votes: [u64; 5]| {
        last_term(&status_from(votes.map(|term| if term == 0 { NoReply } else { Free(term) })))
            .get()
    };
    assert_eq!(last([9, 8, 7, 6, 5]), 7);
    // The silent may have counted as far as anybody.
    assert_eq!((last([9, 8, 0, 6, 5]), last([9, 0, 0, 6, 5])), (8, 9));
}
