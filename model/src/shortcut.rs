//! The rules that one might leave out, each with what the others do then. All of them are known to go wrong.

use redlatch::internals::model::{Ask, Count, Leave, Name, Node, Reply};

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OmittedRule {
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

impl OmittedRule {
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

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, rule_name, _)| *rule_name == name).map(|(omitted, ..)| *omitted)
    }

    /// The rule that is left out.
    pub fn rule(self) -> &'static str {
        Self::ALL.iter().find(|(omitted, ..)| *omitted == self).map_or("", |(_, _, rule)| rule)
    }
}

/// What a node does with a command.
pub fn run(omitted: Option<OmittedRule>, node: &mut Node, name: Name, request: Ask) -> Reply {
    let seen = node.look();
    // Whoever has the key, as the node would take it for the sender's.
    let holder = seen.owner.map(|owner| Name { owner, id: seen.id });
    let own = holder.filter(|holder| holder.owner == name.owner);
    match (omitted, request) {
        (Some(OmittedRule::RaiseOwn), Ask::Raise(_)) => node.run(holder.unwrap_or(name), request),
        (Some(OmittedRule::RaiseAttempt), Ask::Raise(_)) => node.run(own.unwrap_or(name), request),
        (Some(OmittedRule::RaisePresent), Ask::Raise(token)) if holder.is_none() => {
            set_counter(node, token);
            Reply::Ours(token.max(seen.counter))
        }
        (Some(OmittedRule::EmptyId), _) if name.id == 0 => node.run(own.unwrap_or(name), request),
        (Some(OmittedRule::KeptMark), Ask::Release(Leave::Kept)) => {
            let reply = node.run(name, Ask::Release(Leave::Nothing));
            if reply == Reply::Deleted {
                node.run(Name { id: 0, ..name }, Ask::Heal(seen.counter));
            }
            reply
        }
        (Some(OmittedRule::EndedMark), Ask::Release(_)) => {
            let reply = node.run(name, request);
            let after = node.look();
            if after.owner.is_none() && !after.is_left && after.counter > 0 {
                set_counter(node, after.counter);
            }
            reply
        }
        (Some(OmittedRule::AdoptToken), Ask::Adopt(token)) => {
            match node.run(name, Ask::Adopt(seen.counter)) {
                Reply::Ours(_) => Reply::Ours(token),
                reply => reply,
            }
        }
        (Some(OmittedRule::AdoptAttempt), Ask::Adopt(_)) => node.run(own.unwrap_or(name), request),
        _ => node.run(name, request),
    }
}

/// What a guard takes an answer for.
pub fn map_reply(omitted: Option<OmittedRule>, request: Ask, reply: Reply) -> Reply {
    match (omitted, request, reply) {
        (Some(OmittedRule::ExactRaise), Ask::Raise(token), Reply::Ours(_)) => Reply::Ours(token),
        (Some(OmittedRule::ExactToken), Ask::Extend(token) | Ask::Mark(token), Reply::Ours(_)) => {
            Reply::Ours(token)
        }
        _ => reply,
    }
}

/// Has a node without a key count up to this, beside no attempt: somebody had a lock there.
pub fn set_counter(node: &mut Node, counter: Count) {
    let other = Name { owner: 'z', id: 0 };
    if counter > 0 {
        node.run(other, Ask::Heal(counter));
        node.run(other, Ask::Release(Leave::Nothing));
    }
}
