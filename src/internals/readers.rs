//! Entry points to the parsers of network input, for `fuzz/`. Not part of the stable API.

use crate::{connection, node};

/// Returns the length in bytes of the first reply in `received`, if it is complete.
#[must_use]
pub fn reply_length(received: &[u8]) -> Option<usize> {
    connection::reply_length(received)
}

/// Parses a published release notice into its fencing token and database.
#[must_use]
pub fn release(payload: &[u8]) -> Option<(u64, Option<i64>)> {
    node::parse_release(payload)
}
