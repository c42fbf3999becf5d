//! The state of a claim: one attempt to acquire a lock, and the lock that it becomes.
//!
//! This module does no I/O. It keeps a [`NodeState`] for each node, all under one mutex. The sender records a command
//! before its first byte is written ([`Claim::begin_send`]). The connection records the outcome
//! ([`Claim::record_outcome`]), even if no task waits for it any more. Every decision is derived from these records
//! (see [`tally`] and [`release`]), so cancelling a future loses no information.
//!
//! # Terms
//!
//! - A *round* sends one command to one or more nodes.
//! - A *vote* is one node's grant of the lock. Once a majority has voted, the claim gets a *lease* and is *held*.
//! - A *touch* is a command that extends the key or raises its fencing counter. A *heal* is a touch that also recreates
//!   a missing key.
//! - To *withdraw* a claim is to give it up, which starts its release. A *forgotten* claim is withdrawn without a
//!   release.
//! - A claim can *adopt* a lock that already exists: from a [`LockTicket`](crate::LockTicket), which describes a lock
//!   that was handed over, or by *joining* a lock that has the same caller-supplied owner token. Several guards may
//!   then share that lock.
//!
//! ```text
//! attempt ──try_hold──▶ held ──deadline passed, too few votes, or manager closed──▶ lost
//!    └───────────────────┴───────────────────────┬───────────────────────────────────┘
//!                                            withdraw ──▶ releasing ──finish──▶ finished
//! ```
//!
//! # Why this is correct
//!
//! The numbers are those of the safety rules in `docs/proofs.md`. `debug_assert!`s check the invariants where the
//! state changes.
//!
//! **Mutual exclusion (rules 4 and 5).** A vote is valid until `sent_at + TTL - drift`. `sent_at` is read before the
//! command is sent and the node starts the TTL later, so the vote expires before the key does. A lease is valid only
//! while a majority of the configured nodes has a valid vote. Any two majorities share a node, and a node stores one
//! owner per key, so two different locks on a key are never valid at once. This assumes that clock rates differ by no
//! more than the drift allowance, and that nodes do not lose keys early.
//!
//! Readers are the exception: a node stores either one exclusive owner or a list of readers, so a reader's lease is never
//! valid together with that of an exclusive lock.
//!
//! **A lost lock is detected at once and never becomes valid again (rule 6).** Every validity check compares the
//! deadline with the clock, so detecting expiry needs no reply. A refusal removes the node's vote at once; after a
//! timeout or error, the vote stays until it expires. A claim gets at most one lease, and replies that arrive after the
//! lease is lost are ignored.
//!
//! **Fencing tokens are unique and increase (rule F).** This does not depend on clocks; see [`fencing`].
//!
//! **No key is left behind (rules 3 and 7).** [`Claim::begin_send`] and [`Claim::withdraw`] take the same mutex. So a
//! command that may set the key is either refused because the claim is withdrawn, or seen by the withdrawal, which then
//! schedules a release on that node. The connection delivers the command before the release (rule 2). The release is
//! retried until the node replies or every TTL has passed. Two kinds of claim deliberately release nothing: a forgotten
//! claim, whose key is meant to stay, and a failed adoption, whose lock may belong to another guard.
//!
//! **A late command cannot affect a later lock.** Every command carries the claim's [`Identity`], and the scripts
//! modify an existing key only if both the owner token and the attempt ID match.

pub(crate) mod command;
pub(crate) mod fencing;
mod heal;
pub(crate) mod lease;
mod node_state;
pub(crate) mod options;
pub(crate) mod release;
mod renewal;
pub(crate) mod schedule;
pub(crate) mod tally;
pub(crate) mod wait;

use std::{
    fmt,
    sync::{Arc, Mutex, OnceLock},
    task::Waker,
    time::Duration,
};

use tokio::sync::Notify;
use tracing::Span;

use self::{
    command::{Command, ConnectionId, Identity, Outcome, Request, Response, TouchMode},
    fencing::CounterStatus,
    lease::Lease,
    node_state::{LastReply, NodeState},
    options::{ClaimOptions, Origin, RenewalConfig},
    release::{Release, ReleaseProgress},
    renewal::RenewalFailures,
    schedule::Schedule,
    wait::ClaimWaiters,
};
use crate::{
    error::{LossReason, NodeError, Result},
    metrics::Label,
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    types::{
        PerNode, SmallList,
        validity::{ClockDrift, majority_size, quorum_deadline},
    },
};

