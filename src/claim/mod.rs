//! A claim: one attempt at a lock, and the lock that it became.
//!
//! All that is known of it stands here, in a [`NodeState`] for each node, under one mutex. The sender of a command notes it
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
    command::{Command, ConnectionId, Identity, Outcome, Request, Response, TouchMode},
    fencing::Report,
    lease::Lease,
    node_state::{LastReply, NodeState},
    options::{ClaimOptions, Origin, RenewalConfig},
    release::{Release, ReleaseProgress},
    renewal::RenewalFailures,
    wait::ClaimWaiters,
};
use crate::{
    error::{LossReason, NodeError, Result},
    metrics::Label,
    rt::{clock, lock},
    types::{
        PerNode, SmallList,
        validity::{ClockDrift, quorum, quorum_deadline},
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
    renewal: OnceLock<Arc<RenewalConfig>>,
    drift: ClockDrift,
    state: Mutex<ClaimState>,
    /// Notified when the lock is lost or let go, or its deadline moves.
    pub(crate) changed: Notify,
}

#[derive(Debug)]
pub(crate) struct ClaimState {
    node_states: SmallList<NodeState>,
    quorum: usize,
    /// How often the nodes were asked something.
    rounds: u32,
    lease: Option<Lease>,
    /// There while its renewals fail. Boxed, since those of most locks do not.
    renewal_failures: Option<Box<RenewalFailures>>,
    /// No node keeps the key longer than this.
    max_expiry: Instant,
    /// There once only releases may follow. It is boxed, since thousands of locks may be held for long.
    release: Option<Box<Release>>,
    /// The attempt has come to nothing by itself, and was not given up by its caller.
    attempt_failed: bool,
    /// The lock stays, and nobody is about to release it.
    is_forgotten: bool,
    /// Another guard that shares the lock has released it.
    released_by_peer: bool,
    /// Nothing more is asked about it.
    is_finished: bool,
    /// The span of the lock's life; closed with it.
    span: Span,
    waiters: ClaimWaiters,
}

/// What follows from an outcome that was noted. It is told when nobody holds a mutex that others will want.
#[derive(Debug, Default)]
#[must_use = "somebody may wait for it"]
pub(crate) struct Wakeups {
    waiters: SmallList<Waker>,
    /// The deadline has moved, or the lock is lost.
    deadline_changed: bool,
    /// What it has decided of the release.
    pub(crate) progress: ReleaseProgress,
}

impl Wakeups {
    /// Wakes those who wait for the claim.
    pub(crate) fn wake(self, claim: &Claim) {
        if self.deadline_changed {
            claim.changed.notify_waiters();
        }
        self.waiters.into_iter().for_each(Waker::wake);
    }

    /// The same, and tells the ledger what it has decided of the claim's release.
    pub(crate) fn wake_and_report(
        self,
        claim: &Arc<Claim>,
        on_release: &dyn Fn(&Arc<Claim>, ReleaseProgress),
    ) {
        let progress = self.progress;
        self.wake(claim);
        if progress != ReleaseProgress::default() {
            on_release(claim, progress);
        }
    }
}

impl Claim {
    pub(crate) fn new(
        id: u64,
        identity: Identity,
        node_count: usize,
        drift: ClockDrift,
        options: ClaimOptions,
    ) -> Self {
        let ClaimOptions { origin, renewal, label } = options;
        let state = ClaimState {
            node_states: (0..node_count).map(|_| NodeState::default()).collect(),
            quorum: quorum(node_count),
            rounds: 0,
            lease: None,
            renewal_failures: None,
            max_expiry: clock::now(),
            release: None,
            attempt_failed: false,
            is_forgotten: false,
            released_by_peer: false,
            is_finished: false,
            span: Span::none(),
            waiters: ClaimWaiters::default(),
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
    pub(crate) fn raise_max_expiry(&self, now: Instant, ttl: Duration) {
        // What Redis keeps for the TTL by its own clock, which may run slow, is gone by then.
        let slack = ttl.saturating_sub(self.drift.usable(ttl));
        let mut state = lock(&self.state);
        state.max_expiry = state.max_expiry.max(now + ttl + slack);
    }

    /// Begins a round: each of these nodes is about to be asked something.
    pub(crate) fn begin_round(&self, nodes: impl Iterator<Item = usize>) -> u32 {
        let mut state = lock(&self.state);
        state.rounds += 1;
        let round = state.rounds;
        // Nothing is sent on behalf of a claim that is withdrawn, and its release has rounds of its own.
        if state.release.is_none() || state.is_forgotten {
            nodes.for_each(|node| state.node_states[node].open_round(round));
        }
        round
    }

    /// Notes that a command is about to be sent to a node. `false`: it must not be.
    ///
    /// Rules 3 and 7: a withdrawal comes before this, and forbids the command, or after it, and sees the command.
    pub(crate) fn begin_send(&self, node: usize, command: Command) -> bool {
        if !command.may_set_key() {
            return true;
        }
        let mut state = lock(&self.state);
        let may_send = state.may_send(command);
        if may_send {
            state.node_states[node].begin_send();
        }
        may_send
    }

    /// Whether a command that is under way may still be sent: late, or again in another form.
    pub(crate) fn may_send(&self, command: Command) -> bool {
        !command.may_set_key() || lock(&self.state).may_send(command)
    }

    /// Notes that a command has not been sent after all, and is about to go another way.
    pub(crate) fn cancel_send(&self, node: usize, command: Command) {
        if command.may_set_key() {
            lock(&self.state).node_states[node].cancel_send();
        }
    }

    /// Notes what came of a command at a node.
    pub(crate) fn record_outcome(
        &self,
        node: usize,
        request: Request,
        connection_id: ConnectionId,
        outcome: Outcome,
    ) -> Wakeups {
        let mut guard = lock(&self.state);
        let state = &mut *guard;
        let mut wakeups = Wakeups::default();
        if matches!(outcome, Outcome::NotSent(_))
            && state.release.is_some()
            && request.command.may_set_key()
        {
            // The release has come first, which is no failure of the node's. A renewal may still wait for this round.
            state.node_states[node].skip_round(request.round);
            wakeups.waiters = state.take_ready();
            return wakeups;
        }
        if request.command.may_set_key() {
            state.node_states[node].end_send(&outcome, connection_id);
            if matches!(outcome, Outcome::Indeterminate(_)) {
                wakeups.progress = state.require_release_retry(node);
            }
            let reply = match outcome.into_result() {
                Ok(response) => self.record_response(state, node, request, response, &mut wakeups),
                Err(error) => LastReply::Failed(error.into()),
            };
            state.node_states[node].record_reply(request.round, reply);
        } else {
            wakeups.progress = state.record_release(node, request.round, outcome, connection_id);
        }
        wakeups.waiters = state.take_ready();
        wakeups
    }

    /// Notes what a node has answered of the lock. Late answers are as good as early ones, but nothing revives a lock once
    /// lost.
    fn record_response(
        &self,
        state: &mut ClaimState,
        node: usize,
        request: Request,
        response: Response,
        wakeups: &mut Wakeups,
    ) -> LastReply {
        let is_lost = state.lease.is_some() && state.check_lost(clock::now()).is_some();
        if is_lost || !state.node_states[node].advance_replied_round(request.round) {
            return LastReply::Refused;
        }
        let ours = match response {
            Response::Granted { token } => Some((token, request.command.ttl().unwrap_or_default())),
            Response::Ours { token, expires_in } => Some((token, expires_in)),
            _ => None,
        };
        if let (Command::Touch { mode: TouchMode::Adopt, token: expected, .. }, Some((token, _))) =
            (request.command, ours)
            && token != expected
        {
            // Ours, but not beside this token: it is no proof, but it is to be released with the rest.
            return LastReply::Refused;
        }
        if response == Response::Ended {
            // Another guard that shares the lock has released it: it ends for all, wherever its key still is.
            state.released_by_peer = true;
            state.node_states.iter_mut().for_each(|node_state| node_state.vote.valid_until = None);
        }
        let counted = ours.filter(|(token, _)| self.accepts_counter(state, *token));
        let node_state = &mut state.node_states[node];
        let reply = match (counted, ours) {
            (Some((token, ttl)), _) => {
                node_state.record_grant(token, self.drift.deadline(request.sent_at, ttl));
                let is_heal =
                    matches!(request.command, Command::Touch { mode: TouchMode::Heal, .. });
                if is_heal {
                    node_state.vote.record_heal();
                }
                LastReply::Confirmed
            }
            (None, Some(_)) => {
                node_state.vote.invalidate();
                LastReply::Refused
            }
            (None, None) => {
                node_state.record_refusal(response);
                LastReply::Refused
            }
        };
        wakeups.deadline_changed = state.update_deadline();
        reply
    }

    /// Whether a node that has our lock beside this fencing counter counts for its validity.
    ///
    /// Guards that share a lock do not know of each other: one may release it, and a late acquire or heal of its attempt
    /// take a node again after another lock came and went. That other lock has moved the counters of a majority beyond
    /// our token, so that a majority beside the very token proves that it never was. A lock that is not shared is
    /// never released behind its guard's back, and a counter that moved then says nothing.
    fn accepts_counter(&self, state: &ClaimState, counter: u64) -> bool {
        let token = state.lease.as_ref().map(|lease| lease.token);
        self.identity.id.is_empty() || token.is_none_or(|token| token == counter)
    }

    /// Takes back the votes of nodes whose connection does not stand any more: they may have restarted without memory.
    /// Returns whether there were any.
    pub(crate) fn discard_disconnected_votes(
        &self,
        is_current: impl Fn(usize, ConnectionId) -> bool,
    ) -> bool {
        let votes = |state: &ClaimState| {
            let node_states = state.node_states.iter().enumerate();
            let votes = node_states.filter(|(_, node_state)| node_state.vote.valid_until.is_some());
            votes.map(|(node, node_state)| (node, node_state.connection_id())).collect()
        };
        // Asked under no mutex: that of a connection comes before the claim's.
        let mut disconnected: PerNode<(usize, ConnectionId)> = self.read(votes);
        disconnected.retain(|(node, connection_id)| !is_current(*node, *connection_id));
        let mut state = lock(&self.state);
        for (node, connection_id) in &disconnected {
            let node_state = &mut state.node_states[*node];
            if node_state.connection_id() == *connection_id {
                node_state.discard_vote();
            }
        }
        !disconnected.is_empty()
    }

    /// Notes that the nodes which have said nothing of an attempt did not do so in time.
    pub(crate) fn time_out_pending(&self, timeout_error: impl Fn(usize) -> NodeError) {
        let mut state = lock(&self.state);
        let round = state.rounds;
        for (node, node_state) in state.node_states.iter_mut().enumerate() {
            if node_state.report() == Report::Pending {
                node_state.open_round(round);
                node_state.record_reply(round, LastReply::Failed(timeout_error(node).into()));
            }
        }
    }

    /// No node keeps the key longer than this.
    pub(crate) fn max_expiry(&self) -> Instant {
        lock(&self.state).max_expiry
    }

    fn with_lease<T>(&self, read: impl FnOnce(&Lease) -> T) -> Option<T> {
        lock(&self.state).lease.as_ref().map(read)
    }
}

impl ClaimState {
    /// Whether a command may still be sent. Of a lock that was forgotten, only the mark may follow by which its owner can join
    /// it.
    const fn may_send(&self, command: Command) -> bool {
        self.release.is_none() || self.is_forgotten && command.is_mark_held()
    }

    /// Whether the lock is lost by `now`; a loss is for ever.
    fn check_lost(&mut self, now: Instant) -> Option<LossReason> {
        self.lease.as_mut()?.check_lost(now)
    }

    /// The deadline, or why there is none by `now`.
    fn deadline(&mut self, now: Instant) -> Result<Instant, LossReason> {
        let lease = self.lease.as_mut().ok_or(LossReason::Expired)?;
        lease.check_lost(now).map_or(Ok(lease.valid_until), Err)
    }

    /// Counts the votes anew. Returns whether that changes anything for those who watch.
    ///
    /// Rules 4 and 6: the deadline is the last at which a majority of the configured nodes holds. Fewer votes than that
    /// are the loss, at once and for ever. Silence takes no vote away; only a no does.
    fn update_deadline(&mut self) -> bool {
        let quorum_deadline = self.quorum_deadline();
        let Some(lease) = self.lease.as_mut().filter(|lease| lease.lost.is_none()) else {
            return false;
        };
        // Without a majority of grants that are known, there is nothing to rely on: a node that has not
        // answered yet may never have granted.
        let deadline = quorum_deadline.unwrap_or(lease.valid_until);
        if quorum_deadline.is_none() {
            lease.mark_lost(LossReason::Taken);
        }
        std::mem::replace(&mut lease.valid_until, deadline) != deadline || quorum_deadline.is_none()
    }

    fn quorum_deadline(&self) -> Option<Instant> {
        quorum_deadline(
            self.quorum,
            self.node_states.iter().filter_map(|node_state| node_state.vote.valid_until),
        )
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
