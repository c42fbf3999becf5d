//! What can happen next in a world, and where it leads.

use redlatch::internals::model::{Ask, Leave, Name, Reply};
use stateright::{Model, Property};

use crate::{
    guard::{Event, Sent, Stage},
    memo::{Memo, Number},
    rules,
    shortcut::{self, Shortcut},
    world::{Action, Actor, MOST_ACTORS, Mail, Place, Role, Scenario, World, Wrong},
};

impl Model for Scenario {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        self.past().pop().into_iter().map(|(world, _)| world).collect()
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for mail in &world.mail {
            if mail.reply.is_some() {
                actions.push(Action::Hear(*mail));
                continue;
            }
            actions.push(Action::Run(*mail));
            if world.left.delays > 0 && self.is_awaited(world, mail) {
                actions.push(Action::RunLate(*mail));
            }
            if world.left.repeats > 0 && !mail.is_copy && !is_release(mail.ask) {
                actions.push(Action::Repeat(*mail));
            }
        }
        for node in 0..self.counters.len() {
            if world.left.expiry && world.places[node].lock != 0 {
                actions.push(Action::Expire(node));
            }
            if world.left.evictions > 0 {
                actions.push(Action::Evict(node));
            }
        }
        for at in 0..self.roles.len() {
            self.actions_of(world, at, actions);
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        match action {
            Action::Begin(at) => self.begin(&mut next, at)?,
            Action::Look(at, node) => self.look(&mut next, at, node),
            Action::Run(mail) => {
                if let Some(answer) = self.run(&mut next, mail) {
                    self.hear(&mut next, answer);
                }
            }
            Action::RunLate(mail) => {
                next.left.delays -= 1;
                let answer = self.run(&mut next, mail);
                next.mail.extend(answer);
            }
            Action::Repeat(mail) => {
                next.left.repeats -= 1;
                next.mail.push(Mail { is_copy: true, ..mail });
            }
            Action::Hear(mail) => {
                next.mail.retain(|other| *other != mail);
                self.hear(&mut next, mail);
            }
            Action::Decide(at) => self.live(&mut next, at, Event::Decide),
            Action::Renew(at) => {
                next.renewals -= 1;
                next.actors[at].renews_ended = self.has_ended(world, &world.actors[at]);
                self.live(&mut next, at, Event::Extend);
            }
            Action::Heal(at) => self.live(&mut next, at, Event::Heal),
            Action::Go(at, leave) => {
                next.actors[at].has_done = leave == Leave::Done;
                self.live(&mut next, at, Event::Go(leave));
            }
            Action::Expire(node) => {
                let place = &mut next.places[node];
                let node = self.memo.change(place.node, |node| node.lose_lock());
                *place = Place { node, ..Place::default() };
            }
            Action::Evict(node) => {
                next.left.evictions -= 1;
                let place = &mut next.places[node];
                place.node = self.memo.change(place.node, |node| node.lose_counter());
            }
        }
        next.mail.sort_unstable();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        rules::properties(self)
    }
}

impl Scenario {
    /// The same, with nothing remembered.
    pub fn afresh(&self) -> Self {
        Self {
            roles: self.roles.clone(),
            counters: self.counters.clone(),
            leaves: self.leaves.clone(),
            memo: Memo::new(self.counters.len(), self.without),
            ..*self
        }
    }

    pub fn quorum(&self) -> usize {
        self.counters.len() / 2 + 1
    }

    /// Whether somebody may share a lock.
    fn is_shared(&self) -> bool {
        self.roles.iter().any(|role| !matches!(role, Role::Taker { .. }))
    }

    fn actions_of(&self, world: &World, at: usize, actions: &mut Vec<Action>) {
        match (world.actors[at].stage, self.roles[at]) {
            (Stage::Idle, Role::Taker { after, .. }) => {
                let is_over = |at: usize| matches!(world.actors[at].stage, Stage::Over { .. });
                if after.is_none_or(is_over) {
                    actions.push(Action::Begin(at));
                }
            }
            (Stage::Idle, _) => {
                let nodes = 0..self.counters.len();
                let found = nodes.filter(|node| self.may_share(world, at, *node));
                actions.extend(found.map(|node| Action::Look(at, node)));
            }
            (Stage::Asking { is_ready }, _) => {
                if !self.leaves.is_empty() {
                    actions.push(Action::Go(at, Leave::Nothing));
                }
                if is_ready {
                    actions.push(Action::Decide(at));
                }
            }
            (Stage::Held { is_valid, is_renewed, .. }, _) => {
                actions.extend(self.leaves.iter().map(|leave| Action::Go(at, *leave)));
                if is_valid && world.renewals > 0 {
                    actions.push(Action::Renew(at));
                }
                if is_valid && is_renewed {
                    actions.push(Action::Heal(at));
                }
            }
            (Stage::Over { .. }, _) => {}
        }
    }

