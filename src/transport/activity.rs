//! The use of a cluster connection, which its driver records and `cluster_masters.rs` reads.

use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::{rt::lock, types::key::Key};

/// Determines when a cluster's masters are queried, and which server gets the query.
#[derive(Default)]
pub(crate) struct Activity {
    /// The key of the latest lock command, which may be one that only reads its lock.
    pub(super) latest_key: Mutex<Option<Arc<Key>>>,
    /// Notified only by a request that updates `latest_key`. Otherwise a `PING` would cause a query to a shard that is no
    /// longer in use.
    pub(super) used: Notify,
    /// Notified while a request that has timed out is unanswered. The timer wakes the driver once per node timeout then.
    pub(crate) overdue: Notify,
}

impl Activity {
    /// Records that a lock command for `key` is passed to redis-rs.
    pub(crate) fn record_use(&self, key: Arc<Key>) {
        *lock(&self.latest_key) = Some(key);
        self.used.notify_one();
    }
}
