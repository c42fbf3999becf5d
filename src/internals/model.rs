//! The rules of locks, one step at a time, for the model in `model/` that checks them in every order of messages.
//!
//! Nothing here is covered by the promise of compatibility. Nothing here decides anything either: an [`Attempt`] is the
//! crate's own claim with its ballots and judges, and a [`Node`] is what the in-memory node keeps. Only the commands and
//! answers have plain forms, which a search can compare. Times are left out: the model pauses tokio's clock.

#![allow(
    clippy::exhaustive_enums,
    clippy::exhaustive_structs,
    reason = "the model must know all of them"
)]

use std::{sync::Arc, time::Duration};

use tracing::Span;

use crate::{
    claim::{
        Claim,
        command::{
            Command, Conflict, ConnectionId, Identity, Keep, KeyState, Outcome, ReleaseReply,
            Request, Response, TouchMode,
        },
        fencing::Choice,
        options::{ClaimOptions, Origin},
    },
    node::memory::keyspace::{Keyspace, LockTarget},
    rt::clock,
    types::{
        attempt_id::AttemptId,
        key::{Fencing, Key},
        token::{Mark, OwnerToken},
        validity::ClockDrift,
    },
};

const LOCK: &str = "lock";
const FENCE: &str = "fence";
const TTL: Duration = Duration::from_secs(60);

/// Whose a lock is: an owner, and the id of one of its attempts. An owner that is used once has no id: 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Name {
    /// The owner's letter.
    pub owner: char,
    /// The attempt.
    pub id: u8,
}

/// A fencing counter or token. Small, since a search keeps millions of them.
pub type Count = u16;

/// What is asked of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Ask {
    /// Take the lock, and propose this fencing token.
    Acquire(Count),
    /// Raise the counter to what another node has told the attempt.
    Raise(Count),
    /// Note that the lock is held, under this token.
    Mark(Count),
    /// Extend the lock that is held under this token.
    Extend(Count),
    /// The same, and put it back where it is gone.
    Heal(Count),
    /// Confirm that the lock is there under this very token, and extend it.
    Adopt(Count),
    /// End the attempt, or the lock that it became.
    Release(Leave),
}

/// What a release leaves under the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Leave {
    /// The key is deleted.
    Nothing,
    /// It stays for nobody until the lock was held for long enough.
    Kept,
    /// It stays for nobody, since its work is done.
    Done,
}

/// What a node answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reply {
    /// The lock was free and is the attempt's now, beside this counter.
    Granted(Count),
    /// It was the attempt's before, beside this counter.
    Ours(Count),
    /// It is another's.
    Refused,
    /// There is none.
    Gone,
    /// The attempt was released there.
    Ended,
    /// It was released just now.
    Deleted,
    /// There was none to release, beside this counter.
    NothingLeft(Count),
    /// There was another's, beside this counter.
    NotOurs(Count),
}

/// What lies at a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The counter.
    pub counter: Count,
    /// The attempt beside the counter.
    pub id: u8,
    /// Whether a guard has this very token.
    pub is_held: bool,
    /// Who has the key.
    pub owner: Option<char>,
    /// Whether the key is there for nobody.
    pub is_left: bool,
}

/// What an attempt is to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Wait for more answers.
    Wait,
    /// Hold the lock under this token.
    Hold(Count),
    /// Raise these nodes to this token.
    Raise(Count, Vec<usize>),
    /// Give back what it has.
    GiveUp,
}

/// The lock and the counter of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node(Keyspace);

impl Node {
    /// Carries a command out.
    pub fn run(&mut self, name: Name, ask: Ask) -> Reply {
        match self.0.execute(names(&owner(name), id(name)), ask.into(), clock::now()) {
            Response::Granted { token } => Reply::Granted(to_count(token)),
            Response::Ours { token, .. } => Reply::Ours(to_count(token)),
            Response::Refused { .. } | Response::Inspected(_) => Reply::Refused,
            Response::Gone => Reply::Gone,
            Response::Ended => Reply::Ended,
            Response::Released(ReleaseReply::Deleted) => Reply::Deleted,
            Response::Released(ReleaseReply::Gone { counter }) => {
                Reply::NothingLeft(to_count(counter))
            }
            Response::Released(ReleaseReply::NotOurs { counter }) => {
                Reply::NotOurs(to_count(counter))
            }
        }
    }

    /// Looks what is there.
    #[must_use]
    pub fn look(&self) -> Seen {
        let mut keyspace = self.0.clone();
        let any_owner = OwnerToken::random();
        let names = names(&any_owner, AttemptId::EMPTY);
        let Response::Inspected(key_state) =
            keyspace.execute(names, Command::Inspect, clock::now())
        else {
            return Seen { counter: 0, id: 0, is_held: false, owner: None, is_left: false };
        };
        let KeyState { value, token, id, is_held, .. } = key_state;
        let is_left = value.as_ref().is_some_and(|value| value.mark().is_some());
        let owner = value.filter(|_| !is_left).and_then(|value| value.as_str().chars().next());
        let id = u8::from_str_radix(&id.to_hex(), 16).unwrap_or_default();
        Seen { counter: to_count(token), id, is_held, owner, is_left }
    }

    /// Loses the lock, as if its time had run out early.
    pub fn lose_lock(&mut self) {
        self.0.remove_key(LOCK);
    }

    /// Loses the counter, as a server does that evicts keys.
    pub fn lose_counter(&mut self) {
        self.0.remove_key(FENCE);
    }
}

/// An attempt at the lock, and the lock that it becomes.
#[derive(Debug)]
pub struct Attempt(Claim);

