//! Items for the `redlatch` command, the model checker in `model/` and the fuzz targets. Not part of the public API.

#[cfg(feature = "model")]
pub mod model;
#[cfg(feature = "model")]
pub mod parsers;

use std::time::Duration;

use futures_util::{Stream, StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::timeout;

use crate::{
    Error, LockManager, NodeVote,
    engine::outage::QuorumHealth,
    inspect::{self, remove},
};

#[cfg(feature = "tls-rustls")]
pub use crate::node::certificates::Certificates;
pub use crate::types::value_form::{KEPT_SUFFIX, host_and_pid, is_same_lock};

/// The tracing target of the events about nodes.
pub const NODE_TARGET: &str = crate::targets::NODE;

/// The outage patience of a request that has no wait timeout, unless the manager sets one.
pub const DEFAULT_OUTAGE_TIMEOUT: Duration = crate::acquire::policy::DEFAULT_OUTAGE_TIMEOUT;

/// How long a fencing counter outlives the last use of its key, unless the manager sets another time.
pub const DEFAULT_RETENTION: Duration = crate::types::key::DEFAULT_RETENTION;

/// Whether a single attempt failed because too few nodes replied, for a reason that may go away by itself.
#[must_use]
pub fn is_outage(error: &Error) -> bool {
    error.is_unavailable()
        && matches!(QuorumHealth::from(error), QuorumHealth::Outage(_) | QuorumHealth::Unknown)
}

/// Like [`LockManager::inspect`], but needs no majority, and yields the votes as they arrive.
///
/// # Errors
///
/// [`Error::Config`] for a key out of range.
pub fn stream_votes(
    manager: &LockManager,
    key: String,
) -> Result<impl Stream<Item = NodeVote>, Error> {
    inspect::stream_votes(manager.engine(), key)
}

/// Like [`LockManager::forget_marks`], but for the marks that `may_delete` accepts. A node that fails during the deletion
/// causes no error.
///
/// # Errors
///
/// As [`LockManager::inspect`].
pub async fn delete_marks(
    manager: &LockManager,
    key: &str,
    may_delete: fn(&NodeVote) -> bool,
) -> Result<usize, Error> {
    Ok(remove::delete_marks(manager.engine(), key.to_owned(), may_delete).await?.deleted_count)
}

/// Opens the first connection to each node, and waits until each is open or has failed.
pub async fn connect_all(manager: &LockManager) {
    let quorum = &manager.engine().quorum;
    join_all((0..quorum.node_count()).map(|node| quorum.client(node).connect())).await;
}

/// Like [`connect_all`], but ends when no majority can be connected, or one node timeout after a majority is.
pub async fn connect_majority(manager: &LockManager) {
    let quorum = &manager.engine().quorum;
    let mut connects: FuturesUnordered<_> =
        (0..quorum.node_count()).map(|node| quorum.client(node).connect()).collect();
    let mut missing_count = quorum.majority_size();
    while (1..=connects.len()).contains(&missing_count) {
        missing_count -= usize::from(connects.next().await == Some(true));
    }
    if missing_count == 0 {
        // A lock on a bare majority may need the slower nodes.
        let _in_time = timeout(manager.engine().settings.node_timeout, connects.count()).await;
    }
}

/// Parsers for environment variables and files.
pub mod config {
    pub use crate::config::*;
}
