//! Identifies wait queues, and stores them by their ID.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use super::WaitQueue;
use crate::types::key::Key;

/// Identifies one of a manager's wait queues.
#[derive(Clone, Debug)]
pub(crate) enum QueueId {
    /// The queue for the key with this name.
    Key(Arc<str>),
    Group(GroupId),
}

impl QueueId {
    pub(crate) fn new(keys: &[Arc<Key>]) -> Self {
        if let [key] = keys {
            return Self::Key(key.name.clone());
        }
        let mut hasher = DefaultHasher::new();
        keys.iter().for_each(|key| key.name.hash(&mut hasher));
        Self::Group(GroupId { hash: hasher.finish(), key_count: keys.len() })
    }
}

/// Identifies a group by the names of its keys, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct GroupId {
    hash: u64,
    key_count: usize,
}

/// A map from [`QueueId`] to queue. It has two tables, so that a notice can look up its key without allocating an ID.
#[derive(Debug, Default)]
pub(super) struct QueueMap {
    pub(super) by_key: HashMap<Arc<str>, WaitQueue>,
    pub(super) by_group: HashMap<GroupId, WaitQueue>,
}

impl QueueMap {
    pub(super) fn get(&self, id: &QueueId) -> Option<&WaitQueue> {
        match id {
            QueueId::Key(name) => self.by_key.get(name),
            QueueId::Group(group) => self.by_group.get(group),
        }
    }

    pub(super) fn get_mut(&mut self, id: &QueueId) -> Option<&mut WaitQueue> {
        match id {
            QueueId::Key(name) => self.by_key.get_mut(name),
            QueueId::Group(group) => self.by_group.get_mut(group),
        }
    }

    /// All queues in a fixed order, so that the order of wake-ups is deterministic.
    pub(super) fn sorted(&mut self) -> impl Iterator<Item = &mut WaitQueue> {
        sorted_values(&mut self.by_group).chain(sorted_values(&mut self.by_key))
    }
}

fn sorted_values<K: Ord>(map: &mut HashMap<K, WaitQueue>) -> impl Iterator<Item = &mut WaitQueue> {
    let mut entries: Vec<_> = map.iter_mut().collect();
    entries.sort_unstable_by_key(|(id, _)| *id);
    entries.into_iter().map(|(_, queue)| queue)
}
