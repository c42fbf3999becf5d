//! The names that earlier versions exported.

use super::{Attempt, Command, Counter, Identity, KeyState, Node, Reply};
// The enums are re-exported, because variants cannot be imported through a type alias. A re-export cannot warn.
#[doc(hidden)]
pub use super::{Command as Ask, ReleaseMark as Leave};

/// The former name of [`Identity`].
#[deprecated(note = "renamed to `Identity`")]
pub type Name = Identity;

/// The former name of [`Counter`].
#[deprecated(note = "renamed to `Counter`")]
pub type Count = Counter;

/// The former name of [`KeyState`].
#[deprecated(note = "renamed to `KeyState`")]
pub type Seen = KeyState;

impl Node {
    /// The former name of [`inspect`](Self::inspect).
    #[deprecated(note = "renamed to `inspect`")]
    #[must_use]
    pub fn look(&self) -> KeyState {
        self.inspect()
    }
}

impl Attempt {
    /// The former name of [`begin_round`](Self::begin_round).
    #[deprecated(note = "renamed to `begin_round`")]
    pub fn ask(&self, nodes: &[usize], command: Command) -> (u32, Vec<usize>) {
        self.begin_round(nodes, command)
    }

    /// The former name of [`record_reply`](Self::record_reply).
    #[deprecated(note = "renamed to `record_reply`")]
    pub fn hear(&self, node: usize, round: u32, command: Command, reply: Reply) {
        self.record_reply(node, round, command, reply);
    }

    /// The former name of [`release_result`](Self::release_result).
    #[deprecated(note = "renamed to `release_result`")]
    #[must_use]
    pub fn verdict(&self) -> Option<bool> {
        self.release_result()
    }

    /// The former name of [`state_text`](Self::state_text).
    #[deprecated(note = "renamed to `state_text`")]
    #[must_use]
    pub fn known(&self) -> String {
        self.state_text()
    }
}
