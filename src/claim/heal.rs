//! Decides where a held lock is *healed*, that is, on which nodes its missing key is created. `engine/heal.rs` sends
//! the commands.
//!
//! A lock that was won under contention, or while a node was down, may be on a bare majority. Without healing, the
//! failure of one of those nodes would end it.
//!
//! # Why this is correct
//!
//! A heal only sets a key that is free, and its reply is a vote like any other, so it cannot cause two holders. What it
//! must not do is prolong a lock that has been deleted or released (rule H in `docs/proofs.md`). Each heal follows a
//! round of extends, and needs a lease that is still valid. Which nodes it goes to depends on that round:
//!
//! - **A majority confirmed it.** The lock was held on a majority, so every node that lacks the key is healed.
//! - **Only a minority confirmed it.** A node that had the key may have lost it in a deletion, so only the nodes that
//!   have never granted this claim are healed. The nodes from which the key was deleted stay without it. If they are a
//!   majority, no later round is confirmed.
//! - **No node confirmed it.** The key may have been deleted everywhere, so nothing is healed.

use std::time::Duration;

use super::{Claim, ClaimState, node_state::NodeState};
use crate::{
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    types::PerNode,
};

impl Claim {
    /// Returns the nodes on which to create the missing key, given the replies to the extends of `round`.
    pub(crate) fn take_nodes_to_heal(&self, round: u32) -> PerNode<usize> {
        let mut state = lock(&self.state);
        let confirmed_count = state.confirmed_count(round);
        if confirmed_count == 0 || !state.is_active(clock::now()) {
            return PerNode::new();
        }
        let has_majority = confirmed_count >= state.majority_size;
        let node_states = state.node_states.iter_mut().enumerate();
        node_states
            .filter(|(_, node_state)| has_majority || !node_state.may_have_granted())
            .filter_map(|(node, node_state)| node_state.vote.begin_heal().then_some(node))
            .collect()
    }

    /// The TTL for the commands that heal the lock at `now`. It lasts as long as the lock's longest vote, so healing
    /// never gives a lock more time than an acquire or extend has requested.
    pub(crate) fn heal_ttl(&self, now: LeaseInstant) -> Option<Duration> {
        let state = lock(&self.state);
        let votes = state.node_states.iter().filter_map(|node_state| node_state.vote.valid_until);
        self.drift.longest_ttl_within(votes.max()?.checked_duration_since(now)?)
    }

    /// The nodes whose latest command has a reply.
    pub(crate) fn responsive_nodes(&self) -> PerNode<usize> {
        let state = lock(&self.state);
        let node_states = state.node_states.iter().enumerate();
        node_states
            .filter(|(_, node_state)| !node_state.is_pending() && node_state.error().is_none())
            .map(|(node, _)| node)
            .collect()
    }

    /// Returns whether the caller must start a task that heals the lock; see [`ClaimState::begin_healing`].
    pub(crate) fn begin_healing(&self) -> bool {
        lock(&self.state).begin_healing()
    }

    #[cfg(test)]
    pub(super) fn needs_healing(&self) -> bool {
        lock(&self.state).needs_healing()
    }

    /// Returns whether the task that heals the lock has more to do. If not, records that it has ended, under the same
    /// mutex, so that a reply in between starts another.
    pub(crate) fn continue_healing(&self) -> bool {
        let mut state = lock(&self.state);
        state.is_healing = state.needs_healing();
        state.is_healing
    }

    /// Records that the task that heals the lock has ended.
    pub(crate) fn end_healing(&self) {
        lock(&self.state).is_healing = false;
    }
}

impl ClaimState {
    /// Whether `node` has replied in `round` or later that the key is ours, even if that is no vote.
    pub(crate) fn has_key_since(&self, node: usize, round: u32) -> bool {
        let node_state = &self.node_states[node];
        node_state.has_outcome(round)
            && node_state.error().is_none()
            && !node_state.vote.is_refusal()
    }

    /// Returns `true` if the lock needs healing and no task heals it yet. The caller must then start one.
    pub(super) fn begin_healing(&mut self) -> bool {
        let must_start = !self.is_healing && self.needs_healing();
        self.is_healing |= must_start;
        must_start
    }

    /// Whether the lock is valid, and a node that replies has no vote for it.
    fn needs_healing(&mut self) -> bool {
        self.node_states.iter().any(NodeState::needs_healing) && self.is_active(clock::now())
    }

    /// Whether the lock is held, and neither lost nor withdrawn.
    fn is_active(&mut self, now: LeaseInstant) -> bool {
        self.release.is_none() && self.deadline(now).is_ok()
    }
}
