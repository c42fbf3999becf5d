//! Entry points to the parsers of network input, for `fuzz/`. Not part of the stable API.

use crate::protocol::{message::ReleaseMessage, resp::parse_reply};

/// Returns the length in bytes of the first reply in `received`, if it is complete.
#[must_use]
pub fn reply_length(received: &[u8]) -> Option<usize> {
    let mut rest = received;
    parse_reply(&mut rest).is_ok().then(|| received.len() - rest.len())
}

/// Parses the Pub/Sub message that announces a release. Returns its release ID (normally the fencing token) and its
/// database number.
#[must_use]
pub fn release(payload: &[u8]) -> Option<(u64, Option<i64>)> {
    ReleaseMessage::parse(payload).map(|message| (message.release_id, message.database))
}
