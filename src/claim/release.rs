//! The end of a claim: what its release deletes, where, how it is told from other locks, and what it comes to.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    mem,
    task::Waker,
    time::Duration,
};

use tokio::time::Instant;
use tracing::Span;

use super::{
    Claim, ClaimState, News,
    command::{Answer, Command, Keep, Outcome, Released, Via},
    node_state::{Ballot, Said, Stage},
    options::Origin,
};
use crate::{
    error::{Error, LossReason, Result},
    metrics,
    rt::{clock, lock},
    targets,
    types::{Votes, token::Mark},
};

/// A release under way.
#[derive(Debug)]
pub(super) struct Release {
    began: Instant,
    /// How often the nodes were asked.
    tries: u32,
    /// The round in which they were asked last.
    round: u32,
    /// Whether the lock was valid when its release began.
    was_valid: bool,
    /// Its fencing token, if it was ever held.
    token: Option<u64>,
    /// It leaves the key in place until then, and as this.
    kept_until: Option<(Instant, Mark)>,
    /// A majority of the nodes that are asked has answered.
    is_confirmed: bool,
    pub(super) has_warned: bool,
    is_stranded: bool,
}

impl Release {
    /// Whether it leaves the key as done. Then a node counts only if it has said that it does: nothing is concluded.
    const fn is_done(&self) -> bool {
        matches!(self.kept_until, Some((_, Mark::Done)))
    }
}

/// What an outcome has decided of a release. Each of these happens once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Turn {
    /// A majority of the nodes that are asked has answered.
    pub(crate) is_confirmed: bool,
    /// Every node has answered this round, or failed.
    pub(crate) is_round_over: bool,
}

impl Claim {
    /// Ends everything but the release: from here on nothing else is sent.
    pub(crate) fn withdraw(&self) {
        let mut state = lock(&self.state);
        if state.release.is_none() {
            let now = clock::now();
            let was_held = state.held.is_some();
            let lost = state.judge(now);
            // A closed manager does not shorten what its nodes have granted.
            let was_valid = state.held.as_ref().is_some_and(|held| match lost {
                Some(LossReason::Closed) => now < held.valid_until,
                lost => lost.is_none(),
            });
            let is_ours = was_held || self.origin == Origin::Own;
            for ballot in &mut state.ballots {
                if is_ours && self.must_release(ballot) {
                    ballot.release = Stage::Pending;
                }
            }
            let token = state.held.as_ref().map(|held| held.token);
            let kept_until = state.held.as_ref().and_then(|held| held.left(was_valid, now));
            if let Some(held) = &mut state.held {
                held.is_let_go = lost.is_none();
                metrics::let_go(self.label, now.saturating_duration_since(held.since));
            }
            state.release = Some(Box::new(Release {
                began: now,
                tries: 0,
                round: 0,
                was_valid,
                token,
                kept_until,
                is_confirmed: false,
                has_warned: false,
                is_stranded: false,
            }));
        }
        let span = mem::replace(&mut state.span, Span::none());
        drop(state);
        drop(span);
        self.changed.notify_waiters();
    }

    /// Ends everything, the release too: the lock stays. That it is held may still be marked.
    pub(crate) fn forget(&self) {
        lock(&self.state).is_forgotten = true;
        self.withdraw();
    }

    /// Notes that the attempt has lost. Its undo is not announced, or waiters would wake one another for ever.
    pub(crate) fn concede(&self) {
        lock(&self.state).has_conceded = true;
    }

    /// Whether only releases may follow.
    pub(crate) fn is_withdrawn(&self) -> bool {
        lock(&self.state).release.is_some()
    }

    /// Notes that nothing more is asked about the claim.
    pub(crate) fn end(&self) {
        let mut state = lock(&self.state);
        state.is_over = true;
        let waiters = state.take_answered();
        drop(state);
        waiters.into_iter().for_each(Waker::wake);
    }

