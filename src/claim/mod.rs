//! A claim: one attempt at a lock, and the lock that it became.
//!
//! All that is known of it stands here, in a [`Ballot`] for each node, under one mutex. The sender of a command notes it
//! before the first byte leaves. The node's connection notes the answer, whether anybody waits for it or not. Every decision
//! is a pure function of the ballots: see [`judges`].

pub(crate) mod command;
pub(crate) mod fencing;
pub(crate) mod lease;
mod node_state;
pub(crate) mod options;
pub(crate) mod release;
mod renewal;
pub(crate) mod tally;
pub(crate) mod wait;

use std::{
    fmt,
    sync::{Arc, Mutex, OnceLock},
    task::Waker,
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};
use tracing::Span;

use self::{
    command::{Answer, Asked, Command, Identity, Outcome, Touch, Via},
    fencing::Report,
    lease::Held,
    node_state::{Ballot, Said},
    options::{Offer, Origin, Renewal},
    release::{Release, Turn},
    renewal::Failing,
    wait::Askers,
};
use crate::{
    error::{LossReason, NodeError, Result},
    metrics::Label,
    rt::{clock, lock},
    types::{
        Few, Votes,
        validity::{ClockDrift, quorum, supported_by},
    },
};

/// Everything known about one attempt to lock, and about the lock it became.
pub(crate) struct Claim {
    /// The claim's place in the keeper's ledger.
    pub(crate) id: u64,
    pub(crate) identity: Identity,
    pub(crate) origin: Origin,
    /// What operators call locks of its kind.
    pub(crate) label: Label,
    /// There once the lock is to be renewed.
    renewal: OnceLock<Arc<Renewal>>,
    drift: ClockDrift,
    state: Mutex<ClaimState>,
    /// Notified when the lock is lost or let go, or its deadline moves.
    pub(crate) changed: Notify,
}

#[derive(Debug)]
pub(crate) struct ClaimState {
    ballots: Few<Ballot>,
    quorum: usize,
    /// How often the nodes were asked something.
    rounds: u32,
    held: Option<Held>,
    /// There while its renewals fail. Boxed, since those of most locks do not.
    failing: Option<Box<Failing>>,
    /// No node keeps the key longer than this.
    ends: Instant,
    /// There once only releases may follow. It is boxed, since thousands of locks may be held for long.
    release: Option<Box<Release>>,
    /// The attempt has come to nothing by itself, and was not given up by its caller.
    has_conceded: bool,
    /// The lock stays, and nobody is about to release it.
    is_forgotten: bool,
    /// Another guard that shares the lock has released it.
    has_ended: bool,
    /// Nothing more is asked about it.
    is_over: bool,
    /// The span of the lock's life; closed with it.
    span: Span,
    waiters: Askers,
}

/// What follows from an outcome that was noted. It is told when nobody holds a mutex that others will want.
#[derive(Debug, Default)]
#[must_use = "somebody may wait for it"]
pub(crate) struct News {
    waiters: Few<Waker>,
    /// The deadline has moved, or the lock is lost.
    has_moved: bool,
    /// What it has decided of the release.
    pub(crate) turn: Turn,
}

impl News {
    /// Wakes those who wait for the claim.
    pub(crate) fn tell(self, claim: &Claim) {
        if self.has_moved {
            claim.changed.notify_waiters();
        }
        self.waiters.into_iter().for_each(Waker::wake);
    }

    /// The same, and tells the ledger what it has decided of the claim's release.
    pub(crate) fn tell_all(self, claim: &Arc<Claim>, on_release: &dyn Fn(&Arc<Claim>, Turn)) {
        let turn = self.turn;
        self.tell(claim);
        if turn != Turn::default() {
            on_release(claim, turn);
        }
    }
}

impl Claim {
    pub(crate) fn new(
        id: u64,
        identity: Identity,
        nodes: usize,
        drift: ClockDrift,
        offer: Offer,
    ) -> Self {
        let Offer { origin, renewal, label } = offer;
        let state = ClaimState {
            ballots: (0..nodes).map(|_| Ballot::default()).collect(),
            quorum: quorum(nodes),
            rounds: 0,
            held: None,
            failing: None,
            ends: clock::now(),
            release: None,
            has_conceded: false,
            is_forgotten: false,
            has_ended: false,
            is_over: false,
            span: Span::none(),
            waiters: Askers::default(),
        };
        Self {
            id,
            identity,
            origin,
            label,
            renewal: renewal.map(OnceLock::from).unwrap_or_default(),
            drift,
            state: Mutex::new(state),
            changed: Notify::new(),
        }
    }

