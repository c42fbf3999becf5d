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
    context::{Site, Untold},
    pipeline::{Blame, Bytes, End, Queue},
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
    pub(crate) site: Arc<Site>,
    pub(crate) via: ConnectionId,
    /// How long it may be silent and still be thought alive.
    longest_silence: Option<Duration>,
    pub(crate) queue: Mutex<Queue>,
}

/// What the connection to a server tells of it.
pub(crate) struct Standing {
    /// Until then the server, which has restarted, must not vote.
    pub(crate) quarantined_until: Option<Instant>,
    /// Why nothing that is said here of a lock counts.
    pub(crate) barred: Option<Failure>,
}

/// Why something was not posted.
pub(crate) enum Unposted {
    /// The connection is out of use.
    Ended(Entry),
    /// Nothing was heard for so long that it may have died without a word.
    Silent(Entry),
    Failed(Entry, Box<Failure>),
}

/// When a command is to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    Now,
    /// With others that follow: see [`Connection::flush`].
    Later,
}

impl Connection {
    /// A connection of the lane's. So many in a row have come to nothing before this.
    pub(crate) fn new(
        site: Arc<Site>,
        failures: u32,
        standing: Standing,
        is_to_one_server: bool,
        longest_silence: Option<Duration>,
        bytes: Option<Bytes>,
    ) -> Arc<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let via = ConnectionId {
            serial: NEXT.fetch_add(1, Ordering::Relaxed),
            is_single_server: is_to_one_server,
        };
        let queue = Mutex::new(Queue::new(failures, site.patience(), standing, bytes));
        Arc::new(Self { site, via, longest_silence, queue })
    }

    /// Puts something behind all that was asked before. Works on any thread, and waits for nothing.
    pub(crate) fn post(&self, entry: Entry, write: Write) -> Result<(), Unposted> {
        let mut queue = lock(&self.queue);
        if queue.end.is_some() {
            return Err(Unposted::Ended(entry));
        }
        let silence = entry.sent().saturating_duration_since(queue.heard);
        // Whatever lies between forgets connections that are idle.
        if self.longest_silence.is_some_and(|longest| silence > longest) {
            return Err(Unposted::Silent(entry));
        }
        self.enter(&mut queue, entry)?;
        let driver = if write == Write::Now { queue.hurry() } else { None };
        drop(queue);
        driver.into_iter().for_each(Waker::wake);
        Ok(())
    }

    /// The same for all that has waited for the connection, however silent that was. Returns what cannot be posted.
    pub(crate) fn post_all(&self, entries: VecDeque<Entry>) -> Vec<(Entry, Failure)> {
        let mut queue = lock(&self.queue);
        let ended = queue.end.as_ref().map(|end| end.cause.clone());
        let mut refused = Vec::new();
        for entry in entries {
            let entered = match &ended {
                Some(cause) => Err(Unposted::Failed(entry, cause.clone().into())),
                None => self.enter(&mut queue, entry),
            };
            if let Err(Unposted::Failed(entry, failure)) = entered {
                refused.push((entry, *failure));
            }
        }
        let driver = queue.hurry();
        drop(queue);
        driver.into_iter().for_each(Waker::wake);
        refused
    }

    /// Writes what was put here to be written later.
    pub(crate) fn flush(&self) {
        let driver = lock(&self.queue).write_or_wake();
        driver.into_iter().for_each(Waker::wake);
    }

    /// Undoes what was sent here on behalf of a claim, if something of it may yet be carried out.
    pub(crate) fn undo(&self, release: &Posted) {
        let mut queue = lock(&self.queue);
        if queue.is_broken || !queue.owes(release.claim.id) {
            return;
        }
        self.push(&mut queue, Entry::Command(release.undo()));
        let driver = queue.write_or_wake();
        drop(queue);
        driver.into_iter().for_each(Waker::wake);
    }

    /// Asks what is about no lock, whether the connection is in use or not.
    pub(crate) async fn ask(&self, cmd: Cmd) -> Replies {
        let (query, replies) = Query::new(SmallVec::from_elem(cmd, 1), None);
        let mut refused = self.post_all(VecDeque::from([Entry::Query(query.into())]));
        if let Some((_, failure)) = refused.pop() {
            return Err(failure);
        }
        replies.await.unwrap_or(Err(Failure::NotConnected))
    }

    /// Notes an entry on its claim, and puts it into the queue.
    ///
    /// Rules 2, 3 and 7: both happen under the queue's mutex. A withdrawal before that forbids the command; a release after it
    /// stands behind it.
    fn enter(&self, queue: &mut Queue, entry: Entry) -> Result<(), Unposted> {
        if let Some(cause) = queue.standing.barred.clone().filter(|_| entry.is_vote()) {
            // The next connection may lead to another server.
            queue.retire(Blame::Node, &cause);
            return Err(Unposted::Failed(entry, cause.into()));
        }
        let Entry::Command(mut posted) = entry else {
            self.push(queue, entry);
            return Ok(());
        };
        let command = posted.command();
        if let Some(left) = queue.quarantine().filter(|_| command.may_grant()) {
            let quarantined = Failure::Quarantined(left).into();
            return Err(Unposted::Failed(Entry::Command(posted), quarantined));
        }
        if !posted.claim.begin_send(self.site.index, command) {
            return Err(Unposted::Failed(Entry::Command(posted), Failure::Withdrawn.into()));
        }
        posted.encoding = match command {
            Command::Acquire { .. } if posted.claim.identity.key.fence.is_none() => {
                Encoding::PlainSet
            }
            // By its text until the server has run one: if it had to be repeated, what was asked after it would go before it.
            Command::Release { .. } if !queue.knows_release => Encoding::Text,
            _ => Encoding::Hash,
        };
        self.push(queue, Entry::Command(posted));
        Ok(())
    }

    /// Puts a command again that the server could not run as it was put. Gives it back if its claim is withdrawn.
    pub(crate) fn repeat(&self, mut posted: Posted, encoding: Encoding) -> Result<(), Posted> {
        let mut queue = lock(&self.queue);
        if !posted.may_follow() {
            return Err(posted);
        }
        posted.encoding = encoding;
        // The driver calls this, and writes before it rests.
        self.push(&mut queue, Entry::Command(posted));
        Ok(())
    }

    fn push(&self, queue: &mut Queue, entry: Entry) {
        if let Some(bytes) = &mut queue.bytes {
            match &entry {
                Entry::Command(posted) => {
                    self.encode(posted, queue.announces).write(&mut bytes.outgoing);
                }
                Entry::Query(query) => {
                    query.cmds.iter().for_each(|cmd| cmd.write_packed_command(&mut bytes.outgoing));
                }
            }
        }
        queue.push(entry);
    }

    /// A claim's command, as it goes down this connection.
    pub(crate) fn encode<'a>(&self, posted: &'a Posted, announces: bool) -> EncodedCommand<'a> {
        let delivery =
            if self.via.is_single_server { Delivery::AtMostOnce } else { Delivery::AtLeastOnce };
        let route = Route { delivery, database: self.site.database.get(), can_publish: announces };
        let whose = &posted.claim.identity;
        EncodedCommand {
            command: posted.command(),
            identity: whose,
            encoding: posted.encoding,
            route,
            request_id: posted.request_id,
        }
    }

    /// Gives up what is not answered in time in place of a driver that should have done so: its thread is blocked, or its
    /// runtime rests.
    pub(crate) fn give_up_for_driver(&self) {
        let mut untold = Untold::default();
        let now = clock::now();
        let patience = self.site.patience();
        let mut queue = lock(&self.queue);
        let is_late = queue.rings_at.is_some_and(|at| now > at + patience / 2);
        // A driver that has just read something is busy at the most.
        if is_late && now > queue.heard + patience {
            self.give_up_late(&mut queue, now, &mut untold);
            // The caller that opens the next has its driver run.
            queue.retire(Blame::Connection, &Failure::TimedOut(self.site.node_timeout));
        }
        drop(queue);
        self.site.tell(&mut untold);
    }

    /// Takes the connection out of use, since there is another.
    pub(crate) fn replace(&self) {
        let mut queue = lock(&self.queue);
        queue.retire(Blame::Connection, &Failure::NotConnected);
        let driver = queue.write_or_wake();
        drop(queue);
        driver.into_iter().for_each(Waker::wake);
    }

    /// Why it is out of use, if it is.
    pub(crate) fn end(&self) -> Option<End> {
        lock(&self.queue).end.clone()
    }

    pub(crate) fn is_barred(&self) -> bool {
        lock(&self.queue).standing.barred.is_some()
    }

    /// Whether nothing is heard on it any more.
    pub(crate) fn is_broken(&self) -> bool {
        lock(&self.queue).is_broken
    }

    /// How many connections in a row have come to nothing, as far as this one tells.
    pub(crate) fn failures(&self) -> u32 {
        lock(&self.queue).failures
    }

    /// Has the connection end once nothing is to be heard any more.
    pub(crate) fn close(&self) {
        let mut queue = lock(&self.queue);
        queue.is_closing = true;
        let driver = queue.driver.take();
        drop(queue);
        driver.into_iter().for_each(Waker::wake);
    }
}