    /// Whether nothing is to be undone any more, wherever a command of it may yet be carried out.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        let state = lock(&self.state);
        state.is_over || now >= state.ends
    }

    /// Whether a node may hold a key that this claim must delete.
    ///
    /// Rule 3: a node is left out only if it said no, and nothing that was sent there is unanswered or was overlapped.
    /// Silence may mean a key.
    fn must_release(&self, ballot: &Ballot) -> bool {
        // A lock that was taken over may also lie where this claim never got through.
        let may_hold = ballot.may_hold() || self.origin == Origin::Adopted;
        may_hold && !ballot.is_clear()
    }

    /// The nodes that may still hold the key, once the claim is withdrawn. From here on they are asked to release it.
    pub(crate) fn ask_release(&self) -> (u32, Votes<usize>) {
        let mut state = lock(&self.state);
        state.rounds += 1;
        let round = state.rounds;
        if let Some(release) = &mut state.release {
            release.round = round;
            release.tries += 1;
        }
        let mut asked = Votes::new();
        for (node, ballot) in state.ballots.iter_mut().enumerate() {
            if ballot.owes_release() {
                ballot.ask(round);
                asked.push(node);
            }
        }
        (round, asked)
    }

    /// The nodes that may still hold the key, once the claim is withdrawn.
    pub(crate) fn to_release(&self) -> Votes<usize> {
        let state = lock(&self.state);
        let open = state.ballots.iter().enumerate().filter(|(_, ballot)| ballot.owes_release());
        open.map(|(node, _)| node).collect()
    }

    /// The command that releases the lock or undoes the attempt at a node.
    ///
    /// It may arrive at any later time, when the owner has other locks: owner and attempt say which one is meant.
    pub(crate) fn release_command(&self) -> Command {
        let state = lock(&self.state);
        let announced = self.announced_as(&state);
        let keep = state.kept_until().map(|(until, mark)| {
            let time = until.saturating_duration_since(clock::now());
            Keep { time, mark }
        });
        Command::Release { announced, keep: keep.filter(|keep| !keep.time.is_zero()) }
    }

    /// The number under which its release is told to those who wait, if it is.
    fn announced_as(&self, state: &ClaimState) -> Option<u64> {
        match &state.held {
            Some(held) => Some(self.release_number(held.token)),
            None if state.has_conceded => None,
            // An attempt that was given up may have passed for a lock, so that somebody waits for its end.
            None => Some(self.release_number(0)),
        }
    }

    /// What tells the release of this lock from others of its key: the fencing token, or a hash of owner and attempt where
    /// there is none. The hash lies above all tokens, so that no observer of an election takes it for a term.
    fn release_number(&self, token: u64) -> u64 {
        if token > 0 {
            return token;
        }
        let mut hasher = DefaultHasher::new();
        self.identity.owner.hash(&mut hasher);
        self.identity.id.text().hash(&mut hasher);
        hasher.finish() | 1 << 63
    }

    /// The same, of a lock that was held.
    pub(crate) fn released_as(&self) -> Option<u64> {
        self.held(|held| held.token).map(|token| self.release_number(token))
    }

    /// Whether its release leaves the key in place for now, and nobody is told.
    pub(crate) fn is_kept(&self) -> bool {
        let kept_until = lock(&self.state).kept_until();
        kept_until.is_some_and(|(until, mark)| mark == Mark::Kept && clock::now() < until)
    }

    /// Has the release leave the key as done, unless the lock is lost by then.
    pub(crate) fn done_for(&self, keep: Duration) {
        if let Some(held) = &mut lock(&self.state).held {
            held.done_for = Some(keep);
        }
    }

    /// Whether its release leaves the key as done.
    pub(crate) fn is_done(&self) -> bool {
        matches!(lock(&self.state).kept_until(), Some((_, Mark::Done)))
    }

    /// Notes that an undo at a node has ended with its connection, as what it was to undo may have.
    pub(crate) fn doubt_release(&self, node: usize) -> News {
        News { turn: lock(&self.state).doubt_release(node), ..News::default() }
    }

    /// What the release came to, as soon as the answers tell.
    pub(crate) fn verdict(&self) -> Option<Result<()>> {
        let verdict = lock(&self.state).verdict()?;
        Some(if verdict { Ok(()) } else { Err(Error::NotHeld { key: self.key().to_owned() }) })
    }

    /// That no majority has answered the release, and why.
    pub(crate) fn release_unavailable(&self) -> Error {
        lock(&self.state).release_shortage().error(self.key())
    }

    /// Whether a majority of the nodes that were asked has answered the release.
    pub(crate) fn is_released(&self) -> bool {
        lock(&self.state).release.as_ref().is_some_and(|release| release.is_confirmed)
    }

    /// How often the nodes were asked to release the lock, and since when.
    pub(crate) fn release_tries(&self) -> (u32, Instant) {
        let state = lock(&self.state);
        state.release.as_ref().map_or((0, state.ends), |release| (release.tries, release.began))
    }

    /// Notes that nothing goes on with its release. Returns whether that is new, and leaves a lock behind.
    pub(crate) fn strand(&self) -> bool {
        let mut state = lock(&self.state);
        let was_held = state.held.is_some();
        match &mut state.release {
            Some(release) if was_held && !release.is_confirmed => {
                !mem::replace(&mut release.is_stranded, true)
            }
            _ => false,
        }
    }

    /// Tells the log, once, that nobody could be reached to release it.
    pub(crate) fn warn_unreleased(&self) {
        let mut state = lock(&self.state);
        let errors = state.release_shortage().errors;
        let Some(release) = &mut state.release else { return };
        if mem::replace(&mut release.has_warned, true) {
            return;
        }
        // What never was a lock is in nobody's way.
        let was_held = release.token.is_some();
        drop(state);
        if was_held {
            metrics::release_failed(self.label);
        }
        let error = errors.first().map(|error| error as &dyn std::error::Error);
        tracing::warn!(
            target: targets::LOCK,
            key = self.key(),
            label = self.label,
            error,
            "release not confirmed; retrying until the TTL of the lock is over"
        );
    }
}

