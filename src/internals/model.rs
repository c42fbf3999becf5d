//! A step-by-step interface to the locking logic, for the model checker in `model/`. Not part of the stable API.
//!
//! This module adds no logic: an [`Attempt`] wraps the crate's own claim, and a [`Node`] wraps the keyspace of the
//! in-memory node. Commands and replies are converted to small values that the checker can hash and compare. Times are
//! omitted, because the model pauses tokio's clock.
//!
//! "Token" on its own means a fencing token.

#![allow(
    clippy::exhaustive_enums,
    clippy::exhaustive_structs,
    reason = "the model must match on every variant and field"
)]

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    claim::{
        Claim, ClaimState,
        command::{
            self, Conflict, ConnectionId, KeepMarked, Outcome, Precedence, ReleaseReply, Request,
            Response, TouchMode,
        },
        fencing::TokenChoice,
        options::{ClaimOptions, Origin},
    },
    node::memory::keyspace::{Keyspace, LockTarget},
    protocol::Delivery,
    rt::clock,
    types::{
        attempt_id::AttemptId,
        key::{FencingConfig, Key},
        token::{Mark, OwnerToken},
        validity::ClockDrift,
    },
};

/// The Redis key of the lock.
const LOCK_KEY: &str = "lock";
/// The Redis key of the fencing counter.
const FENCE_KEY: &str = "fence";
const TTL: Duration = Duration::from_secs(60);

/// Identifies one acquisition of the lock by its owner token and attempt ID. The ID distinguishes acquisitions that use
/// the same caller-supplied owner token, and is 0 for a generated token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Identity {
    /// The owner token, which is a single letter in the model.
    pub owner: char,
    /// The attempt ID.
    pub id: u8,
}

/// A fencing counter or token. The type is small, because the checker stores millions of these values.
pub type Counter = u16;

/// A command to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Command {
    /// Acquire the lock, and propose this value as the fencing token.
    Acquire(Counter),
    /// Raise the counter to the value that another node reported to the attempt.
    Raise(Counter),
    /// Record in the counter that the lock is held with this token, without extending the lock.
    Mark(Counter),
    /// Extend the lock that is held with this token.
    Extend(Counter),
    /// Like `Extend`, but recreate a missing key.
    Heal(Counter),
    /// Take over a lock from another guard: extend it, but only if its counter equals this token.
    Adopt(Counter),
    /// Undo the attempt, or release the lock that it became.
    Release(ReleaseMark),
}

/// What a release leaves under the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ReleaseMark {
    /// The key is deleted.
    Nothing,
    /// The key stays, marked as released, until `min_hold` has passed.
    Kept,
    /// The key stays, with a mark that records the work as done.
    Done,
}

/// A node's reply. Each `Counter` is the node's fencing counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reply {
    /// The key was free and now belongs to this attempt.
    Granted(Counter),
    /// The key already belonged to this attempt.
    Ours(Counter),
    /// The key belongs to another acquisition.
    Refused,
    /// The key does not exist.
    Gone,
    /// The attempt was already released on this node.
    Ended,
    /// The release deleted or marked the key.
    Deleted,
    /// The release found no key.
    NothingLeft(Counter),
    /// The release found the key of another acquisition.
    NotOurs(Counter),
}

/// The stored state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyState {
    /// The fencing counter.
    pub counter: Counter,
    /// The attempt ID stored with the counter.
    pub id: u8,
    /// Whether the counter records that this attempt holds the lock, with the counter's value as its token.
    pub is_held: bool,
    /// The owner token in the key, or `None` if the key is missing or has been released.
    pub owner: Option<char>,
    /// Whether a release left the key behind, as [`ReleaseMark::Kept`] or [`ReleaseMark::Done`].
    pub is_left: bool,
}

/// An attempt's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Wait for more replies.
    Wait,
    /// Hold the lock with this token.
    Hold(Counter),
    /// Raise the counters of these nodes to this token.
    Raise(Counter, Vec<usize>),
    /// The attempt has failed, so release the lock on the nodes that granted it.
    GiveUp,
}

/// The lock and the counter of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node(Keyspace);

impl Node {
    /// Executes a command.
    pub fn run(&mut self, name: Identity, command: Command) -> Reply {
        match self.0.execute(lock_target(&owner(name), id(name)), command.into(), Instant::now()).0
        {
            Response::Granted { token } => Reply::Granted(to_counter(token)),
            Response::AlreadyOwned { token, .. } => Reply::Ours(to_counter(token)),
            Response::Refused { .. } | Response::Inspected(_) | Response::LeftTurn => {
                Reply::Refused
            }
            Response::Gone => Reply::Gone,
            Response::ReleasedByOtherGuard => Reply::Ended,
            Response::Released(ReleaseReply::Deleted) => Reply::Deleted,
            Response::Released(ReleaseReply::Gone { counter }) => {
                Reply::NothingLeft(to_counter(counter))
            }
            Response::Released(ReleaseReply::NotOurs { counter }) => {
                Reply::NotOurs(to_counter(counter))
            }
        }
    }

