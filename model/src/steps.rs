//! The model's transition relation: the actions enabled in a state, and their effects.

use redlatch::internals::model::{Command, Identity, ReleaseMark, Reply};
use stateright::{Model, Property};

use crate::{
    guard::{Event, Outgoing, Stage},
    memo::{Memo, StateId},
    rules,
    shortcut::{self, OmittedRule},
    world::{Action, Actor, MAX_ACTORS, Message, NodeSlot, Role, Scenario, Violation, World},
};

impl Model for Scenario {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        self.replay_prefix().pop().into_iter().map(|(world, _)| world).collect()
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for message in &world.messages {
            if message.reply.is_some() {
                actions.push(Action::Receive(*message));
                continue;
            }
            actions.push(Action::Run(*message));
            if world.faults_left.delays > 0 && self.is_awaited(world, message) {
                actions.push(Action::RunLate(*message));
            }
            if world.faults_left.repeats > 0
                && !message.is_duplicate
                && !is_release(message.request)
            {
                actions.push(Action::Repeat(*message));
            }
        }
        for node in 0..self.counters.len() {
            if world.faults_left.expiry && world.nodes[node].lock != 0 {
                actions.push(Action::Expire(node));
            }
            if world.faults_left.evictions > 0 {
                actions.push(Action::Evict(node));
            }
        }
        if world.faults_left.deletion
            && matches!(world.actors[0].stage, Stage::Held { may_heal: false, .. })
        {
            let has_key = |node: &usize| world.nodes[*node].lock == world.actors[0].lock;
            let keys: u8 = (0..self.counters.len()).filter(has_key).map(|node| 1 << node).sum();
            let is_majority = |set: &u8| set.count_ones() as usize >= self.quorum();
            let subsets = (0..=keys).filter(|set| set & !keys == 0);
            actions.extend(subsets.filter(is_majority).map(Action::Delete));
        }
        for index in 0..self.roles.len() {
            self.actor_actions(world, index, actions);
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        match action {
            Action::Acquire(index) => self.acquire(&mut next, index)?,
            Action::Adopt(index, node) => self.adopt(&mut next, index, node),
            Action::Run(message) => {
                if let Some(response) = self.run(&mut next, message) {
                    self.deliver(&mut next, response);
                }
            }
            Action::RunLate(message) => {
                next.faults_left.delays -= 1;
                let response = self.run(&mut next, message);
                next.messages.extend(response);
            }
            Action::Repeat(message) => {
                next.faults_left.repeats -= 1;
                next.messages.push(Message { is_duplicate: true, ..message });
            }
            Action::Receive(message) => {
                next.messages.retain(|other| *other != message);
                self.deliver(&mut next, message);
            }
            Action::Decide(index) => self.apply(&mut next, index, Event::Decide),
            Action::Renew(index) => {
                next.renewals -= 1;
                next.actors[index].renews_ended = self.has_ended(world, &world.actors[index]);
                self.apply(&mut next, index, Event::Extend);
            }
            Action::Heal(index) => self.apply(&mut next, index, Event::Heal),
            Action::Release(index, leave) => {
                next.actors[index].marked_done = leave == ReleaseMark::Done;
                self.apply(&mut next, index, Event::Release(leave));
            }
            Action::Delete(nodes) => {
                next.faults_left.deletion = false;
                next.actors[0].deleted = nodes;
                for node in (0..self.counters.len()).filter(|node| nodes >> node & 1 == 1) {
                    self.remove_key(&mut next.nodes[node]);
                }
            }
            Action::Expire(node) => self.remove_key(&mut next.nodes[node]),
            Action::Evict(node) => {
                next.faults_left.evictions -= 1;
                let slot = &mut next.nodes[node];
                slot.node = self.memo.change(slot.node, |node| node.lose_counter());
            }
        }
        next.messages.sort_unstable();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        rules::properties(self)
    }
}

impl Scenario {
    /// A copy of the scenario with an empty cache.
    pub fn with_empty_memo(&self) -> Self {
        Self {
            roles: self.roles.clone(),
            counters: self.counters.clone(),
            leaves: self.leaves.clone(),
            memo: Memo::new(self.counters.len(), self.omitted),
            ..*self
        }
    }

    pub fn quorum(&self) -> usize {
        self.counters.len() / 2 + 1
    }

    fn remove_key(&self, slot: &mut NodeSlot) {
        let node = self.memo.change(slot.node, |node| node.lose_lock());
        *slot = NodeSlot { node, ..NodeSlot::default() };
    }

    /// Whether any actor may join or adopt a lock.
    fn is_shared(&self) -> bool {
        self.roles.iter().any(|role| !matches!(role, Role::Acquirer { .. }))
    }

