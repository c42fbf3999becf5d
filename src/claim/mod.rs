//! A *claim* is one attempt to acquire a lock, and the lock that it becomes.
//!
//! This module does no I/O. The sender records a command before its first byte is written ([`Claim::begin_send`]). The
//! connection records the outcome ([`Claim::record_outcome`]), even if no task waits for it any more. Every decision is
//! derived from these records, so cancelling a future loses no information.
//!
//! [`ClaimState`] makes the decisions, and [`state`] argues that they are correct. [`Claim`] adds the mutex, the clock
//! and the wake-ups. Its [`Schedule`] and [`Reports`] have mutexes of their own, and cannot change the state.
//!
//! # Terms
//!
//! - A *round* sends one command to one or more nodes.
//! - A *vote* is one node's grant of the lock. Once a majority has voted, the claim gets a *lease* and is *held*.
//! - A *touch* is a command that extends the key or raises its fencing counter. A *heal* is a touch that also recreates
//!   a missing key.
//! - A claim's *deadline* is the last instant at which a majority has a valid vote.
//! - To *withdraw* a claim is to give it up, which starts its release. A *forgotten* claim is withdrawn without a
//!   release.
//! - A release can leave the key in place under a *mark*, so that it blocks others but has no owner: *kept* until
//!   `min_hold` has passed, or *done* to show that the lock's work has been completed.
//! - A *chosen owner* is an owner token that the caller supplied. Each of its attempts has an *attempt ID*.
//! - A claim can *adopt* a lock that already exists: from a [`LockTicket`](crate::LockTicket), which describes a lock
//!   that was handed over, or by *joining* a lock that has the same chosen owner. Several guards may
//!   then share that lock.
//!
//! ```text
//! Attempt ──try_hold──▶ Held ──expired, taken, ended by another guard, or closed──▶ Lost
//!    └───────────────────┴──────────────────────────────┬────────────────────────────┘
//!                                                   withdraw ──▶ Withdrawn
//! ```

pub(crate) mod command;
pub(crate) mod fencing;
mod heal;
pub(crate) mod lease;
mod node_state;
pub(crate) mod options;
mod other_guards;
pub(crate) mod refusal;
pub(crate) mod release;
mod renewal_failures;
pub(crate) mod reports;
pub(crate) mod schedule;
mod state;
pub(crate) mod tally;
pub(crate) mod wait;

use std::{
    fmt,
    sync::{Arc, Mutex},
    task::Waker,
    time::Duration,
};

use tokio::{sync::Notify, task::coop::cooperative};

use self::{
    command::{Command, ConnectionId, Identity, Outcome, Request, TouchMode},
    lease::{Lease, Status},
    options::{ClaimOptions, Origin},
    release::ReleaseProgress,
    reports::Reports,
    schedule::Schedule,
    state::Changes,
    wait::{ClaimWaiters, Condition, Wait},
};
pub(crate) use self::{node_state::NO_ROUND, state::ClaimState};
use crate::{
    error::{LossReason, NodeError},
    logging::Span,
    metrics::{self, Label},
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    types::{SmallList, token::FencingToken, validity::ClockDrift},
};

pub(crate) struct Claim {
    /// Identifies the claim in the engine's registry.
    pub(crate) id: u64,
    pub(crate) identity: Identity,
    pub(crate) origin: Origin,
    /// Label for metrics and logs.
    pub(crate) label: Label,
    inner: Mutex<Inner>,
    /// Notified when the lock is lost or withdrawn, or its deadline moves.
    pub(crate) changed: Notify,
    pub(crate) schedule: Schedule,
    pub(crate) reports: Reports,
}

