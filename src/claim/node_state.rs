//! A ballot: all that is known of one node about one claim.
//!
//! A vote: what one node has said of a claim, and until when that may be relied on.

use tokio::time::Instant;

use super::{
    command::{ConnectionId, Outcome, Response},
    fencing::Report,
    tally::NodeRefusal,
};
use crate::error::NodeError;

/// How often one lock is put back on one node: enough for restarts.
const MAX_HEALS: u32 = 16;

#[derive(Debug, Default)]
pub(crate) struct NodeState {
    /// The last round in which the node was asked something.
    sent_round: u32,
    /// The last round of which something was heard, be it a failure.
    closed_round: u32,
    /// The last round that the node has answered, and the last in which the lock was the claim's there.
    replied_round: u32,
    confirmed_round: u32,
    pub(super) last_reply: LastReply,
    /// The commands that may take or keep the lock and have no answer. As long as there are any, the node may have it.
    in_flight: u32,
    /// A command was carried out, or may have been.
    may_hold: bool,
    /// A command was sent while another was under way. Then the answers do not tell which of them ran last: one whose
    /// script was unknown is sent again, behind the other.
    is_overlapped: bool,
    /// The connection on which the node has answered last.
    connection_id: ConnectionId,
    pub(super) vote: Vote,
    /// Whose lock is in the way there. Boxed, since most nodes have none.
    refusal: Option<Box<NodeRefusal>>,
    pub(super) release: ReleaseState,
    /// In this round something may have come through behind the release: it is asked once more, whatever it has said.
    pub(super) release_retry_round: Option<u32>,
}

/// What a node has said last, or why it has said nothing.
#[derive(Clone, Debug, Default)]
pub(super) enum LastReply {
    #[default]
    Nothing,
    /// The lock is the claim's.
    Confirmed,
    Refused,
    Failed(Box<NodeError>),
}

/// How the release stands at a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReleaseState {
    /// It cannot have the lock.
    #[default]
    NotNeeded,
    Pending,
    /// Asked in vain: the lock may be deleted there, now or later, and the node may have lost its memory.
    Unconfirmed,
    Deleted,
    NotOurs,
}

impl NodeState {
    /// Notes that the node is asked in this round.
    pub(super) const fn open_round(&mut self, round: u32) {
        self.sent_round = round;
    }

    /// Whether the node owes something to this round.
    pub(super) const fn is_open(&self, round: u32) -> bool {
        self.sent_round >= round && self.closed_round < round
    }

    /// Whether the node has been asked something of which nothing was heard yet.
    pub(super) const fn is_pending(&self) -> bool {
        self.closed_round < self.sent_round
    }

    /// Whether something was heard of the node since this round began.
    pub(super) fn has_outcome(&self, round: u32) -> bool {
        self.closed_round >= round.max(1)
    }

    /// Whether the lock was the claim's there in this round, or in a later one. A failure since does not change that.
    pub(super) fn has_confirmed(&self, round: u32) -> bool {
        self.confirmed_round >= round.max(1)
    }

    /// Whether the node's last word since this round began is that the lock there is not the claim's.
    pub(super) fn has_refused(&self, round: u32) -> bool {
        self.has_outcome(round) && matches!(self.last_reply, LastReply::Refused)
    }

    /// Notes that a command that may take or keep the lock is sent.
    pub(super) const fn begin_send(&mut self) {
        self.is_overlapped |= self.in_flight > 0;
        self.in_flight += 1;
    }

