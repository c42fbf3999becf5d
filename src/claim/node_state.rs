//! A ballot: all that is known of one node about one claim.
//!
//! A vote: what one node has said of a claim, and until when that may be relied on.

use tokio::time::Instant;

use super::{
    command::{Answer, Outcome, Via},
    fencing::Report,
    tally::Refused,
};
use crate::error::NodeError;

/// How often one lock is put back on one node: enough for restarts.
const MOST_HEALS: u32 = 16;

#[derive(Debug, Default)]
pub(crate) struct Ballot {
    /// The last round in which the node was asked something.
    asked: u32,
    /// The last round of which something was heard, be it a failure.
    heard: u32,
    /// The last round that the node has answered, and the last in which the lock was the claim's there.
    answered: u32,
    confirmed: u32,
    pub(super) said: Said,
    /// The commands that may take or keep the lock and have no answer. As long as there are any, the node may have it.
    under_way: u32,
    /// A command was carried out, or may have been.
    may_hold: bool,
    /// A command was sent while another was under way. Then the answers do not tell which of them ran last: one whose
    /// script was unknown is sent again, behind the other.
    is_overlapped: bool,
    /// The connection on which the node has answered last.
    via: Via,
    pub(super) vote: Vote,
    /// Whose lock is in the way there. Boxed, since most nodes have none.
    refusal: Option<Box<Refused>>,
    pub(super) release: Stage,
    /// In this round something may have come through behind the release: it is asked once more, whatever it has said.
    pub(super) doubted: Option<u32>,
}

/// What a node has said last, or why it has said nothing.
#[derive(Clone, Debug, Default)]
pub(super) enum Said {
    #[default]
    Nothing,
    /// The lock is the claim's.
    Yes,
    No,
    Failed(Box<NodeError>),
}

/// How the release stands at a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    /// It cannot have the lock.
    #[default]
    NotAsked,
    Pending,
    /// Asked in vain: the lock may be deleted there, now or later, and the node may have lost its memory.
    Unanswered,
    Deleted,
    NotOurs,
}

impl Ballot {
    /// Notes that the node is asked in this round.
    pub(super) const fn ask(&mut self, round: u32) {
        self.asked = round;
    }

    /// Whether the node owes something to this round.
    pub(super) const fn is_open(&self, round: u32) -> bool {
        self.asked >= round && self.heard < round
    }

    /// Whether the node has been asked something of which nothing was heard yet.
    pub(super) const fn is_awaited(&self) -> bool {
        self.heard < self.asked
    }

    /// Whether something was heard of the node since this round began.
    pub(super) fn is_heard(&self, round: u32) -> bool {
        self.heard >= round.max(1)
    }

    /// Whether the lock was the claim's there in this round, or in a later one. A failure since does not change that.
    pub(super) fn has_confirmed(&self, round: u32) -> bool {
        self.confirmed >= round.max(1)
    }

    /// Whether the node's last word since this round began is that the lock there is not the claim's.
    pub(super) fn has_refused(&self, round: u32) -> bool {
        self.is_heard(round) && matches!(self.said, Said::No)
    }

    /// Notes that a command that may take or keep the lock is sent.
    pub(super) const fn begin(&mut self) {
        self.is_overlapped |= self.under_way > 0;
        self.under_way += 1;
    }

    /// Notes that such a command was not sent after all.
    pub(super) const fn take_back(&mut self) {
        self.under_way = self.under_way.saturating_sub(1);
    }

    /// Notes how a command ended that may take or keep the lock.
    pub(super) fn end(&mut self, outcome: &Outcome, via: Via) {
        match outcome {
            Outcome::Answered(_) => self.via = via,
            Outcome::Doubtful(_) | Outcome::Void(_) => {}
            Outcome::Unsent(_) | Outcome::Silent(_) => return,
        }
        self.under_way = self.under_way.saturating_sub(1);
        self.may_hold |= !matches!(outcome, Outcome::Void(_));
    }

    /// Notes what was heard of a round. What an earlier round brings on another connection is old news.
    pub(super) fn hear(&mut self, round: u32, said: Said) {
        if matches!(said, Said::Yes) {
            self.confirmed = self.confirmed.max(round);
        }
        if round >= self.heard {
            self.heard = round;
            self.said = said;
        }
    }

    /// Notes that the node owes nothing to a round, since it was not asked after all.
    ///
    /// A round that began after the withdrawal was never open, and must not close that of the release.
    pub(super) const fn excuse(&mut self, round: u32) {
        if self.is_open(round) {
            self.heard = round;
        }
    }

    /// Notes an answer of this round. `false`: the node has answered a later one since.
    pub(super) const fn answer(&mut self, round: u32) -> bool {
        let is_new = round >= self.answered;
        if is_new {
            self.answered = round;
        }
        is_new
    }

    /// Notes that the node has the lock of another, or none.
    pub(super) fn refuse(&mut self, answer: Answer) {
        self.vote.refuse(&answer);
        self.refusal = Some(Box::new(answer.into()));
    }

    /// Notes that the node has the claim's lock until then at least, under this token.
    pub(super) fn accept(&mut self, token: u64, until: Instant) {
        self.vote.grant(token, until);
        self.refusal = None;
    }

    pub(crate) fn refusal(&self) -> Option<&Refused> {
        self.refusal.as_deref()
    }

    /// Why the node has not answered, if that is the last that was heard of it.
    pub(super) fn error(&self) -> Option<&NodeError> {
        match &self.said {
            Said::Failed(error) => Some(error),
            _ => None,
        }
    }

