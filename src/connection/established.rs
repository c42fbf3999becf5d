//! A connection to a node, and the queue of what was asked on it.
//!
//! **Order.** A command is *posted*: a plain function notes it on its claim and puts it behind all others, under the queue's
//! mutex. So the order of commands is the order of calls, on whatever thread: a release that is posted after its acquire
//! arrives after it.
//!
//! **Who writes.** On a connection of ours the poster writes while few commands are under way, so that nobody has to be woken.
//! In a crowd it writes only when a portion has gathered, and the driver writes the rest.
//!
//! **Who reads.** The driver, the connection's one task. It notes each answer on its claim, which wakes the caller when that
//! answers its question, and it has the one clock that finds out which answers do not come.
//!
//! **Mutexes.** Lane, then queue, then claim. Callers are woken, and the log and metrics written, when none is held.
//!
//! An entry: what is asked of a node, and who is to know the answer.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    task::Waker,
    time::Duration,
};

use redis::{Cmd, Value};
use smallvec::SmallVec;
use tokio::{sync::oneshot, time::Instant};

use super::{
    context::{Deferred, NodeContext},
    pipeline::{Disconnect, FailureScope, Pipeline, WriteBuffer},
};
use crate::{
    claim::{
        Claim,
        command::{Command, ConnectionId, Request},
    },
    protocol::{Delivery, EncodedCommand, Encoding, Route, decode::RequestId, error::Failure},
    rt::{clock, lock},
    types::SmallList,
};

pub(crate) struct Connection {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) connection_id: ConnectionId,
    /// How long it may be silent and still be thought alive.
    idle_check_after: Option<Duration>,
    pub(crate) pipeline: Mutex<Pipeline>,
}

/// What the connection to a server tells of it.
pub(crate) struct VoteEligibility {
    /// Until then the server, which has restarted, must not vote.
    pub(crate) quarantined_until: Option<Instant>,
    /// Why nothing that is said here of a lock counts.
    pub(crate) excluded: Option<Failure>,
}

/// Why something was not posted.
pub(crate) enum SendError {
    /// The connection is out of use.
    Retired(Entry),
    /// Nothing was heard for so long that it may have died without a word.
    Idle(Entry),
    Failed(Entry, Box<Failure>),
}

/// When a command is to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteMode {
    Now,
    /// With others that follow: see [`Connection::flush`].
    Later,
}

