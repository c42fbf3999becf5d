//! An entry: what is asked of a node, and who is to know the answer.

use std::sync::Arc;

use redis::{Cmd, Value};
use tokio::{sync::oneshot, time::Instant};

use crate::{
    claim::{
        Claim,
        command::{Asked, Command},
    },
    node::{failure::Failure, scripts::Encoding},
    types::few::Few,
};

/// What is asked of a node.
pub(in crate::node) enum Entry {
    /// A command of a claim, where its answer is noted.
    Command(Posted),
    /// Something else, for a caller who waits. Boxed, since it is large and rare.
    Query(Box<Query>),
}

/// A command of a claim.
pub(in crate::node) struct Posted {
    pub(in crate::node) claim: Arc<Claim>,
    pub(in crate::node) asked: Asked,
    pub(super) encoding: Encoding,
    /// It undoes on a connection out of use what was sent there. The release itself goes another way, and its answer counts.
    pub(super) is_undo: bool,
}

/// Commands that go together, and the caller who waits for the replies.
pub(in crate::node) struct Query {
    pub(super) cmds: Few<Cmd>,
    /// The one server of a cluster that is asked.
    pub(super) server: Option<String>,
    pub(super) sent: Instant,
    /// The answer counts as a vote.
    pub(super) is_vote: bool,
    /// `None`: nobody waits any more.
    pub(super) caller: Option<oneshot::Sender<Replies>>,
}

/// What a server says to one command.
pub(super) type Reply = Result<Value, Failure>;

/// The reply to each command, or why there is none to any.
pub(super) type Replies = Result<Few<Reply>, Failure>;

impl Posted {
    pub(in crate::node) const fn new(claim: Arc<Claim>, asked: Asked) -> Self {
        Self { claim, asked, encoding: Encoding::Hash, is_undo: false }
    }

    pub(super) const fn command(&self) -> Command {
        self.asked.command
    }

    /// Whether it may still go, although its claim may be withdrawn by now.
    pub(super) fn may_follow(&self) -> bool {
        self.claim.may_follow(self.command())
    }

    /// The same release, for a connection out of use. It goes as text: nobody would hear of an unknown hash.
    pub(super) fn undo(&self) -> Self {
        let Self { claim, asked, .. } = self;
        Self { claim: claim.clone(), asked: *asked, encoding: Encoding::Text, is_undo: true }
    }
}

impl Entry {
    pub(super) const fn sent(&self) -> Instant {
        match self {
            Self::Command(posted) => posted.asked.sent,
            Self::Query(query) => query.sent,
        }
    }

    /// How many replies it has.
    pub(super) fn replies(&self) -> usize {
        match self {
            Self::Command(_) => 1,
            Self::Query(query) => query.cmds.len(),
        }
    }

    /// Whether the answer says something of a lock that counts.
    pub(super) const fn is_vote(&self) -> bool {
        match self {
            Self::Command(_) => true,
            Self::Query(query) => query.is_vote,
        }
    }

    /// Whether it may yet leave a key behind that would have to be undone.
    pub(super) fn may_grant(&self, now: Instant) -> bool {
        matches!(self, Self::Command(posted) if posted.command().grants() && !posted.claim.is_over(now))
    }

    /// The release that it is, if it is one.
    pub(super) const fn release(&self) -> Option<&Posted> {
        match self {
            Self::Command(posted) if posted.command().releases() => Some(posted),
            _ => None,
        }
    }
}
