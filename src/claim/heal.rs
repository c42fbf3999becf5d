//! Decides where a held lock is healed. `engine/heal.rs` sends the commands.
//!
//! A lock that was won under contention, or while a node was down, may be on a bare majority. Without healing, the
//! failure of one of those nodes would end it.
//!
//! # Why this is correct
//!
//! A heal only sets a key that is free, as an acquire does. It is subject to the same restart quarantine, and its reply is
//! a vote like any other, so it cannot cause two holders. What it must not do is prolong a lock that has been deleted or
//! released (rule H in `docs/proofs.md`). Each heal follows a round of extends, and needs a lease that is still valid.
//! Which nodes it goes to depends on that round:
//!
//! - **A majority confirmed it.** The lock was held on a majority, so every node that lacks the key is healed.
//! - **Only a minority confirmed it.** A node that had the key may have lost it in a deletion, so only the nodes that
//!   have never granted this claim are healed. The nodes from which the key was deleted stay without it. If they are a
//!   majority, no later round is confirmed.
//! - **No node confirmed it.** The key may have been deleted everywhere, so nothing is healed.

use std::time::Duration;

use super::{node_state::NodeState, state::ClaimState};
use crate::{rt::clock::LeaseInstant, types::PerNode};

impl ClaimState {
    /// Returns the nodes on which to create the missing key, given the replies to the extends of `round`.
    pub(crate) fn take_nodes_to_heal(&mut self, round: u32, now: LeaseInstant) -> PerNode<usize> {
        let confirmed_count = self.confirmed_count(round);
        if confirmed_count == 0 || !self.status(now).is_held() {
            return PerNode::new();
        }
        let has_majority = confirmed_count >= self.majority_size;
        let node_states = self.node_states.iter_mut().enumerate();
        node_states
            .filter(|(_, node_state)| has_majority || !node_state.may_have_granted())
            .filter_map(|(node, node_state)| node_state.begin_heal().then_some(node))
            .collect()
    }

    /// The TTL for the commands that heal the lock at `now`. It lasts as long as the lock's longest vote, so healing
    /// never gives a lock more time than an acquire or extend has requested.
    pub(crate) fn heal_ttl(&self, now: LeaseInstant) -> Option<Duration> {
        let votes = self.node_states.iter().filter_map(|node_state| node_state.vote.valid_until);
        self.drift.longest_ttl_within(votes.max()?.checked_duration_since(now)?)
    }

    /// The nodes whose latest command has a reply.
    pub(crate) fn responsive_nodes(&self) -> PerNode<usize> {
        let node_states = self.node_states.iter().enumerate();
        node_states
            .filter(|(_, node_state)| !node_state.is_pending() && node_state.error().is_none())
            .map(|(node, _)| node)
            .collect()
    }

    /// Whether `node` has replied in `round` or later that the key is ours, even if that is no vote.
    pub(crate) fn has_key_since(&self, node: usize, round: u32) -> bool {
        let node_state = &self.node_states[node];
        node_state.has_outcome(round)
            && node_state.error().is_none()
            && !node_state.vote.is_refusal()
    }

    /// Returns `true` if the lock needs healing and no task heals it yet. The caller must then start one.
    pub(crate) fn begin_healing(&mut self, now: LeaseInstant) -> bool {
        let must_start = !self.is_healing && self.needs_healing(now);
        self.is_healing |= must_start;
        must_start
    }

    /// Returns whether the task that heals the lock has more to do. If not, records in the same step that it has ended,
    /// so that a later reply starts another.
    pub(crate) fn continue_healing(&mut self, now: LeaseInstant) -> bool {
        self.is_healing = self.needs_healing(now);
        self.is_healing
    }

    /// Records that the task that heals the lock has ended.
    pub(crate) const fn end_healing(&mut self) {
        self.is_healing = false;
    }

    /// Whether the lock is valid, and a node that replies has no vote for it.
    pub(super) fn needs_healing(&mut self, now: LeaseInstant) -> bool {
        self.node_states.iter().any(NodeState::needs_healing) && self.status(now).is_held()
    }
}