impl Connection {
    /// A connection of the lane's. So many in a row have come to nothing before this.
    pub(crate) fn new(
        context: Arc<NodeContext>,
        failures: u32,
        eligibility: VoteEligibility,
        is_single_server: bool,
        idle_check_after: Option<Duration>,
        buffer: Option<WriteBuffer>,
    ) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let connection_id =
            ConnectionId { serial: NEXT_ID.fetch_add(1, Ordering::Relaxed), is_single_server };
        let pipeline =
            Mutex::new(Pipeline::new(failures, context.request_timeout(), eligibility, buffer));
        Arc::new(Self { context, connection_id, idle_check_after, pipeline })
    }

    /// Puts something behind all that was asked before. Works on any thread, and waits for nothing.
    pub(crate) fn send(&self, entry: Entry, write: WriteMode) -> Result<(), SendError> {
        let mut pipeline = lock(&self.pipeline);
        if pipeline.disconnect.is_some() {
            return Err(SendError::Retired(entry));
        }
        let idle_for = entry.sent().saturating_duration_since(pipeline.last_received);
        // Whatever lies between forgets connections that are idle.
        if self.idle_check_after.is_some_and(|max_idle| idle_for > max_idle) {
            return Err(SendError::Idle(entry));
        }
        self.enqueue(&mut pipeline, entry)?;
        let waker = if write == WriteMode::Now { pipeline.maybe_flush() } else { None };
        drop(pipeline);
        waker.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// The same for all that has waited for the connection, however silent that was. Returns what cannot be posted.
    pub(crate) fn send_all(&self, entries: VecDeque<Entry>) -> Vec<(Entry, Failure)> {
        let mut pipeline = lock(&self.pipeline);
        let retired_cause = pipeline.disconnect.as_ref().map(|disconnect| disconnect.cause.clone());
        let mut rejected = Vec::new();
        for entry in entries {
            let result = match &retired_cause {
                Some(cause) => Err(SendError::Failed(entry, cause.clone().into())),
                None => self.enqueue(&mut pipeline, entry),
            };
            if let Err(SendError::Failed(entry, failure)) = result {
                rejected.push((entry, *failure));
            }
        }
        let waker = pipeline.maybe_flush();
        drop(pipeline);
        waker.into_iter().for_each(Waker::wake);
        rejected
    }

    /// Writes what was put here to be written later.
    pub(crate) fn flush(&self) {
        let waker = lock(&self.pipeline).write_or_wake();
        waker.into_iter().for_each(Waker::wake);
    }

    /// Undoes what was sent here on behalf of a claim, if something of it may yet be carried out.
    pub(crate) fn undo(&self, release: &ClaimCommand) {
        let mut pipeline = lock(&self.pipeline);
        if pipeline.is_broken || !pipeline.take_needs_undo(release.claim.id) {
            return;
        }
        self.push(&mut pipeline, Entry::Command(release.to_undo()));
        let waker = pipeline.write_or_wake();
        drop(pipeline);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Asks what is about no lock, whether the connection is in use or not.
    pub(crate) async fn send_query(&self, cmd: Cmd) -> Replies {
        let (query, replies) = Query::new(SmallVec::from_elem(cmd, 1), None);
        let mut rejected = self.send_all(VecDeque::from([Entry::Query(query.into())]));
        if let Some((_, failure)) = rejected.pop() {
            return Err(failure);
        }
        replies.await.unwrap_or(Err(Failure::NotConnected))
    }

    /// Notes an entry on its claim, and puts it into the queue.
    ///
    /// Rules 2, 3 and 7: both happen under the queue's mutex. A withdrawal before that forbids the command; a release after it
    /// stands behind it.
    fn enqueue(&self, pipeline: &mut Pipeline, entry: Entry) -> Result<(), SendError> {
        if let Some(cause) = pipeline.eligibility.excluded.clone().filter(|_| entry.is_vote()) {
            // The next connection may lead to another server.
            pipeline.retire(FailureScope::Node, &cause);
            return Err(SendError::Failed(entry, cause.into()));
        }
        let Entry::Command(mut claim_cmd) = entry else {
            self.push(pipeline, entry);
            return Ok(());
        };
        let command = claim_cmd.command();
        if let Some(remaining) = pipeline.quarantine_remaining().filter(|_| command.may_grant()) {
            let quarantined = Failure::Quarantined(remaining).into();
            return Err(SendError::Failed(Entry::Command(claim_cmd), quarantined));
        }
        if !claim_cmd.claim.begin_send(self.context.index, command) {
            return Err(SendError::Failed(Entry::Command(claim_cmd), Failure::Withdrawn.into()));
        }
        claim_cmd.encoding = match command {
            Command::Acquire { .. } if claim_cmd.claim.identity.key.fence.is_none() => {
                Encoding::PlainSet
            }
            // By its text until the server has run one: if it had to be repeated, what was asked after it would go before it.
            Command::Release { .. } if !pipeline.release_script_loaded => Encoding::Text,
            _ => Encoding::Hash,
        };
        self.push(pipeline, Entry::Command(claim_cmd));
        Ok(())
    }

    /// Puts a command again that the server could not run as it was put. Gives it back if its claim is withdrawn.
    pub(crate) fn resend(
        &self,
        mut claim_cmd: ClaimCommand,
        encoding: Encoding,
    ) -> Result<(), ClaimCommand> {
        let mut pipeline = lock(&self.pipeline);
        if !claim_cmd.may_send() {
            return Err(claim_cmd);
        }
        claim_cmd.encoding = encoding;
        // The driver calls this, and writes before it rests.
        self.push(&mut pipeline, Entry::Command(claim_cmd));
        Ok(())
    }

    fn push(&self, pipeline: &mut Pipeline, entry: Entry) {
        if let Some(buffer) = &mut pipeline.buffer {
            match &entry {
                Entry::Command(claim_cmd) => {
                    self.encode(claim_cmd, pipeline.can_publish).write(&mut buffer.outgoing);
                }
                Entry::Query(query) => {
                    query
                        .cmds
                        .iter()
                        .for_each(|cmd| cmd.write_packed_command(&mut buffer.outgoing));
                }
            }
        }
        pipeline.push(entry);
    }

    /// A claim's command, as it goes down this connection.
    pub(crate) fn encode<'a>(
        &self,
        claim_cmd: &'a ClaimCommand,
        can_publish: bool,
    ) -> EncodedCommand<'a> {
        let delivery = if self.connection_id.is_single_server {
            Delivery::AtMostOnce
        } else {
            Delivery::AtLeastOnce
        };
        let route = Route { delivery, database: self.context.database.get(), can_publish };
        let identity = &claim_cmd.claim.identity;
        EncodedCommand {
            command: claim_cmd.command(),
            identity,
            encoding: claim_cmd.encoding,
            route,
            request_id: claim_cmd.request_id,
        }
    }

    /// Gives up what is not answered in time in place of a driver that should have done so: its thread is blocked, or its
    /// runtime rests.
    pub(crate) fn expire_if_driver_stalled(&self) {
        let mut deferred = Deferred::default();
        let now = clock::now();
        let timeout = self.context.request_timeout();
        let mut pipeline = lock(&self.pipeline);
        let timer_overdue =
            pipeline.timer_deadline.is_some_and(|deadline| now > deadline + timeout / 2);
        // A driver that has just read something is busy at the most.
        if timer_overdue && now > pipeline.last_received + timeout {
            self.expire_requests(&mut pipeline, now, &mut deferred);
            // The caller that opens the next has its driver run.
            pipeline
                .retire(FailureScope::Connection, &Failure::TimedOut(self.context.node_timeout));
        }
        drop(pipeline);
        self.context.run_deferred(&mut deferred);
    }

    /// Takes the connection out of use, since there is another.
    pub(crate) fn mark_replaced(&self) {
        let mut pipeline = lock(&self.pipeline);
        pipeline.retire(FailureScope::Connection, &Failure::NotConnected);
        let waker = pipeline.write_or_wake();
        drop(pipeline);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Why it is out of use, if it is.
    pub(crate) fn disconnect_reason(&self) -> Option<Disconnect> {
        lock(&self.pipeline).disconnect.clone()
    }

    pub(crate) fn is_excluded(&self) -> bool {
        lock(&self.pipeline).eligibility.excluded.is_some()
    }

    /// Whether nothing is heard on it any more.
    pub(crate) fn is_broken(&self) -> bool {
        lock(&self.pipeline).is_broken
    }

    /// How many connections in a row have come to nothing, as far as this one tells.
    pub(crate) fn failures(&self) -> u32 {
        lock(&self.pipeline).failures
    }

    /// Has the connection end once nothing is to be heard any more.
    pub(crate) fn close(&self) {
        let mut pipeline = lock(&self.pipeline);
        pipeline.is_closing = true;
        let waker = pipeline.driver_waker.take();
        drop(pipeline);
        waker.into_iter().for_each(Waker::wake);
    }
}

