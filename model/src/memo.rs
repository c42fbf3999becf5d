//! Interns node and guard states and caches their transitions, so that the crate's code runs once per distinct step.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{PoisonError, RwLock},
};

use redlatch::internals::model::{Command, Identity, KeyState, Node, Reply};
use tokio::runtime::Runtime;

use crate::{
    guard::{Event, Guard, Outgoing, Stage},
    shortcut::{self, OmittedRule},
};

/// The index of an interned guard or node state.
pub type StateId = u32;

pub struct Memo {
    nodes: usize,
    omitted: Option<OmittedRule>,
    node_table: RwLock<NodeTable>,
    guard_table: RwLock<GuardTable>,
    /// Has a paused clock, so that results do not depend on how long the search takes.
    runtime: Runtime,
}

#[derive(Default)]
struct NodeTable {
    states: Vec<(Node, KeyState)>,
    ids: HashMap<Node, StateId>,
    transitions: HashMap<(StateId, Identity, Command), (StateId, Reply)>,
}

#[derive(Default)]
struct GuardTable {
    /// For each state, the first sequence of events found that leads to it.
    histories: Vec<Vec<Event>>,
    /// State IDs by the hash of the guard's fingerprint.
    ids: HashMap<u64, StateId>,
    transitions: HashMap<(StateId, Event), Transition>,
}

/// The result of applying an event to a guard.
#[derive(Clone, Debug)]
pub struct Transition {
    pub guard: StateId,
    pub stage: Stage,
    pub sent: Vec<Outgoing>,
}

impl Memo {
    pub fn new(nodes: usize, omitted: Option<OmittedRule>) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without I/O can always be built");
        // State 0 is a guard that has not started.
        let guard_table = GuardTable { histories: vec![Vec::new()], ..GuardTable::default() };
        Self {
            nodes,
            omitted,
            node_table: RwLock::default(),
            guard_table: guard_table.into(),
            runtime,
        }
    }

    /// A node with no key and the fencing counter at `counter`.
    pub fn node(&self, counter: u16) -> StateId {
        let _enter = self.runtime.enter();
        let mut node = Node::default();
        shortcut::set_counter(&mut node, counter);
        self.intern(node)
    }

    /// Returns the state that results from applying `change` to `node`.
    pub fn change(&self, node: StateId, change: impl FnOnce(&mut Node)) -> StateId {
        let _enter = self.runtime.enter();
        let mut changed = read(&self.node_table).states[node as usize].0.clone();
        change(&mut changed);
        self.intern(changed)
    }

    /// Executes a command on a node.
    pub fn run(&self, node: StateId, name: Identity, request: Command) -> (StateId, Reply) {
        if let Some(step) = read(&self.node_table).transitions.get(&(node, name, request)) {
            return *step;
        }
        let mut reply = Reply::Gone;
        let next =
            self.change(node, |node| reply = shortcut::run(self.omitted, node, name, request));
        write(&self.node_table).transitions.insert((node, name, request), (next, reply));
        (next, reply)
    }

    pub fn inspect(&self, node: StateId) -> KeyState {
        read(&self.node_table).states[node as usize].1
    }

    fn intern(&self, node: Node) -> StateId {
        let mut nodes = write(&self.node_table);
        if let Some(id) = nodes.ids.get(&node) {
            return *id;
        }
        let id = nodes.states.len() as StateId;
        nodes.states.push((node.clone(), node.inspect()));
        nodes.ids.insert(node, id);
        id
    }

    /// Applies `event` to a guard.
    pub fn apply(&self, guard: StateId, event: Event) -> Transition {
        if let Some(step) = read(&self.guard_table).transitions.get(&(guard, event)) {
            return step.clone();
        }
        let mut history = read(&self.guard_table).histories[guard as usize].clone();
        history.push(event);
        let step = self.replay(history);
        write(&self.guard_table).transitions.insert((guard, event), step.clone());
        step
    }

    fn replay(&self, history: Vec<Event>) -> Transition {
        let _enter = self.runtime.enter();
        let (guard, sent) = Guard::replay(&history, self.nodes, self.omitted)
            .expect("a guard's first event is an acquire or adopt");
        let (mut hasher, stage) = (DefaultHasher::new(), guard.stage());
        guard.fingerprint().hash(&mut hasher);
        let mut guards = write(&self.guard_table);
        let next = guards.histories.len() as StateId;
        let guard = *guards.ids.entry(hasher.finish()).or_insert(next);
        if guard == next {
            guards.histories.push(history);
        }
        Transition { guard, stage, sent }
    }
}

fn read<T>(lock: &RwLock<T>) -> std::sync::RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
