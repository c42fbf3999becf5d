//! What replies tell: of the connection, of the node, and of what was asked.
//!
//! The clock of a connection, which finds out which answers do not come.

use std::{future::Future, mem, pin::Pin, task::Context, time::Duration};

use redis::Value;
use tokio::time::{Instant, Sleep, sleep};

use super::{
    context::{Absence, Untold},
    established::{Connection, Entry, Posted, Replies, Reply},
    pipeline::{Blame, Late, Mismatch, Pending, Queue},
};
use crate::{
    claim::command::{Command, Outcome},
    protocol::{
        decode::{decode, is_unannounced},
        error::Failure,
    },
    rt::{clock, lock},
    targets,
};

/// What a server says that is the primary no more, or not yet sure of it: the next connection may find another.
const DEMOTED: [&str; 3] = ["READONLY", "NOREPLICAS", "MASTERDOWN"];
/// What a server says that cannot do its work at this time, whatever the lock.
const UNFIT: [&str; 8] =
    ["READONLY", "NOREPLICAS", "MASTERDOWN", "LOADING", "BUSY", "CLUSTERDOWN", "MISCONF", "OOM"];

/// How often a clock that rings late in a row is an excuse.
const MOST_HELD_UP: u32 = 3;

impl Connection {
    /// Learns from replies how the connection is.
    pub(crate) fn learn(&self, queue: &mut Queue, entry: &Entry, replies: &[Reply], now: Instant) {
        queue.hear(now);
        let is_to_one = self.via.is_single_server;
        // A cluster's connection finds the new primary itself.
        let demoted = replies.iter().find_map(|reply| match reply {
            Err(failure) if is_to_one && has_code(failure, &DEMOTED) => Some(failure),
            _ => None,
        });
        match demoted {
            Some(cause) => queue.retire(Blame::Node, cause),
            None => queue.failures = 0,
        }
        if entry.release().is_some() && matches!(replies[..], [Ok(_)]) {
            // Each server of a cluster has a memory of its own.
            queue.knows_release |= is_to_one;
            queue.announces &= !replies.iter().flatten().any(is_unannounced);
        }
    }

    /// Gives the replies to the caller, and notes what they say of a claim.
    pub(crate) fn deliver(&self, entry: Entry, replies: &mut [Reply], untold: &mut Untold) {
        self.note_presence(&entry, replies, untold);
        match entry {
            Entry::Query(mut query) => {
                self.site.count(query.sent, None);
                let replies = replies.iter_mut().map(|reply| mem::replace(reply, Ok(Value::Nil)));
                untold.answer(&mut query, Ok(replies.collect()));
            }
            Entry::Command(posted) => {
                let reply = replies.first().unwrap_or(&Err(Failure::UnexpectedReply));
                self.note(posted, reply, untold);
            }
        }
    }

    /// Notes what came of a command, unless it has to be put in another way.
    fn note(&self, mut posted: Posted, reply: &Reply, untold: &mut Untold) {
        let again = posted.encoding.fallback(reply.as_ref().map_err(Failure::code));
        let mut outcome = None;
        if let Some(encoding) = again {
            match self.repeat(posted, encoding) {
                Ok(()) => return,
                // It has left nothing behind, and must not go again.
                Err(withdrawn) => posted = withdrawn,
            }
            outcome = Some(Outcome::NotApplied(self.site.error(Failure::Withdrawn)));
        }
        self.site.count(posted.asked.sent_at, reply.as_ref().err());
        if reply.as_ref().is_ok_and(is_unannounced) {
            tracing::debug!(
                target: targets::NODE,
                node = %self.site.name,
                "the user may not announce releases"
            );
        }
        if posted.is_undo {
            if reply.is_err() {
                let news = posted.claim.require_release_retry(self.site.index);
                untold.claims.push((posted.claim, news));
            }
            return;
        }
        let outcome = outcome.unwrap_or_else(|| self.outcome(posted.command(), reply));
        let news = posted.claim.record_outcome(self.site.index, posted.asked, self.via, outcome);
        untold.claims.push((posted.claim, news));
    }

