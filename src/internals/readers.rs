//! The readers of what comes from the network, for `fuzz/`. Nothing here is covered by the promise of compatibility.

use crate::{connection, node};

/// How many bytes the first reply has that a server has sent, if it is whole.
#[must_use]
pub fn reply_length(received: &[u8]) -> Option<usize> {
    connection::reply_length(received)
}

/// The fencing token and the database of a lock whose release was published, if that is what a message tells.
#[must_use]
pub fn release(payload: &[u8]) -> Option<(u64, Option<i64>)> {
    node::parse_release(payload)
}