/// One attempt to acquire a lock, and the lock that it becomes.
pub(crate) struct Claim {
    /// Identifies the claim in the engine's registry.
    pub(crate) id: u64,
    pub(crate) identity: Identity,
    pub(crate) origin: Origin,
    /// Label for metrics and logs.
    pub(crate) label: Label,
    /// The renewal settings. Unset until the request or the first start of renewal provides them.
    renewal: OnceLock<Arc<RenewalConfig>>,
    /// The allowance for clock drift, which is subtracted from every vote's validity.
    drift: ClockDrift,
    state: Mutex<ClaimState>,
    /// Notified when the lock is lost or withdrawn, or its deadline moves.
    pub(crate) changed: Notify,
}

/// The mutable part of a [`Claim`].
#[derive(Debug)]
pub(crate) struct ClaimState {
    node_states: SmallList<NodeState>,
    /// How many nodes are a majority.
    majority_size: usize,
    /// The number of the latest round. A round sends one command to one or more nodes; the first is round 1.
    latest_round: u32,
    /// The round that marks the lock as held on the nodes. Only a lock with a caller-supplied owner token has one.
    held_mark_round: Option<u32>,
    /// Set once the lock is held. It stays set after a loss or release.
    lease: Option<Lease>,
    schedule: Schedule,
    /// Set while renewals are failing. Boxed because that is rare.
    renewal_failures: Option<Box<RenewalFailures>>,
    /// Upper bound on when the key expires on any node.
    max_expiry: LeaseInstant,
    /// Set once the claim is withdrawn. Boxed to keep long-held claims small, since there may be thousands.
    release: Option<Box<Release>>,
    /// Whether the attempt failed, as opposed to being cancelled by its caller.
    attempt_failed: bool,
    /// Whether the claim was given up without a release, so that the key stays on the nodes.
    is_forgotten: bool,
    /// Whether another guard that shares the lock has released it.
    released_by_other_guard: bool,
    /// Whether a task is healing the lock.
    is_healing: bool,
    /// Whether the release has ended, so that it is not sent again.
    is_finished: bool,
    /// Covers the time for which the lock is held. Closed on withdrawal.
    span: Span,
    waiters: ClaimWaiters,
}

/// Wake-ups that result from recording an outcome. The caller delivers them after unlocking its own mutexes.
#[derive(Debug, Default)]
#[must_use = "a task may be waiting for these wake-ups"]
pub(crate) struct Wakeups {
    waiters: SmallList<Waker>,
    /// Whether the deadline has moved or the lock has been lost.
    deadline_changed: bool,
    release_progress: ReleaseProgress,
    must_start_healing: bool,
}

/// A change in a claim on which the engine must act, whether or not a task waits for the claim.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Progress {
    Release(ReleaseProgress),
    /// A node has no vote for the held lock, and no task heals it yet.
    NeedsHealing,
}

impl Wakeups {
    /// Wakes the tasks that wait on the claim.
    pub(crate) fn wake(self, claim: &Claim) {
        if self.deadline_changed {
            claim.changed.notify_waiters();
        }
        self.waiters.into_iter().for_each(Waker::wake);
    }

