//! Reads the state of many locks at once, without acquiring any.
//!
//! A scan does not compare the values on different nodes, so split votes look like a held lock. Failed attempts release
//! their votes without a notice, so a waiter may find the free lock only at its next poll.

use std::{error::Error as _, sync::Arc};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use crate::{
    acquire::params::{AttemptParams, Fanout},
    claim::tally::RoundSummary,
    engine::{Engine, outage::QuorumHealth, quorum::Quorum},
    error::NodeError,
    node::read::Peek,
    protocol::error::Failure,
    types::{key::Key, node_set::NodeSet, token::OwnerToken},
};

/// The state of one lock according to a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SlotStatus {
    Free,
    /// The lock is held. The fields are the value of its key and the index of the node that reported it.
    Held(OwnerToken, usize),
    /// Too few nodes gave a usable reply.
    Unknown,
}

/// The replies received so far for one lock.
#[derive(Clone, Default)]
struct SlotReplies {
    /// The number of nodes on which the key does not exist.
    free_count: usize,
    /// The nodes on which the key exists, each with the key's value.
    values_by_node: Vec<(usize, OwnerToken)>,
}

/// Reads the state of all `keys`, with one request per node. With [`Fanout::ProbeFirst`], each key is read only from
/// the first node in its probe order; otherwise it is read from every node.
///
/// Returns the status of each key, whether a majority of the nodes was reachable, and the nodes that an attempt on a key
/// of unknown status should skip. These include the nodes that timed out although a majority replied, because the attempt
/// would wait for them again.
pub(super) async fn scan(
    engine: &Arc<Engine>,
    keys: &[Arc<Key>],
    params: &AttemptParams<'_>,
) -> (Vec<SlotStatus>, QuorumHealth, NodeSet) {
    let quorum = &engine.quorum;
    let node_count = engine.quorum.node_count();
    let nodes_per_key = if params.fanout == Fanout::ProbeFirst { 1 } else { node_count };
    // A lock counts as held if its key exists on this many nodes. If all nodes are read, that is the number that leaves
    // too few for a majority.
    let held_threshold =
        if nodes_per_key == 1 { 1 } else { node_count - quorum.majority_size() + 1 };
    let indices_by_node = assign_keys(quorum, keys, nodes_per_key);
    let started = Instant::now();
    let fetch_values = async |(node, indices): (usize, &Vec<usize>)| {
        if params.skipped_nodes.contains(node) {
            return (node, Err(quorum.node(node).skipped_error()));
        }
        (node, quorum.client(node).fetch_values(&select_keys(keys, indices)).await)
    };
    let indices = indices_by_node.iter().enumerate().filter(|(_, indices)| !indices.is_empty());
    let mut responses: FuturesUnordered<_> = indices.map(fetch_values).collect();
    let mut slot_replies = vec![SlotReplies::default(); keys.len()];
    let mut summary = RoundSummary::new(node_count);
    let mut statuses = vec![SlotStatus::Unknown; keys.len()];
    let mut hung_nodes = params.skipped_nodes;
    while let Some((node, response)) =
        quorum.wait_checking_timeouts(responses.next(), params.deadline).await.flatten()
    {
        // In a cluster, one hung shard times out the read of all keys.
        if response.as_ref().is_err_and(is_timeout) && !quorum.node(node).is_cluster() {
            hung_nodes.insert(node);
        }
        let values = summary.record(response).into_iter().flatten();
        for (&index, value) in indices_by_node[node].iter().zip(values) {
            slot_replies[index].record(node, value);
            statuses[index] = slot_replies[index].status(nodes_per_key, held_threshold);
        }
        // With an even number of nodes, replies from half of them can show that a lock is held, but not that a majority
        // is reachable. So keep waiting until that is known too.
        let is_health_known =
            nodes_per_key == 1 || QuorumHealth::from_summary(summary.clone()).is_known();
        if is_health_known && !statuses.contains(&SlotStatus::Unknown) {
            break;
        }
    }
    let health = QuorumHealth::from_summary(summary.clone());
    if let Some(held_index) =
        statuses.iter().position(|status| matches!(status, SlotStatus::Held(..)))
    {
        let since = health.since(started, engine.settings.node_timeout);
        engine.queues.record_health(&keys[held_index], since, &health);
    }
    let has_majority = matches!(health, QuorumHealth::Available);
    (statuses, health, if has_majority { hung_nodes } else { params.skipped_nodes })
}

/// Fetches the expiry of each held lock from the node that reported it. An entry is `None` if the query failed or the
/// key has no TTL.
pub(super) async fn fetch_expiries(
    engine: &Arc<Engine>,
    held: &[(Arc<Key>, usize)],
    params: &AttemptParams<'_>,
) -> Vec<Option<Instant>> {
    let mut expiries = vec![None; held.len()];
    let indices_at = |node: usize| (0..held.len()).filter(move |&index| held[index].1 == node);
    let fetch_ttls = async |node: usize| {
        let keys: Vec<_> = indices_at(node).map(|index| held[index].0.clone()).collect();
        (node, engine.quorum.client(node).fetch_ttls(&keys).await)
    };
    let nodes = (0..engine.quorum.node_count()).filter(|&node| indices_at(node).next().is_some());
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

/// Returns the indices of the keys to read from each node. Each key is read from the first nodes in its probe order.
fn assign_keys(quorum: &Quorum, keys: &[Arc<Key>], nodes_per_key: usize) -> Vec<Vec<usize>> {
    let mut indices_by_node = vec![Vec::new(); quorum.node_count()];
    for (index, key) in keys.iter().enumerate() {
        quorum
            .probe_order(key)
            .into_iter()
            .take(nodes_per_key)
            .for_each(|node| indices_by_node[node].push(index));
    }
    indices_by_node
}

fn is_timeout(error: &NodeError) -> bool {
    matches!(error.source().and_then(|cause| cause.downcast_ref()), Some(Failure::TimedOut(_)))
}

fn select_keys(keys: &[Arc<Key>], indices: &[usize]) -> Vec<Arc<Key>> {
    indices.iter().map(|&index| keys[index].clone()).collect()
}

impl SlotReplies {
    fn record(&mut self, node: usize, value: Peek) {
        match value {
            Peek::Missing => self.free_count += 1,
            Peek::Value(value) => self.values_by_node.push((node, value)),
            Peek::Unknown => {}
        }
    }

    /// The lock's status. It is held if at least `held_threshold` of the `queried_nodes` have the key.
    fn status(&self, queried_nodes: usize, held_threshold: usize) -> SlotStatus {
        match self.values_by_node.first() {
            Some((node, value)) if self.values_by_node.len() >= held_threshold => {
                SlotStatus::Held(value.clone(), *node)
            }
            _ if self.free_count > queried_nodes - held_threshold => SlotStatus::Free,
            _ => SlotStatus::Unknown,
        }
    }
}
