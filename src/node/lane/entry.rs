//! An entry: what is asked of a node, and who is to know the answer.

use std::sync::Arc;

use redis::{Cmd, Value};
use tokio::{sync::oneshot, time::Instant};

use crate::{
    claim::{
        Claim,
        command::{Asked, Command},
    },
    protocol::{Encoding, decode::RequestId, error::Failure},
    types::Few,
};

/// What is asked of a node.
pub(crate) enum Entry {
    /// A command of a claim, where its answer is noted.
    Command(Posted),
    /// Something else, for a caller who waits. Boxed, since it is large and rare.
    Query(Box<Query>),
}

/// A command of a claim.
pub(crate) struct Posted {
    pub(crate) claim: Arc<Claim>,
    pub(crate) asked: Asked,
    pub(crate) encoding: Encoding,
    pub(crate) request_id: RequestId,
    /// It undoes on a connection out of use what was sent there. The release itself goes another way, and its answer counts.
    pub(crate) is_undo: bool,
}

/// Commands that go together, and the caller who waits for the replies.
pub(crate) struct Query {
    pub(crate) cmds: Few<Cmd>,
    /// The one server of a cluster that is asked.
    pub(crate) server: Option<String>,
    pub(crate) sent: Instant,
    /// What the reply must echo, if this is a call of a lock script.
    pub(crate) request_id: Option<RequestId>,
    /// The answer counts as a vote.
    pub(crate) is_vote: bool,
    /// `None`: nobody waits any more.
    pub(crate) caller: Option<oneshot::Sender<Replies>>,
}

/// What a server says to one command.
pub(crate) type Reply = Result<Value, Failure>;

/// The reply to each command, or why there is none to any.
pub(crate) type Replies = Result<Few<Reply>, Failure>;

impl Posted {
    pub(crate) fn new(claim: Arc<Claim>, asked: Asked) -> Self {
        Self {
            claim,
            asked,
            encoding: Encoding::Hash,
            request_id: RequestId::random(),
            is_undo: false,
        }
    }

    pub(crate) const fn command(&self) -> Command {
        self.asked.command
    }

    /// Whether it may still go, although its claim may be withdrawn by now.
    pub(crate) fn may_follow(&self) -> bool {
        self.claim.may_follow(self.command())
    }

    /// The same release, for a connection out of use. It goes as text: nobody would hear of an unknown hash.
    pub(crate) fn undo(&self) -> Self {
        Self {
            encoding: Encoding::Text,
            is_undo: true,
            ..Self::new(self.claim.clone(), self.asked)
        }
    }
}

impl Entry {
    pub(crate) const fn sent(&self) -> Instant {
        match self {
            Self::Command(posted) => posted.asked.sent,
            Self::Query(query) => query.sent,
        }
    }

    /// Whether `replies` can belong to this request (safety rule 11).
    ///
    /// Errors carry no request ID and always pass, since they never count in favour of a lock.
    pub(crate) fn matches(&self, replies: &[Reply]) -> bool {
        replies.iter().flatten().all(|reply| match self {
            // `SET NX` cannot echo anything, so only its shape is checked.
            Self::Command(Posted { encoding: Encoding::Plain, .. }) => {
                matches!(reply, Value::Okay | Value::Nil)
            }
            Self::Command(posted) => posted.request_id.is_echoed_by(reply),
            Self::Query(query) => query.request_id.is_none_or(|id| id.is_echoed_by(reply)),
        })
    }

    /// How many replies it has.
    pub(crate) fn replies(&self) -> usize {
        match self {
            Self::Command(_) => 1,
            Self::Query(query) => query.cmds.len(),
        }
    }

    /// Whether the answer says something of a lock that counts.
    pub(crate) const fn is_vote(&self) -> bool {
        match self {
            Self::Command(_) => true,
            Self::Query(query) => query.is_vote,
        }
    }

    /// Whether it may yet leave a key behind that would have to be undone.
    pub(crate) fn may_grant(&self, now: Instant) -> bool {
        matches!(self, Self::Command(posted) if posted.command().grants() && !posted.claim.is_over(now))
    }

    /// The release that it is, if it is one.
    pub(crate) const fn release(&self) -> Option<&Posted> {
        match self {
            Self::Command(posted) if posted.command().releases() => Some(posted),
            _ => None,
        }
    }
}