    /// Wakes the tasks that wait on the claim, and passes any [`Progress`] to `on_progress`.
    pub(crate) fn wake_and_report(
        self,
        claim: &Arc<Claim>,
        on_progress: &dyn Fn(&Arc<Claim>, Progress),
    ) {
        let Self { release_progress, must_start_healing, .. } = self;
        self.wake(claim);
        if release_progress != ReleaseProgress::default() {
            on_progress(claim, Progress::Release(release_progress));
        }
        if must_start_healing {
            on_progress(claim, Progress::NeedsHealing);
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
            node_states: (0..node_count).map(|_| NodeState::new(origin)).collect(),
            majority_size: majority_size(node_count),
            latest_round: 0,
            held_mark_round: None,
            lease: None,
            schedule: Schedule::new(renewal.as_deref()),
            renewal_failures: None,
            max_expiry: clock::now(),
            release: None,
            attempt_failed: false,
            is_forgotten: false,
            released_by_other_guard: false,
            is_healing: false,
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

    /// Calls `read` with the state locked.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&ClaimState) -> T) -> T {
        read(&lock(&self.state))
    }

    /// Records that a command sent at `now` may set the key's TTL to `ttl`, by moving `max_expiry` forward if needed.
    pub(crate) fn raise_max_expiry(&self, now: LeaseInstant, ttl: Duration) {
        // The server's clock may run slow, so add the drift allowance.
        let drift_allowance = ttl.saturating_sub(self.drift.usable_ttl(ttl));
        let mut state = lock(&self.state);
        state.max_expiry = state.max_expiry.max(now + ttl + drift_allowance);
    }

    /// Starts a round for a command that is about to be sent to `nodes`, and returns the round's number.
    pub(crate) fn begin_round(&self, nodes: impl Iterator<Item = usize>) -> u32 {
        let mut state = lock(&self.state);
        state.latest_round += 1;
        let round = state.latest_round;
        // A withdrawn claim will not send the command, so no reply is expected. Releases use `begin_release_round`.
        if state.release.is_none() || state.is_forgotten {
            nodes.for_each(|node| state.node_states[node].open_round(round));
        }
        round
    }

    /// Records that `round` marks the lock as held; see [`wait::Condition::HeldMarkDecided`].
    pub(crate) fn set_held_mark_round(&self, round: u32) {
        lock(&self.state).held_mark_round = Some(round);
    }

    /// Records that `command` is about to be sent to `node`. Returns `false` if it must not be sent.
    ///
    /// Safety rules 3 and 7: a withdrawal either comes before this call and forbids the command, or comes after this
    /// call and finds the command in flight.
    pub(crate) fn begin_send(&self, node: usize, command: Command) -> bool {
        if !command.may_set_key() {
            return true;
        }
        let mut state = lock(&self.state);
        let may_send = state.may_send(command);
        if may_send {
            state.node_states[node].begin_send(command);
        }
        may_send
    }

    /// Whether a command that passed `begin_send` may still be written. Checked again if the command was delayed, or
    /// must be resent in another encoding (for example after `NOSCRIPT`).
    pub(crate) fn may_send(&self, command: Command) -> bool {
        !command.may_set_key() || lock(&self.state).may_send(command)
    }

    /// Whether the claim can do without `node`: it has no key there, and the other nodes can form a majority.
    pub(crate) fn can_skip_node(&self, node: usize) -> bool {
        let state = lock(&self.state);
        let may_have_key = state.node_states[node].may_have_key() || self.origin == Origin::Adopted;
        !may_have_key && state.majority_size < state.node_states.len()
    }

    /// Undoes `begin_send` for a command that was never written and will be retried on another connection.
    pub(crate) fn cancel_send(&self, node: usize, command: Command) {
        if command.may_set_key() {
            lock(&self.state).node_states[node].cancel_send(command);
        }
    }

    /// Records the outcome of `request` on `node`. [`Outcome::TimedOut`] is not final: another outcome may follow.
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
            // The claim was withdrawn before the command was sent, which is not a node failure. Close the round anyway,
            // because a renewal may be waiting for it.
            state.node_states[node].skip_round(request.round);
            wakeups.waiters = state.take_ready_wakers();
            return wakeups;
        }
        if request.command.may_set_key() {
            debug_assert!(
                !self.skips_release_on(state, node),
                "a node with a command in flight has no release scheduled"
            );
            state.node_states[node].end_send(request.command, &outcome, connection_id);
            if matches!(outcome, Outcome::Indeterminate(_)) {
                wakeups.release_progress = state.require_release_retry(node);
            }
            let reply = match outcome.into_result() {
                Ok(response) => self.record_response(state, node, request, response, &mut wakeups),
                Err(error) => LastReply::Failed(error.into()),
            };
            let is_without_vote = matches!(reply, LastReply::NotCounted);
            state.node_states[node].record_reply(request.round, reply);
            wakeups.must_start_healing = is_without_vote && state.begin_healing();
        } else {
            wakeups.release_progress =
                state.record_release(node, request.round, outcome, connection_id);
        }
        wakeups.waiters = state.take_ready_wakers();
        wakeups
    }

    /// Updates the node's vote from its response to an acquire or touch. A response counts even after its timeout,
    /// unless the lock is already lost or the node has replied to a later round.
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
            return LastReply::NotCounted;
        }
        let grant = match response {
            Response::Granted { token } => Some((token, request.command.ttl().unwrap_or_default())),
            Response::AlreadyOwned { token, expires_in } => Some((token, expires_in)),
            _ => None,
        };
        if let (
            Command::Touch { mode: TouchMode::Adopt, token: expected_token, .. },
            Some((token, _)),
        ) = (request.command, grant)
            && token != expected_token
        {
            // The key is ours, but the node's fencing counter differs from the fencing token of the lock that we are
            // adopting. The reply is not a vote, but the node still needs a release.
            return LastReply::NotCounted;
        }
        if response == Response::ReleasedByOtherGuard {
            // Another guard that shares the lock has released it. That ends the lock for all guards, so discard every
            // vote, even those of nodes that still have the key.
            state.released_by_other_guard = true;
            state.node_states.iter_mut().for_each(|node_state| node_state.vote.valid_until = None);
        }
        let accepted_grant = grant.filter(|(token, _)| self.accepts_counter(state, node, *token));
        let node_state = &mut state.node_states[node];
        let is_heal = matches!(request.command, Command::Touch { mode: TouchMode::Heal, .. });
        if is_heal && grant.is_some() {
            node_state.vote.record_heal();
        }
        let reply = match (accepted_grant, grant) {
            (Some((token, ttl)), _) => {
                node_state.record_grant(token, self.drift.deadline(request.sent_at, ttl));
                LastReply::Confirmed
            }
            (None, Some((counter, _))) => {
                node_state.vote.record_moved_counter(counter, state.latest_round);
                LastReply::NotCounted
            }
            (None, None) => {
                node_state.record_refusal(response);
                LastReply::NotCounted
            }
        };
        wakeups.deadline_changed = state.update_deadline();
        reply
    }

    /// Whether a grant counts as a vote, given the node's fencing `counter`.
    ///
    /// Guards that share a lock do not coordinate. One of them may release the lock, another client may then acquire
    /// and release it, and a delayed acquire or heal of our attempt may finally recreate our key. That other client
    /// would have raised the counters of a majority above our token. So if a majority is at exactly our token, no other
    /// client has held the lock in between.
    ///
    /// A rival's failed attempt moves a node's counter too. Such a counter is accepted once a majority has confirmed a
    /// round that began after the node reported it. No other client can have held the lock before that round, so the
    /// counter is not a holder's. Any later holder would move the counters of a majority beyond the accepted values.
    ///
    /// With a generated owner token (the attempt ID is empty), the lock is not expected to be joined, so the counter is
    /// not checked.
    fn accepts_counter(&self, state: &ClaimState, node: usize, counter: u64) -> bool {
        let token = state.lease.as_ref().map(|lease| lease.token);
        let is_verified = |round| state.confirmed_count(round) >= state.majority_size;
        self.identity.attempt_id.is_empty()
            || token.is_none_or(|token| token == counter)
            || state.node_states[node].vote.round_that_verifies(counter).is_some_and(is_verified)
    }

    /// Discards the votes that arrived on a connection that has since been replaced, because the node may have
    /// restarted and lost its data (safety rule 4). Returns whether there were any such votes.
    pub(crate) fn discard_disconnected_votes(
        &self,
        is_current: impl Fn(usize, ConnectionId) -> bool,
    ) -> bool {
        let votes = |state: &ClaimState| {
            let node_states = state.node_states.iter().enumerate();
            let votes = node_states.filter(|(_, node_state)| node_state.vote.valid_until.is_some());
            votes.map(|(node, node_state)| (node, node_state.connection_id())).collect()
        };
        // Call `is_current` with the claim unlocked: a connection's mutex comes before the claim's in the lock order.
        let mut disconnected_votes: PerNode<(usize, ConnectionId)> = self.read(votes);
        disconnected_votes.retain(|(node, connection_id)| !is_current(*node, *connection_id));
        let mut state = lock(&self.state);
        for (node, connection_id) in &disconnected_votes {
            let node_state = &mut state.node_states[*node];
            if node_state.connection_id() == *connection_id {
                node_state.discard_vote();
            }
        }
        !disconnected_votes.is_empty()
    }

    /// Records a timeout for every node that has not replied to the attempt.
    pub(crate) fn time_out_pending(&self, timeout_error: impl Fn(usize) -> NodeError) {
        self.fail_pending(|node| Some(timeout_error(node)));
    }

    /// Records a failure for every node that has not replied to the attempt and for which `error` returns one.
    pub(crate) fn fail_pending(&self, error: impl Fn(usize) -> Option<NodeError>) {
        let mut state = lock(&self.state);
        let round = state.latest_round;
        for (node, node_state) in state.node_states.iter_mut().enumerate() {
            if node_state.counter_status() == CounterStatus::Pending
                && let Some(error) = error(node)
            {
                node_state.open_round(round);
                node_state.record_reply(round, LastReply::Failed(error.into()));
            }
        }
    }

    /// The nodes that have not granted an acquire of this claim so far.
    pub(crate) fn nodes_without_grant(&self) -> PerNode<usize> {
        let state = lock(&self.state);
        let is_granted = |node: usize| {
            self.origin == Origin::Acquired && state.node_states[node].vote.valid_until.is_some()
        };
        (0..state.node_states.len()).filter(|node| !is_granted(*node)).collect()
    }

    /// Upper bound on when the key expires on any node.
    pub(crate) fn max_expiry(&self) -> LeaseInstant {
        lock(&self.state).max_expiry
    }

    /// Calls `read` on the lease. Returns `None` if the lock was never held.
    fn with_lease<T>(&self, read: impl FnOnce(&Lease) -> T) -> Option<T> {
        lock(&self.state).lease.as_ref().map(read)
    }
}

