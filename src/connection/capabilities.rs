//! What a connection has learned about its server, and how that affects the encoding of commands.

use super::request::{OutgoingRequest, Reply};
use crate::{
    claim::command::Command,
    protocol::{Encoding, decode::is_publish_denied},
    types::key::Key,
};

pub(super) struct Capabilities {
    /// Whether the ACL user may publish releases to waiters. `true` until the reply to a release shows otherwise.
    pub(super) can_publish: bool,
    /// Whether the server has accepted a lock and its fence, but rejected its turn key for a permanent reason.
    pub(super) is_turn_key_unusable: bool,
    /// Whether a release has succeeded on this connection, which shows that the server has cached its script: one flag
    /// for exclusive locks and one for readers.
    release_scripts_loaded: [bool; 2],
}

impl Capabilities {
    pub(super) const fn new() -> Self {
        Self { can_publish: true, is_turn_key_unusable: false, release_scripts_loaded: [false; 2] }
    }

    /// Returns the encoding in which `command` is first sent.
    pub(super) fn encoding_for(&self, command: Command, key: &Key) -> Encoding {
        match command {
            Command::Acquire { .. } if key.fence.is_none() => Encoding::PlainSet,
            // Send the script's text instead of its hash until the server has run the script. A retry after NOSCRIPT
            // would let later commands overtake the release.
            Command::Release { .. } if !self.release_scripts_loaded[usize::from(key.is_shared)] => {
                Encoding::Eval
            }
            // Nor may the inspection of a join overtake the command that marks the lock as held.
            _ if command.is_mark_held_command() => Encoding::Eval,
            _ => Encoding::EvalSha,
        }
    }

    /// Records what the replies to `request` show about the server.
    pub(super) fn on_replies(
        &mut self,
        request: &OutgoingRequest,
        replies: &[Reply],
        is_single_server: bool,
    ) {
        let (Some(release), [Ok(reply)]) = (request.as_release(), replies) else { return };
        // A successful release proves that the script is cached, except in a cluster, where each server has its own
        // cache.
        let key = &release.claim.identity.key;
        self.release_scripts_loaded[usize::from(key.is_shared)] |= is_single_server;
        self.can_publish &= !is_publish_denied(reply);
    }
}
