//! The world that is searched: nodes, guards, and what is on its way between them in any order.

use redlatch::internals::model::{Ask, Count, Leave, Name, Reply};

use crate::{
    guard::Stage,
    memo::{Memo, StateId},
    past::ScriptedStep,
    shortcut::OmittedRule,
};

/// What is searched.
pub struct Scenario {
    pub title: &'static str,
    pub roles: Vec<Role>,
    /// Where the nodes' counters stand at first, one for each node.
    pub counters: Vec<Count>,
    pub faults: Faults,
    /// How often a guard renews its lock, all together.
    pub renewals: u8,
    /// What a guard may leave when it goes. None goes if there is nothing.
    pub leaves: Vec<Leave>,
    pub omitted: Option<OmittedRule>,
    /// What has happened before the search begins.
    pub prefix: &'static [ScriptedStep],
    pub memo: Memo,
}

/// What breaks, besides messages: each of these may be late, or lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Faults {
    /// Keys may go at any time, as if their TTL was over early.
    pub expiry: bool,
    /// How many counters may go.
    pub evictions: u8,
    /// How many commands may be carried out twice.
    pub repeats: u8,
    /// How many answers may be late or lost. All others are heard at once; what is done about them takes its time.
    pub delays: u8,
}

/// Who takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Takes the lock, once the guard `after` has gone.
    Acquirer { name: Name, proposal: Count, after: Option<usize> },
    /// Shares whatever lock its owner has.
    Joiner { owner: char },
    /// Takes the lock of this guard over, by a ticket that tells its owner and token.
    Adopter { source: usize },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    pub nodes: [NodeSlot; MAX_NODES],
    pub actors: [Actor; MAX_ACTORS],
    /// What is under way, sorted.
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
    /// Whose key really lies there: the number of a lock, or 0.
    pub lock: u8,
    /// It lies there for nobody.
    pub is_ownerless: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Actor {
    pub guard: StateId,
    pub stage: Stage,
    pub name: Option<Name>,
    /// Which lock it is about. A lock has the number of its taker, from 1.
    pub lock: u8,
    /// Who had got a lock before it asked for its own.
    pub predecessors: u8,
    /// The nodes where its release has found the lock, if somebody may share it.
    pub deleted: u8,
    /// The nodes whose last answer to it was a yes while they had this very lock, until it is held.
    pub grants: u8,
    /// Its last renewal began when the lock had ended already.
    pub renews_ended: bool,
    pub marked_done: bool,
}

/// A command under way, or the answer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Message {
    pub actor: u8,
    pub node: u8,
    pub round: u8,
    pub request: Ask,
    pub reply: Option<Reply>,
    /// Nobody waits for the answer: it was sent once more.
    pub is_duplicate: bool,
}

/// What no command may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    /// It has changed another lock.
    ForeignWrite,
    /// It has taken what lies there for nobody.
    MarkReused,
    /// It has ended a lock that others were told they share.
    SharedLockDeleted,
    /// It has made a holder of somebody to whom no majority has given the lock.
    NoMajority,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Acquire(usize),
    /// Looks at this node whose lock is to be shared.
    Adopt(usize, usize),
    /// A node carries a command out, and the answer is heard at once.
    Run(Message),
    /// The same, but the answer takes its time.
    RunLate(Message),
    Repeat(Message),
    Receive(Message),
    Decide(usize),
    Renew(usize),
    Heal(usize),
    Release(usize, Leave),
    Expire(usize),
    Evict(usize),
}

impl Actor {
    /// The fencing token that it has or had.
    pub const fn token(&self) -> Option<Count> {
        match self.stage {
            Stage::Held { token, .. } => Some(token),
            Stage::Released { token, .. } => token,
            Stage::Idle | Stage::Acquiring { .. } => None,
        }
    }
}
