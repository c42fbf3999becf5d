//! What is asked of a node about a lock, and what may come of it.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    error::NodeError,
    types::{
        attempt_id::AttemptId,
        key::Key,
        token::{Mark, OwnerToken},
    },
};

/// Whose lock a command is about: every command names all three.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) key: Arc<Key>,
    pub(crate) owner: OwnerToken,
    pub(crate) id: AttemptId,
}

/// A command of a claim on its way to a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) command: Command,
    /// Which of the claim's rounds it belongs to.
    pub(crate) round: u32,
    /// Before the first byte: the node's time starts later, so that the claim's ends first.
    pub(crate) sent_at: Instant,
}

/// What came of a command at a node.
#[derive(Debug)]
pub(crate) enum Outcome {
    Replied(Response),
    /// It was not sent.
    NotSent(NodeError),
    /// The node refused to run it, so that it left nothing behind.
    NotApplied(NodeError),
    /// It failed, but may have been carried out on the way there.
    Indeterminate(NodeError),
    /// There was no answer in time. It may still come, and is noted then.
    TimedOut(NodeError),
}

impl Outcome {
    /// The answer, or why there is none.
    pub(crate) fn into_result(self) -> Result<Response, NodeError> {
        match self {
            Self::Replied(response) => Ok(response),
            Self::NotSent(error)
            | Self::NotApplied(error)
            | Self::Indeterminate(error)
            | Self::TimedOut(error) => Err(error),
        }
    }
}

/// The connection on which an outcome was learnt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    /// No two connections have the same; 0: the node is in this process.
    pub(crate) serial: u64,
    /// It leads to one server, which has not restarted as long as the connection stands.
    pub(crate) is_single_server: bool,
}

/// One thing asked of a node about a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    /// Take the lock if it is free, proposing a fencing token.
    Acquire { ttl: Duration, proposal: u64 },
    /// Raise the fencing counter to `token`, and give the lock at least `ttl` to live if one is named.
    Touch { ttl: Option<Duration>, token: u64, mode: TouchMode },
    /// Delete the lock if it is the attempt's, and note that the attempt has ended. `announced`: tell those who wait, under
    /// this number. `keep`: keep it for nobody instead.
    Release { release_id: Option<u64>, keep: Option<Keep> },
    /// Look who holds the lock.
    Inspect,
}

impl Command {
    /// Whether the command may leave a key behind, so that it must not follow its claim's release.
    pub(crate) const fn may_set_key(self) -> bool {
        matches!(self, Self::Acquire { .. } | Self::Touch { .. })
    }

    /// How long the lock is to live from now on, if the command says so.
    pub(crate) const fn ttl(self) -> Option<Duration> {
        match self {
            Self::Acquire { ttl, .. } => Some(ttl),
            Self::Touch { ttl, .. } => ttl,
            Self::Release { .. } | Self::Inspect => None,
        }
    }

    /// Whether the command is a vote for a lock that the node does not have.
    pub(crate) const fn may_grant(self) -> bool {
        matches!(self, Self::Acquire { .. } | Self::Touch { mode: TouchMode::Heal, .. })
    }

    /// Whether the command releases the lock.
    pub(crate) const fn is_release(self) -> bool {
        matches!(self, Self::Release { .. })
    }

    /// Whether the command does no more than mark a lock as held, so that it may follow when its guard has forgotten it.
    pub(crate) const fn is_mark_held(self) -> bool {
        matches!(self, Self::Touch { ttl: None, mode: TouchMode::Extend, .. })
    }
}

/// For how long a release leaves the key, for nobody, and as what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Keep {
    pub(crate) duration: Duration,
    pub(crate) mark: Mark,
}

impl Keep {
    /// Whether those who wait are told: some of them wait for just this.
    pub(crate) fn is_announced(self) -> bool {
        self.mark == Mark::Done
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TouchMode {
    /// For an attempt that has votes: it may come to nothing yet.
    Raise,
    /// For a lock that is held. Never create a key.
    Extend,
    /// The same, and put the key back where it is gone.
    Heal,
    /// For a lock that another guard holds or held. Change nothing unless the counter is at the very token.
    Adopt,
}

/// A node's answer: the first five to what claims, the others to a release and to a look.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// The lock was free and is the attempt's now, under this fencing token.
    Granted {
        token: u64,
    },
    /// The lock was the attempt's before, and this is the fencing counter.
    Ours {
        token: u64,
        expires_in: Duration,
    },
    /// The lock is another's; `holder` tells locks apart, `name` is what its holder is called, if it has told.
    Refused {
        expires_in: Option<Duration>,
        holder: String,
        name: Option<String>,
        conflict: Conflict,
    },
    /// There is no lock.
    Gone,
    /// The attempt's lock was released, by another guard that shared it.
    Ended,
    Released(ReleaseReply),
    Inspected(KeyState),
}

/// Whose a lock is that is in the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// Another owner's.
    OtherOwner,
    /// That of another attempt of the same owner.
    SameOwner,
    /// Nobody's: the key is done.
    Done,
}

/// What a release found at a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseReply {
    /// The lock, which is deleted now, or kept for nobody.
    Deleted,
    /// No lock, beside this fencing counter.
    Gone { counter: u64 },
    /// Another lock, beside this fencing counter.
    NotOurs { counter: u64 },
}

/// Who held a lock at one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyState {
    /// What lies under the key: an owner token, or one that left it for nobody.
    pub(crate) value: Option<OwnerToken>,
    pub(crate) expires_in: Option<Duration>,
    pub(crate) token: u64,
    /// The attempt beside the counter.
    pub(crate) id: AttemptId,
    /// Whether it has become a lock that is held, under this very token.
    pub(crate) is_held: bool,
}