impl Attempt {
    /// An attempt at so many nodes, for a lock of its own or (`is_adopted`) for one that another guard holds.
    #[must_use]
    pub fn new(name: Name, nodes: usize, is_adopted: bool) -> Self {
        #[expect(clippy::expect_used, reason = "the name is a good one")]
        let key = Key::new("", LOCK.to_owned(), Fencing::default()).expect("a key");
        let identity = Identity { key: Arc::new(key), owner: owner(name), id: id(name) };
        let origin = if is_adopted { Origin::Adopted } else { Origin::Own };
        let options = ClaimOptions::new(origin, None, None);
        let claim = Claim::new(0, identity, nodes, ClockDrift::default(), options);
        claim.raise_max_expiry(clock::now(), TTL);
        Self(claim)
    }

    /// Notes that these nodes are asked. Returns the number of the round, and which of them may be.
    pub fn ask(&self, nodes: &[usize], ask: Ask) -> (u32, Vec<usize>) {
        let round = self.0.begin_round(nodes.iter().copied());
        let may_send = |node: &usize| self.0.begin_send(*node, ask.into());
        (round, nodes.iter().copied().filter(may_send).collect())
    }

    /// Notes what a node has answered.
    pub fn hear(&self, node: usize, round: u32, ask: Ask, reply: Reply) {
        let request = Request { command: ask.into(), round, sent_at: clock::now() };
        let outcome = Outcome::Replied(reply.into());
        self.0.record_outcome(node, request, ConnectionId::default(), outcome).wake(&self.0);
    }

    /// What a voting is to do about its votes.
    #[must_use]
    pub fn next(&self) -> Next {
        match self.0.read(|state| state.choose_token()) {
            Choice::Agreed(token) => Next::Hold(to_count(token)),
            Choice::Raise { to, nodes } => Next::Raise(to_count(to), nodes),
            Choice::Wait => Next::Wait,
            Choice::Impossible => Next::GiveUp,
        }
    }

    /// How many nodes have confirmed a round.
    #[must_use]
    pub fn confirmed(&self, round: u32) -> usize {
        self.0.read(|state| state.confirmed(round))
    }

    /// Holds the lock, if a majority still supports it.
    #[must_use]
    pub fn hold(&self, token: Count) -> bool {
        self.0.try_hold(token.into(), TTL, Span::none())
    }

    /// Whether the lock is held and, as far as its guard knows, valid.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.0.check_valid().is_ok()
    }

    /// The nodes to which the lock is to be put back.
    #[must_use]
    pub fn to_heal(&self) -> Vec<usize> {
        self.0.take_nodes_to_heal()
    }

    /// Ends the attempt or the lock, and wishes to leave this. Returns the round, who is asked in it, and for what.
    #[must_use]
    pub fn release(&self, leave: Leave) -> (u32, Vec<usize>, Ask) {
        match leave {
            Leave::Nothing => {}
            Leave::Kept => self.0.set_min_hold(TTL),
            Leave::Done => self.0.set_done_for(TTL),
        }
        self.0.withdraw();
        let (round, nodes) = self.0.begin_release_round();
        let leave = match self.0.release_command() {
            Command::Release { keep: Some(Keep { mark: Mark::Kept, .. }), .. } => Leave::Kept,
            Command::Release { keep: Some(Keep { mark: Mark::Done, .. }), .. } => Leave::Done,
            _ => Leave::Nothing,
        };
        (round, nodes.into_iter().collect(), Ask::Release(leave))
    }

    /// What its release has come to: whether the lock was its own until then.
    #[must_use]
    pub fn verdict(&self) -> Option<bool> {
        self.0.release_result().map(|verdict| verdict.is_ok())
    }

    /// All that is known of it. Two attempts of which the same is known behave alike.
    #[must_use]
    pub fn known(&self) -> String {
        self.0.read(|state| format!("{state:?}"))
    }
}

impl From<Ask> for Command {
    fn from(ask: Ask) -> Self {
        let touch = |ttl, token: Count, mode| Self::Touch { ttl, token: token.into(), mode };
        let keep =
            |mark| Self::Release { release_id: None, keep: Some(Keep { duration: TTL, mark }) };
        match ask {
            Ask::Acquire(proposal) => Self::Acquire { ttl: TTL, proposal: proposal.into() },
            Ask::Raise(token) => touch(None, token, TouchMode::Raise),
            Ask::Mark(token) => touch(None, token, TouchMode::Extend),
            Ask::Extend(token) => touch(Some(TTL), token, TouchMode::Extend),
            Ask::Heal(token) => touch(Some(TTL), token, TouchMode::Heal),
            Ask::Adopt(token) => touch(Some(TTL), token, TouchMode::Adopt),
            Ask::Release(Leave::Nothing) => Self::Release { release_id: None, keep: None },
            Ask::Release(Leave::Kept) => keep(Mark::Kept),
            Ask::Release(Leave::Done) => keep(Mark::Done),
        }
    }
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Granted(token) => Self::Granted { token: token.into() },
            Reply::Ours(token) => Self::Ours { token: token.into(), expires_in: TTL },
            Reply::Refused => Self::Refused {
                expires_in: None,
                holder: String::new(),
                name: None,
                conflict: Conflict::OtherOwner,
            },
            Reply::Gone => Self::Gone,
            Reply::Ended => Self::Ended,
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

fn to_count(count: u64) -> Count {
    Count::try_from(count).unwrap_or(Count::MAX)
}

fn owner(name: Name) -> OwnerToken {
    OwnerToken::from_stored(name.owner.to_string().as_bytes())
}

fn id(name: Name) -> AttemptId {
    AttemptId::parse(&format!("{:x}", name.id)).unwrap_or(AttemptId::EMPTY)
}

fn names(owner: &OwnerToken, id: AttemptId) -> LockTarget<'_> {
    LockTarget { lock: LOCK, fence: Some(FENCE), retention: TTL * 2, owner, id }
}
