//! Formats a counterexample as readable steps.

use redlatch::internals::model::{Command, Identity, ReleaseMark, Reply};

use crate::{
    guard::Stage,
    world::{Action, Message, Role, Scenario, World},
};

/// The actors' names, by index.
const LETTERS: [char; 3] = ['A', 'B', 'C'];

impl Scenario {
    /// Describes the scenario's prefix followed by `path`, one line per step.
    pub fn format_trace(&self, path: &[(World, Option<Action>)]) -> Vec<String> {
        let mut all = self.replay_prefix();
        all.pop();
        all.extend_from_slice(path);
        let steps = all.windows(2).filter_map(|pair| {
            let [(before, action), (after, _)] = pair else { return None };
            Some(self.describe_step(before, (*action)?, after))
        });
        steps.collect()
    }

    /// Describes each actor's role.
    pub fn describe_roles(&self) -> Vec<String> {
        let roles = LETTERS.into_iter().zip(&self.roles);
        let lines = roles.map(|(letter, role)| match *role {
            Role::Acquirer { name, after: Some(first), .. } => {
                format!(
                    "{letter} is the next attempt of {}'s request, with owner {}",
                    LETTERS[first], name.owner
                )
            }
            Role::Acquirer { name: Identity { owner, id: 0 }, .. } => {
                format!("{letter} is the only attempt of random owner {owner}")
            }
            Role::Acquirer { name, .. } => {
                format!("{letter} is an attempt of owner {}", name.owner)
            }
            Role::Joiner { owner } => format!("{letter} joins any lock that owner {owner} holds"),
            Role::Adopter { source } => {
                format!("{letter} has a ticket for {}'s lock", LETTERS[source])
            }
        });
        lines.collect()
    }

    fn describe_step(&self, before: &World, action: Action, after: &World) -> String {
        let letter = |index: usize| LETTERS[index];
        let (index, line) = match action {
            Action::Acquire(index) => {
                (index, format!("{} sends an acquire to every node", letter(index)))
            }
            Action::Adopt(index, node) => {
                let suffix = "and sends every node an adopt for the lock found there";
                (index, format!("{} inspects node {}, {suffix}", letter(index), node + 1))
            }
            Action::Run(message) => (message.actor.into(), self.describe_run(before, message)),
            Action::RunLate(message) => {
                return self.describe_run(before, message) + " (the reply is delayed)";
            }
            Action::Decide(index) => (index, format!("{} counts its votes", letter(index))),
            Action::Repeat(message) => {
                let Message { actor, node, request, .. } = message;
                let (letter, node) = (letter(actor.into()), node + 1);
                return format!(
                    "{letter}'s connection resends {} to node {node}",
                    describe_request(request)
                );
            }
            Action::Receive(Message { actor, node, request, reply, .. }) => {
                let (letter, node) = (letter(actor.into()), node + 1);
                let prefix = format!(
                    "{letter} receives node {node}'s reply to {}",
                    describe_request(request)
                );
                let reply = reply.map(describe_reply).unwrap_or_default();
                (actor.into(), format!("{prefix}: {reply}"))
            }
            Action::Renew(index) => {
                (index, format!("{} sends a renewal to every node", letter(index)))
            }
            Action::Heal(index) => {
                (index, format!("{} sends a heal to the nodes without the key", letter(index)))
            }
            Action::Release(index, leave) => {
                (index, format!("{} {}", letter(index), describe_release(before, index, leave)))
            }
            Action::Delete(nodes) => {
                let numbers: Vec<_> = (1..=8).filter(|node| nodes >> (node - 1) & 1 == 1).collect();
                return format!("an operator deletes the key on the nodes {numbers:?}");
            }
            Action::Expire(node) => return format!("the key on node {} expires early", node + 1),
            Action::Evict(node) => return format!("node {} evicts its counter", node + 1),
        };
        let (old, new) = (before.actors[index].stage, after.actors[index].stage);
        line + &describe_transition(old, new)
    }

    fn describe_run(&self, before: &World, message: Message) -> String {
        let (actor, node) = (usize::from(message.actor), usize::from(message.node));
        let reply = before.actors[actor].name.map(|name| {
            let (_, reply) = self.memo.run(before.nodes[node].node, name, message.request);
            describe_reply(reply)
        });
        let (node, reply) = (node + 1, reply.unwrap_or_default());
        format!(
            "node {node} executes {}'s {}: {reply}",
            LETTERS[actor],
            describe_request(message.request)
        )
    }
}

/// Describes a change in a guard's stage, or returns an empty string.
fn describe_transition(old: Stage, new: Stage) -> String {
    let valid = |stage| matches!(stage, Stage::Held { is_valid: true, .. });
    match new {
        Stage::Held { token, .. } if !matches!(old, Stage::Held { .. }) => {
            format!("; it HOLDS the lock with token {token}")
        }
        Stage::Held { .. } if valid(old) && !valid(new) => "; it has lost the lock".to_owned(),
        Stage::Released { token: None, .. } if matches!(old, Stage::Acquiring { .. }) => {
            "; it releases its votes".to_owned()
        }
        _ => String::new(),
    }
}

fn describe_release(before: &World, index: usize, leave: ReleaseMark) -> &'static str {
    match (before.actors[index].stage, leave) {
        (Stage::Acquiring { .. }, _) => "cancels its attempt",
        (_, ReleaseMark::Nothing) => "releases the lock",
        (_, ReleaseMark::Kept) => "releases the lock and marks the key as kept",
        (_, ReleaseMark::Done) => "releases the lock and marks the key as done",
    }
}

fn describe_request(request: Command) -> String {
    match request {
        Command::Acquire(proposal) => format!("acquire (proposing {proposal})"),
        Command::Raise(token) => format!("raise to {token}"),
        Command::Mark(token) => format!("held mark for token {token}"),
        Command::Extend(token) => format!("renewal of token {token}"),
        Command::Heal(token) => format!("heal of token {token}"),
        Command::Adopt(token) => format!("adopt of token {token}"),
        Command::Release(_) => "release".to_owned(),
    }
}

fn describe_reply(reply: Reply) -> String {
    match reply {
        Reply::Granted(counter) => format!("granted, counter {counter}"),
        Reply::Ours(counter) => format!("confirmed, counter {counter}"),
        Reply::Refused => "refused, another lock has the key".to_owned(),
        Reply::Gone => "no key".to_owned(),
        Reply::Ended => "already released".to_owned(),
        Reply::Deleted => "deleted".to_owned(),
        Reply::NothingLeft(_) => "no key to delete".to_owned(),
        Reply::NotOurs(_) => "not deleted, another lock has the key".to_owned(),
    }
}
