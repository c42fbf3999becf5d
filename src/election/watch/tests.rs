//! What an observer makes of what it sees and hears.

use std::io;

use Says::{Free, Led, Left, Nothing};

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

const NONE: [u64; 0] = [];

/// What one node says.
#[derive(Clone, Copy)]
enum Says {
    /// Whose the key is there, under which term.
    Led(&'static str, u64),
    /// That nobody leads. The last term that it has counted.
    Free(u64),
    /// That this one has left the key in place.
    Left(&'static str, u64),
    Nothing,
}

fn vote(says: Says, expires_in: Duration) -> NodeVote {
    let owner = |name| OwnerToken::new(name).unwrap();
    let (value, token) = match says {
        Led(name, term) => (Some(owner(name)), term),
        Left(name, term) => (Some(owner(name).marked(Mark::Kept)), term),
        Free(term) => (None, term),
        Nothing => {
            let error = NodeError::new(&"a:1".into(), io::Error::other("no route"));
            return NodeVote::new("a:1".to_owned(), Err(error));
        }
    };
    let expires_in = value.is_some().then_some(expires_in);
    let seen = KeyState { value, expires_in, token, id: AttemptId::EMPTY, is_held: true };
    NodeVote::new("a:1".to_owned(), Ok(seen))
}

/// What three nodes say together.
fn seen<const NODES: usize>(says: [Says; NODES]) -> LockStatus {
    LockStatus::of(says.map(|says| vote(says, TTL)).into())
}

fn observer() -> LeaderWatch {
    let mut watch = LockManager::in_memory().election("e").ttl(TTL).observe();
    watch.listen().unwrap();
    watch
}

impl LeaderWatch {
    /// Looks at this, and returns the terms of those who are told since, 0 for nobody.
    fn sees(&mut self, status: &LockStatus) -> Vec<u64> {
        self.succession.begin_at(status);
        self.note(status, Instant::now());
        self.tells()
    }

    fn hears_of(&mut self, term: u64) -> Vec<u64> {
        self.election.keeper.queues.on_released("e", term, || true);
        assert!(self.hear());
        self.tells()
    }

    fn tells(&mut self) -> Vec<u64> {
        let mut terms = Vec::new();
        while let Some(change) = self.succession.changes.pop_front() {
            terms.push(change.as_ref().map_or(0, |leader| leader.term().get()));
            self.told = change;
        }
        terms
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_is_told_once() {
    let mut watch = observer();
    assert_eq!(watch.sees(&seen([Led("a", 7); 3])), [7]);
    for again in [
        [Led("a", 7); 3],
        [Led("a", 7), Led("a", 7), Nothing],
        [Led("a", 7), Led("a", 8), Led("a", 7)],
    ] {
        assert_eq!(watch.sees(&seen(again)), NONE);
    }
    assert_eq!(watch.sees(&seen([Led("b", 8); 3])), [8]);
    // Its votes had not agreed when it was told.
    assert_eq!(watch.sees(&seen([Led("b", 9); 3])), [9]);
    assert_eq!(watch.sees(&seen([Led("b", 8); 3])), NONE);
}

#[tokio::test(start_paused = true)]
async fn nobody_leads_after_two_looks_in_a_row_or_a_resignation_and_one() {
    let mut watch = observer();
    let (led, free) = (seen([Led("a", 7); 3]), seen([Free(7); 3]));
    assert_eq!(watch.sees(&free), NONE, "nobody was told");
    assert_eq!(watch.sees(&led), [7]);
    // A vote may have gone from one node to another meanwhile.
    for _ in 0..2 {
        assert_eq!(watch.sees(&free), NONE);
        assert_eq!(watch.sees(&led), NONE);
    }
    assert_eq!(
        [watch.sees(&free), watch.sees(&free), watch.sees(&free)],
        [vec![], vec![0], vec![]]
    );

    assert_eq!(watch.sees(&seen([Led("b", 8); 3])), [8]);
    assert_eq!(watch.hears_of(8), NONE, "it is seen first");
    assert_eq!(watch.sees(&free), [0]);
}

#[tokio::test(start_paused = true)]
async fn who_has_resigned_leads_no_more_although_its_votes_lie_about() {
    let mut watch = observer();
    assert_eq!(watch.sees(&seen([Led("a", 7); 3])), [7]);
    watch.hears_of(7);
    assert_eq!(watch.sees(&seen([Led("a", 7); 3])), [0]);
    assert_eq!(watch.sees(&seen([Led("a", 7); 3])), NONE);
    // Who came and went meanwhile is told all the same.
    assert_eq!(watch.hears_of(8), [8]);
    assert_eq!(watch.hears_of(8), NONE);
    assert_eq!(watch.sees(&seen([Led("b", 8), Led("b", 8), Free(7)])), [0]);
    assert_eq!(watch.sees(&seen([Led("c", 9); 3])), [9]);
}

/// Votes that were seen beside several terms may be about to agree, or be left from one before. Those of a leader are
/// renewed.
#[tokio::test(start_paused = true)]
async fn who_is_in_doubt_leads_once_it_has_renewed() {
    let unsure = |left| {
        let votes = [Led("a", 6), Led("a", 7), Nothing].map(|says| vote(says, left));
        LockStatus::of(votes.into())
    };
    let mut watch = observer();
    assert_eq!(watch.sees(&unsure(TTL)), NONE);
    tokio::time::advance(TTL / 3).await;
    assert_eq!(watch.sees(&unsure(TTL * 2 / 3)), NONE, "it is as old as it was");
    // Another's votes are another doubt.
    let other =
        LockStatus::of([Led("b", 7), Led("b", 8), Nothing].map(|says| vote(says, 2 * TTL)).into());
    assert_eq!(watch.sees(&other), NONE);
    assert_eq!(watch.sees(&unsure(TTL)), NONE);
    tokio::time::advance(TTL / 3).await;
    assert_eq!(watch.sees(&unsure(TTL)), [6], "it was renewed");
    assert_eq!(watch.sees(&seen([Led("a", 7); 3])), [7]);

    // A leader from before the last that was told.
    assert_eq!(watch.sees(&seen([Led("c", 5); 3])), NONE);
}

#[tokio::test(start_paused = true)]
async fn votes_that_last_longer_at_another_majority_are_not_renewed() {
    let mut watch = observer();
    assert_eq!(watch.sees(&seen([Led("a", 4); 3])), [4]);
    for votes in [
        [(Led("dead", 7), TTL), (Led("dead", 9), TTL / 2), (Nothing, TTL)],
        [(Led("dead", 7), TTL), (Nothing, TTL), (Led("dead", 2), TTL)],
    ] {
        let status = LockStatus::of(votes.map(|(says, left)| vote(says, left)).into());
        assert_eq!(watch.sees(&status), NONE);
    }
}

#[tokio::test(start_paused = true)]
async fn it_looks_each_third_of_the_ttl_and_sooner_while_nobody_leads() {
    let mut watch = observer();
    let rest = |watch: &LeaderWatch| watch.next.unwrap() - Instant::now();
    watch.sees(&seen([Led("a", 7); 3]));
    assert_eq!(rest(&watch), TTL / 3);
    let ending = [Led("a", 7); 3].map(|says| vote(says, TTL / 10));
    watch.sees(&LockStatus::of(ending.into()));
    assert_eq!(rest(&watch), TTL / 10 + EXPIRED);
    let mut longest = FIRST_PAUSE;
    for look in 0..20 {
        watch.sees(&seen([Free(7); 3]));
        // The second look tells that nobody leads, and begins anew.
        longest = if look == 1 { FIRST_PAUSE } else { longest };
        let rest = rest(&watch);
        assert!(rest > longest * 3 / 4 && rest <= longest, "{look}: {rest:?} of {longest:?}");
        longest = (longest * 2).min(TTL / 3);
    }
}

#[test]
fn nobody_leads_where_no_majority_can_be_one_owners() {
    for (votes, is_vacant) in [
        ([Free(7), Free(7), Free(7)], true),
        ([Led("a", 7), Free(7), Free(7)], true),
        ([Led("a", 7), Led("b", 7), Free(7)], true),
        ([Led("a", 7), Free(7), Nothing], false),
        ([Led("a", 7), Led("a", 7), Free(7)], false),
        ([Left("a", 7), Left("a", 7), Left("a", 7)], true),
        ([Free(7), Free(7), Nothing], true),
    ] {
        assert_eq!(leader::is_vacant(&seen(votes)), is_vacant);
    }
}

#[test]
fn each_term_was_counted_by_a_majority() {
    let last = |votes: [u64; 5]| {
        last_term(&seen(votes.map(|term| if term == 0 { Nothing } else { Free(term) }))).get()
    };
    assert_eq!(last([9, 8, 7, 6, 5]), 7);
    // The silent may have counted as far as anybody.
    assert_eq!((last([9, 8, 0, 6, 5]), last([9, 0, 0, 6, 5])), (8, 9));
}