    /// Notes that such a command was not sent after all.
    pub(super) const fn cancel_send(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Notes how a command ended that may take or keep the lock.
    pub(super) fn end_send(&mut self, outcome: &Outcome, connection_id: ConnectionId) {
        match outcome {
            Outcome::Replied(_) => self.connection_id = connection_id,
            Outcome::Indeterminate(_) | Outcome::NotApplied(_) => {}
            Outcome::NotSent(_) | Outcome::TimedOut(_) => return,
        }
        self.in_flight = self.in_flight.saturating_sub(1);
        self.may_hold |= !matches!(outcome, Outcome::NotApplied(_));
    }

    /// Notes what was heard of a round. What an earlier round brings on another connection is old news.
    pub(super) fn record_reply(&mut self, round: u32, reply: LastReply) {
        if matches!(reply, LastReply::Confirmed) {
            self.confirmed_round = self.confirmed_round.max(round);
        }
        if round >= self.closed_round {
            self.closed_round = round;
            self.last_reply = reply;
        }
    }

    /// Notes that the node owes nothing to a round, since it was not asked after all.
    ///
    /// A round that began after the withdrawal was never open, and must not close that of the release.
    pub(super) const fn skip_round(&mut self, round: u32) {
        if self.is_open(round) {
            self.closed_round = round;
        }
    }

    /// Notes an answer of this round. `false`: the node has answered a later one since.
    pub(super) const fn advance_replied_round(&mut self, round: u32) -> bool {
        let is_latest = round >= self.replied_round;
        if is_latest {
            self.replied_round = round;
        }
        is_latest
    }

    /// Notes that the node has the lock of another, or none.
    pub(super) fn record_refusal(&mut self, response: Response) {
        self.vote.record_refusal(&response);
        self.refusal = Some(Box::new(response.into()));
    }

    /// Notes that the node has the claim's lock until then at least, under this token.
    pub(super) fn record_grant(&mut self, token: u64, valid_until: Instant) {
        self.vote.record_grant(token, valid_until);
        self.refusal = None;
    }

    pub(crate) fn refusal(&self) -> Option<&NodeRefusal> {
        self.refusal.as_deref()
    }

    /// Why the node has not answered, if that is the last that was heard of it.
    pub(super) fn error(&self) -> Option<&NodeError> {
        match &self.last_reply {
            LastReply::Failed(error) => Some(error),
            _ => None,
        }
    }

    /// What the node has reported to an attempt.
    pub(super) const fn report(&self) -> Report {
        match (&self.last_reply, self.vote.token()) {
            (_, Some(token)) if self.is_pending() => Report::Raising(token),
            _ if self.is_pending() || self.sent_round == 0 => Report::Pending,
            (LastReply::Confirmed, Some(token)) => Report::Reported(token),
            _ => Report::Excluded,
        }
    }

    /// Takes a vote back.
    pub(super) fn discard_vote(&mut self) {
        self.vote.valid_until = None;
        self.last_reply = LastReply::Nothing;
        self.confirmed_round = 0;
    }

    pub(super) const fn connection_id(&self) -> ConnectionId {
        self.connection_id
    }

    /// Whether the node may have the lock: something was carried out there or is under way.
    pub(super) const fn may_hold(&self) -> bool {
        self.may_hold || self.in_flight > 0
    }

    /// Whether the node's last word was that the lock there is not the claim's, and nothing can have changed that.
    pub(super) const fn has_final_refusal(&self) -> bool {
        self.vote.is_refusal() && self.in_flight == 0 && !self.is_overlapped
    }

    /// Whether the node has yet to answer the release.
    pub(super) const fn needs_release(&self) -> bool {
        matches!(self.release, ReleaseState::Pending | ReleaseState::Unconfirmed)
            || self.release_retry_round.is_some()
    }

    #[cfg(test)]
    pub(super) const fn all_replied(&self) -> bool {
        self.in_flight == 0 && !self.is_overlapped
    }
}

/// One node's vote for a claim.
#[derive(Clone, Debug, Default)]
pub(crate) struct Vote {
    /// Until when the node's grant may be relied on.
    pub(crate) valid_until: Option<Instant>,
    /// The fencing counter there, as reported while the lock was ours.
    token: Option<u64>,
    /// The node said last that the lock there is not ours.
    refused: Option<RefusalKind>,
    /// How often the key was put back there.
    heals: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RefusalKind {
    /// There is no key at all.
    Gone,
    /// It is another's.
    Taken,
}

impl Vote {
    /// Notes that the lock is ours there until then, under this token. An earlier grant stays.
    pub(crate) fn record_grant(&mut self, token: u64, valid_until: Instant) {
        self.token = Some(token);
        self.refused = None;
        self.valid_until = self.valid_until.max(Some(valid_until));
    }

    /// Notes that the lock is not ours there.
    pub(crate) fn record_refusal(&mut self, response: &Response) {
        let is_gone = *response == Response::Gone;
        self.refused = Some(if is_gone { RefusalKind::Gone } else { RefusalKind::Taken });
        self.token = None;
        self.valid_until = None;
    }

    /// Notes that the lock is ours there, but is not to be relied on.
    pub(crate) const fn invalidate(&mut self) {
        self.refused = None;
        self.valid_until = None;
    }

    pub(super) const fn token(&self) -> Option<u64> {
        self.token
    }

    /// Relies on the node only if its counter is at this very token.
    pub(crate) fn require_token(&mut self, token: u64) {
        if self.token != Some(token) {
            self.valid_until = None;
        }
    }

    /// Whether the node said last that the lock there is not ours.
    pub(crate) const fn is_refusal(&self) -> bool {
        self.refused.is_some()
    }

    /// Whether the key is to be put back there; from here on it may be. A node that drops it again and again, or
    /// somebody who deletes it there, has the last word.
    pub(crate) fn begin_heal(&mut self) -> bool {
        let may_heal = self.refused == Some(RefusalKind::Gone) && self.heals < MAX_HEALS;
        if may_heal {
            self.refused = None;
        }
        may_heal
    }

    /// Notes that the key was put back there.
    pub(crate) const fn record_heal(&mut self) {
        self.heals += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::claim::command::Conflict;

    fn taken() -> Response {
        let (holder, name) = ("another".to_owned(), None);
        Response::Refused { expires_in: None, holder, name, conflict: Conflict::OtherOwner }
    }

    #[test]
    fn a_key_that_is_gone_is_put_back_and_one_of_anothers_is_not() {
        let mut vote = Vote::default();
        assert!(!vote.begin_heal(), "nothing was refused");
        vote.record_refusal(&taken());
        assert!(!vote.begin_heal(), "it is another's");
        vote.record_refusal(&Response::Gone);
        assert!(vote.begin_heal());
        assert!(!vote.begin_heal(), "it is on its way");
    }

    #[test]
    fn a_key_that_goes_again_and_again_is_given_up() {
        let mut vote = Vote::default();
        let mut heals = 0;
        vote.record_refusal(&Response::Gone);
        while vote.begin_heal() {
            heals += 1;
            vote.record_heal();
            vote.record_refusal(&Response::Gone);
            assert!(heals <= MAX_HEALS);
        }
        assert_eq!(heals, MAX_HEALS);
    }

    #[test]
    fn a_refusal_takes_the_grant_back_until_there_is_another() {
        let (mut vote, now) = (Vote::default(), Instant::now());
        vote.record_grant(7, now);
        vote.record_refusal(&Response::Gone);
        assert!(vote.is_refusal() && vote.valid_until.is_none() && vote.token.is_none());
        vote.record_grant(8, now);
        assert!(!vote.is_refusal() && vote.valid_until == Some(now) && vote.token == Some(8));
    }

    #[test]
    fn an_earlier_grant_does_not_shorten_a_later_one() {
        let (mut vote, now) = (Vote::default(), Instant::now());
        let later = now + Duration::from_secs(1);
        vote.record_grant(7, later);
        vote.record_grant(7, now);
        assert_eq!(vote.valid_until, Some(later));
    }
}