    pub(crate) fn key(&self) -> &str {
        &self.identity.key.name
    }

    /// Reads what the nodes have said.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&ClaimState) -> T) -> T {
        read(&lock(&self.state))
    }

    /// Notes that a command which may give the key `ttl` to live is sent `now`.
    pub(crate) fn expect_until(&self, now: Instant, ttl: Duration) {
        // What Redis keeps for the TTL by its own clock, which may run slow, is gone by then.
        let slack = ttl.saturating_sub(self.drift.usable(ttl));
        let mut state = lock(&self.state);
        state.ends = state.ends.max(now + ttl + slack);
    }

    /// Begins a round: each of these nodes is about to be asked something.
    pub(crate) fn begin_round(&self, nodes: impl Iterator<Item = usize>) -> u32 {
        let mut state = lock(&self.state);
        state.rounds += 1;
        let round = state.rounds;
        // Nothing is sent on behalf of a claim that is withdrawn, and its release has rounds of its own.
        if state.release.is_none() || state.is_forgotten {
            nodes.for_each(|node| state.ballots[node].ask(round));
        }
        round
    }

    /// Notes that a command is about to be sent to a node. `false`: it must not be.
    ///
    /// Rules 3 and 7: a withdrawal comes before this, and forbids the command, or after it, and sees the command.
    pub(crate) fn begin(&self, node: usize, command: Command) -> bool {
        if !command.claims() {
            return true;
        }
        let mut state = lock(&self.state);
        let may_follow = state.may_follow(command);
        if may_follow {
            state.ballots[node].begin();
        }
        may_follow
    }

    /// Whether a command that is under way may still be sent: late, or again in another form.
    pub(crate) fn may_follow(&self, command: Command) -> bool {
        !command.claims() || lock(&self.state).may_follow(command)
    }

    /// Notes that a command has not been sent after all, and is about to go another way.
    pub(crate) fn take_back(&self, node: usize, command: Command) {
        if command.claims() {
            lock(&self.state).ballots[node].take_back();
        }
    }

    /// Notes what came of a command at a node.
    pub(crate) fn note(&self, node: usize, asked: Asked, via: Via, outcome: Outcome) -> News {
        let mut locked = lock(&self.state);
        let state = &mut *locked;
        let mut news = News::default();
        if matches!(outcome, Outcome::Unsent(_))
            && state.release.is_some()
            && asked.command.claims()
        {
            // The release has come first, which is no failure of the node's. A renewal may still wait for this round.
            state.ballots[node].excuse(asked.round);
            news.waiters = state.take_answered();
            return news;
        }
        if asked.command.claims() {
            state.ballots[node].end(&outcome, via);
            if matches!(outcome, Outcome::Doubtful(_)) {
                news.turn = state.doubt_release(node);
            }
            let said = match outcome.into_result() {
                Ok(answer) => self.note_answer(state, node, asked, answer, &mut news),
                Err(error) => Said::Failed(error.into()),
            };
            state.ballots[node].hear(asked.round, said);
        } else {
            news.turn = state.note_release(node, asked.round, outcome, via);
        }
        news.waiters = state.take_answered();
        news
    }

    /// Notes what a node has answered of the lock. Late answers are as good as early ones, but nothing revives a lock once
    /// lost.
    fn note_answer(
        &self,
        state: &mut ClaimState,
        node: usize,
        asked: Asked,
        answer: Answer,
        news: &mut News,
    ) -> Said {
        let is_lost = state.held.is_some() && state.judge(clock::now()).is_some();
        if is_lost || !state.ballots[node].answer(asked.round) {
            return Said::No;
        }
        let ours = match answer {
            Answer::Granted { token } => Some((token, asked.command.ttl().unwrap_or_default())),
            Answer::Ours { token, expires_in } => Some((token, expires_in)),
            _ => None,
        };
        if let (Command::Touch { mode: Touch::Adopt, token: wanted, .. }, Some((token, _))) =
            (asked.command, ours)
            && token != wanted
        {
            // Ours, but not beside this token: it is no proof, but it is to be released with the rest.
            return Said::No;
        }
        if answer == Answer::Ended {
            // Another guard that shares the lock has released it: it ends for all, wherever its key still is.
            state.has_ended = true;
            state.ballots.iter_mut().for_each(|ballot| ballot.vote.until = None);
        }
        let relies = ours.filter(|(token, _)| self.relies_on(state, *token));
        let ballot = &mut state.ballots[node];
        let said = match (relies, ours) {
            (Some((token, lives)), _) => {
                ballot.accept(token, self.drift.deadline(asked.sent, lives));
                let is_heal = matches!(asked.command, Command::Touch { mode: Touch::Heal, .. });
                if is_heal {
                    ballot.vote.healed();
                }
                Said::Yes
            }
            (None, Some(_)) => {
                ballot.vote.discount();
                Said::No
            }
            (None, None) => {
                ballot.refuse(answer);
                Said::No
            }
        };
        news.has_moved = state.recount();
        said
    }

    /// Whether a node that has our lock beside this fencing counter counts for its validity.
    ///
    /// Guards that share a lock do not know of each other: one may release it, and a late acquire or heal of its attempt
    /// take a node again after another lock came and went. That other lock has moved the counters of a majority beyond
    /// our token, so that a majority beside the very token proves that it never was. A lock that is not shared is
    /// never released behind its guard's back, and a counter that moved then says nothing.
    fn relies_on(&self, state: &ClaimState, counter: u64) -> bool {
        let token = state.held.as_ref().map(|held| held.token);
        self.identity.id.is_empty() || token.is_none_or(|token| token == counter)
    }

    /// Takes back the votes of nodes whose connection does not stand any more: they may have restarted without memory.
    /// Returns whether there were any.
    pub(crate) fn void_cut_off(&self, stands: impl Fn(usize, Via) -> bool) -> bool {
        let votes = |state: &ClaimState| {
            let ballots = state.ballots.iter().enumerate();
            let votes = ballots.filter(|(_, ballot)| ballot.vote.until.is_some());
            votes.map(|(node, ballot)| (node, ballot.via())).collect()
        };
        // Asked under no mutex: that of a connection comes before the claim's.
        let mut cut_off: Votes<(usize, Via)> = self.read(votes);
        cut_off.retain(|(node, via)| !stands(*node, *via));
        let mut state = lock(&self.state);
        for (node, via) in &cut_off {
            let ballot = &mut state.ballots[*node];
            if ballot.via() == *via {
                ballot.void();
            }
        }
        !cut_off.is_empty()
    }

    /// Notes that the nodes which have said nothing of an attempt did not do so in time.
    pub(crate) fn blame_silent(&self, blame: impl Fn(usize) -> NodeError) {
        let mut state = lock(&self.state);
        let round = state.rounds;
        for (node, ballot) in state.ballots.iter_mut().enumerate() {
            if ballot.report() == Report::Awaited {
                ballot.ask(round);
                ballot.hear(round, Said::Failed(blame(node).into()));
            }
        }
    }

    /// No node keeps the key longer than this.
    pub(crate) fn ends(&self) -> Instant {
        lock(&self.state).ends
    }

    fn held<T>(&self, read: impl FnOnce(&Held) -> T) -> Option<T> {
        lock(&self.state).held.as_ref().map(read)
    }
}

