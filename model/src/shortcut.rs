//! The rules that `--without` can omit, and how nodes and guards behave without them. Each omission is unsafe.

use redlatch::internals::model::{Command, Counter, Identity, Node, ReleaseMark, Reply};

/// A rule that the model can omit.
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
    HealConfirmed,
    HealUngranted,
    UnknownGrant,
    MovedCounter,
    LaterRound,
}

impl OmittedRule {
    pub const ALL: [(Self, &str, &str); 19] = [
        (
            Self::ExactRaise,
            "exact-raise",
            "a raise to T that finds a counter above T does not count for T",
        ),
        (
            Self::AwaitedRaise,
            "awaited-raise",
            "a raise counts when its reply arrives, not when it is sent",
        ),
        (Self::RaiseOwn, "raise-own", "a raise is refused if another owner has the key"),
        (Self::RaisePresent, "raise-present", "a raise does not count if the key is missing"),
        (
            Self::RaiseAttempt,
            "raise-attempt",
            "a raise is refused if another attempt of the same owner has the key",
        ),
        (Self::AttemptId, "attempt-id", "each attempt of an owner has a unique ID"),
        (Self::RequestId, "request-id", "each retry within one request gets a new attempt ID"),
        (Self::EmptyId, "empty-id", "an empty attempt ID matches only an empty ID"),
        (
            Self::KeptMark,
            "kept-mark",
            "a kept key is marked in its value, not just by clearing its attempt ID",
        ),
        (Self::HeldMark, "held-mark", "only a lock that is marked as held can be joined"),
        (Self::EndedMark, "ended-mark", "a release marks its attempt as ended"),
        (
            Self::ExactToken,
            "exact-token",
            "a node counts for a shared lock only if its counter is the lock's token, or has been verified",
        ),
        (Self::AdoptToken, "adopt-token", "adoption checks the fencing token, not just the owner"),
        (
            Self::AdoptAttempt,
            "adopt-attempt",
            "adoption checks the attempt ID, not just the owner and token",
        ),
        (
            Self::HealConfirmed,
            "heal-confirmed",
            "nothing is healed after a round that no node confirmed",
        ),
        (
            Self::HealUngranted,
            "heal-ungranted",
            "without a majority, only the nodes that never granted the lock are healed",
        ),
        (
            Self::UnknownGrant,
            "unknown-grant",
            "a node that has not replied to the acquire may have granted it",
        ),
        (
            Self::MovedCounter,
            "moved-counter",
            "a counter that a heal reports does not count until a majority confirms the lock",
        ),
        (
            Self::LaterRound,
            "later-round",
            "that majority must confirm a round that began after the report",
        ),
    ];

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, rule_name, _)| *rule_name == name).map(|(omitted, ..)| *omitted)
    }

    /// The description of the rule.
    pub fn rule(self) -> &'static str {
        Self::ALL.iter().find(|(omitted, ..)| *omitted == self).map_or("", |(_, _, rule)| rule)
    }
}

/// Executes `request` on `node`, as it would behave without the `omitted` rule.
pub fn run(
    omitted: Option<OmittedRule>,
    node: &mut Node,
    name: Identity,
    request: Command,
) -> Reply {
    let stored = node.inspect();
    // Running a command under the current holder's name bypasses the node's ownership check.
    let holder = stored.owner.map(|owner| Identity { owner, id: stored.id });
    let own = holder.filter(|holder| holder.owner == name.owner);
    match (omitted, request) {
        (Some(OmittedRule::RaiseOwn), Command::Raise(_)) => {
            node.run(holder.unwrap_or(name), request)
        }
        (Some(OmittedRule::RaiseAttempt), Command::Raise(_)) => {
            node.run(own.unwrap_or(name), request)
        }
        (Some(OmittedRule::RaisePresent), Command::Raise(token)) if holder.is_none() => {
            set_counter(node, token);
            Reply::Ours(token.max(stored.counter))
        }
        (Some(OmittedRule::EmptyId), _) if name.id == 0 => node.run(own.unwrap_or(name), request),
        (Some(OmittedRule::KeptMark), Command::Release(ReleaseMark::Kept)) => {
            let reply = node.run(name, Command::Release(ReleaseMark::Nothing));
            if reply == Reply::Deleted {
                node.run(Identity { id: 0, ..name }, Command::Heal(stored.counter));
            }
            reply
        }
        (Some(OmittedRule::EndedMark), Command::Release(_)) => {
            let reply = node.run(name, request);
            let after = node.inspect();
            if after.owner.is_none() && !after.is_left && after.counter > 0 {
                set_counter(node, after.counter);
            }
            reply
        }
        (Some(OmittedRule::AdoptToken), Command::Adopt(token)) => {
            match node.run(name, Command::Adopt(stored.counter)) {
                Reply::Ours(_) => Reply::Ours(token),
                reply => reply,
            }
        }
        (Some(OmittedRule::AdoptAttempt), Command::Adopt(_)) => {
            node.run(own.unwrap_or(name), request)
        }
        _ => node.run(name, request),
    }
}

/// The reply as a guard would interpret it without the `omitted` rule.
pub fn map_reply(omitted: Option<OmittedRule>, request: Command, reply: Reply) -> Reply {
    match (omitted, request, reply) {
        (Some(OmittedRule::ExactRaise), Command::Raise(token), Reply::Ours(_)) => {
            Reply::Ours(token)
        }
        (
            Some(OmittedRule::ExactToken),
            Command::Extend(token) | Command::Mark(token),
            Reply::Ours(_),
        ) => Reply::Ours(token),
        _ => reply,
    }
}

/// Raises the counter of a node without a key and clears its attempt ID, by acquiring and releasing as another owner.
pub fn set_counter(node: &mut Node, counter: Counter) {
    let other = Identity { owner: 'z', id: 0 };
    if counter > 0 {
        node.run(other, Command::Heal(counter));
        node.run(other, Command::Release(ReleaseMark::Nothing));
    }
}