impl Query {
    pub(crate) fn new(
        cmds: SmallList<Cmd>,
        server: Option<String>,
    ) -> (Self, oneshot::Receiver<Replies>) {
        let (caller, replies) = oneshot::channel();
        let sent = clock::now();
        (
            Self { cmds, server, sent, request_id: None, is_vote: false, caller: Some(caller) },
            replies,
        )
    }
}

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
    pub(crate) asked: Request,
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
    pub(crate) caller: Option<oneshot::Sender<Replies>>,
}

/// What a server says to one command.
pub(crate) type Reply = Result<Value, Failure>;

/// The reply to each command, or why there is none to any.
pub(crate) type Replies = Result<SmallList<Reply>, Failure>;

impl Posted {
    pub(crate) fn new(claim: Arc<Claim>, asked: Request) -> Self {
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
        self.claim.may_send(self.command())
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
            Self::Command(posted) => posted.asked.sent_at,
            Self::Query(query) => query.sent,
        }
    }

    /// Whether `replies` can belong to this request (safety rule 11).
    ///
    /// Errors carry no request ID and always pass, since they never count in favour of a lock.
    pub(crate) fn matches(&self, replies: &[Reply]) -> bool {
        replies.iter().flatten().all(|reply| match self {
            // `SET NX` cannot echo anything, so only its shape is checked.
            Self::Command(Posted { encoding: Encoding::PlainSet, .. }) => {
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
        matches!(self, Self::Command(posted) if posted.command().may_grant() && !posted.claim.is_finished(now))
    }

    /// The release that it is, if it is one.
    pub(crate) const fn release(&self) -> Option<&Posted> {
        match self {
            Self::Command(posted) if posted.command().is_release() => Some(posted),
            _ => None,
        }
    }
}
