//! The commands that a claim sends to a node, and their possible outcomes.

use std::{sync::Arc, time::Duration};

use crate::{
    error::NodeError,
    rt::clock::LeaseInstant,
    types::{
        attempt_id::AttemptId,
        key::Key,
        token::{Mark, OwnerToken},
    },
};

/// Identifies the lock that a command applies to. Every command carries all three fields.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) key: Arc<Key>,
    pub(crate) owner: OwnerToken,
    /// Distinguishes attempts that use the same caller-supplied owner token. Empty for a generated owner token.
    pub(crate) attempt_id: AttemptId,
}

impl Identity {
    /// Whether the caller supplied the owner token. Only such a lock has an attempt ID.
    pub(crate) const fn has_chosen_owner(&self) -> bool {
        !self.attempt_id.is_empty()
    }

    /// The identity for a command that applies to the key regardless of its owner.
    pub(crate) fn without_owner(key: Arc<Key>) -> Self {
        Self { key, owner: OwnerToken::from_stored(b""), attempt_id: AttemptId::EMPTY }
    }
}

/// A command, with the round and time at which it was sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) command: Command,
    pub(crate) round: u32,
    /// Read before the first byte is sent. The node starts the TTL later, so our deadline precedes the key's expiry.
    pub(crate) sent_at: LeaseInstant,
}

/// The result of sending a command to a node.
#[derive(Debug)]
pub(crate) enum Outcome {
    Replied(Response),
    /// The command was never sent.
    NotSent(NodeError),
    /// The command was rejected before it ran, so it changed nothing.
    NotApplied(NodeError),
    /// The command failed, but the node may have executed it.
    Indeterminate(NodeError),
    /// No reply arrived in time. The command stays in flight, and a late reply is still recorded.
    TimedOut(NodeError),
}

impl Outcome {
    /// Returns the response, or the reason why there is none.
    pub(super) fn into_result(self) -> Result<Response, NodeError> {
        match self {
            Self::Replied(response) => Ok(response),
            Self::NotSent(error)
            | Self::NotApplied(error)
            | Self::Indeterminate(error)
            | Self::TimedOut(error) => Err(error),
        }
    }
}

/// Identifies the connection that delivered an outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConnectionId {
    /// Unique per connection. 0 stands for an in-memory node.
    pub(crate) serial: u64,
    /// Whether the connection goes to a single server, which cannot have restarted while the connection is open.
    pub(crate) is_single_server: bool,
}

/// An operation on one lock at one node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    /// Take the lock if it is free. The fencing token is `proposal`, unless the node's counter requires a higher one.
    Acquire { ttl: Duration, proposal: u64, precedence: Precedence },
    /// Raise the fencing counter to `token` and, if `ttl` is set, extend the key's TTL to at least that.
    Touch { ttl: Option<Duration>, token: u64, mode: TouchMode },
    /// Delete the key if it belongs to this attempt, and record that the attempt has ended. `release_id`, if set, is
    /// published to waiters. With `keep_marked`, the key is marked and stays in place instead of being deleted.
    Release { release_id: Option<u64>, keep_marked: Option<KeepMarked> },
    /// Read the key's value, TTL and fencing counter.
    Inspect,
    /// Give up the turn of the request that began at `since`.
    LeaveTurn { since: u64 },
}

/// Whether an acquire requests, yields to or ignores the *turn*, by which a node lets the oldest waiter go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precedence {
    /// Take a free lock even if a waiter has the turn.
    Ignore,
    /// Let the waiter that has the turn go first.
    Yield,
    /// Let only an older waiter go first, and take the turn if the lock is held. `since` is when the request began, in
    /// microseconds by the wall clock.
    Request { since: u64 },
}

/// A pub/sub message to the waiters for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// A lock was released. `release_id` is its fencing token or, for a reader or an unfenced lock, a hash.
    Released { release_id: u64 },
    /// What waiters know about the key may be out of date: it expires earlier than it did, a turn was given up, or a
    /// notice may have been missed.
    Recheck,
}

impl Command {
    /// Whether the command may create or extend the key, and so must not follow the claim's release.
    pub(crate) const fn may_set_key(self) -> bool {
        matches!(self, Self::Acquire { .. } | Self::Touch { .. })
    }

    /// The TTL that the command sets, if any.
    pub(crate) const fn ttl(self) -> Option<Duration> {
        match self {
            Self::Acquire { ttl, .. } => Some(ttl),
            Self::Touch { ttl, .. } => ttl,
            Self::Release { .. } | Self::Inspect | Self::LeaveTurn { .. } => None,
        }
    }

