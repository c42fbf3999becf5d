//! Looking at many locks at once, without taking any.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::AttemptParams;
use crate::{
    acquire::attempt::Fanout,
    claim::tally::RoundSummary,
    engine::{Engine, outage::QuorumHealth},
    node::read::Peek,
    types::{key::Key, token::OwnerToken},
};

/// What the nodes say of a lock that nobody has tried to take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SlotStatus {
    Free,
    /// Held, by the owner in this value, as this node says.
    Held(OwnerToken, usize),
    Unknown,
}

/// What some nodes have said of one lock.
#[derive(Clone, Default)]
struct SlotReplies {
    free: usize,
    held: Vec<(usize, OwnerToken)>,
}

/// Looks whether each of the locks is held, in one round: at its first node, or at all where a majority is needed to tell.
pub(super) async fn scan(
    engine: &Arc<Engine>,
    keys: &[Arc<Key>],
    params: &AttemptParams<'_>,
) -> (Vec<SlotStatus>, QuorumHealth) {
    let quorum = &engine.quorum;
    let nodes = engine.quorum.len();
    let nodes_per_key = if params.fanout == Fanout::ProbeFirst { 1 } else { nodes };
    // So many must say that a key is there.
    let needed = if nodes_per_key == 1 { 1 } else { nodes - quorum.needed() + 1 };
    let mut indices_by_node = vec![Vec::new(); nodes];
    for (index, key) in keys.iter().enumerate() {
        quorum
            .probe_order(key)
            .into_iter()
            .take(nodes_per_key)
            .for_each(|node| indices_by_node[node].push(index));
    }
    let started = Instant::now();
    let values = async |(node, indices): (usize, &Vec<usize>)| {
        (node, quorum.client(node).values(&select_keys(keys, indices)).await)
    };
    let indices = indices_by_node.iter().enumerate().filter(|(_, indices)| !indices.is_empty());
    let mut responses: FuturesUnordered<_> = indices.map(values).collect();
    let mut slot_replies = vec![SlotReplies::default(); keys.len()];
    let mut summary = RoundSummary::new(nodes);
    let mut statuses = vec![SlotStatus::Unknown; keys.len()];
    while let Some((node, response)) =
        quorum.wait_checking_timeouts(responses.next(), params.deadline).await.flatten()
    {
        let values = summary.record(response).into_iter().flatten();
        for (&index, value) in indices_by_node[node].iter().zip(values) {
            slot_replies[index].record(node, value);
            statuses[index] = slot_replies[index].status(nodes_per_key, needed);
        }
        // Half of an even number rules a majority out, but does not tell whether one answers.
        let is_known = nodes_per_key == 1 || QuorumHealth::from_summary(summary.clone()).is_known();
        if is_known && !statuses.contains(&SlotStatus::Unknown) {
            break;
        }
    }
    let health = QuorumHealth::from_summary(summary.clone());
    if let Some(held) = statuses.iter().position(|status| matches!(status, SlotStatus::Held(..))) {
        engine.queues.record_health(&keys[held], started, &health);
    }
    (statuses, health)
}

/// Finds out until when locks are held, each at the node that has told of it. `None`: nobody knows, or for ever.
pub(super) async fn fetch_expiries(
    engine: &Arc<Engine>,
    held: &[(Arc<Key>, usize)],
    params: &AttemptParams<'_>,
) -> Vec<Option<Instant>> {
    let mut expiries = vec![None; held.len()];
    let indices_at = |node: usize| (0..held.len()).filter(move |&index| held[index].1 == node);
    let fetch_ttls = async |node: usize| {
        let keys: Vec<_> = indices_at(node).map(|index| held[index].0.clone()).collect();
        (node, engine.quorum.client(node).ttls(&keys).await)
    };
    let nodes = (0..engine.quorum.len()).filter(|&node| indices_at(node).next().is_some());
    let mut responses: FuturesUnordered<_> = nodes.map(fetch_ttls).collect();
    while let Some((node, response)) =
        engine.quorum.wait_checking_timeouts(responses.next(), params.deadline).await.flatten()
    {
        let now = Instant::now();
        for (index, ttl) in indices_at(node).zip(response.into_iter().flatten()) {
            expiries[index] = ttl.and_then(|ttl| now.checked_add(ttl));
        }
    }
    expiries
}

fn select_keys(keys: &[Arc<Key>], indices: &[usize]) -> Vec<Arc<Key>> {
    indices.iter().map(|&index| keys[index].clone()).collect()
}

impl SlotReplies {
    fn record(&mut self, node: usize, value: Peek) {
        match value {
            Peek::Missing => self.free += 1,
            Peek::Value(value) => self.held.push((node, value)),
            Peek::Unknown => {}
        }
    }

    /// Judges the lock, if `asked` nodes are asked and so many must say that it is held.
    fn status(&self, queried: usize, needed: usize) -> SlotStatus {
        match self.held.first() {
            Some((node, value)) if self.held.len() >= needed => {
                SlotStatus::Held(value.clone(), *node)
            }
            _ if self.free > queried - needed => SlotStatus::Free,
            _ => SlotStatus::Unknown,
        }
    }
}
