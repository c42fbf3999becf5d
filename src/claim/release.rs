//! Withdrawing and releasing a claim: which nodes need the release, what is sent to them, and what the result is.
//!
//! A *claim* is one attempt to acquire a lock, and the lock that it becomes. To *withdraw* a claim is to give it up,
//! whether or not the lock was ever held. The release is then sent in *rounds*, each to the nodes that still need it.
//! An *adopted* claim has taken over an existing lock.
//!
//! Instead of deleting the key, a release can leave it in place with a [`Mark`]: *kept* until `min_hold` has passed, or
//! *done* to show that the lock's work has been completed.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    mem,
    task::Waker,
    time::Duration,
};

use tracing::Span;

use super::{
    Claim, ClaimState, Wakeups,
    command::{Command, ConnectionId, Identity, KeepMarked, Outcome, ReleaseReply, Response},
    node_state::{LastReply, NodeState, ReleaseState},
    options::Origin,
};
use crate::{
    error::{Error, LossReason, Result},
    metrics,
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    targets,
    types::{PerNode, token::Mark},
};

/// A release in progress.
#[derive(Debug)]
pub(super) struct Release {
    /// When the claim was withdrawn.
    started_at: LeaseInstant,
    /// The number of release rounds so far.
    tries: u32,
    /// The latest release round.
    round: u32,
    /// Whether the lock was valid when its release began.
    was_valid: bool,
    /// The lock's fencing token, if it was ever held.
    token: Option<u64>,
    /// If set, the release leaves the key in place until this time, under this mark.
    marked_until: Option<(LeaseInstant, Mark)>,
    /// Whether a majority has replied, or all nodes that need the release if those are fewer.
    is_confirmed: bool,
    /// Whether the warning that the release is unconfirmed has been logged.
    pub(super) has_warned: bool,
    /// Whether no tokio runtime is left to retry the release.
    is_orphaned: bool,
}

impl Release {
    /// Whether the release marks the key as done. If so, a node counts only if it confirms the mark; success is never
    /// inferred from a missing key.
    const fn marks_done(&self) -> bool {
        matches!(self.marked_until, Some((_, Mark::Done)))
    }
}

/// What changed in a release when one node's outcome was recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReleaseProgress {
    /// Whether a majority has now replied, or all nodes that need the release if those are fewer. Reported only once.
    pub(crate) just_confirmed: bool,
    /// Whether every node has replied or failed in the latest round, or a node needs the release again.
    pub(crate) should_check_for_retry: bool,
}

impl Claim {
    /// Withdraws the claim and selects the nodes that need a release. Only releases may be sent afterwards. Idempotent.
    pub(crate) fn withdraw(&self) {
        let mut state = lock(&self.state);
        if state.release.is_some() {
            return;
        }
        let now = clock::now();
        let was_held = state.lease.is_some();
        let lost = state.check_lost(now);
        // Closing the manager does not shorten the time that the nodes have granted.
        let was_valid = state.lease.as_ref().is_some_and(|lease| match lost {
            Some(LossReason::Closed) => now < lease.valid_until,
            lost => lost.is_none(),
        });
        // A failed adoption must leave the existing lock alone.
        let is_responsible_for_keys = was_held || self.origin == Origin::Acquired;
        // Another guard of the lock may have created its key on a node after that node refused this claim.
        let may_be_shared =
            was_held && (self.origin == Origin::Adopted || !self.identity.attempt_id.is_empty());
        for node_state in &mut state.node_states {
            if is_responsible_for_keys && (may_be_shared || Self::must_release(node_state)) {
                node_state.release = ReleaseState::Pending;
            }
        }
        let token = state.lease.as_ref().map(|lease| lease.token);
        let marked_until = state.lease.as_ref().and_then(|lease| lease.keep_until(was_valid, now));
        let held_for = state.lease.as_mut().map(|lease| {
            lease.was_withdrawn_before_loss = lost.is_none();
            now.saturating_duration_since(lease.acquired_at)
        });
        state.release = Some(Box::new(Release {
            started_at: now,
            tries: 0,
            round: 0,
            was_valid,
            token,
            marked_until,
            is_confirmed: false,
            has_warned: false,
            is_orphaned: false,
        }));
        let (span, is_forgotten) =
            (mem::replace(&mut state.span, Span::none()), state.is_forgotten);
        drop(state);
        if let Some(held_for) = held_for {
            metrics::record_hold_ended(self.label, held_for);
            if !is_forgotten {
                let key = self.key();
                tracing::debug!(target: targets::LOCK, parent: &span, key, ?held_for, was_valid, "lock released");
            }
        }
        drop(span);
        self.changed.notify_waiters();
    }

