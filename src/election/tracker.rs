//! Derives the sequence of leader changes from polls and resignation notices, for an *observer*: a client that follows
//! the election without campaigning. Does no I/O.
//!
//! A leader's *votes* are the copies of its key on the nodes. A *resignation notice* is the pub/sub message that is
//! sent when a leader releases the lock. A *vacancy* is a period without a leader.
//!
//! A poll is not an atomic snapshot, because each node replies at a different moment. So the tracker reports a change
//! immediately only if the poll proves it, and otherwise waits for another poll: see [`PollOutcome`].

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::leader::{Leader, is_vacant, term_upper_bound};
use crate::{
    inspect::LockStatus,
    types::token::{FencingToken, OwnerToken},
};

pub(super) struct LeaderTracker {
    /// Changes that have not been returned to the caller yet. `None` is a vacancy.
    pub(super) changes: VecDeque<Option<Leader>>,
    /// The term of the latest change, or `None` if that was a vacancy.
    current_term: Option<FencingToken>,
    /// The term of the latest leader, even if a vacancy has followed.
    last_term: Option<FencingToken>,
    /// The owner token of the current leader, if a poll has seen it.
    current_owner: Option<OwnerToken>,
    /// The highest known term, or `None` before the first poll. A resignation with a higher term reveals a leader that
    /// no poll has seen.
    pub(super) highest_term: Option<FencingToken>,
    /// The highest term for which a resignation was received. That leader's keys may remain on the nodes for a while.
    highest_resigned_term: FencingToken,
    /// The owner token from a [`PollOutcome::Unconfirmed`] poll, and for each node the latest time at which that
    /// owner's vote expires unless it is renewed. The time is `None` until a poll has seen the vote.
    unconfirmed_owner: Option<(OwnerToken, Vec<Option<Instant>>)>,
    /// Whether the previous poll found a vacancy.
    seemed_vacant: bool,
}

/// The classification of one poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PollOutcome {
    /// The current leader still leads.
    Unchanged,
    /// There is another leader, or the same leader with a higher term.
    NewLeader,
    /// One owner has a majority, but its term is uncertain. It may be a candidate that is still writing its final
    /// fencing token to the nodes, or its votes may be left over from an earlier term. It counts as the leader once a
    /// poll confirms the term or shows that the votes were renewed.
    Unconfirmed,
    /// The current leader is gone and has no successor yet.
    LeaderGone,
    /// No leader was seen, but the vacancy is either already reported or not yet certain.
    NoLeader,
}

impl LeaderTracker {
    pub(super) const fn new() -> Self {
        Self {
            changes: VecDeque::new(),
            current_term: None,
            last_term: None,
            current_owner: None,
            highest_term: None,
            highest_resigned_term: FencingToken::NONE,
            unconfirmed_owner: None,
            seemed_vacant: false,
        }
    }

    /// At the first poll, records the highest existing term, so that resignations of earlier leaders are not reported.
    pub(super) fn init_baseline(&mut self, status: &LockStatus) {
        self.highest_term.get_or_insert_with(|| term_upper_bound(status));
    }

    /// Records a resignation. If no poll has seen the leader with this term, that leader is added to `changes` now.
    pub(super) fn on_resigned(&mut self, term: FencingToken) {
        self.highest_resigned_term = self.highest_resigned_term.max(term);
        self.unconfirmed_owner = None;
        if self.highest_term.is_some_and(|highest_term| term > highest_term) {
            self.change_to(Some(Leader::from_resignation(term)), None);
        }
    }

    /// Records the result of a poll that began at `started`. `ttl` is the TTL that leaders use.
    pub(super) fn on_poll(
        &mut self,
        status: &LockStatus,
        started: Instant,
        ttl: Duration,
    ) -> PollOutcome {
        let outcome = self.classify(status, started);
        match outcome {
            PollOutcome::Unchanged | PollOutcome::NewLeader => {
                // Forget the unconfirmed owner. Its renewals have moved the expiries past the times stored in
                // `unconfirmed_owner`, so a later poll would otherwise mistake stale votes of this owner for freshly
                // renewed ones.
                self.unconfirmed_owner = None;
                self.seemed_vacant = false;
            }
            PollOutcome::Unconfirmed => self.mark_unconfirmed(status, ttl),
            PollOutcome::LeaderGone | PollOutcome::NoLeader => {
                self.seemed_vacant = is_vacant(status);
            }
        }
        match outcome {
            PollOutcome::NewLeader => {
                self.change_to(Leader::from_status(status), status.owner_token().cloned());
            }
            PollOutcome::LeaderGone => self.change_to(None, None),
            PollOutcome::Unchanged | PollOutcome::Unconfirmed | PollOutcome::NoLeader => {}
        }
        outcome
    }