impl ClaimState {
    fn kept_until(&self) -> Option<(Instant, Mark)> {
        self.release.as_ref()?.kept_until
    }

    /// Notes what came of the release at a node.
    pub(super) fn note_release(
        &mut self,
        node: usize,
        round: u32,
        outcome: Outcome,
        via: Via,
    ) -> Turn {
        let said = match outcome.into_result() {
            Ok(answer) => {
                let released = match answer {
                    Answer::Released(released) => released,
                    _ => Released::NotOurs { counter: 0 },
                };
                let was_deleted = self.was_deleted(node, released, via);
                let stage = if was_deleted { Stage::Deleted } else { Stage::NotOurs };
                self.settle(node, round, stage);
                Said::Yes
            }
            Err(error) => {
                self.settle(node, round, Stage::Unanswered);
                Said::Failed(error.into())
            }
        };
        self.ballots[node].hear(round, said);
        self.turn(round)
    }

    /// A deletion is one, whatever a repeated release is told later.
    fn settle(&mut self, node: usize, round: u32, stage: Stage) {
        let ballot = &mut self.ballots[node];
        ballot.doubted.take_if(|doubted| stage != Stage::Unanswered && round > *doubted);
        // A late failure says nothing of a release that was answered since.
        match (ballot.release, stage) {
            (Stage::Deleted | Stage::NotAsked, _) | (Stage::NotOurs, Stage::Unanswered) => {}
            _ => ballot.release = stage,
        }
    }

    /// Whether the lock was deleted by this release, or by one before it that went unanswered.
    ///
    /// Nothing else ends a valid lock, unless the node has lost its memory, and then it has lost its counter as well. Where
    /// there is none, a connection that stands tells that the node has not restarted. If another has the key, the release
    /// before let it in.
    fn was_deleted(&self, node: usize, released: Released, via: Via) -> bool {
        let Some(release) = &self.release else { return false };
        let ballot = &self.ballots[node];
        let is_in_time = || self.held.as_ref().is_some_and(|held| clock::now() < held.valid_until);
        let counter = match released {
            Released::Deleted => return true,
            Released::Gone { counter } => counter,
            Released::NotOurs { counter } if is_in_time() => counter,
            Released::NotOurs { .. } => return false,
        };
        let has_memory = match release.token {
            Some(0) => via.is_to_one_server && via == ballot.via(),
            token => token.is_some_and(|token| counter >= token),
        };
        let was_asked = ballot.release == Stage::Unanswered;
        release.was_valid && was_asked && has_memory && !release.is_done()
    }

    /// Something that was under way at a node has ended with its connection: it may have come through behind the release,
    /// which went another way. One more finds the lock there.
    pub(super) fn doubt_release(&mut self, node: usize) -> Turn {
        let round = self.rounds;
        let ballot = &mut self.ballots[node];
        if self.is_forgotten || ballot.release == Stage::NotAsked {
            return Turn::default();
        }
        ballot.doubted = Some(round);
        Turn { is_confirmed: false, is_round_over: true }
    }

    /// What has changed with the last answer to this round.
    fn turn(&mut self, round: u32) -> Turn {
        let asked = self.count(|ballot| ballot.release != Stage::NotAsked);
        let answered = asked - self.count(Ballot::owes_release);
        let is_enough = answered >= asked.min(self.quorum);
        let is_round_over = !self.is_open(round);
        let Some(release) = &mut self.release else { return Turn::default() };
        let is_confirmed = is_enough && !mem::replace(&mut release.is_confirmed, is_enough);
        Turn { is_confirmed, is_round_over: is_round_over && round == release.round }
    }

    /// Whether the lock was the claim's until its release, as soon as the answers tell.
    pub(super) fn verdict(&self) -> Option<bool> {
        let release = self.release.as_ref()?;
        let stages = |stage| self.count(|ballot| ballot.release == stage);
        let deleted = stages(Stage::Deleted);
        let not_ours = stages(Stage::NotOurs);
        if deleted >= self.quorum {
            return Some(true);
        }
        if not_ours + stages(Stage::NotAsked) > self.ballots.len() - self.quorum {
            return Some(false);
        }
        // Some node will not tell. If a majority has answered, the deadline decides.
        let is_told =
            stages(Stage::Pending) == 0 && deleted + not_ours >= self.quorum && !release.is_done();
        is_told.then_some(release.was_valid)
    }

    fn release_shortage(&self) -> super::tally::Shortage {
        let errors = self.ballots.iter().filter(|ballot| ballot.release == Stage::Unanswered);
        let is_done = self.release.as_ref().is_some_and(|release| release.is_done());
        let stages = |stage| self.count(|ballot| ballot.release == stage);
        super::tally::Shortage {
            needed: self.quorum,
            // Of those that must have marked it, the others are none.
            reached: stages(Stage::Deleted) + if is_done { 0 } else { stages(Stage::NotOurs) },
            errors: errors.filter_map(Ballot::error).cloned().collect(),
            unheard: stages(Stage::Pending),
        }
    }
}
