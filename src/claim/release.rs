//! The release of a withdrawn claim: what is sent to the nodes that need it, when to retry, and what the result is.
//!
//! The result is the first of these that applies to the nodes' [`ReleaseState`]s:
//!
//! 1. If a majority deleted the key, it is `Ok`.
//! 2. If the nodes in `NotOurs` and `NotNeeded` make that impossible, it is `NotHeld`.
//! 3. If a majority has replied or cannot have the key, and the others have failed, it is `Ok` if the lock was valid at
//!    its withdrawal, and `NotHeld` otherwise. This does not apply to a release that leaves the key under a mark.
//! 4. If nothing is decided within `release_timeout`, `ClaimGuard::release` returns `Unavailable` if the lock was valid at
//!    its withdrawal, and `NotHeld` otherwise. The background task keeps retrying while a node may have the key.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    mem,
    time::Duration,
};

use super::{
    command::{Command, ConnectionId, Identity, KeepMarked, Outcome, ReleaseReply, Response},
    node_state::{LastReply, NO_ROUND, NodeState, ReleaseState},
    state::ClaimState,
    tally::RoundSummary,
};
use crate::{
    error::NodeError,
    rt::clock::LeaseInstant,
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
    /// If set, the release leaves the key in place until this time, under this mark.
    marked_until: Option<(LeaseInstant, Mark)>,
    /// See [`ClaimState::is_release_confirmed`].
    is_confirmed: bool,
}

impl Release {
    pub(super) const fn new(
        now: LeaseInstant,
        was_valid: bool,
        marked_until: Option<(LeaseInstant, Mark)>,
    ) -> Self {
        Self {
            started_at: now,
            tries: 0,
            round: NO_ROUND,
            was_valid,
            marked_until,
            is_confirmed: false,
        }
    }
}

/// What changed in a release when one node's outcome was recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReleaseProgress {
    /// Whether the release has now been confirmed. Reported only once.
    pub(crate) just_confirmed: bool,
    /// Whether every node has replied or failed in the latest round, or a node needs the release again.
    pub(crate) should_check_for_retry: bool,
}

