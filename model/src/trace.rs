//! Tells what happened, step by step.

use redlatch::internals::model::{Ask, Leave, Name, Reply};

use crate::{
    guard::Stage,
    world::{Action, Mail, Role, Scenario, World},
};

/// Who takes part, in the order of the steps' letters.
const LETTERS: [char; 3] = ['A', 'B', 'C'];

impl Scenario {
    /// The steps to a world in which a rule is broken.
    pub fn tell(&self, path: &[(World, Option<Action>)]) -> Vec<String> {
        let mut all = self.past();
        all.pop();
        all.extend_from_slice(path);
        let steps = all.windows(2).filter_map(|pair| {
            let [(before, action), (after, _)] = pair else { return None };
            Some(self.step(before, (*action)?, after))
        });
        steps.collect()
    }

    /// Who takes part.
    pub fn cast(&self) -> Vec<String> {
        let roles = LETTERS.into_iter().zip(&self.roles);
        let told = roles.map(|(who, role)| match *role {
            Role::Taker { name, after: Some(first), .. } => {
                format!(
                    "{who} is the next attempt of {}'s request, of owner {}",
                    LETTERS[first], name.owner
                )
            }
            Role::Taker { name: Name { owner, id: 0 }, .. } => {
                format!("{who} is the only attempt of owner {owner}, a random one")
            }
            Role::Taker { name, .. } => format!("{who} is an attempt of owner {}", name.owner),
            Role::Joiner { owner } => format!("{who} shares whatever lock owner {owner} has"),
            Role::Heir { of } => format!("{who} has a ticket for {}'s lock", LETTERS[of]),
        });
        told.collect()
    }

    fn step(&self, before: &World, action: Action, after: &World) -> String {
        let who = |at: usize| LETTERS[at];
        let (at, told) = match action {
            Action::Begin(at) => (at, format!("{} asks every node for the lock", who(at))),
            Action::Look(at, node) => {
                let what = "and asks every node to share the lock that is there";
                (at, format!("{} looks at node {}, {what}", who(at), node + 1))
            }
            Action::Run(mail) => (mail.actor.into(), self.run_told(before, mail)),
            Action::RunLate(mail) => return self.run_told(before, mail) + " (a late answer)",
            Action::Decide(at) => (at, format!("{} counts its votes", who(at))),
            Action::Repeat(mail) => {
                let Mail { actor, node, ask, .. } = mail;
                let (who, node) = (who(actor.into()), node + 1);
                return format!("{who}'s connection sends {} to node {node} once more", noun(ask));
            }
            Action::Hear(Mail { actor, node, ask, reply, .. }) => {
                let (who, node) = (who(actor.into()), node + 1);
                let heard = format!("{who} hears node {node}'s answer to {}", noun(ask));
                let reply = reply.map(said).unwrap_or_default();
                (actor.into(), format!("{heard}: {reply}"))
            }
            Action::Renew(at) => (at, format!("{} asks every node to extend the lock", who(at))),
            Action::Heal(at) => {
                (at, format!("{} asks to put the lock back where it is gone", who(at)))
            }
            Action::Go(at, leave) => (at, format!("{} {}", who(at), gone(before, at, leave))),
            Action::Expire(node) => return format!("the key at node {} goes, too early", node + 1),
            Action::Evict(node) => return format!("node {} loses its counter", node + 1),
        };
        let (was, is) = (before.actors[at].stage, after.actors[at].stage);
        told + &turned(was, is)
    }

    fn run_told(&self, before: &World, mail: Mail) -> String {
        let (actor, node) = (usize::from(mail.actor), usize::from(mail.node));
        let reply = before.actors[actor].name.map(|name| {
            let (_, reply) = self.memo.run(before.places[node].node, name, mail.ask);
            said(reply)
        });
        let (node, reply) = (node + 1, reply.unwrap_or_default());
        format!("node {node} carries out {}'s {}: {reply}", LETTERS[actor], noun(mail.ask))
    }
}

/// What has become of a guard, if that is new.
fn turned(was: Stage, is: Stage) -> String {
    let valid = |stage| matches!(stage, Stage::Held { is_valid: true, .. });
    match is {
        Stage::Held { token, .. } if !matches!(was, Stage::Held { .. }) => {
            format!("; it HOLDS the lock with token {token}")
        }
        Stage::Held { .. } if valid(was) && !valid(is) => "; it has lost the lock".to_owned(),
        Stage::Over { token: None, .. } if matches!(was, Stage::Asking { .. }) => {
            "; it gives back what it has".to_owned()
        }
        _ => String::new(),
    }
}

fn gone(before: &World, at: usize, leave: Leave) -> &'static str {
    match (before.actors[at].stage, leave) {
        (Stage::Asking { .. }, _) => "goes away while it asks",
        (_, Leave::Nothing) => "releases the lock",
        (_, Leave::Kept) => "releases the lock, and leaves the key for nobody",
        (_, Leave::Done) => "has done its work, and marks the key",
    }
}

fn noun(ask: Ask) -> String {
    match ask {
        Ask::Acquire(proposal) => format!("acquire (proposing {proposal})"),
        Ask::Raise(token) => format!("raise to {token}"),
        Ask::Mark(token) => format!("mark that {token} is held"),
        Ask::Extend(token) => format!("renewal of {token}"),
        Ask::Heal(token) => format!("restoring of {token}"),
        Ask::Adopt(token) => format!("request to share {token}"),
        Ask::Release(_) => "release".to_owned(),
    }
}

fn said(reply: Reply) -> String {
    match reply {
        Reply::Granted(counter) => format!("granted, counter {counter}"),
        Reply::Ours(counter) => format!("yours, counter {counter}"),
        Reply::Refused => "it is another's".to_owned(),
        Reply::Gone => "there is no lock".to_owned(),
        Reply::Ended => "it was released".to_owned(),
        Reply::Deleted => "deleted".to_owned(),
        Reply::NothingLeft(_) => "there is nothing to delete".to_owned(),
        Reply::NotOurs(_) => "not deleted, it is another's".to_owned(),
    }
}