    /// What the node has reported to an attempt.
    pub(super) const fn report(&self) -> Report {
        match (&self.said, self.vote.token()) {
            (_, Some(told)) if self.is_awaited() => Report::Raising(told),
            _ if self.is_awaited() || self.asked == 0 => Report::Awaited,
            (Said::Yes, Some(told)) => Report::Told(told),
            _ => Report::Out,
        }
    }

    /// Takes a vote back.
    pub(super) fn void(&mut self) {
        self.vote.until = None;
        self.said = Said::Nothing;
        self.confirmed = 0;
    }

    pub(super) const fn via(&self) -> Via {
        self.via
    }

    /// Whether the node may have the lock: something was carried out there or is under way.
    pub(super) const fn may_hold(&self) -> bool {
        self.may_hold || self.under_way > 0
    }

    /// Whether the node's last word was that the lock there is not the claim's, and nothing can have changed that.
    pub(super) const fn is_clear(&self) -> bool {
        self.vote.is_refusal() && self.under_way == 0 && !self.is_overlapped
    }

    /// Whether the node has yet to answer the release.
    pub(super) const fn owes_release(&self) -> bool {
        matches!(self.release, Stage::Pending | Stage::Unanswered) || self.doubted.is_some()
    }

    #[cfg(test)]
    pub(super) const fn is_answered(&self) -> bool {
        self.under_way == 0 && !self.is_overlapped
    }
}

/// One node's vote for a claim.
#[derive(Clone, Debug, Default)]
pub(crate) struct Vote {
    /// Until when the node's grant may be relied on.
    pub(crate) until: Option<Instant>,
    /// The fencing counter there, as reported while the lock was ours.
    token: Option<u64>,
    /// The node said last that the lock there is not ours.
    refused: Option<Denial>,
    /// How often the key was put back there.
    heals: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Denial {
    /// There is no key at all.
    Gone,
    /// It is another's.
    Taken,
}

impl Vote {
    /// Notes that the lock is ours there until then, under this token. An earlier grant stays.
    pub(crate) fn grant(&mut self, token: u64, until: Instant) {
        self.token = Some(token);
        self.refused = None;
        self.until = self.until.max(Some(until));
    }

    /// Notes that the lock is not ours there.
    pub(crate) fn refuse(&mut self, answer: &Answer) {
        let is_gone = *answer == Answer::Gone;
        self.refused = Some(if is_gone { Denial::Gone } else { Denial::Taken });
        self.token = None;
        self.until = None;
    }

    /// Notes that the lock is ours there, but is not to be relied on.
    pub(crate) const fn discount(&mut self) {
        self.refused = None;
        self.until = None;
    }

    pub(super) const fn token(&self) -> Option<u64> {
        self.token
    }

    /// Relies on the node only if its counter is at this very token.
    pub(crate) fn count_beside(&mut self, token: u64) {
        if self.token != Some(token) {
            self.until = None;
        }
    }

    /// Whether the node said last that the lock there is not ours.
    pub(crate) const fn is_refusal(&self) -> bool {
        self.refused.is_some()
    }

    /// Whether the key is to be put back there; from here on it may be. A node that drops it again and again, or
    /// somebody who deletes it there, has the last word.
    pub(crate) fn heal(&mut self) -> bool {
        let may_heal = self.refused == Some(Denial::Gone) && self.heals < MOST_HEALS;
        if may_heal {
            self.refused = None;
        }
        may_heal
    }

    /// Notes that the key was put back there.
    pub(crate) const fn healed(&mut self) {
        self.heals += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::claim::command::Whose;

    fn taken() -> Answer {
        let (holder, name) = ("another".to_owned(), None);
        Answer::Refused { expires_in: None, holder, name, whose: Whose::Anothers }
    }

    #[test]
    fn a_key_that_is_gone_is_put_back_and_one_of_anothers_is_not() {
        let mut vote = Vote::default();
        assert!(!vote.heal(), "nothing was refused");
        vote.refuse(&taken());
        assert!(!vote.heal(), "it is another's");
        vote.refuse(&Answer::Gone);
        assert!(vote.heal());
        assert!(!vote.heal(), "it is on its way");
    }

    #[test]
    fn a_key_that_goes_again_and_again_is_given_up() {
        let mut vote = Vote::default();
        let mut heals = 0;
        vote.refuse(&Answer::Gone);
        while vote.heal() {
            heals += 1;
            vote.healed();
            vote.refuse(&Answer::Gone);
            assert!(heals <= MOST_HEALS);
        }
        assert_eq!(heals, MOST_HEALS);
    }

    #[test]
    fn a_refusal_takes_the_grant_back_until_there_is_another() {
        let (mut vote, now) = (Vote::default(), Instant::now());
        vote.grant(7, now);
        vote.refuse(&Answer::Gone);
        assert!(vote.is_refusal() && vote.until.is_none() && vote.token.is_none());
        vote.grant(8, now);
        assert!(!vote.is_refusal() && vote.until == Some(now) && vote.token == Some(8));
    }

    #[test]
    fn an_earlier_grant_does_not_shorten_a_later_one() {
        let (mut vote, now) = (Vote::default(), Instant::now());
        let later = now + Duration::from_secs(1);
        vote.grant(7, later);
        vote.grant(7, now);
        assert_eq!(vote.until, Some(later));
    }
}