    fn begin(&self, world: &mut World, at: usize) -> Option<()> {
        let Role::Taker { mut name, proposal, after } = self.roles[at] else { return None };
        if name.id != 0 {
            name.id = match (self.without, after) {
                (Some(Shortcut::AttemptId), _) => 1,
                (Some(Shortcut::RequestId), Some(first)) => world.actors[first].name?.id,
                _ => name.id,
            };
        }
        let held = (0..MOST_ACTORS).filter(|other| world.actors[*other].token().is_some());
        let before = held.map(|other| 1 << other).sum();
        let lock = at as u8 + 1;
        world.actors[at] = Actor { name: Some(name), lock, before, ..Actor::default() };
        self.live(world, at, Event::Acquire(name, proposal));
        Some(())
    }

    /// Whether somebody who looks at this node finds the lock that it wants to share. The crate asks a majority for it: here
    /// one node is enough, which allows more.
    fn may_share(&self, world: &World, at: usize, node: usize) -> bool {
        let (seen, owner) = (self.memo.look(world.places[node].node), self.owner(at));
        let is_it = match self.roles[at] {
            Role::Heir { of } => {
                let token = world.actors[of].token();
                token.is_some_and(|token| {
                    seen.counter == token || self.without == Some(Shortcut::AdoptToken)
                })
            }
            _ => seen.id != 0 && (seen.is_held || self.without == Some(Shortcut::HeldMark)),
        };
        is_it && seen.owner == Some(owner)
    }

    fn owner(&self, at: usize) -> char {
        match self.roles[at] {
            Role::Taker { name, .. } => name.owner,
            Role::Joiner { owner } => owner,
            Role::Heir { of } => self.owner(of),
        }
    }

    fn look(&self, world: &mut World, at: usize, node: usize) {
        let seen = self.memo.look(world.places[node].node);
        let name = Name { owner: self.owner(at), id: seen.id };
        let (token, lock) = match self.roles[at] {
            Role::Heir { of } => {
                let of = &world.actors[of];
                (of.token().unwrap_or_default(), of.lock)
            }
            _ => (seen.counter, world.places[node].lock),
        };
        world.actors[at] = Actor { name: Some(name), lock, ..Actor::default() };
        self.live(world, at, Event::Adopt(name, token));
    }

    /// Has a guard live through an event, and sends what it sends.
    fn live(&self, world: &mut World, at: usize, event: Event) {
        let actor = &mut world.actors[at];
        let (was_held, step) = (actor.token().is_some(), self.memo.live(actor.guard, event));
        (actor.guard, actor.stage) = (step.guard, step.stage);
        if !was_held && actor.token().is_some() {
            if (actor.given.count_ones() as usize) < self.quorum() {
                world.wrong = Some(Wrong::Minority);
            }
            actor.given = 0;
        }
        let is_over = matches!(actor.stage, Stage::Over { .. });
        if is_over {
            actor.given = 0;
            if !actor.has_done {
                // What it knows is of no use any more.
                actor.guard = Number::default();
            }
            // Nobody listens to these any more.
            world.mail.retain(|mail| {
                usize::from(mail.actor) != at || mail.reply.is_none() || is_release(mail.ask)
            });
        }
        let sent = step.sent.iter().map(|sent| {
            let Sent { node, round, ask } = *sent;
            Mail { actor: at as u8, node, round, ask, reply: None, is_copy: false }
        });
        // The mark of a held lock is for those who want to share it.
        let is_shared = self.is_shared();
        world.mail.extend(sent.filter(|mail| is_shared || !matches!(mail.ask, Ask::Mark(_))));
    }

    fn hear(&self, world: &mut World, answer: Mail) {
        let Mail { actor, node, round, ask, reply, .. } = answer;
        if let Some(reply) = reply {
            let reply = shortcut::hear(self.without, ask, reply);
            self.live(world, actor.into(), Event::Hear { node, round, ask, reply });
        }
    }

