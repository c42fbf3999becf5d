//! Runs the crate's code once for each step that the search meets, and remembers where it led.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{PoisonError, RwLock},
};

use redlatch::internals::model::{Ask, Name, Node, Reply, Seen};
use tokio::runtime::Runtime;

use crate::{
    guard::{Event, Guard, Sent, Stage},
    shortcut::{self, Shortcut},
};

/// The number of a guard or node in a certain condition.
pub type Number = u32;

pub struct Memo {
    nodes: usize,
    without: Option<Shortcut>,
    all_nodes: RwLock<Nodes>,
    all_guards: RwLock<Guards>,
    /// Its clock stands still: what the rules do must not depend on how long the search takes.
    clock: Runtime,
}

#[derive(Default)]
struct Nodes {
    all: Vec<(Node, Seen)>,
    numbers: HashMap<Node, Number>,
    steps: HashMap<(Number, Name, Ask), (Number, Reply)>,
}

#[derive(Default)]
struct Guards {
    /// The shortest life that leads there.
    lives: Vec<Vec<Event>>,
    /// By a hash of all that is known to them.
    numbers: HashMap<u64, Number>,
    steps: HashMap<(Number, Event), Step>,
}

/// Where an event leads a guard.
#[derive(Clone, Debug)]
pub struct Step {
    pub guard: Number,
    pub stage: Stage,
    pub sent: Vec<Sent>,
}

impl Memo {
    pub fn new(nodes: usize, without: Option<Shortcut>) -> Self {
        let clock = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without I/O needs nothing of the system");
        // The first guard is none yet.
        let all_guards = Guards { lives: vec![Vec::new()], ..Guards::default() };
        Self { nodes, without, all_nodes: RwLock::default(), all_guards: all_guards.into(), clock }
    }

    /// A node whose counter stands at `counter`.
    pub fn node(&self, counter: u16) -> Number {
        let _clock = self.clock.enter();
        let mut node = Node::default();
        shortcut::count_up(&mut node, counter);
        self.number(node)
    }

    /// Changes a node.
    pub fn change(&self, node: Number, change: impl FnOnce(&mut Node)) -> Number {
        let _clock = self.clock.enter();
        let mut changed = read(&self.all_nodes).all[node as usize].0.clone();
        change(&mut changed);
        self.number(changed)
    }

    /// Carries a command out at a node.
    pub fn run(&self, node: Number, name: Name, ask: Ask) -> (Number, Reply) {
        if let Some(step) = read(&self.all_nodes).steps.get(&(node, name, ask)) {
            return *step;
        }
        let mut reply = Reply::Gone;
        let next = self.change(node, |node| reply = shortcut::run(self.without, node, name, ask));
        write(&self.all_nodes).steps.insert((node, name, ask), (next, reply));
        (next, reply)
    }

    pub fn look(&self, node: Number) -> Seen {
        read(&self.all_nodes).all[node as usize].1
    }

    fn number(&self, node: Node) -> Number {
        let mut nodes = write(&self.all_nodes);
        if let Some(number) = nodes.numbers.get(&node) {
            return *number;
        }
        let number = nodes.all.len() as Number;
        nodes.all.push((node.clone(), node.look()));
        nodes.numbers.insert(node, number);
        number
    }

    /// What an event does to a guard.
    pub fn live(&self, guard: Number, event: Event) -> Step {
        if let Some(step) = read(&self.all_guards).steps.get(&(guard, event)) {
            return step.clone();
        }
        let mut life = read(&self.all_guards).lives[guard as usize].clone();
        life.push(event);
        let step = self.after(life);
        write(&self.all_guards).steps.insert((guard, event), step.clone());
        step
    }

    fn after(&self, life: Vec<Event>) -> Step {
        let _clock = self.clock.enter();
        let (guard, sent) = Guard::after(&life, self.nodes, self.without)
            .expect("a guard begins when it acquires or adopts");
        let (mut known, stage) = (DefaultHasher::new(), guard.stage());
        guard.known().hash(&mut known);
        let mut guards = write(&self.all_guards);
        let next = guards.lives.len() as Number;
        let guard = *guards.numbers.entry(known.finish()).or_insert(next);
        if guard == next {
            guards.lives.push(life);
        }
        Step { guard, stage, sent }
    }
}

fn read<T>(lock: &RwLock<T>) -> std::sync::RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
