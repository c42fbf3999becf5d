//! Tests of how `LeaderWatch` derives leader changes from polls and release notices.

use std::io;

use Reply::{Free, Held, Kept, TimedOut};

use super::*;
use crate::{
    LockManager, OwnerToken,
    claim::command::KeyState,
    election::leader::{self, term_upper_bound},
    error::NodeError,
    inspect::NodeVote,
    types::{attempt_id::AttemptId, token::Mark},
};

const TTL: Duration = Duration::from_secs(30);

const NO_CHANGES: [u64; 0] = [];

/// One node's reply to a poll.
#[derive(Clone, Copy)]
enum Reply {
    /// The key is held by this owner, in this term.
    Held(&'static str, u64),
    /// The key is free. The value is the node's fencing counter, which is the last term.
    Free(u64),
    /// This owner has released the lock, but the key is kept for `min_hold`.
    Kept(&'static str, u64),
    TimedOut,
}

fn vote(reply: Reply, expires_in: Duration) -> NodeVote {
    let owner = |name| OwnerToken::new(name).unwrap();
    let (value, token) = match reply {
        Held(name, term) => (Some(owner(name)), term),
        Kept(name, term) => (Some(owner(name).marked(Mark::Kept)), term),
        Free(term) => (None, term),
        TimedOut => {
            let error = NodeError::new(&"a:1".into(), io::Error::other("no route"));
            return NodeVote::new("a:1".to_owned(), Err(error));
        }
    };
    let expires_in = value.is_some().then_some(expires_in);
    let state = KeyState {
        value,
        expires_in,
        token,
        counter_expires_in: None,
        attempt_id: AttemptId::EMPTY,
        is_held: true,
        has_ended: false,
        has_turn_flag: false,
    };
    NodeVote::new("a:1".to_owned(), Ok(state))
}

/// Combines one reply per node into a status.
fn status_from<const NODES: usize>(reply: [Reply; NODES]) -> LockStatus {
    LockStatus::from_votes(reply.map(|reply| vote(reply, TTL)).into())
}

fn observer() -> LeaderWatch {
    let mut watch = LockManager::in_memory().election("e").ttl(TTL).observe();
    watch.subscribe().unwrap();
    watch
}

impl LeaderWatch {
    /// Processes `status` as a poll result. Returns the terms of the resulting changes, with 0 for a vacancy.
    fn apply_poll(&mut self, status: &LockStatus) -> Vec<u64> {
        self.tracker.init_baseline(status);
        self.on_poll(status, Instant::now());
        self.drain_changes()
    }

    fn apply_release(&mut self, term: u64) -> Vec<u64> {
        self.election.engine.queues.on_released("e", term);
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
async fn leader_is_reported_once_per_term() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [7]);
    for again in [
        [Held("a", 7); 3],
        [Held("a", 7), Held("a", 7), TimedOut],
        [Held("a", 7), Held("a", 8), Held("a", 7)],
    ] {
        assert_eq!(watch.apply_poll(&status_from(again)), NO_CHANGES);
    }
    assert_eq!(watch.apply_poll(&status_from([Held("b", 8); 3])), [8]);
    // The first term was reported before the nodes had agreed on the final one.
    assert_eq!(watch.apply_poll(&status_from([Held("b", 9); 3])), [9]);
    assert_eq!(watch.apply_poll(&status_from([Held("b", 8); 3])), NO_CHANGES);
}

#[tokio::test(start_paused = true)]
async fn vacancy_needs_two_polls_or_resignation_and_one_poll() {
    let mut watch = observer();
    let (held, free) = (status_from([Held("a", 7); 3]), status_from([Free(7); 3]));
    assert_eq!(watch.apply_poll(&free), NO_CHANGES, "no leader has been reported yet");
    assert_eq!(watch.apply_poll(&held), [7]);
    // One vacant poll is not proof: a vote may have moved between nodes during the poll.
    for _ in 0..2 {
        assert_eq!(watch.apply_poll(&free), NO_CHANGES);
        assert_eq!(watch.apply_poll(&held), NO_CHANGES);
    }
    assert_eq!(
        [watch.apply_poll(&free), watch.apply_poll(&free), watch.apply_poll(&free)],
        [vec![], vec![0], vec![]]
    );

    assert_eq!(watch.apply_poll(&status_from([Held("b", 8); 3])), [8]);
    assert_eq!(watch.apply_release(8), NO_CHANGES, "a poll must confirm the vacancy");
    assert_eq!(watch.apply_poll(&free), [0]);
}

#[tokio::test(start_paused = true)]
async fn leftover_votes_of_resigned_leader_are_ignored() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [7]);
    watch.apply_release(7);
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [0]);
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), NO_CHANGES);
    // A leader that was elected and resigned between two polls is still reported.
    assert_eq!(watch.apply_release(8), [8]);
    assert_eq!(watch.apply_release(8), NO_CHANGES);
    assert_eq!(watch.apply_poll(&status_from([Held("b", 8), Held("b", 8), Free(7)])), [0]);
    assert_eq!(watch.apply_poll(&status_from([Held("c", 9); 3])), [9]);
}

