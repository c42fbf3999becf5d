//! The readers of a shared lock, from the lists that the nodes have.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use super::{LockStatus, NodeVote};
use crate::{
    claim::command::KeyState,
    types::{attempt_id::AttemptId, token::OwnerToken},
};

/// Returns a status for each reader that at least `needed` nodes have, starting with the one whose lease ends last.
pub(super) fn on_nodes(needed: usize, votes: &[NodeVote]) -> Vec<LockStatus> {
    // For each reader, its owner token and its remaining time on each node.
    let mut leases = BTreeMap::<&str, (&OwnerToken, Vec<Option<Duration>>)>::new();
    for (node, vote) in votes.iter().enumerate() {
        for (owner, remaining) in vote.readers() {
            let no_leases = || (owner, vec![None; votes.len()]);
            leases.entry(owner.as_str()).or_insert_with(no_leases).1[node] = Some(remaining);
        }
    }
    let mut readers: Vec<_> = leases
        .into_values()
        .filter(|(_, by_node)| by_node.iter().flatten().count() >= needed)
        .map(|(owner, by_node)| {
            let votes = votes.iter().zip(by_node);
            let votes = votes.map(|(vote, ttl)| reader_vote(vote, owner, ttl)).collect();
            LockStatus::on_nodes(needed, votes, |_| false)
        })
        .collect();
    readers.sort_by_key(|reader| Reverse(reader.expires_in()));
    readers
}

/// The node's vote as it would be if `owner` were the only reader. The counter is left out, because a reader's fencing
/// token is not stored.
fn reader_vote(vote: &NodeVote, owner: &OwnerToken, expires_in: Option<Duration>) -> NodeVote {
    let state = vote.state.as_ref().map_err(Clone::clone).map(|_| KeyState {
        value: expires_in.map(|_| owner.clone()),
        expires_in,
        token: 0,
        counter_expires_in: None,
        attempt_id: AttemptId::EMPTY,
        is_held: false,
        has_ended: false,
        has_turn_flag: false,
    });
    NodeVote::new(vote.node.clone(), state)
}