/// What follows a release round. See [`ClaimState::is_release_confirmed`] for `is_confirmed`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReleaseStep {
    /// No node can still have the key.
    Settle { is_confirmed: bool },
    /// A node needs the release again, after `tries` rounds in the time `elapsed`.
    Retry { is_confirmed: bool, tries: u32, elapsed: Duration },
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
    /// Records that the attempt failed. Its release is then not published; otherwise, each waiter's failed attempt
    /// would wake the other waiters, over and over.
    pub(crate) const fn mark_attempt_failed(&mut self) {
        self.attempt_failed = true;
    }

    /// Starts a release round of a withdrawn claim. Returns the round and the nodes to send the release to.
    pub(crate) fn begin_release_round(&mut self) -> (u32, PerNode<usize>) {
        debug_assert!(self.release.is_some(), "a claim is withdrawn before it is released");
        self.latest_round += 1;
        let round = self.latest_round;
        if let Some(release) = &mut self.release {
            release.round = round;
            release.tries += 1;
        }
        let nodes = self.nodes_to_release();
        nodes.iter().for_each(|node| self.node_states[*node].open_round(round));
        (round, nodes)
    }

    /// The nodes that may still hold the key, once the claim is withdrawn.
    pub(crate) fn nodes_to_release(&self) -> PerNode<usize> {
        let pending = self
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
    pub(super) fn release_command(&self, identity: &Identity, now: LeaseInstant) -> Command {
        let keep_marked = self.marked_until().map(|(until, mark)| KeepMarked {
            duration: until.saturating_duration_since(now),
            mark,
        });
        Command::Release {
            release_id: self.published_release_id(identity),
            keep_marked: keep_marked.filter(|keep_marked| !keep_marked.duration.is_zero()),
        }
    }

    /// The ID that distinguishes this release from others of the same key, or `None` if it is not published.
    fn published_release_id(&self, identity: &Identity) -> Option<u64> {
        match self.token() {
            // Other readers may have the same fencing token.
            Some(token) if token > 0 && !identity.key.is_shared => Some(token),
            None if self.attempt_failed => None,
            // The key of a cancelled attempt may also have blocked a waiter, which now waits for the release.
            _ => Some(hashed_release_id(identity)),
        }
    }

    /// What to do once a release round is over.
    pub(crate) fn next_release_step(&self, now: LeaseInstant) -> ReleaseStep {
        let is_confirmed = self.is_release_confirmed();
        let is_needed = self.node_states.iter().any(NodeState::needs_release);
        match &self.release {
            Some(release) if is_needed && now < self.max_expiry => {
                let elapsed = now.saturating_duration_since(release.started_at);
                ReleaseStep::Retry { is_confirmed, tries: release.tries, elapsed }
            }
            _ => ReleaseStep::Settle { is_confirmed },
        }
    }

    /// Whether the lock was valid when its release began.
    pub(crate) fn was_valid_at_release(&self) -> bool {
        self.release.as_ref().is_some_and(|release| release.was_valid)
    }

    /// The number of release rounds so far.
    pub(crate) fn release_tries(&self) -> u32 {
        self.release.as_ref().map_or(0, |release| release.tries)
    }

    /// Whether a majority has replied to the release, or all nodes that need it if those are fewer. It is also confirmed if
    /// the others have failed, and the key is [gone from a majority](Self::is_gone_from_majority).
    pub(crate) fn is_release_confirmed(&self) -> bool {
        self.release.as_ref().is_some_and(|release| release.is_confirmed)
    }

    /// Whether the lock was held and has been withdrawn, but its release is not confirmed.
    pub(crate) fn is_unreleased_lock(&self) -> bool {
        self.lease.is_some() && self.release.as_ref().is_some_and(|release| !release.is_confirmed)
    }

    /// Whether the release marks the key as done.
    pub(crate) fn marks_done(&self) -> bool {
        matches!(self.marked_until(), Some((_, Mark::Done)))
    }

    /// Upper bound on when the key expires on any node.
    pub(crate) const fn max_expiry(&self) -> LeaseInstant {
        self.max_expiry
    }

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
        now: LeaseInstant,
    ) -> ReleaseProgress {
        let reply = match outcome.into_result() {
            Ok(response) => {
                let release_reply = match response {
                    Response::Released(release_reply) => release_reply,
                    _ => ReleaseReply::NotOurs { counter: 0 },
                };
                let was_deleted = self.was_deleted(node, release_reply, connection_id, now);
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

    /// Whether the key was deleted by this release, or by an earlier try: an undo, or a release whose reply was lost.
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
        now: LeaseInstant,
    ) -> bool {
        let Some(release) = &self.release else { return false };
        let node_state = &self.node_states[node];
        let is_still_valid = || self.lease.as_ref().is_some_and(|lease| now < lease.valid_until);
        let counter = match release_reply {
            ReleaseReply::Deleted => return true,
            ReleaseReply::Gone { counter } => counter,
            ReleaseReply::NotOurs { counter } if is_still_valid() => counter,
            ReleaseReply::NotOurs { .. } => return false,
        };
        let node_data_survived = match self.token() {
            Some(0) => {
                connection_id.is_single_server && connection_id == node_state.connection_id()
            }
            token => token.is_some_and(|token| counter >= token),
        };
        let is_retry = node_state.release == ReleaseState::Unconfirmed || node_state.has_undo;
        release.was_valid && is_retry && node_data_survived && !self.marks_done()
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
        let has_quorum =
            replied_count >= expected_count.min(self.majority_size) || self.is_gone_from_majority();
        let is_round_over = !self.is_round_open(round);
        let Some(release) = &mut self.release else { return ReleaseProgress::default() };
        let just_confirmed = has_quorum && !mem::replace(&mut release.is_confirmed, has_quorum);
        ReleaseProgress {
            just_confirmed,
            should_check_for_retry: is_round_over && round == release.round,
        }
    }

    /// Whether the lock was still ours when it was released, or `None` if the replies so far do not decide it.
    pub(crate) fn release_result(&self) -> Option<bool> {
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
        // Neither result has a majority, so the release succeeds if the lock was still valid when it was withdrawn.
        self.is_gone_from_majority().then_some(release.was_valid)
    }

    /// Whether no reply is outstanding, and a majority has either replied or is working and cannot have the key. For a
    /// release that leaves a mark this is never true, because a node without the key has no mark either.
    fn is_gone_from_majority(&self) -> bool {
        let is_gone = |node_state: &NodeState| match node_state.release {
            ReleaseState::Deleted | ReleaseState::NotOurs => true,
            ReleaseState::NotNeeded => node_state.error().is_none(),
            ReleaseState::Pending | ReleaseState::Unconfirmed => false,
        };
        self.marked_until().is_none()
            && self.nodes_with_pending_release().next().is_none()
            && self.count_nodes(is_gone) >= self.majority_size
    }

    /// Whether a majority has set the release's mark, or may do so without an operator's help.
    pub(super) fn can_majority_set_mark(&self) -> bool {
        let can_set_mark = |node_state: &NodeState| match node_state.release {
            ReleaseState::Deleted | ReleaseState::Pending => true,
            ReleaseState::Unconfirmed => !node_state.error().is_some_and(NodeError::is_permanent),
            ReleaseState::NotOurs | ReleaseState::NotNeeded => false,
        };
        self.count_nodes(can_set_mark) >= self.majority_size
    }

    /// The nodes that need the release, and have neither replied nor failed yet.
    pub(crate) fn nodes_with_pending_release(&self) -> impl Iterator<Item = usize> {
        let node_states = self.node_states.iter().enumerate();
        node_states.filter_map(|(node, node_state)| {
            (node_state.release == ReleaseState::Pending).then_some(node)
        })
    }

    /// How many nodes replied to the release, and the errors of the others.
    pub(crate) fn release_summary(&self) -> RoundSummary {
        let failed_nodes = self
            .node_states
            .iter()
            .filter(|node_state| node_state.release == ReleaseState::Unconfirmed);
        let leaves_mark = self.marked_until().is_some();
        let count_in =
            |release_state| self.count_nodes(|node_state| node_state.release == release_state);
        RoundSummary {
            needed: self.majority_size,
            // If the release leaves a mark, only the nodes that have set it count.
            reached: count_in(ReleaseState::Deleted)
                + if leaves_mark { 0 } else { count_in(ReleaseState::NotOurs) },
            errors: failed_nodes.filter_map(NodeState::error).cloned().collect(),
            unheard: count_in(ReleaseState::Pending),
        }
    }
}