/// Votes with different terms may belong to an election in progress, or be left over from an earlier one. Only a real
/// leader renews its votes.
#[tokio::test(start_paused = true)]
async fn unconfirmed_leader_is_reported_after_renewal() {
    let unconfirmed = |expires_in| {
        let votes = [Held("a", 6), Held("a", 7), TimedOut].map(|reply| vote(reply, expires_in));
        LockStatus::from_votes(votes.into())
    };
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&unconfirmed(TTL)), NO_CHANGES);
    tokio::time::advance(TTL / 3).await;
    assert_eq!(watch.apply_poll(&unconfirmed(TTL * 2 / 3)), NO_CHANGES, "not renewed yet");
    // Unconfirmed votes of another owner restart the tracking.
    let other = LockStatus::from_votes(
        [Held("b", 7), Held("b", 8), TimedOut].map(|reply| vote(reply, 2 * TTL)).into(),
    );
    assert_eq!(watch.apply_poll(&other), NO_CHANGES);
    assert_eq!(watch.apply_poll(&unconfirmed(TTL)), NO_CHANGES);
    tokio::time::advance(TTL / 3).await;
    assert_eq!(watch.apply_poll(&unconfirmed(TTL)), [6], "the votes were renewed");
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7); 3])), [7]);

    // A term below the last reported one is not reported.
    assert_eq!(watch.apply_poll(&status_from([Held("c", 5); 3])), NO_CHANGES);
}

#[tokio::test(start_paused = true)]
async fn longer_ttl_on_different_majority_does_not_count_as_renewal() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&status_from([Held("a", 4); 3])), [4]);
    for votes in [
        [(Held("dead", 7), TTL), (Held("dead", 9), TTL / 2), (TimedOut, TTL)],
        [(Held("dead", 7), TTL), (TimedOut, TTL), (Held("dead", 2), TTL)],
    ] {
        let status =
            LockStatus::from_votes(votes.map(|(reply, expires_in)| vote(reply, expires_in)).into());
        assert_eq!(watch.apply_poll(&status), NO_CHANGES);
    }
}

/// The status of an owner whose term differs on every node. A TTL of `None` is a node that does not reply.
fn unconfirmed_status(ttls: [Option<Duration>; 3]) -> LockStatus {
    let votes = ttls.into_iter().zip(5..).map(|(ttl, term)| match ttl {
        Some(ttl) => vote(Held("a", term), ttl),
        None => vote(TimedOut, TTL),
    });
    LockStatus::from_votes(votes.collect())
}

#[tokio::test(start_paused = true)]
async fn one_long_lived_vote_does_not_hide_renewal() {
    // In the second case, the renewed node is missing from the first poll.
    for first_poll in [[Some(100 * TTL), None, Some(TTL)], [Some(100 * TTL), Some(TTL), None]] {
        let mut watch = observer();
        assert_eq!(watch.apply_poll(&unconfirmed_status(first_poll)), NO_CHANGES);
        let status = unconfirmed_status([Some(99 * TTL), None, Some(TTL)]);
        assert_eq!(watch.apply_poll(&status), NO_CHANGES);
        tokio::time::advance(TTL / 3).await;
        assert_eq!(watch.apply_poll(&status).len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn extension_of_minority_does_not_count_as_renewal() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&unconfirmed_status([Some(TTL); 3])), NO_CHANGES);
    tokio::time::advance(TTL / 3).await;
    let status = unconfirmed_status([TTL, TTL * 2 / 3, TTL * 2 / 3].map(Some));
    assert_eq!(watch.apply_poll(&status), NO_CHANGES);
}

#[tokio::test(start_paused = true)]
async fn watch_polls_every_third_of_ttl_and_sooner_during_vacancy() {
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
        // The second poll confirms the vacancy, which resets the backoff.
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
fn is_vacant_only_if_no_owner_can_have_majority() {
    for (votes, is_vacant) in [
        ([Free(7), Free(7), Free(7)], true),
        ([Held("a", 7), Free(7), Free(7)], true),
        ([Held("a", 7), Held("b", 7), Free(7)], true),
        ([Held("a", 7), Free(7), TimedOut], false),
        ([Held("a", 7), Held("a", 7), Free(7)], false),
        ([Kept("a", 7), Kept("a", 7), Kept("a", 7)], true),
        ([Free(7), Free(7), TimedOut], true),
    ] {
        assert_eq!(leader::is_vacant(&status_from(votes)), is_vacant);
    }
}

#[test]
fn last_term_is_highest_counter_that_majority_may_have_reached() {
    let last = |votes: [u64; 5]| {
        term_upper_bound(&status_from(
            votes.map(|term| if term == 0 { TimedOut } else { Free(term) }),
        ))
        .get()
    };
    assert_eq!(last([9, 8, 7, 6, 5]), 7);
    // A node that did not reply may have the highest counter.
    assert_eq!((last([9, 8, 0, 6, 5]), last([9, 0, 0, 6, 5])), (8, 9));
}

#[tokio::test(start_paused = true)]
async fn late_votes_of_ended_term_are_not_reported_as_leader() {
    let mut watch = observer();
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7), Held("a", 7), Free(0)])), [7]);
    let vacant = status_from([Held("a", 7), Free(7), Free(0)]);
    assert_eq!([watch.apply_poll(&vacant), watch.apply_poll(&vacant)], [vec![], vec![0]]);
    assert_eq!(watch.apply_poll(&status_from([Held("a", 7), Free(7), Held("a", 7)])), NO_CHANGES);
}