impl Query {
    pub(crate) fn new(
        cmds: SmallList<Cmd>,
        server: Option<String>,
    ) -> (Self, oneshot::Receiver<Replies>) {
        let (reply_tx, replies) = oneshot::channel();
        let sent = clock::now();
        (
            Self { cmds, server, sent, request_id: None, is_vote: false, reply_tx: Some(reply_tx) },
            replies,
        )
    }
}

/// What is asked of a node.
pub(crate) enum Entry {
    /// A command of a claim, where its answer is noted.
    Command(ClaimCommand),
    /// Something else, for a caller who waits. Boxed, since it is large and rare.
    Query(Box<Query>),
}

/// A command of a claim.
pub(crate) struct ClaimCommand {
    pub(crate) claim: Arc<Claim>,
    pub(crate) request: Request,
    pub(crate) encoding: Encoding,
    pub(crate) request_id: RequestId,
    /// It undoes on a connection out of use what was sent there. The release itself goes another way, and its answer counts.
    pub(crate) is_undo: bool,
}

/// Commands that go together, and the caller who waits for the replies.
pub(crate) struct Query {
    pub(crate) cmds: SmallList<Cmd>,
    /// The one server of a cluster that is asked.
    pub(crate) server: Option<String>,
    pub(crate) sent: Instant,
    /// What the reply must echo, if this is a call of a lock script.
    pub(crate) request_id: Option<RequestId>,
    /// The answer counts as a vote.
    pub(crate) is_vote: bool,
    /// `None`: nobody waits any more.
    pub(crate) reply_tx: Option<oneshot::Sender<Replies>>,
}

/// What a server says to one command.
pub(crate) type Reply = Result<Value, Failure>;

/// The reply to each command, or why there is none to any.
pub(crate) type Replies = Result<SmallList<Reply>, Failure>;

impl ClaimCommand {
    pub(crate) fn new(claim: Arc<Claim>, request: Request) -> Self {
        Self {
            claim,
            request,
            encoding: Encoding::Hash,
            request_id: RequestId::random(),
            is_undo: false,
        }
    }

    pub(crate) const fn command(&self) -> Command {
        self.request.command
    }

    /// Whether it may still go, although its claim may be withdrawn by now.
    pub(crate) fn may_send(&self) -> bool {
        self.claim.may_send(self.command())
    }

    /// The same release, for a connection out of use. It goes as text: nobody would hear of an unknown hash.
    pub(crate) fn to_undo(&self) -> Self {
        Self {
            encoding: Encoding::Text,
            is_undo: true,
            ..Self::new(self.claim.clone(), self.request)
        }
    }
}

impl Entry {
    pub(crate) const fn sent(&self) -> Instant {
        match self {
            Self::Command(claim_cmd) => claim_cmd.request.sent_at,
            Self::Query(query) => query.sent,
        }
    }

    /// Whether `replies` can belong to this request (safety rule 11).
    ///
    /// Errors carry no request ID and always pass, since they never count in favour of a lock.
    pub(crate) fn matches(&self, replies: &[Reply]) -> bool {
        replies.iter().flatten().all(|reply| match self {
            // `SET NX` cannot echo anything, so only its shape is checked.
            Self::Command(ClaimCommand { encoding: Encoding::PlainSet, .. }) => {
                matches!(reply, Value::Okay | Value::Nil)
            }
            Self::Command(claim_cmd) => claim_cmd.request_id.is_echoed_by(reply),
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
        matches!(self, Self::Command(claim_cmd) if claim_cmd.command().may_grant() && !claim_cmd.claim.is_finished(now))
    }

    /// The release that it is, if it is one.
    pub(crate) const fn release(&self) -> Option<&ClaimCommand> {
        match self {
            Self::Command(claim_cmd) if claim_cmd.command().is_release() => Some(claim_cmd),
            _ => None,
        }
    }
}
