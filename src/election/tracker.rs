//! The succession: what an observer makes of the looks and the resignations so far.
//!
//! A look is no snapshot, since each node answers at another moment. So the observer believes at once only what a look proves,
//! and looks again at the rest: see [`Verdict`].

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use super::leader::{Leader, is_vacant, last_term};
use crate::{
    inspect::{LockStatus, NodeVote},
    types::token::{FencingToken, OwnerToken},
};

pub(super) struct Succession {
    /// What is to be told next.
    pub(super) changes: VecDeque<Option<Leader>>,
    /// The term of the last change, unless that was to nobody.
    present: Option<FencingToken>,
    /// Whose votes made that leader, if they were seen.
    leading: Option<OwnerToken>,
    /// Up to this term a resignation is no news; `None` before the first look.
    pub(super) term: Option<FencingToken>,
    /// The highest term of which a resignation was heard: its votes may lie about for a while.
    resigned: FencingToken,
    /// Whose term is in doubt, and until when its votes last at most unless they are renewed.
    doubted: Option<(OwnerToken, Instant)>,
    /// Nobody led at the last look.
    seemed_vacant: bool,
}

/// What a look comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The present leader still leads.
    Same,
    /// Another leads, or the same in a higher term.
    New,
    /// The votes may be about to agree on another term, or be left from one before. They are a leader's if they are renewed.
    Doubtful,
    /// The present leader has gone, and nobody follows yet.
    Gone,
    /// No leader was seen, but that is no news, or not certain yet.
    Nobody,
}

impl Succession {
    pub(super) const fn new() -> Self {
        Self {
            changes: VecDeque::new(),
            present: None,
            leading: None,
            term: None,
            resigned: FencingToken::NONE,
            doubted: None,
            seemed_vacant: false,
        }
    }

    /// Takes all terms before the first look as the past.
    pub(super) fn begin_at(&mut self, status: &LockStatus) {
        self.term.get_or_insert_with(|| last_term(status));
    }

    /// Notes that a leader has resigned. If no look has seen it, it is told of now.
    pub(super) fn note_resigned(&mut self, term: FencingToken) {
        self.resigned = self.resigned.max(term);
        self.doubted = None;
        if self.term.is_some_and(|known| term > known) {
            self.change_to(Some(Leader::past(term)), None);
        }
    }

    /// Notes what a look has shown that was begun then, where leaders have this TTL.
    pub(super) fn note(&mut self, status: &LockStatus, asked: Instant, ttl: Duration) -> Verdict {
        let verdict = self.judge(status, asked);
        match verdict {
            Verdict::Same | Verdict::New => {
                // What was renewed since a doubt says nothing of what will be seen later.
                self.doubted = None;
                self.seemed_vacant = false;
            }
            Verdict::Doubtful => self.doubt(status, ttl),
            Verdict::Gone | Verdict::Nobody => self.seemed_vacant = is_vacant(status),
        }
        match verdict {
            Verdict::New => self.change_to(Leader::of(status), status.owner_token().cloned()),
            Verdict::Gone => self.change_to(None, None),
            Verdict::Same | Verdict::Doubtful | Verdict::Nobody => {}
        }
        verdict
    }

    fn judge(&self, status: &LockStatus, asked: Instant) -> Verdict {
        let vacancy = if self.present.is_some() { Verdict::Gone } else { Verdict::Nobody };
        let has_resigned = self.present == Some(self.resigned);
        let Some(leader) = Leader::of(status) else {
            // A vote that went from one node to another during one look may have been seen on neither.
            let is_certain = is_vacant(status) && (has_resigned || self.seemed_vacant);
            return if is_certain { vacancy } else { Verdict::Nobody };
        };
        let term = Some(leader.term());
        let is_sure = leader.is_sure(status);
        // An owner token has one term, which may have been told too low while its votes were about to agree on it.
        let has_risen = is_sure && term > self.present;
        if self.leading.as_ref() == status.owner_token() && !has_risen {
            if has_resigned { vacancy } else { Verdict::Same }
        } else if is_sure && leader.term() == self.resigned {
            vacancy
        } else if is_sure && term >= self.term || self.is_renewed(status, asked) {
            Verdict::New
        } else {
            Verdict::Doubtful
        }
    }

    /// Whether these are the votes in doubt, and last longer now.
    fn is_renewed(&self, status: &LockStatus, asked: Instant) -> bool {
        let ends = asked + status.expires_in().unwrap_or_default();
        self.doubted_until(status).is_some_and(|until| ends > until)
    }

    fn doubt(&mut self, status: &LockStatus, ttl: Duration) {
        if self.doubted_until(status).is_none() {
            // The next look may reach another majority. It shares a node with this one, so it ends no later than the last vote here.
            let votes =
                status.votes().iter().filter(|vote| vote.owner_token() == status.owner_token());
            let longest = votes.filter_map(NodeVote::expires_in).max().unwrap_or_default();
            // A renewal comes each third of the TTL, and adds as much.
            let until = Instant::now() + longest + ttl / 6;
            self.doubted = status.owner_token().map(|owner| (owner.clone(), until));
        }
    }

    fn doubted_until(&self, status: &LockStatus) -> Option<Instant> {
        let (owner, until) = self.doubted.as_ref()?;
        (status.owner_token() == Some(owner)).then_some(*until)
    }

    fn change_to(&mut self, leader: Option<Leader>, owner: Option<OwnerToken>) {
        self.present = leader.as_ref().map(Leader::term);
        self.term = self.term.max(self.present);
        self.leading = owner;
        self.changes.push_back(leader);
    }
}