    /// Returns the node's state.
    #[must_use]
    pub fn inspect(&self) -> KeyState {
        let mut keyspace = self.0.clone();
        let any_owner = OwnerToken::random();
        let target = lock_target(&any_owner, AttemptId::EMPTY);
        let Response::Inspected(key_state) =
            keyspace.execute(target, command::Command::Inspect, Instant::now()).0
        else {
            return KeyState { counter: 0, id: 0, is_held: false, owner: None, is_left: false };
        };
        let command::KeyState { value, token, attempt_id: id, is_held, .. } = key_state;
        let is_left = value.as_ref().is_some_and(|value| value.mark().is_some());
        let owner = value.filter(|_| !is_left).and_then(|value| value.as_str().chars().next());
        let id = u8::from_str_radix(&id.to_hex(), 16).unwrap_or_default();
        KeyState { counter: to_counter(token), id, is_held, owner, is_left }
    }

    /// Deletes the lock's key, as if it had expired early.
    pub fn lose_lock(&mut self) {
        self.0.remove_key(LOCK_KEY);
    }

    /// Deletes the counter, as if the server had evicted it.
    pub fn lose_counter(&mut self) {
        self.0.remove_key(FENCE_KEY);
    }
}

/// An attempt to acquire the lock and, if it succeeds, the held lock.
#[derive(Debug)]
pub struct Attempt(Claim);

impl Attempt {
    /// Creates an attempt on `nodes` nodes. It acquires a new lock or, if `is_adopted`, takes over another guard's
    /// lock.
    #[must_use]
    pub fn new(name: Identity, nodes: usize, is_adopted: bool) -> Self {
        #[expect(clippy::expect_used, reason = "the name is a valid constant")]
        let key =
            Key::new("", LOCK_KEY.to_owned(), FencingConfig::default()).expect("the key is valid");
        let identity =
            command::Identity { key: Arc::new(key), owner: owner(name), attempt_id: id(name) };
        let origin = if is_adopted { Origin::Adopted } else { Origin::Acquired };
        let options = ClaimOptions::new(origin, None, None);
        let claim = Claim::new(0, identity, nodes, ClockDrift::default(), options);
        claim.raise_max_expiry(clock::now(), TTL);
        Self(claim)
    }

    /// Starts a round that sends `command` to `nodes`. Returns the round's number, and those nodes that may be sent `command`.
    pub fn begin_round(&self, nodes: &[usize], command: Command) -> (u32, Vec<usize>) {
        let round = self.0.begin_round(nodes.iter().copied());
        let may_send = |node: &usize| self.0.begin_send(*node, command.into());
        (round, nodes.iter().copied().filter(may_send).collect())
    }

    /// Records a node's reply. Call it at most once for each command sent.
    pub fn record_reply(&self, node: usize, round: u32, command: Command, reply: Reply) {
        let request = Request { command: command.into(), round, sent_at: clock::now() };
        let outcome = Outcome::Replied(reply.into());
        self.0.record_outcome(node, request, ConnectionId::default(), outcome).wake(&self.0);
    }

    /// Returns the attempt's next step, given its votes.
    #[must_use]
    pub fn next(&self) -> Next {
        match self.0.read(|state| state.choose_token()) {
            TokenChoice::Agreed(token) => Next::Hold(to_counter(token)),
            TokenChoice::Raise { to, nodes } => Next::Raise(to_counter(to), nodes),
            TokenChoice::Wait => Next::Wait,
            TokenChoice::Impossible => Next::GiveUp,
        }
    }

    /// How many nodes have confirmed a round.
    #[must_use]
    pub fn confirmed(&self, round: u32) -> usize {
        self.0.read(|state| state.confirmed_count(round))
    }

    /// Changes the attempt into a held lock if a majority of the votes is still valid. Returns whether it did.
    #[must_use]
    pub fn hold(&self, token: Counter) -> bool {
        self.0.try_hold(token.into(), TTL)
    }