impl ClaimState {
    /// Whether a command that may set the key can still be sent (safety rule 7). After the withdrawal, only one such
    /// command is allowed: the touch that records on the node that the attempt succeeded. Without that record, a later
    /// request with the same owner token cannot join a forgotten lock.
    const fn may_send(&self, command: Command) -> bool {
        self.release.is_none() || self.is_forgotten && command.is_mark_held_command()
    }

    /// Returns why the lock is lost at `now`, if it is. A lost lock never becomes valid again.
    fn check_lost(&mut self, now: LeaseInstant) -> Option<LossReason> {
        self.lease.as_mut()?.check_lost(now)
    }

    /// Returns the deadline, or why the lock is not valid at `now`.
    fn deadline(&mut self, now: LeaseInstant) -> Result<LeaseInstant, LossReason> {
        let lease = self.lease.as_mut().ok_or(LossReason::Expired)?;
        lease.check_lost(now).map_or(Ok(lease.valid_until), Err)
    }

    /// Recomputes the deadline from the votes. Returns whether it moved or the lock was lost.
    ///
    /// Safety rules 4 and 6: the deadline is the last instant at which a majority of the configured nodes has a valid
    /// vote. If fewer than a majority have a vote, the lock is lost at once and stays lost. A refusal removes a vote;
    /// a timeout does not.
    fn update_deadline(&mut self) -> bool {
        let quorum_deadline = self.quorum_deadline();
        debug_assert!(
            quorum_deadline.is_none_or(|deadline| self.recount_confirms_quorum_until(deadline)),
            "a lease's deadline always rests on a majority"
        );
        let Some(lease) = self.lease.as_mut().filter(|lease| lease.loss_reason.is_none()) else {
            return false;
        };
        // Only confirmed grants count: a node that has not replied yet may never have granted the lock.
        let deadline = quorum_deadline.unwrap_or(lease.valid_until);
        if quorum_deadline.is_none() {
            lease.mark_lost(LossReason::Taken);
        }
        std::mem::replace(&mut lease.valid_until, deadline) != deadline || quorum_deadline.is_none()
    }

    /// The last instant at which a majority has a valid vote, or `None` if fewer than a majority have a vote.
    fn quorum_deadline(&self) -> Option<LeaseInstant> {
        quorum_deadline(
            self.majority_size,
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