    /// Whether the command can create the key on a node that does not have it.
    pub(crate) const fn may_grant(self) -> bool {
        matches!(self, Self::Acquire { .. } | Self::Touch { mode: TouchMode::Heal, .. })
    }

    pub(crate) const fn is_release(self) -> bool {
        matches!(self, Self::Release { .. })
    }

    /// The notice that the command publishes if it changes anything for waiters.
    pub(crate) fn notice(self) -> Option<Notice> {
        match self {
            Self::Release { release_id, keep_marked } => {
                // A kept key still blocks waiters, but only until `min_hold` ends. A done key ends `run_once` waits.
                let is_kept = keep_marked.is_some_and(|keep| keep.mark == Mark::Kept);
                release_id.map(|release_id| {
                    if is_kept { Notice::Recheck } else { Notice::Released { release_id } }
                })
            }
            Self::LeaveTurn { .. } => Some(Notice::Recheck),
            Self::Acquire { .. } | Self::Touch { .. } | Self::Inspect => None,
        }
    }

    /// Whether the command only records on the node that the attempt has succeeded ("marks the lock as held"), which
    /// allows other requests of the same owner to share the lock. Such a command may still be sent after
    /// `Claim::forget`.
    pub(crate) const fn is_mark_held_command(self) -> bool {
        matches!(self, Self::Touch { ttl: None, mode: TouchMode::Extend, .. })
    }
}

/// Makes a release leave the key in place for `duration`, with `mark` in front of its value so that no owner matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeepMarked {
    pub(crate) duration: Duration,
    pub(crate) mark: Mark,
}

/// What a [`Command::Touch`] is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TouchMode {
    /// Raises the fencing counter for an attempt that this node has granted, but that may still fail.
    Raise,
    /// Extends a held lock. Never creates the key.
    Extend,
    /// Like `Extend`, but recreates a missing key.
    Heal,
    /// Extends a lock that another guard holds or held. Changes nothing unless the counter equals the token.
    Adopt,
}

/// A node's decoded reply. The first five variants are replies to `Acquire` and `Touch`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// The key was free and now belongs to this attempt. `token` is the node's fencing counter.
    Granted {
        token: u64,
    },
    /// The key already belonged to this attempt. `token` is the node's fencing counter.
    AlreadyOwned {
        token: u64,
        expires_in: Duration,
    },
    /// Another lock has the key. `lock_id` is an opaque value that distinguishes that lock from others. `holder_name`
    /// is the human-readable name of its holder, if there is one.
    Refused {
        expires_in: Option<Duration>,
        lock_id: String,
        holder_name: Option<String>,
        conflict: Conflict,
    },
    /// The key does not exist.
    Gone,
    /// The attempt's lock was released, by another guard that shared it.
    ReleasedByOtherGuard,
    Released(ReleaseReply),
    Inspected(KeyState),
    LeftTurn,
}

/// What blocks the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// A lock of another owner.
    OtherOwner,
    /// The turn of an older waiter.
    Yielded,
    /// A lock of another owner, and the refused request now has the turn.
    HasTurn,
    /// A lock of another library, or a shared lock with too many readers. No notice is published when that ends.
    Foreign,
    /// Another attempt of the same owner.
    SameOwner,
    /// A done mark: the work that the lock protected has already been completed.
    Done,
}

/// What a release found at a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseReply {
    /// The key was ours, and is now deleted or marked.
    Deleted,
    /// The key does not exist. `counter` is the node's fencing counter.
    Gone { counter: u64 },
    /// The key belongs to another lock. `counter` is the node's fencing counter.
    NotOurs { counter: u64 },
}

/// The stored state of a lock on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyState {
    /// The key's value: an owner token, possibly prefixed with a mark.
    pub(crate) value: Option<OwnerToken>,
    pub(crate) expires_in: Option<Duration>,
    /// The node's fencing counter.
    pub(crate) token: u64,
    /// `None` if there is no counter, or it has no expiry.
    pub(crate) counter_expires_in: Option<Duration>,
    /// The attempt ID stored with the counter.
    pub(crate) attempt_id: AttemptId,
    /// Whether the node has recorded that this attempt holds the lock with exactly this token.
    pub(crate) is_held: bool,
    /// Whether the node has recorded that this attempt was released.
    pub(crate) has_ended: bool,
    /// Whether the counter is flagged, so that a waiter may have the turn.
    pub(crate) has_turn_flag: bool,
}
