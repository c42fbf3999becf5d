//! The clock of a connection, which finds out which answers do not come.

use std::{future::Future, pin::Pin, task::Context, time::Duration};

use tokio::time::{Instant, Sleep, sleep};

use super::{
    connection::Connection,
    entry::Entry,
    queue::{Blame, Late, Queue},
    site::Untold,
};
use crate::{
    claim::command::Outcome, node::presence::Absence, protocol::error::Failure, rt::clock,
};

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
        let is_cluster = !self.via.is_to_one_server;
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
                    let outcome = Outcome::Silent(site.error(failure.clone()));
                    let news = posted.claim.note(site.index, posted.asked, self.via, outcome);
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

/// How often a clock that rings late in a row is an excuse.
const MOST_HELD_UP: u32 = 3;
