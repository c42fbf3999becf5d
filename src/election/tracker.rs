//! The succession: what an observer makes of the looks and the resignations so far.
//!
//! A look is no snapshot, since each node answers at another moment. So the observer believes at once only what a look proves,
//! and looks again at the rest: see [`PollOutcome`].

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::leader::{Leader, is_vacant, last_term};
use crate::{
    inspect::{LockStatus, NodeVote},
    types::token::{FencingToken, OwnerToken},
};

pub(super) struct LeaderTracker {
    /// What is to be told next.
    pub(super) changes: VecDeque<Option<Leader>>,
    /// The term of the last change, unless that was to nobody.
    current_term: Option<FencingToken>,
    /// Whose votes made that leader, if they were seen.
    current_owner: Option<OwnerToken>,
    /// Up to this term a resignation is no news; `None` before the first look.
    pub(super) highest_term: Option<FencingToken>,
    /// The highest term of which a resignation was heard: its votes may lie about for a while.
    resigned_term: FencingToken,
    /// Whose term is in doubt, and until when its votes last at most unless they are renewed.
    unconfirmed: Option<(OwnerToken, Instant)>,
    /// Nobody led at the last look.
    seemed_vacant: bool,
}

/// What a look comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PollOutcome {
    /// The present leader still leads.
    Unchanged,
    /// Another leads, or the same in a higher term.
    NewLeader,
    /// The votes may be about to agree on another term, or be left from one before. They are a leader's if they are renewed.
    Unconfirmed,
    /// The present leader has gone, and nobody follows yet.
    LeaderGone,
    /// No leader was seen, but that is no news, or not certain yet.
    NoLeader,
}

impl LeaderTracker {
    pub(super) const fn new() -> Self {
        Self {
            changes: VecDeque::new(),
            current_term: None,
            current_owner: None,
            highest_term: None,
            resigned_term: FencingToken::NONE,
            unconfirmed: None,
            seemed_vacant: false,
        }
    }

    /// Takes all terms before the first look as the past.
    pub(super) fn init_baseline(&mut self, status: &LockStatus) {
        self.highest_term.get_or_insert_with(|| last_term(status));
    }

    /// Notes that a leader has resigned. If no look has seen it, it is told of now.
    pub(super) fn on_resigned(&mut self, term: FencingToken) {
        self.resigned_term = self.resigned_term.max(term);
        self.unconfirmed = None;
        if self.highest_term.is_some_and(|known| term > known) {
            self.change_to(Some(Leader::resigned(term)), None);
        }
    }

    /// Notes what a look has shown that was begun then, where leaders have this TTL.
    pub(super) fn on_poll(
        &mut self,
        status: &LockStatus,
        started: Instant,
        ttl: Duration,
    ) -> PollOutcome {
        let outcome = self.classify(status, started);
        match outcome {
            PollOutcome::Unchanged | PollOutcome::NewLeader => {
                // What was renewed since a doubt says nothing of what will be seen later.
                self.unconfirmed = None;
                self.seemed_vacant = false;
            }
            PollOutcome::Unconfirmed => self.mark_unconfirmed(status, ttl),
            PollOutcome::LeaderGone | PollOutcome::NoLeader => {
                self.seemed_vacant = is_vacant(status)
            }
        }
        match outcome {
            PollOutcome::NewLeader => {
                self.change_to(Leader::from_status(status), status.owner_token().cloned())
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
        let has_resigned = self.current_term == Some(self.resigned_term);
        let Some(leader) = Leader::from_status(status) else {
            // A vote that went from one node to another during one look may have been seen on neither.
            let is_certain = is_vacant(status) && (has_resigned || self.seemed_vacant);
            return if is_certain { vacancy } else { PollOutcome::NoLeader };
        };
        let term = Some(leader.term());
        let is_confirmed = leader.is_confirmed(status);
        // An owner token has one term, which may have been told too low while its votes were about to agree on it.
        let term_increased = is_confirmed && term > self.current_term;
        if self.current_owner.as_ref() == status.owner_token() && !term_increased {
            if has_resigned { vacancy } else { PollOutcome::Unchanged }
        } else if is_confirmed && leader.term() == self.resigned_term {
            vacancy
        } else if is_confirmed && term >= self.highest_term || self.is_renewed(status, started) {
            PollOutcome::NewLeader
        } else {
            PollOutcome::Unconfirmed
        }
    }

    /// Whether these are the votes in doubt, and last longer now.
    fn is_renewed(&self, status: &LockStatus, started: Instant) -> bool {
        let expires_at = started + status.expires_in().unwrap_or_default();
        self.unconfirmed_until(status).is_some_and(|deadline| expires_at > deadline)
    }

    fn mark_unconfirmed(&mut self, status: &LockStatus, ttl: Duration) {
        if self.unconfirmed_until(status).is_none() {
            // The next look may reach another majority. It shares a node with this one, so it ends no later than the last vote here.
            let votes =
                status.votes().iter().filter(|vote| vote.owner_token() == status.owner_token());
            let max_expires_in = votes.filter_map(NodeVote::expires_in).max().unwrap_or_default();
            // A renewal comes each third of the TTL, and adds as much.
            let deadline = Instant::now() + max_expires_in + ttl / 6;
            self.unconfirmed = status.owner_token().map(|owner| (owner.clone(), deadline));
        }
    }

    fn unconfirmed_until(&self, status: &LockStatus) -> Option<Instant> {
        let (owner, deadline) = self.unconfirmed.as_ref()?;
        (status.owner_token() == Some(owner)).then_some(*deadline)
    }

    fn change_to(&mut self, leader: Option<Leader>, owner: Option<OwnerToken>) {
        self.current_term = leader.as_ref().map(Leader::term);
        self.highest_term = self.highest_term.max(self.current_term);
        self.current_owner = owner;
        self.changes.push_back(leader);
    }
}
