//! The rules that one might leave out, each with what the others do then. All of them are known to go wrong.

use redlatch::internals::model::{Ask, Count, Leave, Name, Node, Reply};

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortcut {
    ExactRaise,
    AwaitedRaise,
    RaiseOwn,
    RaisePresent,
    RaiseAttempt,
    AttemptId,
    RequestId,
    EmptyId,
    KeptMark,
    HeldMark,
    EndedMark,
    ExactToken,
    AdoptToken,
    AdoptAttempt,
}

impl Shortcut {
    pub const ALL: [(Self, &str, &str); 14] = [
        (
            Self::ExactRaise,
            "exact-raise",
            "a raise to T that finds more than T does not count for T",
        ),
        (
            Self::AwaitedRaise,
            "awaited-raise",
            "a raise counts once it is answered, not once it is sent",
        ),
        (Self::RaiseOwn, "raise-own", "a raise leaves a node alone whose key is another owner's"),
        (Self::RaisePresent, "raise-present", "a raise does not count where the key is gone"),
        (
            Self::RaiseAttempt,
            "raise-attempt",
            "a raise leaves a key alone that another attempt of its owner has",
        ),
        (Self::AttemptId, "attempt-id", "each attempt of an owner has an id of its own"),
        (Self::RequestId, "request-id", "each attempt of one request has an id of its own, too"),
        (Self::EmptyId, "empty-id", "an empty id matches only an empty one"),
        (
            Self::KeptMark,
            "kept-mark",
            "what is kept for nobody has a mark in its value, not just no id",
        ),
        (Self::HeldMark, "held-mark", "only a lock that is marked as held is joined"),
        (Self::EndedMark, "ended-mark", "a release marks its attempt as ended"),
        (
            Self::ExactToken,
            "exact-token",
            "a node counts for a shared lock only beside the lock's own token",
        ),
        (
            Self::AdoptToken,
            "adopt-token",
            "who takes a lock over checks its token, not just its owner",
        ),
        (
            Self::AdoptAttempt,
            "adopt-attempt",
            "who takes a lock over checks its attempt, not just owner and token",
        ),
    ];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, known, _)| *known == name).map(|(shortcut, ..)| *shortcut)
    }

    /// The rule that is left out.
    pub fn rule(self) -> &'static str {
        Self::ALL.iter().find(|(shortcut, ..)| *shortcut == self).map_or("", |(_, _, rule)| rule)
    }
}

/// What a node does with a command.
pub fn run(without: Option<Shortcut>, node: &mut Node, name: Name, ask: Ask) -> Reply {
    let seen = node.look();
    // Whoever has the key, as the node would take it for the sender's.
    let holder = seen.owner.map(|owner| Name { owner, id: seen.id });
    let own = holder.filter(|holder| holder.owner == name.owner);
    match (without, ask) {
        (Some(Shortcut::RaiseOwn), Ask::Raise(_)) => node.run(holder.unwrap_or(name), ask),
        (Some(Shortcut::RaiseAttempt), Ask::Raise(_)) => node.run(own.unwrap_or(name), ask),
        (Some(Shortcut::RaisePresent), Ask::Raise(token)) if holder.is_none() => {
            count_up(node, token);
            Reply::Ours(token.max(seen.counter))
        }
        (Some(Shortcut::EmptyId), _) if name.id == 0 => node.run(own.unwrap_or(name), ask),
        (Some(Shortcut::KeptMark), Ask::Release(Leave::Kept)) => {
            let reply = node.run(name, Ask::Release(Leave::Nothing));
            if reply == Reply::Deleted {
                node.run(Name { id: 0, ..name }, Ask::Heal(seen.counter));
            }
            reply
        }
        (Some(Shortcut::EndedMark), Ask::Release(_)) => {
            let reply = node.run(name, ask);
            let left = node.look();
            if left.owner.is_none() && !left.is_left && left.counter > 0 {
                count_up(node, left.counter);
            }
            reply
        }
        (Some(Shortcut::AdoptToken), Ask::Adopt(token)) => {
            match node.run(name, Ask::Adopt(seen.counter)) {
                Reply::Ours(_) => Reply::Ours(token),
                reply => reply,
            }
        }
        (Some(Shortcut::AdoptAttempt), Ask::Adopt(_)) => node.run(own.unwrap_or(name), ask),
        _ => node.run(name, ask),
    }
}

/// What a guard takes an answer for.
pub fn hear(without: Option<Shortcut>, ask: Ask, reply: Reply) -> Reply {
    match (without, ask, reply) {
        (Some(Shortcut::ExactRaise), Ask::Raise(token), Reply::Ours(_)) => Reply::Ours(token),
        (Some(Shortcut::ExactToken), Ask::Extend(token) | Ask::Mark(token), Reply::Ours(_)) => {
            Reply::Ours(token)
        }
        _ => reply,
    }
}

/// Has a node without a key count up to this, beside no attempt: somebody had a lock there.
pub fn count_up(node: &mut Node, counter: Count) {
    let stranger = Name { owner: 'z', id: 0 };
    if counter > 0 {
        node.run(stranger, Ask::Heal(counter));
        node.run(stranger, Ask::Release(Leave::Nothing));
    }
}