    fn outcome(&self, command: Command, reply: &Reply) -> Outcome {
        match reply.as_ref().map_err(Failure::clone).and_then(|value| Ok(decode(command, value)?)) {
            Ok(answer) => Outcome::Replied(answer),
            // The last reply is not all: a cluster's connection may have sent the command before.
            Err(failure) if self.via.is_single_server && failure.was_not_applied() => {
                Outcome::NotApplied(self.site.error(failure))
            }
            Err(failure) => Outcome::Indeterminate(self.site.error(failure)),
        }
    }

    /// Learns from the replies whether the node is there and does its work. Of a cluster they tell nothing: each is one
    /// server's.
    fn note_presence(&self, entry: &Entry, replies: &[Reply], untold: &mut Untold) {
        let presence = &self.site.presence;
        if !self.via.is_single_server {
            return presence.answers(|| true);
        }
        let mut failures = replies.iter().filter_map(|reply| reply.as_ref().err());
        if let Some(failure) = failures.find(|failure| has_code(failure, &UNFIT)) {
            untold.absence = Some((Absence::Unfit, failure.clone()));
            return;
        }
        let claims = matches!(entry, Entry::Command(posted) if posted.command().may_set_key());
        let has_worked = claims && replies.iter().all(Result::is_ok);
        untold.absence.take_if(|_| has_worked);
        presence.answers(|| has_worked);
    }

    /// Notes that nothing is heard any more: what was carried out of all that was asked, nobody knows.
    ///
    /// Rule 3: each node that may have the lock is asked to release it.
    pub(crate) fn end_all(&self, cause: &Failure, untold: &mut Untold) {
        let mut queue = lock(&self.queue);
        queue.retire(Blame::Connection, cause);
        let left = queue.take_all();
        let cause = queue.end.as_ref().map_or(cause, |end| &end.cause).clone();
        drop(queue);
        tracing::debug!(
            target: targets::NODE,
            node = %self.site.name,
            %cause,
            "connection abandoned"
        );
        for Pending { entry, .. } in left.into_iter().flatten() {
            self.fail(entry, cause.clone(), untold);
        }
    }

    /// Notes that there was no reply.
    pub(crate) fn fail(&self, entry: Entry, failure: Failure, untold: &mut Untold) {
        self.site.count(entry.sent(), Some(&failure));
        match entry {
            Entry::Command(posted) => {
                let Posted { claim, asked, is_undo, .. } = posted;
                let is_unsent = matches!(failure, Failure::Withdrawn);
                let error = self.site.error(failure);
                let outcome = if is_unsent {
                    Outcome::NotApplied(error)
                } else {
                    Outcome::Indeterminate(error)
                };
                let news = match is_undo {
                    true => claim.require_release_retry(self.site.index),
                    false => claim.record_outcome(self.site.index, asked, self.via, outcome),
                };
                untold.claims.push((claim, news));
            }
            Entry::Query(mut query) => untold.answer(&mut query, Err(failure)),
        }
    }

    /// Takes back what the connection has refused at once, since it had ended before.
    pub(crate) fn take_back(&self, number: u64, failure: &Failure) -> Option<Entry> {
        let mut queue = lock(&self.queue);
        queue.retire(Blame::Connection, failure);
        let entry = queue.take(number)?;
        drop(queue);
        if let Entry::Command(posted) = &entry {
            posted.claim.cancel_send(self.site.index, posted.command());
        }
        // What was to be undone here has ended with the connection.
        let is_undo = matches!(&entry, Entry::Command(posted) if posted.is_undo);
        Some(entry).filter(|_| !is_undo)
    }