    /// Withdraws the claim without a release, so the key stays. Unlike after a plain `withdraw`, the touch (touch.lua)
    /// that sets the lock's state to *held* may still be sent; see `Command::is_mark_held_command`.
    pub(crate) fn forget(&self) {
        lock(&self.state).is_forgotten = true;
        self.withdraw();
    }

    /// Records that the attempt failed. Its release is then not published; otherwise, each waiter's failed attempt
    /// would wake the other waiters, over and over.
    pub(crate) fn mark_attempt_failed(&self) {
        lock(&self.state).attempt_failed = true;
    }

    /// Whether the claim has been given up, so that its release has begun or it was forgotten.
    pub(crate) fn is_withdrawn(&self) -> bool {
        lock(&self.state).release.is_some()
    }

    /// Records that no further release will be sent, and wakes the tasks that wait for the release.
    pub(crate) fn finish(&self) {
        let mut state = lock(&self.state);
        state.is_finished = true;
        let waiters = state.take_ready_wakers();
        drop(state);
        waiters.into_iter().for_each(Waker::wake);
    }

    /// Whether the claim needs no further cleanup, even if one of its commands is still in flight: its release has
    /// ended, or every TTL that it may have set has passed.
    pub(crate) fn is_finished(&self, now: LeaseInstant) -> bool {
        let state = lock(&self.state);
        state.is_finished || now >= state.max_expiry
    }

    /// Whether a node may hold a key that this claim must delete.
    ///
    /// Safety rule 3 (`docs/proofs.md`): a node that may have run a command is skipped only if it refused, no command
    /// to it is in flight, and no two commands to it were ever in flight together. A node that has not replied may have
    /// set the key.
    const fn must_release(node_state: &NodeState) -> bool {
        node_state.may_have_key() && !node_state.has_final_refusal()
    }

    /// For assertions: whether the claim is withdrawn and must clean up its keys, but sends no release to `node`.
    ///
    /// By safety rules 3 and 7, this is false for any node with an acquire or touch in flight: the withdrawal took
    /// every earlier command into account, and `begin_send` refuses later ones.
    pub(super) fn skips_release_on(&self, state: &ClaimState, node: usize) -> bool {
        let is_responsible_for_keys = state.lease.is_some() || self.origin == Origin::Acquired;
        let must_clean_up =
            state.release.is_some() && is_responsible_for_keys && !state.is_forgotten;
        must_clean_up && state.node_states[node].release == ReleaseState::NotNeeded
    }

    /// Starts a release round of a withdrawn claim. Returns the round and the nodes to send the release to.
    pub(crate) fn begin_release_round(&self) -> (u32, PerNode<usize>) {
        let mut state = lock(&self.state);
        debug_assert!(state.release.is_some(), "a claim is withdrawn before it is released");
        state.latest_round += 1;
        let round = state.latest_round;
        if let Some(release) = &mut state.release {
            release.round = round;
            release.tries += 1;
        }
        let mut nodes = PerNode::new();
        for (node, node_state) in state.node_states.iter_mut().enumerate() {
            if node_state.needs_release() {
                node_state.open_round(round);
                nodes.push(node);
            }
        }
        (round, nodes)
    }

    /// The nodes that may still hold the key, once the claim is withdrawn.
    pub(crate) fn nodes_to_release(&self) -> PerNode<usize> {
        let state = lock(&self.state);
        let pending = state
            .node_states
            .iter()
            .enumerate()
            .filter(|(_, node_state)| node_state.needs_release());
        pending.map(|(node, _)| node).collect()
    }

    /// The command that releases the lock on a node, or deletes the key of a failed attempt.
    ///
    /// By the time that the command arrives, the same owner may have a new lock on the key. The attempt ID keeps the
    /// command from deleting that new lock.
    pub(crate) fn release_command(&self) -> Command {
        let state = lock(&self.state);
        let release_id = self.published_release_id(&state);
        let keep_marked = state.marked_until().map(|(until, mark)| {
            let duration = until.saturating_duration_since(clock::now());
            KeepMarked { duration, mark }
        });
        Command::Release {
            release_id,
            keep_marked: keep_marked.filter(|keep_marked| !keep_marked.duration.is_zero()),
        }
    }

    /// The ID under which the release is published, or `None` if it is not published.
    fn published_release_id(&self, state: &ClaimState) -> Option<u64> {
        match &state.lease {
            Some(lease) => Some(self.make_release_id(lease.token)),
            None if state.attempt_failed => None,
            // This attempt was cancelled, but its key may have blocked a waiter, which now waits for the release.
            None => Some(self.make_release_id(0)),
        }
    }

    /// Builds the ID that distinguishes this release from others of the same key. That is the fencing token, unless
    /// there is none or it is a reader's, which other readers may have too.
    fn make_release_id(&self, token: u64) -> u64 {
        if token > 0 && !self.identity.key.is_shared {
            token
        } else {
            hashed_release_id(&self.identity)
        }
    }

