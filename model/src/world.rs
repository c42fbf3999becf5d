//! The model's state: nodes, guards, and the unordered messages in flight between them.

use redlatch::internals::model::{Command, Counter, Identity, ReleaseMark, Reply};

use crate::{
    guard::Stage,
    memo::{Memo, StateId},
    past::ScriptedStep,
    shortcut::OmittedRule,
};

/// The parameters of one search.
pub struct Scenario {
    pub title: &'static str,
    pub roles: Vec<Role>,
    /// The initial fencing counter of each node.
    pub counters: Vec<Counter>,
    pub faults: Faults,
    /// The maximum number of renewals, across all guards.
    pub renewals: u8,
    /// The kinds of release that a guard may perform. If empty, guards never release or cancel.
    pub leaves: Vec<ReleaseMark>,
    pub omitted: Option<OmittedRule>,
    /// The steps taken before the search begins.
    pub prefix: &'static [ScriptedStep],
    pub memo: Memo,
}

/// The faults to inject. Commands can always be delayed or lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Faults {
    /// Keys may expire at any time.
    pub expiry: bool,
    /// The first guard's lock may be deleted from a majority of the nodes at one instant, before its first renewal.
    pub deletion: bool,
    /// How many counters may be evicted.
    pub evictions: u8,
    /// How many commands may be executed twice.
    pub repeats: u8,
    /// How many replies may be delayed or lost. All others are recorded at once, but may be acted on later.
    pub delays: u8,
}

/// What an actor does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Acquires the lock. If `after` is set, waits until that guard has released.
    Acquirer { name: Identity, proposal: Counter, after: Option<usize> },
    /// Joins any lock that `owner` holds.
    Joiner { owner: char },
    /// Adopts the lock of guard `source`, using a ticket with its owner and token.
    Adopter { source: usize },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: [NodeSlot; MAX_NODES],
    pub actors: [Actor; MAX_ACTORS],
    /// The messages in flight, sorted so that equal states compare equal.
    pub messages: Vec<Message>,
    pub faults_left: Faults,
    pub renewals: u8,
    pub violation: Option<Violation>,
}

pub const MAX_NODES: usize = 4;
pub const MAX_ACTORS: usize = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct NodeSlot {
    pub node: StateId,
    /// Ground truth: the number of the lock whose key is on the node, or 0.
    pub lock: u8,
    /// The key is marked as kept or done.
    pub is_ownerless: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Actor {
    pub guard: StateId,
    pub stage: Stage,
    pub name: Option<Identity>,
    /// The lock that the actor acquires or shares: the index of its acquirer, plus one.
    pub lock: u8,
    /// Bit set of the actors that had acquired a lock before this one started.
    pub predecessors: u8,
    /// Bit set of the nodes on which the actor's release deleted the key, if locks can be shared, or on which
    /// [`Action::Delete`] did.
    pub deleted: u8,
    /// Bit set of the nodes whose last reply was a grant while they had this lock's key. Cleared once the lock is held.
    pub grants: u8,
    /// The actor's last renewal began after the lock had ended.
    pub renews_ended: bool,
    pub marked_done: bool,
}

/// A command in flight, or the reply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Message {
    pub actor: u8,
    pub node: u8,
    pub round: u8,
    pub request: Command,
    pub reply: Option<Reply>,
    /// A resent copy, whose reply is discarded.
    pub is_duplicate: bool,
}

/// A safety violation caused by one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    /// A command modified another lock.
    ForeignWrite,
    /// A command took over or deleted a kept or done key.
    MarkReused,
    /// An attempt that never held the lock deleted it while another guard held it.
    SharedLockDeleted,
    /// A guard holds the lock although no majority granted it.
    NoMajority,
    /// A heal restored a lock that had been deleted from every node.
    HealedAfterDeletion,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Acquire(usize),
    /// `(actor, node)`: the actor starts adopting the lock that it finds on the node.
    Adopt(usize, usize),
    /// A node executes a command, and the reply is delivered at once.
    Run(Message),
    /// A node executes a command, and the reply stays in flight.
    RunLate(Message),
    Repeat(Message),
    Receive(Message),
    Decide(usize),
    Renew(usize),
    Heal(usize),
    Release(usize, ReleaseMark),
    /// An operator deletes the key from this bit set of nodes.
    Delete(u8),
    Expire(usize),
    Evict(usize),
}

impl Actor {
    /// The actor's fencing token, if it holds or held the lock.
    pub const fn token(&self) -> Option<Counter> {
        match self.stage {
            Stage::Held { token, .. } => Some(token),
            Stage::Released { token, .. } => token,
            Stage::Idle | Stage::Acquiring { .. } => None,
        }
    }
}