    /// Whether somebody listens to the answer.
    fn is_awaited(&self, world: &World, mail: &Mail) -> bool {
        let actor = &world.actors[usize::from(mail.actor)];
        let is_over = matches!(actor.stage, Stage::Over { .. });
        match mail.ask {
            _ if mail.is_copy => false,
            // What a release comes to is of interest only for work that is done.
            Ask::Release(_) => actor.has_done,
            // Renewals bring the same answers.
            Ask::Mark(_) => false,
            _ => !is_over,
        }
    }

    /// Has a node carry out a command. Returns the answer, if anybody listens.
    fn run(&self, world: &mut World, mail: Mail) -> Option<Mail> {
        let (at, node) = (usize::from(mail.actor), usize::from(mail.node));
        let (actor, place) = (world.actors[at], world.places[node]);
        let name = actor.name?;
        let (number, reply) = self.memo.run(place.node, name, mail.ask);
        world.wrong = self.judge(world, mail, reply, number != place.node).or(world.wrong);
        let (seen, is_found) = (self.memo.look(number), reply == Reply::Deleted);
        let place = &mut world.places[node];
        place.node = number;
        if seen.owner.is_none() && !seen.is_left {
            (place.lock, place.is_left) = (0, false);
        } else if place.lock == 0 {
            place.lock = actor.lock;
        }
        if is_release(mail.ask) {
            place.is_left |= is_found && place.lock != 0;
            if self.is_shared() {
                world.actors[at].deleted |= u8::from(is_found) << node;
            }
        }
        if matches!(actor.stage, Stage::Asking { .. }) && !mail.is_copy {
            let is_given = place.lock == actor.lock && has_claimed(reply);
            let given = &mut world.actors[at].given;
            *given = *given & !(1 << node) | u8::from(is_given) << node;
        }
        // A release may be carried out again at any time, so that it stays, unless somebody wants to know what it comes to.
        let is_awaited = self.is_awaited(world, &mail);
        if is_awaited || !is_release(mail.ask) {
            world.mail.retain(|other| *other != mail);
        }
        is_awaited.then_some(Mail { reply: Some(reply), ..mail })
    }

    /// Whether a command has done what it must not.
    fn judge(&self, world: &World, mail: Mail, reply: Reply, is_new: bool) -> Option<Wrong> {
        let (at, place) = (usize::from(mail.actor), world.places[usize::from(mail.node)]);
        let actor = world.actors[at];
        let has_deleted = reply == Reply::Deleted && is_new;
        if place.lock == 0 || !(has_claimed(reply) || has_deleted) {
            return None;
        }
        if place.is_left {
            return Some(Wrong::Revived);
        }
        let is_wanted = |other: &Actor| match other.stage {
            Stage::Asking { .. } => true,
            Stage::Held { is_valid, .. } => is_valid,
            Stage::Idle | Stage::Over { .. } => false,
        };
        let mut rest = world.actors.iter().enumerate().filter(|(other, _)| *other != at);
        let is_shared = rest.any(|(_, other)| other.lock == place.lock && is_wanted(other));
        if place.lock != actor.lock {
            // Who wants to take a lock over only proves something by this.
            let is_proof = matches!(mail.ask, Ask::Adopt(_));
            return (is_shared && !is_proof).then_some(Wrong::Changed);
        }
        let held = |other: &Actor| matches!(other.stage, Stage::Held { is_valid: true, .. });
        let is_held = world.actors.iter().any(|other| other.lock == place.lock && held(other));
        (has_deleted && actor.token().is_none() && is_held).then_some(Wrong::Undone)
    }

    /// Whether a guard's lock has ended: another guard has released it on a majority, or somebody has had the next one. Where
    /// keys go early, the next one proves nothing.
    fn has_ended(&self, world: &World, guard: &Actor) -> bool {
        world.actors.iter().filter(|other| other.token().is_some()).any(|other| {
            let is_released = other.deleted.count_ones() as usize >= self.quorum();
            let is_next = other.token() > guard.token() && !self.faults.expiry;
            if other.lock == guard.lock { is_released } else { is_next }
        })
    }
}

const fn has_claimed(reply: Reply) -> bool {
    matches!(reply, Reply::Granted(_) | Reply::Ours(_))
}

const fn is_release(ask: Ask) -> bool {
    matches!(ask, Ask::Release(_))
}
