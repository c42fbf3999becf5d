//! The judges: what the ballots of a claim come to. They change nothing.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    ClaimState,
    ballot::Ballot,
    fencing::{Choice, Report, choose},
    refusals::Refusals,
    shortage::Shortage,
    waiting::Question,
};
use crate::error::{LossReason, NodeError};

impl ClaimState {
    /// Whether the ballots answer a question.
    pub(crate) fn can_tell(&self, question: Question) -> bool {
        match question {
            Question::Voted { is_census } => match self.choose() {
                Choice::Agreed(_) | Choice::Raise { .. } => true,
                choice => self.is_final(&choice, is_census),
            },
            Question::Refused { is_once } => {
                let is_clear = self.refusals().are_decisive() && !(is_once && self.is_split());
                is_clear || !self.is_anyone_awaited()
            }
            Question::Heard { node, round } => self.ballots[node].is_heard(round),
            Question::Confirmed { round } => self.is_round_decided(round),
            Question::Answered { round } => !self.is_open(round),
            Question::Released => self.is_over || self.verdict().is_some(),
        }
    }

    /// Which fencing token an attempt has, or what it lacks to have one.
    pub(crate) fn choose(&self) -> Choice {
        choose(self.ballots.iter().map(Ballot::report), self.quorum)
    }

    /// Whether an attempt has lost, and enough is known of why.
    pub(crate) fn is_defeated(&self, is_census: bool) -> bool {
        let choice = self.choose();
        matches!(choice, Choice::Impossible | Choice::Wait) && self.is_final(&choice, is_census)
    }

    /// Whether no answer is worth waiting for, where an attempt has no majority.
    fn is_final(&self, choice: &Choice, is_census: bool) -> bool {
        *choice == Choice::Impossible && self.is_classified(is_census) || !self.is_anyone_awaited()
    }

    pub(crate) fn refusals(&self) -> Refusals<'_> {
        Refusals::new(self.ballots.iter().filter_map(Ballot::refusal), self.ballots.len())
    }

    /// Whether some node has reported a fencing token.
    pub(crate) fn has_votes(&self) -> bool {
        self.ballots.iter().any(|ballot| ballot.report().told().is_some())
    }

    /// Whether the answers that are still awaited cannot turn contention into an outage or back.
    pub(crate) fn is_classified(&self, is_census: bool) -> bool {
        let awaited = self.count(|ballot| ballot.report() == Report::Awaited);
        let refusals = self.refusals();
        if refusals.are_decisive() {
            return !is_census || self.is_health_known();
        }
        refusals.stay_indecisive(awaited) && self.is_health_known()
    }

    /// Whether it is certain that a majority of the nodes answers, or that none does.
    fn is_health_known(&self) -> bool {
        let failed = self.count(|ballot| ballot.error().is_some());
        self.reached(0) >= self.quorum || failed > self.ballots.len() - self.quorum
    }

    /// Whether a majority answers and nobody is seen to have one, so that the votes may be given back soon.
    pub(crate) fn is_split(&self) -> bool {
        self.reached(0) >= self.quorum && self.refusals().are_split()
    }

    /// Whether a majority has the lock until then, but for what the nodes round off.
    pub(crate) fn is_supported_until(&self, until: Instant) -> bool {
        self.supported().is_some_and(|supported| supported + ROUNDING >= until)
    }

    /// Whether every node has confirmed a round, and none has refused since.
    pub(crate) fn is_unanimous(&self, round: u32) -> bool {
        self.ballots.iter().all(|ballot| ballot.has_confirmed(round) && !ballot.vote.is_refusal())
    }

    /// How many nodes have confirmed a round.
    pub(crate) fn confirmed(&self, round: u32) -> usize {
        self.count(|ballot| ballot.has_confirmed(round))
    }

    /// How many nodes have said that the lock is not the claim's.
    pub(crate) fn refused(&self, round: u32) -> usize {
        if self.has_ended {
            return self.ballots.len();
        }
        self.count(|ballot| ballot.has_refused(round))
    }

    pub(crate) fn reached(&self, round: u32) -> usize {
        self.count(|ballot| ballot.has_confirmed(round) || ballot.has_refused(round))
    }

    /// Whom the round has reached, and why not the others.
    pub(crate) fn shortage(&self, round: u32) -> Shortage {
        let errors: Vec<NodeError> = self
            .ballots
            .iter()
            .filter(|ballot| ballot.is_heard(round) && !ballot.has_confirmed(round))
            .filter_map(Ballot::error)
            .cloned()
            .collect();
        let reached = self.reached(round);
        let unheard = self.ballots.len() - reached - errors.len();
        Shortage { needed: self.quorum, reached, errors, unheard }
    }

    /// Whether it is certain that a majority has confirmed a round, or that none will.
    fn is_round_decided(&self, round: u32) -> bool {
        let lost = self.held.as_ref().and_then(|held| held.lost);
        // A lock that ran out of time may have done so in an outage: whether it has, the rest of the round tells.
        let is_lost = match lost {
            Some(LossReason::Expired) => self.reached(round) >= self.quorum,
            lost => lost.is_some(),
        };
        is_lost
            || self.confirmed(round) >= self.quorum
            || self.refused(round) > self.ballots.len() - self.quorum
            || !self.is_open(round)
    }

    /// Whether some node owes something to a round.
    pub(super) fn is_open(&self, round: u32) -> bool {
        self.ballots.iter().any(|ballot| ballot.is_open(round))
    }

    fn is_anyone_awaited(&self) -> bool {
        self.ballots.iter().any(Ballot::is_awaited)
    }

    /// Whether everything that was asked is answered, each thing by itself.
    #[cfg(test)]
    pub(crate) fn is_answered(&self) -> bool {
        self.ballots.iter().all(Ballot::is_answered)
    }

    pub(super) fn count(&self, is_one: impl Fn(&Ballot) -> bool) -> usize {
        self.ballots.iter().filter(|ballot| is_one(ballot)).count()
    }
}

/// Nodes tell how long a key lives in whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);