/// The waiters share the state's mutex, so that none misses a change.
#[derive(Debug)]
struct Inner {
    state: ClaimState,
    waiters: ClaimWaiters,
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
        let state =
            ClaimState::new(origin, identity.has_chosen_owner(), node_count, drift, clock::now());
        Self {
            id,
            identity,
            origin,
            label,
            inner: Mutex::new(Inner { state, waiters: ClaimWaiters::default() }),
            changed: Notify::new(),
            schedule: Schedule::new(renewal),
            reports: Reports::default(),
        }
    }

    pub(crate) fn key(&self) -> &str {
        &self.identity.key.name
    }

    /// Calls `read` with the state locked.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&ClaimState) -> T) -> T {
        read(&lock(&self.inner).state)
    }

    /// Calls `update` with the state locked and the current time. No waiter is woken: one whose [`Condition`] is met by a
    /// loss that is found here resumes at the next outcome.
    pub(crate) fn update<T>(&self, update: impl FnOnce(&mut ClaimState, LeaseInstant) -> T) -> T {
        // Read the clock after locking. An earlier reading could find a lock valid that has expired meanwhile.
        self.lock_and_count_loss(|inner| update(&mut inner.state, clock::now()))
    }

    /// Like [`update`](Self::update), but returns the wake-ups for the waiters whose condition is now met.
    fn update_for_waiters(
        &self,
        update: impl FnOnce(&mut ClaimState, LeaseInstant) -> Changes,
    ) -> Wakeups {
        self.lock_and_count_loss(|Inner { state, waiters }| {
            let changes = update(state, clock::now());
            Wakeups { wakers: waiters.take_ready(state), changes }
        })
    }

    /// Any call that knows the time may be the first to find the lock lost, so the metric is recorded here.
    fn lock_and_count_loss<T>(&self, update: impl FnOnce(&mut Inner) -> T) -> T {
        let mut inner = lock(&self.inner);
        let was_lost = inner.state.loss().is_some();
        let result = update(&mut inner);
        if !was_lost
            && inner.state.counts_loss()
            && let Some(reason) = inner.state.loss()
        {
            metrics::record_lost(self.label, reason);
        }
        result
    }

    /// Waits until `condition` is met.
    pub(crate) fn wait(&self, condition: Condition) -> impl Future<Output = ()> + Send + use<'_> {
        // A caller that waits in a loop may find the condition met every time. `cooperative` makes such a caller yield,
        // so that it does not starve other tasks.
        cooperative(Wait::new(&self.inner, condition))
    }

    // Sending and receiving

    /// See [`ClaimState::raise_max_expiry`].
    pub(crate) fn raise_max_expiry(&self, now: LeaseInstant, ttl: Duration) {
        lock(&self.inner).state.raise_max_expiry(now, ttl);
    }

    /// See [`ClaimState::touch_command`].
    pub(crate) fn touch_command(&self, ttl: Duration, mode: TouchMode) -> Command {
        self.update(|state, now| state.touch_command(ttl, mode, now))
    }

    /// See [`ClaimState::begin_round`].
    pub(crate) fn begin_round(&self, nodes: impl Iterator<Item = usize>) -> u32 {
        lock(&self.inner).state.begin_round(nodes)
    }

    /// Records that `round` marks the lock as held; see [`Condition::HeldMarkDecided`].
    pub(crate) fn set_held_mark_round(&self, round: u32) {
        lock(&self.inner).state.held_mark_round = Some(round);
    }

    /// Records that `command` is about to be sent to `node`. Returns `false` if it must not be sent.
    pub(crate) fn begin_send(&self, node: usize, command: Command) -> bool {
        !command.may_set_key() || lock(&self.inner).state.begin_send(node, command)
    }

    /// Whether a command that passed `begin_send` may still be written. Checked again if the command was delayed, or
    /// must be resent in another encoding (for example after `NOSCRIPT`).
    pub(crate) fn may_send(&self, command: Command) -> bool {
        !command.may_set_key() || self.read(|state| state.may_send(command))
    }

    /// See [`ClaimState::can_skip_node`].
    pub(crate) fn can_skip_node(&self, node: usize) -> bool {
        self.read(|state| state.can_skip_node(node))
    }

    /// Undoes `begin_send` for a command that was never written and will be retried on another connection.
    pub(crate) fn cancel_send(&self, node: usize, command: Command) {
        if command.may_set_key() {
            lock(&self.inner).state.node_states[node].cancel_send(command);
        }
    }

    /// See [`ClaimState::record_outcome`].
    pub(crate) fn record_outcome(
        &self,
        node: usize,
        request: Request,
        connection_id: ConnectionId,
        outcome: Outcome,
    ) -> Wakeups {
        self.update_for_waiters(|state, now| {
            state.record_outcome(node, request, connection_id, outcome, now)
        })
    }

    /// See [`ClaimState::fail_pending`].
    pub(crate) fn fail_pending(&self, error: impl Fn(usize) -> Option<NodeError>) {
        lock(&self.inner).state.fail_pending(error);
    }

    /// Discards the votes that arrived on a connection that has since been replaced, because the node may have
    /// restarted and lost its data (safety rule 4). `check` returns the error to record for such a connection.
    /// Returns whether there were any such votes.
    pub(crate) fn discard_disconnected_votes(
        &self,
        check: impl Fn(usize, ConnectionId) -> Result<(), NodeError>,
    ) -> bool {
        let mut has_discarded = false;
        for (node, connection_id) in self.read(ClaimState::vote_connections) {
            // Call `check` with the claim unlocked: a connection's mutex comes before the claim's in the lock order.
            if let Err(error) = check(node, connection_id) {
                lock(&self.inner).state.discard_vote(node, connection_id, error);
                has_discarded = true;
            }
        }
        has_discarded
    }

    // The lease

    /// See [`ClaimState::try_hold`].
    pub(crate) fn try_hold(&self, token: u64, ttl: Duration) -> bool {
        self.update(|state, now| {
            let is_held = state.try_hold(token, ttl, now);
            if is_held {
                metrics::record_held(self.label);
            }
            is_held
        })
    }

    pub(crate) fn status(&self) -> Status {
        self.update(ClaimState::status)
    }

    /// The status at an earlier reading of the clock, which many claims can share. Only for scheduling.
    pub(crate) fn status_at(&self, now: LeaseInstant) -> Status {
        self.lock_and_count_loss(|inner| inner.state.status(now))
    }

    /// A copy of the lease, or `None` if the lock was never held. Only [`status`](Self::status) shows if it is valid.
    pub(crate) fn lease(&self) -> Option<Lease> {
        self.read(|state| state.lease.clone())
    }

    /// Calls `update` on the lease, if the lock was ever held.
    pub(crate) fn update_lease(&self, update: impl FnOnce(&mut Lease)) {
        if let Some(lease) = &mut lock(&self.inner).state.lease {
            update(lease);
        }
    }

    pub(crate) fn was_held(&self) -> bool {
        self.read(|state| state.lease.is_some())
    }

    pub(crate) fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.read(ClaimState::token).unwrap_or_default())
    }

    /// See [`ClaimState::mark_lost`].
    pub(crate) fn mark_lost(&self, reason: LossReason) {
        let wakeups = self.update_for_waiters(|state, now| {
            state.mark_lost(reason, now);
            Changes { deadline_changed: true, ..Changes::default() }
        });
        wakeups.wake(self);
    }

    /// See [`ClaimState::end_locally`].
    pub(crate) fn end_locally(&self) {
        let wakeups = self.update_for_waiters(|state, now| {
            state.end_locally(now);
            Changes { deadline_changed: true, ..Changes::default() }
        });
        wakeups.wake(self);
    }

    /// Records that the loss, if one has been found, is being returned to the caller.
    pub(crate) fn mark_loss_returned(&self) {
        if self.read(ClaimState::loss).is_some() {
            self.reports.on_loss_returned();
        }
    }

    // Withdrawing and releasing

    /// See [`ClaimState::withdraw`]. Idempotent. Returns the lock's span, which ends when the caller drops it.
    pub(crate) fn withdraw(&self) -> Span {
        let withdraw =
            |state: &mut ClaimState, now| state.release.is_none().then(|| state.withdraw(now));
        let Some(hold_end) = self.update(withdraw) else { return Span::none() };
        let span = self.reports.on_withdrawn(self.key(), self.label, hold_end);
        self.changed.notify_waiters();
        span
    }

    /// Withdraws the claim without a release, so the key stays. [`ClaimState::may_send`] has the touches that may still be sent.
    pub(crate) fn forget(&self) -> Span {
        lock(&self.inner).state.is_forgotten = true;
        self.withdraw()
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.read(|state| state.release.is_some())
    }

    /// See [`ClaimState::defer_release_if_blocked`].
    pub(crate) fn defer_release_if_blocked(&self) -> bool {
        lock(&self.inner).state.defer_release_if_blocked()
    }

    /// See [`ClaimState::release_command`].
    pub(crate) fn release_command(&self) -> Command {
        self.update(|state, now| state.release_command(&self.identity, now))
    }

    /// Requires another release on `node`, because a command may have set the key after the last one: a cluster has
    /// resent it, or an undo on a retired connection has failed.
    pub(crate) fn require_release_retry(&self, node: usize) -> Wakeups {
        let release_progress = lock(&self.inner).state.require_release_retry(node);
        Wakeups {
            wakers: SmallList::new(),
            changes: Changes { release_progress, ..Changes::default() },
        }
    }

    /// Records that the release is about to be sent on a retired connection to `node` too.
    pub(crate) fn record_undo(&self, node: usize) {
        lock(&self.inner).state.node_states[node].has_undo = true;
    }

    /// Records that no further release will be sent, and wakes the tasks that wait for the release.
    pub(crate) fn finish(&self) {
        let mut inner = lock(&self.inner);
        let Inner { state, waiters } = &mut *inner;
        state.is_finished = true;
        let wakers = waiters.take_ready(state);
        drop(inner);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Whether the claim needs no further cleanup, even if one of its commands is still in flight: its release has
    /// ended, or every TTL that it may have set has passed.
    pub(crate) fn is_finished(&self, now: LeaseInstant) -> bool {
        self.read(|state| state.is_finished || now >= state.max_expiry)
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

/// Wake-ups that result from recording an outcome. The caller delivers them after unlocking its own mutexes.
#[derive(Debug, Default)]
#[must_use = "a task may be waiting for these wake-ups"]
pub(crate) struct Wakeups {
    wakers: SmallList<Waker>,
    changes: Changes,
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
        if self.changes.deadline_changed {
            claim.changed.notify_waiters();
        }
        self.wakers.into_iter().for_each(Waker::wake);
    }

    /// Wakes the tasks that wait on the claim, and passes any [`Progress`] to `on_progress`.
    pub(crate) fn wake_and_report(
        self,
        claim: &Arc<Claim>,
        on_progress: &dyn Fn(&Arc<Claim>, Progress),
    ) {
        let Changes { release_progress, must_start_healing, .. } = self.changes;
        self.wake(claim);
        if release_progress != ReleaseProgress::default() {
            on_progress(claim, Progress::Release(release_progress));
        }
        if must_start_healing {
            on_progress(claim, Progress::NeedsHealing);
        }
    }
}

#[cfg(test)]
mod tests;