    fn classify(&self, status: &LockStatus, started: Instant) -> PollOutcome {
        let vacancy = if self.current_term.is_some() {
            PollOutcome::LeaderGone
        } else {
            PollOutcome::NoLeader
        };
        let has_resigned = self.current_term == Some(self.highest_resigned_term);
        let Some(leader) = Leader::from_status(status) else {
            // The nodes reply at different times. If the leader's key disappeared from one node and was restored on
            // another during the poll, both may be seen as free. So a single poll does not prove a vacancy.
            let is_certain = is_vacant(status) && (has_resigned || self.seemed_vacant);
            return if is_certain { vacancy } else { PollOutcome::NoLeader };
        };
        let term = Some(leader.term());
        let is_confirmed = leader.is_confirmed(status);
        // A late acquire can bring back the votes of a term that has ended.
        let is_new_term = is_confirmed && term >= self.highest_term && term != self.last_term;
        // An owner token has only one term, but an earlier poll may have seen too low a value, before the nodes agreed
        // on the final one.
        let term_increased = is_confirmed && term > self.current_term;
        if self.current_owner.as_ref() == status.owner_token() && !term_increased {
            if has_resigned { vacancy } else { PollOutcome::Unchanged }
        } else if is_confirmed && leader.term() == self.highest_resigned_term {
            vacancy
        } else if is_new_term || self.is_renewed(status, started) {
            PollOutcome::NewLeader
        } else {
            PollOutcome::Unconfirmed
        }
    }

    /// Whether the votes belong to the unconfirmed owner and have been renewed: a vote now outlasts the expiry that was
    /// recorded for the same node, and so does a majority of the votes.
    ///
    /// Expiries differ between nodes, and each poll may reach a different majority. So a later expiry of the majority
    /// alone proves nothing.
    fn is_renewed(&self, status: &LockStatus, started: Instant) -> bool {
        let Some((owner, expiries)) = &self.unconfirmed_owner else { return false };
        let majority_ttl = status.expires_in().unwrap_or(Duration::MAX);
        status.owner_token() == Some(owner)
            && holder_ttls(status).zip(expiries).any(|(vote_ttl, expiry)| {
                vote_ttl
                    .zip(*expiry)
                    .is_some_and(|(vote_ttl, expiry)| started + vote_ttl.min(majority_ttl) > expiry)
            })
    }

    /// Records when each of the holder's votes expires unless it is renewed. A node keeps its first recorded expiry for
    /// as long as the holder is the same.
    fn mark_unconfirmed(&mut self, status: &LockStatus, ttl: Duration) {
        let Some(holder) = status.owner_token() else { return };
        self.unconfirmed_owner.take_if(|(owner, _)| owner != holder);
        let (_, expiries) = self
            .unconfirmed_owner
            .get_or_insert_with(|| (holder.clone(), vec![None; status.votes().len()]));
        // A renewal moves the expiry by about a third of the TTL. Add half of that as a margin for timing errors.
        let base = Instant::now() + ttl / 6;
        for (expiry, vote_ttl) in expiries.iter_mut().zip(holder_ttls(status)) {
            *expiry = expiry.or_else(|| base.checked_add(vote_ttl?));
        }
    }

    /// Makes `leader` the current leader, or records a vacancy for `None`, and queues the change for the caller.
    fn change_to(&mut self, leader: Option<Leader>, owner: Option<OwnerToken>) {
        self.current_term = leader.as_ref().map(Leader::term);
        self.last_term = self.current_term.or(self.last_term);
        self.highest_term = self.highest_term.max(self.current_term);
        self.current_owner = owner;
        self.changes.push_back(leader);
    }
}

/// For each node, the remaining TTL of the holder's vote. `None` if the node has no such vote, or it has no expiry.
fn holder_ttls(status: &LockStatus) -> impl Iterator<Item = Option<Duration>> {
    let votes = status.votes().iter();
    votes.map(|vote| vote.expires_in().filter(|_| vote.owner_token() == status.owner_token()))
}