    fn actor_actions(&self, world: &World, index: usize, actions: &mut Vec<Action>) {
        match (world.actors[index].stage, self.roles[index]) {
            (Stage::Idle, Role::Acquirer { after, .. }) => {
                let is_released =
                    |index: usize| matches!(world.actors[index].stage, Stage::Released { .. });
                if after.is_none_or(is_released) {
                    actions.push(Action::Acquire(index));
                }
            }
            (Stage::Idle, _) => {
                let nodes = 0..self.counters.len();
                let found = nodes.filter(|node| self.can_adopt(world, index, *node));
                actions.extend(found.map(|node| Action::Adopt(index, node)));
            }
            (Stage::Acquiring { is_ready }, _) => {
                if !self.leaves.is_empty() {
                    actions.push(Action::Release(index, ReleaseMark::Nothing));
                }
                if is_ready {
                    actions.push(Action::Decide(index));
                }
            }
            (Stage::Held { is_valid, may_heal, .. }, _) => {
                actions.extend(self.leaves.iter().map(|leave| Action::Release(index, *leave)));
                if is_valid && world.renewals > 0 {
                    actions.push(Action::Renew(index));
                }
                if is_valid && may_heal {
                    actions.push(Action::Heal(index));
                }
            }
            (Stage::Released { .. }, _) => {}
        }
    }

    fn acquire(&self, world: &mut World, index: usize) -> Option<()> {
        let Role::Acquirer { mut name, proposal, after } = self.roles[index] else { return None };
        if name.id != 0 {
            name.id = match (self.omitted, after) {
                (Some(OmittedRule::AttemptId), _) => 1,
                (Some(OmittedRule::RequestId), Some(first)) => world.actors[first].name?.id,
                _ => name.id,
            };
        }
        let held = (0..MAX_ACTORS).filter(|other| world.actors[*other].token().is_some());
        let predecessors = held.map(|other| 1 << other).sum();
        let lock = index as u8 + 1;
        world.actors[index] = Actor { name: Some(name), lock, predecessors, ..Actor::default() };
        self.apply(world, index, Event::Acquire(name, proposal));
        Some(())
    }

    /// Whether inspecting `node` finds the lock that actor `index` is to share. The crate requires a majority; the
    /// model accepts a single node, which allows more behaviours.
    fn can_adopt(&self, world: &World, index: usize, node: usize) -> bool {
        let (stored, owner) = (self.memo.inspect(world.nodes[node].node), self.owner(index));
        let is_target = match self.roles[index] {
            Role::Adopter { source } => {
                let token = world.actors[source].token();
                token.is_some_and(|token| {
                    stored.counter == token || self.omitted == Some(OmittedRule::AdoptToken)
                })
            }
            _ => stored.id != 0 && (stored.is_held || self.omitted == Some(OmittedRule::HeldMark)),
        };
        is_target && stored.owner == Some(owner)
    }

    fn owner(&self, index: usize) -> char {
        match self.roles[index] {
            Role::Acquirer { name, .. } => name.owner,
            Role::Joiner { owner } => owner,
            Role::Adopter { source } => self.owner(source),
        }
    }

    fn adopt(&self, world: &mut World, index: usize, node: usize) {
        let stored = self.memo.inspect(world.nodes[node].node);
        let name = Identity { owner: self.owner(index), id: stored.id };
        let (token, lock) = match self.roles[index] {
            Role::Adopter { source } => {
                let source = &world.actors[source];
                (source.token().unwrap_or_default(), source.lock)
            }
            _ => (stored.counter, world.nodes[node].lock),
        };
        world.actors[index] = Actor { name: Some(name), lock, ..Actor::default() };
        self.apply(world, index, Event::Adopt(name, token));
    }

    /// Applies `event` to a guard, and adds the commands that it sends to the network.
    fn apply(&self, world: &mut World, index: usize, event: Event) {
        let actor = &mut world.actors[index];
        let (was_held, step) = (actor.token().is_some(), self.memo.apply(actor.guard, event));
        (actor.guard, actor.stage) = (step.guard, step.stage);
        if !was_held && actor.token().is_some() {
            if (actor.grants.count_ones() as usize) < self.quorum() {
                world.violation = Some(Violation::NoMajority);
            }
            actor.grants = 0;
        }
        let is_released = matches!(actor.stage, Stage::Released { .. });
        if is_released {
            actor.grants = 0;
            if !actor.marked_done {
                // The guard's state no longer matters, so reset it to merge equivalent states.
                actor.guard = StateId::default();
            }
            // Drop the replies that can no longer affect the guard.
            world.messages.retain(|message| {
                usize::from(message.actor) != index
                    || message.reply.is_none()
                    || is_release(message.request)
            });
        }
        let sent = step.sent.iter().map(|sent| {
            let Outgoing { node, round, request } = *sent;
            Message { actor: index as u8, node, round, request, reply: None, is_duplicate: false }
        });
        // The held mark only matters to guards that join or adopt.
        let is_shared = self.is_shared();
        world.messages.extend(
            sent.filter(|message| is_shared || !matches!(message.request, Command::Mark(_))),
        );
    }

    fn deliver(&self, world: &mut World, response: Message) {
        let Message { actor, node, round, request, reply, .. } = response;
        if let Some(reply) = reply {
            let reply = shortcut::map_reply(self.omitted, request, reply);
            self.apply(world, actor.into(), Event::Receive { node, round, request, reply });
        }
    }