    /// Makes the release mark the key as done for the duration `done_for`, unless the lock is lost by then.
    pub(crate) fn set_done_for(&self, done_for: Duration) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.done_for = Some(done_for);
        }
    }

    /// Whether the release marks the key as done.
    pub(crate) fn marks_done(&self) -> bool {
        matches!(lock(&self.state).marked_until(), Some((_, Mark::Done)))
    }

    /// Requires another release on `node`, because a command may have set the key after the last one: a cluster has
    /// resent it, or the *undo* has failed, which is a copy of the release on a replaced connection.
    pub(crate) fn require_release_retry(&self, node: usize) -> Wakeups {
        Wakeups {
            release_progress: lock(&self.state).require_release_retry(node),
            ..Wakeups::default()
        }
    }

    /// The result of the release, or `None` if the replies so far do not decide it.
    pub(crate) fn release_result(&self) -> Option<Result<()>> {
        let was_still_ours = lock(&self.state).release_result()?;
        Some(if was_still_ours {
            Ok(())
        } else {
            Err(Error::NotHeld { key: self.key().to_owned() })
        })
    }

    /// The error for a release that no majority confirmed.
    pub(crate) fn release_error(&self) -> Error {
        lock(&self.state).release_summary().into_error(self.key())
    }

    /// Whether a majority has replied to the release, or all nodes that need it if those are fewer.
    pub(crate) fn is_release_confirmed(&self) -> bool {
        lock(&self.state).release.as_ref().is_some_and(|release| release.is_confirmed)
    }

    /// The number of release rounds so far, and the time of the withdrawal.
    pub(crate) fn release_tries_and_start(&self) -> (u32, LeaseInstant) {
        let state = lock(&self.state);
        state
            .release
            .as_ref()
            .map_or((0, state.max_expiry), |release| (release.tries, release.started_at))
    }

    /// Records that no runtime is left to retry the release. Returns `true` the first time, if the lock was held and
    /// its release is unconfirmed.
    pub(crate) fn mark_orphaned(&self) -> bool {
        let mut state = lock(&self.state);
        let was_held = state.lease.is_some();
        match &mut state.release {
            Some(release) if was_held && !release.is_confirmed => {
                !mem::replace(&mut release.is_orphaned, true)
            }
            _ => false,
        }
    }

    /// Logs a warning that the release is not confirmed. Only the first call has an effect.
    pub(crate) fn warn_unreleased(&self) {
        let mut state = lock(&self.state);
        let errors = state.release_summary().errors;
        let Some(release) = &mut state.release else { return };
        if mem::replace(&mut release.has_warned, true) {
            return;
        }
        // The metric counts only locks that were held, not failed attempts.
        let was_held = release.token.is_some();
        drop(state);
        if was_held {
            metrics::record_release_failure(self.label);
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

/// The release ID of a lock without a unique fencing token: a hash of owner token and attempt ID. Its top bit is set, so
/// that election observers cannot mistake it for a leader's term (which is a fencing token).
pub(crate) fn hashed_release_id(identity: &Identity) -> u64 {
    let mut hasher = DefaultHasher::new();
    identity.owner.hash(&mut hasher);
    identity.attempt_id.to_hex().hash(&mut hasher);
    hasher.finish() | 1 << 63
}

impl ClaimState {
    fn marked_until(&self) -> Option<(LeaseInstant, Mark)> {
        self.release.as_ref()?.marked_until
    }

    /// Records the outcome of a release on `node`.
    pub(super) fn record_release(
        &mut self,
        node: usize,
        round: u32,
        outcome: Outcome,
        connection_id: ConnectionId,
    ) -> ReleaseProgress {
        let reply = match outcome.into_result() {
            Ok(response) => {
                let release_reply = match response {
                    Response::Released(release_reply) => release_reply,
                    _ => ReleaseReply::NotOurs { counter: 0 },
                };
                let was_deleted = self.was_deleted(node, release_reply, connection_id);
                let release_state =
                    if was_deleted { ReleaseState::Deleted } else { ReleaseState::NotOurs };
                self.set_release_state(node, round, release_state);
                LastReply::Confirmed
            }
            Err(error) => {
                self.set_release_state(node, round, ReleaseState::Unconfirmed);
                LastReply::Failed(error.into())
            }
        };
        self.node_states[node].record_reply(round, reply);
        self.release_progress(round)
    }

    /// Updates the node's release state. `Deleted` is final, whatever a repeated release finds later.
    fn set_release_state(&mut self, node: usize, round: u32, release_state: ReleaseState) {
        let node_state = &mut self.node_states[node];
        node_state.release_retry_round.take_if(|retry_round| {
            release_state != ReleaseState::Unconfirmed && round > *retry_round
        });
        // A late failure of an earlier round must not overwrite a reply.
        match (node_state.release, release_state) {
            (ReleaseState::Deleted | ReleaseState::NotNeeded, _)
            | (ReleaseState::NotOurs, ReleaseState::Unconfirmed) => {}
            _ => node_state.release = release_state,
        }
    }

    /// Whether the key was deleted by this release, or by an earlier try whose reply was lost.
    ///
    /// If a retry finds the key of a valid lock missing, either the earlier try deleted it or the node lost its data.
    /// The fencing counter distinguishes the two cases, because a node that lost its data has also lost its counter. An
    /// unfenced lock has no counter, so an unbroken connection proves instead that the node did not restart. The same
    /// reasoning applies if the retry finds another owner's key before our lock's deadline.
    fn was_deleted(
        &self,
        node: usize,
        release_reply: ReleaseReply,
        connection_id: ConnectionId,
    ) -> bool {
        let Some(release) = &self.release else { return false };
        let node_state = &self.node_states[node];
        let is_still_valid =
            || self.lease.as_ref().is_some_and(|lease| clock::now() < lease.valid_until);
        let counter = match release_reply {
            ReleaseReply::Deleted => return true,
            ReleaseReply::Gone { counter } => counter,
            ReleaseReply::NotOurs { counter } if is_still_valid() => counter,
            ReleaseReply::NotOurs { .. } => return false,
        };
        let node_data_survived = match release.token {
            Some(0) => {
                connection_id.is_single_server && connection_id == node_state.connection_id()
            }
            token => token.is_some_and(|token| counter >= token),
        };
        let is_retry = node_state.release == ReleaseState::Unconfirmed;
        release.was_valid && is_retry && node_data_survived && !release.marks_done()
    }

    /// Requires another release on `node`. A command failed there with an unknown result, and may have run after the
    /// release if the two used different connections.
    pub(super) fn require_release_retry(&mut self, node: usize) -> ReleaseProgress {
        let round = self.latest_round;
        let node_state = &mut self.node_states[node];
        if self.is_forgotten || node_state.release == ReleaseState::NotNeeded {
            return ReleaseProgress::default();
        }
        node_state.release_retry_round = Some(round);
        ReleaseProgress { just_confirmed: false, should_check_for_retry: true }
    }

    /// What the latest outcome in `round` has changed in the release.
    fn release_progress(&mut self, round: u32) -> ReleaseProgress {
        let expected_count =
            self.count_nodes(|node_state| node_state.release != ReleaseState::NotNeeded);
        let replied_count = expected_count - self.count_nodes(NodeState::needs_release);
        let has_quorum = replied_count >= expected_count.min(self.majority_size);
        let is_round_over = !self.is_round_open(round);
        let Some(release) = &mut self.release else { return ReleaseProgress::default() };
        let just_confirmed = has_quorum && !mem::replace(&mut release.is_confirmed, has_quorum);
        ReleaseProgress {
            just_confirmed,
            should_check_for_retry: is_round_over && round == release.round,
        }
    }

    /// Whether the lock was still ours when it was released, or `None` if the replies so far do not decide it.
    pub(super) fn release_result(&self) -> Option<bool> {
        let release = self.release.as_ref()?;
        let count_in =
            |release_state| self.count_nodes(|node_state| node_state.release == release_state);
        let deleted_count = count_in(ReleaseState::Deleted);
        let not_ours_count = count_in(ReleaseState::NotOurs);
        if deleted_count >= self.majority_size {
            return Some(true);
        }
        if not_ours_count + count_in(ReleaseState::NotNeeded)
            > self.node_states.len() - self.majority_size
        {
            return Some(false);
        }
        // Neither result has a majority. Once no reply is outstanding and a majority has replied, the release succeeds
        // if the lock was still valid when it was withdrawn.
        let is_decided = count_in(ReleaseState::Pending) == 0
            && deleted_count + not_ours_count >= self.majority_size
            && !release.marks_done();
        is_decided.then_some(release.was_valid)
    }

    /// How many nodes replied to the release, and the errors of the others.
    fn release_summary(&self) -> super::tally::RoundSummary {
        let failed_nodes = self
            .node_states
            .iter()
            .filter(|node_state| node_state.release == ReleaseState::Unconfirmed);
        let marks_done = self.release.as_ref().is_some_and(|release| release.marks_done());
        let count_in =
            |release_state| self.count_nodes(|node_state| node_state.release == release_state);
        super::tally::RoundSummary {
            needed: self.majority_size,
            // When marking the key as done, only nodes that set the mark count.
            reached: count_in(ReleaseState::Deleted)
                + if marks_done { 0 } else { count_in(ReleaseState::NotOurs) },
            errors: failed_nodes.filter_map(NodeState::error).cloned().collect(),
            unheard: count_in(ReleaseState::Pending),
        }
    }
}