impl ClaimState {
    /// Whether a command may still be sent. Of a lock that was forgotten, only the mark may follow by which its owner can join
    /// it.
    const fn may_follow(&self, command: Command) -> bool {
        self.release.is_none() || self.is_forgotten && command.marks()
    }

    /// Whether the lock is lost by `now`; a loss is for ever.
    fn judge(&mut self, now: Instant) -> Option<LossReason> {
        self.held.as_mut()?.judge(now)
    }

    /// The deadline, or why there is none by `now`.
    fn deadline(&mut self, now: Instant) -> Result<Instant, LossReason> {
        let held = self.held.as_mut().ok_or(LossReason::Expired)?;
        held.judge(now).map_or(Ok(held.valid_until), Err)
    }

    /// Counts the votes anew. Returns whether that changes anything for those who watch.
    ///
    /// Rules 4 and 6: the deadline is the last at which a majority of the configured nodes holds. Fewer votes than that
    /// are the loss, at once and for ever. Silence takes no vote away; only a no does.
    fn recount(&mut self) -> bool {
        let supported = self.supported();
        let Some(held) = self.held.as_mut().filter(|held| held.lost.is_none()) else {
            return false;
        };
        // Without a majority of grants that are known, there is nothing to rely on: a node that has not
        // answered yet may never have granted.
        let until = supported.unwrap_or(held.valid_until);
        if supported.is_none() {
            held.lose(LossReason::Taken);
        }
        std::mem::replace(&mut held.valid_until, until) != until || supported.is_none()
    }

    fn supported(&self) -> Option<Instant> {
        supported_by(self.quorum, self.ballots.iter().filter_map(|ballot| ballot.vote.until))
    }
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim")
            .field("key", &self.key())
            .field("owner_token", &self.identity.owner)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