    /// Whether the reply to `message` is delivered to its guard.
    fn is_awaited(&self, world: &World, message: &Message) -> bool {
        let actor = &world.actors[usize::from(message.actor)];
        let is_released = matches!(actor.stage, Stage::Released { .. });
        match message.request {
            _ if message.is_duplicate => false,
            // The result of a release matters only if it marks the work as done.
            Command::Release(_) => actor.marked_done,
            // Renewals produce the same replies.
            Command::Mark(_) => false,
            _ => !is_released,
        }
    }

    /// Executes a command on its node. Returns the reply if it is awaited.
    fn run(&self, world: &mut World, message: Message) -> Option<Message> {
        let (index, node) = (usize::from(message.actor), usize::from(message.node));
        let (actor, slot) = (world.actors[index], world.nodes[node]);
        let name = actor.name?;
        let (next_id, reply) = self.memo.run(slot.node, name, message.request);
        world.violation =
            self.find_violation(world, message, reply, next_id != slot.node).or(world.violation);
        let (stored, has_deleted) = (self.memo.inspect(next_id), reply == Reply::Deleted);
        let slot = &mut world.nodes[node];
        slot.node = next_id;
        if stored.owner.is_none() && !stored.is_left {
            (slot.lock, slot.is_ownerless) = (0, false);
        } else if slot.lock == 0 {
            slot.lock = actor.lock;
        }
        if is_release(message.request) {
            slot.is_ownerless |= has_deleted && slot.lock != 0;
            if self.is_shared() {
                world.actors[index].deleted |= u8::from(has_deleted) << node;
            }
        }
        if matches!(actor.stage, Stage::Acquiring { .. }) && !message.is_duplicate {
            let is_granted = slot.lock == actor.lock && is_grant(reply);
            let grants = &mut world.actors[index].grants;
            *grants = *grants & !(1 << node) | u8::from(is_granted) << node;
        }
        // A release can be retried at any time, so it stays in the network unless its reply is awaited.
        let is_awaited = self.is_awaited(world, &message);
        if is_awaited || !is_release(message.request) {
            world.messages.retain(|other| *other != message);
        }
        is_awaited.then_some(Message { reply: Some(reply), ..message })
    }

    /// The violation that executing `message` has caused, if any.
    fn find_violation(
        &self,
        world: &World,
        message: Message,
        reply: Reply,
        has_changed: bool,
    ) -> Option<Violation> {
        let (index, slot) = (usize::from(message.actor), world.nodes[usize::from(message.node)]);
        let actor = world.actors[index];
        let has_deleted = reply == Reply::Deleted && has_changed;
        let is_deleted_everywhere = self.faults.deletion
            && actor.deleted != 0
            && world.nodes.iter().all(|slot| slot.lock != actor.lock);
        if is_deleted_everywhere && matches!(message.request, Command::Heal(_)) && is_grant(reply) {
            return Some(Violation::HealedAfterDeletion);
        }
        if slot.lock == 0 || !(is_grant(reply) || has_deleted) {
            return None;
        }
        if slot.is_ownerless {
            return Some(Violation::MarkReused);
        }
        let is_active = |other: &Actor| match other.stage {
            Stage::Acquiring { .. } => true,
            Stage::Held { is_valid, .. } => is_valid,
            Stage::Idle | Stage::Released { .. } => false,
        };
        let mut others = world.actors.iter().enumerate().filter(|(other, _)| *other != index);
        let is_shared = others.any(|(_, other)| other.lock == slot.lock && is_active(other));
        if slot.lock != actor.lock {
            // An adopt on the wrong lock only produces a vote. `MAJORITY_GRANT` catches it if that vote is used.
            let is_adopt = matches!(message.request, Command::Adopt(_));
            return (is_shared && !is_adopt).then_some(Violation::ForeignWrite);
        }
        let held = |other: &Actor| matches!(other.stage, Stage::Held { is_valid: true, .. });
        let is_held = world.actors.iter().any(|other| other.lock == slot.lock && held(other));
        (has_deleted && actor.token().is_none() && is_held).then_some(Violation::SharedLockDeleted)
    }

    /// Whether the lock of `guard` has ended: it was released or deleted on a majority, or a later lock was acquired. If
    /// keys can expire early, a later lock does not prove that.
    fn has_ended(&self, world: &World, guard: &Actor) -> bool {
        world.actors.iter().filter(|other| other.token().is_some()).any(|other| {
            let is_released = other.deleted.count_ones() as usize >= self.quorum();
            let is_next = other.token() > guard.token() && !self.faults.expiry;
            if other.lock == guard.lock { is_released } else { is_next }
        })
    }
}

const fn is_grant(reply: Reply) -> bool {
    matches!(reply, Reply::Granted(_) | Reply::Ours(_))
}

const fn is_release(request: Command) -> bool {
    matches!(request, Command::Release(_))
}