    /// Takes replies of the library's connection.
    pub(crate) fn take_replies(
        &self,
        number: u64,
        replies: Replies,
        now: Instant,
        untold: &mut Untold,
    ) -> Result<(), Mismatch> {
        let mut queue = lock(&self.queue);
        if let (Some(entry), Ok(replies)) = (queue.get(number), &replies)
            && !entry.matches(replies)
        {
            return Err(Mismatch);
        }
        let Some(entry) = queue.take(number) else { return Ok(()) };
        match replies {
            Ok(mut replies) => {
                self.learn(&mut queue, &entry, &replies, now);
                drop(queue);
                self.deliver(entry, &mut replies, untold);
            }
            Err(failure) => {
                if failure.breaks_connection() {
                    // Also a cluster is to blame as a whole if no server of it is found.
                    let is_part = !self.via.is_single_server && !failure.is_cluster_unreachable();
                    let blame = if is_part { Blame::Part } else { Blame::Connection };
                    queue.retire(blame, &failure);
                    queue.is_broken |= self.via.is_single_server;
                }
                drop(queue);
                self.fail(entry, failure, untold);
            }
        }
        Ok(())
    }

    /// Retires the connection after a [`Mismatch`]. Dropping the driver then fails all requests in flight as indeterminate.
    pub(crate) fn on_mismatch(&self) {
        lock(&self.queue).retire(Blame::Connection, &Failure::MismatchedReply);
        tracing::warn!(
            target: targets::NODE,
            node = %self.site.name,
            "reply does not match its request; closing the connection"
        );
    }
}

fn has_code(failure: &Failure, codes: &[&str]) -> bool {
    failure.code().is_some_and(|code| codes.contains(&code))
}

pub(crate) struct Clock {
    sleep: Pin<Box<Sleep>>,
    /// When it is set to ring.
    set_to: Option<Instant>,
    /// How often in a row it rang late, and nobody was blamed for that.
    held_up: u32,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self { sleep: Box::pin(sleep(Duration::ZERO)), set_to: None, held_up: 0 }
    }

    /// Gives up what has waited for too long, and the connection after several in a row.
    ///
    /// It is looked at under the mutex under which the driver leaves its waker: a command that is posted in between would believe
    /// that the clock runs. The caller has read all that has come. Where the clock itself rings late, a thread was
    /// blocked or the machine is busy: then the node has another quarter of its time, a few times.
    pub(crate) fn check(
        &mut self,
        connection: &Connection,
        queue: &mut Queue,
        cx: &mut Context<'_>,
        untold: &mut Untold,
    ) {
        let patience = connection.site.patience();
        while let Some(at) = queue.rings_at {
            if self.set_to.replace(at) != Some(at) {
                self.sleep.as_mut().reset(clock::to_tokio(at));
            }
            if self.sleep.as_mut().poll(cx).is_pending() {
                return;
            }
            let now = clock::now();
            let is_held_up = now > at + patience / 4;
            if is_held_up && self.held_up < MOST_HELD_UP {
                self.held_up += 1;
                queue.rings_at = Some(now + patience / 4);
                continue;
            }
            self.held_up = 0;
            queue.rings_at = connection.give_up_late(queue, now, untold);
        }
        self.set_to = None;
    }
}

impl Connection {
    /// Gives up what has waited for too long. Returns when to look again.
    pub(crate) fn give_up_late(
        &self,
        queue: &mut Queue,
        now: Instant,
        untold: &mut Untold,
    ) -> Option<Instant> {
        let site = &self.site;
        let is_cluster = !self.via.is_single_server;
        let failure = Failure::TimedOut(site.node_timeout);
        let next = loop {
            let pending = match queue.next_late(now, is_cluster) {
                Late::This(pending) => pending,
                Late::At(next) => break Some(next),
                Late::Nobody => break None,
            };
            untold.silent += 1;
            match &mut pending.entry {
                Entry::Command(posted) if posted.is_undo => {}
                Entry::Command(posted) => {
                    let outcome = Outcome::TimedOut(site.error(failure.clone()));
                    let news =
                        posted.claim.record_outcome(site.index, posted.asked, self.via, outcome);
                    untold.claims.push((posted.claim.clone(), news));
                }
                Entry::Query(query) => untold.answer(query, Err(failure.clone())),
            }
        };
        if queue.is_silent() && queue.end.is_none() {
            // One silent server of a cluster is no reason to keep away from the others.
            let blame = if is_cluster { Blame::Part } else { Blame::Node };
            queue.retire(blame, &failure);
            if !is_cluster {
                untold.absence = Some((Absence::Silent, failure));
            }
        }
        next
    }
}
