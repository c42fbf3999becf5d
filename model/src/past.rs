//! Scripted prefixes, which let a search start from a state that is several steps in.

use stateright::Model;

use crate::world::{Action, Actor, MAX_ACTORS, MAX_NODES, NodeSlot, Scenario, World};

/// One step of a prefix. If several commands in flight match, the one sent first is used.
#[derive(Clone, Copy, Debug)]
pub enum ScriptedStep {
    Acquire(usize),
    Adopt(usize, usize),
    /// `(guard, node)`: the node executes the guard's command.
    Run(usize, usize),
    Decide(usize),
    Renew(usize),
    /// `(guard, node)`: the guard's command in flight to the node is duplicated.
    Repeat(usize, usize),
    Release(usize),
}

impl ScriptedStep {
    fn matches(self, action: &Action) -> bool {
        match (self, *action) {
            (Self::Run(actor, node), Action::Run(message))
            | (Self::Repeat(actor, node), Action::Repeat(message)) => {
                (actor, node) == (message.actor.into(), message.node.into())
            }
            (Self::Adopt(actor, node), Action::Adopt(other_actor, other_node)) => {
                (actor, node) == (other_actor, other_node)
            }
            (Self::Acquire(actor), Action::Acquire(other_actor))
            | (Self::Decide(actor), Action::Decide(other_actor))
            | (Self::Renew(actor), Action::Renew(other_actor))
            | (Self::Release(actor), Action::Release(other_actor, _)) => actor == other_actor,
            _ => false,
        }
    }
}

impl Scenario {
    /// Returns each world of the prefix with the action taken in it, followed by the search's initial world.
    pub fn replay_prefix(&self) -> Vec<(World, Option<Action>)> {
        let mut nodes = [NodeSlot::default(); MAX_NODES];
        for (slot, counter) in nodes.iter_mut().zip(&self.counters) {
            slot.node = self.memo.node(*counter);
        }
        let actors = [Actor::default(); MAX_ACTORS];
        let (faults_left, renewals) = (self.faults, self.renewals);
        let mut world =
            World { nodes, actors, messages: Vec::new(), faults_left, renewals, violation: None };
        let mut prefix = Vec::new();
        for step in self.prefix {
            let mut actions = Vec::new();
            self.actions(&world, &mut actions);
            let action = actions.into_iter().find(|action| step.matches(action));
            let action = action.unwrap_or_else(|| panic!("{step:?} is not enabled at this point"));
            let next = self.next_state(&world, action).unwrap_or_else(|| world.clone());
            prefix.push((std::mem::replace(&mut world, next), Some(action)));
        }
        prefix.push((world, None));
        prefix
    }
}