    /// Whether the lock is held and no loss has been detected.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.0.status().validity().is_ok()
    }

    /// Returns the nodes on which the key is missing and should be recreated with [`Command::Heal`], given the replies
    /// to the extends of `round`. Marks them as being healed.
    #[must_use]
    pub fn to_heal_after(&self, round: u32) -> Vec<usize> {
        self.0.update(|state, now| state.take_nodes_to_heal(round, now)).to_vec()
    }

    /// Like [`to_heal_after`](Self::to_heal_after), but any earlier confirmation counts, including the grants of the
    /// acquire. That can revive a lock that has been deleted.
    #[must_use]
    pub fn to_heal(&self) -> Vec<usize> {
        self.to_heal_after(1)
    }

    /// Starts the release, and requests that it leave `leave` under the key. Returns the release's round, nodes and
    /// command. The command may leave something other than what was requested.
    #[must_use]
    pub fn release(&self, leave: ReleaseMark) -> (u32, Vec<usize>, Command) {
        match leave {
            ReleaseMark::Nothing => {}
            ReleaseMark::Kept => self.0.update_lease(|lease| lease.min_hold = TTL),
            ReleaseMark::Done => self.0.update_lease(|lease| lease.done_for = Some(TTL)),
        }
        self.0.withdraw();
        let (round, nodes) = self.0.update(|state, _| state.begin_release_round());
        let leave = match self.0.release_command() {
            command::Command::Release {
                keep_marked: Some(KeepMarked { mark: Mark::Kept, .. }),
                ..
            } => ReleaseMark::Kept,
            command::Command::Release {
                keep_marked: Some(KeepMarked { mark: Mark::Done, .. }),
                ..
            } => ReleaseMark::Done,
            _ => ReleaseMark::Nothing,
        };
        (round, nodes.into_iter().collect(), Command::Release(leave))
    }

    /// Whether the lock was still ours when it was released, or `None` if that is undecided.
    #[must_use]
    pub fn release_result(&self) -> Option<bool> {
        self.0.read(ClaimState::release_result)
    }

    /// The complete state as text. Two attempts with equal text behave identically.
    #[must_use]
    pub fn state_text(&self) -> String {
        self.0.read(|state| format!("{state:?}"))
    }
}

impl From<Command> for command::Command {
    fn from(command: Command) -> Self {
        let touch = |ttl, token: Counter, mode| Self::Touch { ttl, token: token.into(), mode };
        let keep = |mark| Self::Release {
            release_id: None,
            keep_marked: Some(KeepMarked { duration: TTL, mark }),
        };
        match command {
            Command::Acquire(proposal) => Self::Acquire {
                ttl: TTL,
                proposal: proposal.into(),
                precedence: Precedence::Ignore,
            },
            Command::Raise(token) => touch(None, token, TouchMode::Raise),
            Command::Mark(token) => touch(None, token, TouchMode::Extend),
            Command::Extend(token) => touch(Some(TTL), token, TouchMode::Extend),
            Command::Heal(token) => touch(Some(TTL), token, TouchMode::Heal),
            Command::Adopt(token) => touch(Some(TTL), token, TouchMode::Adopt),
            Command::Release(ReleaseMark::Nothing) => {
                Self::Release { release_id: None, keep_marked: None }
            }
            Command::Release(ReleaseMark::Kept) => keep(Mark::Kept),
            Command::Release(ReleaseMark::Done) => keep(Mark::Done),
        }
    }
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Granted(token) => Self::Granted { token: token.into() },
            Reply::Ours(token) => Self::AlreadyOwned { token: token.into(), expires_in: TTL },
            Reply::Refused => Self::Refused {
                expires_in: None,
                lock_id: String::new(),
                holder_name: None,
                conflict: Conflict::OtherOwner,
            },
            Reply::Gone => Self::Gone,
            Reply::Ended => Self::ReleasedByOtherGuard,
            Reply::Deleted => Self::Released(ReleaseReply::Deleted),
            Reply::NothingLeft(counter) => {
                Self::Released(ReleaseReply::Gone { counter: counter.into() })
            }
            Reply::NotOurs(counter) => {
                Self::Released(ReleaseReply::NotOurs { counter: counter.into() })
            }
        }
    }
}

fn to_counter(counter: u64) -> Counter {
    Counter::try_from(counter).unwrap_or(Counter::MAX)
}

fn owner(name: Identity) -> OwnerToken {
    OwnerToken::from_stored(name.owner.to_string().as_bytes())
}

fn id(name: Identity) -> AttemptId {
    AttemptId::parse(&format!("{:x}", name.id)).unwrap_or(AttemptId::EMPTY)
}

fn lock_target(owner: &OwnerToken, id: AttemptId) -> LockTarget<'_> {
    LockTarget {
        lock_name: LOCK_KEY,
        fence_name: Some(FENCE_KEY),
        retention: TTL * 2,
        owner,
        id,
        is_shared: false,
        delivery: Delivery::AtMostOnce,
    }
}
