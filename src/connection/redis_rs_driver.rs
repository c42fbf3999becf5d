//! The driver of a connection of the library's: the system's TLS, pools, clusters, and logging in again later are its own.
//!
//! It begins what was posted in that order, and as much of it as the library's own queue has room for.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
};

use futures_util::stream::{FuturesUnordered, StreamExt};
use redis::Cmd;
use smallvec::SmallVec;
use tokio::task::unconstrained;

use super::{
    SharedLane,
    context::Untold,
    dispatch::Clock,
    established::{Connection, Entry, Replies, Write},
    pipeline::{Mismatch, Queue},
};
use crate::{
    protocol::error::Failure,
    rt::{clock, lock},
    transport::redis_rs::RedisRsConnection,
    types::SmallList,
};

/// So many calls are polled at each turn of the driver.
const FEW: usize = 4;

pub(crate) struct LibraryDriver {
    lane: Weak<SharedLane>,
    connection: Arc<Connection>,
    transport: RedisRsConnection,
    /// So many may be under way.
    room: usize,
    calls: Calls,
    clock: Clock,
    untold: Untold,
}

/// Something under way, by its number.
type Call = Pin<Box<dyn Future<Output = (u64, Replies)> + Send>>;

/// The calls under way.
#[derive(Default)]
struct Calls {
    /// The oldest few wake the driver themselves. The set would wake it once more for each new one, and with it another thread.
    few: Vec<Call>,
    crowd: FuturesUnordered<Call>,
}

impl Calls {
    fn len(&self) -> usize {
        self.few.len() + self.crowd.len()
    }

    fn push(&mut self, call: Call) {
        if self.few.len() < FEW && self.crowd.is_empty() {
            self.few.push(call);
        } else {
            self.crowd.push(call);
        }
    }

    /// Answers that arrive meanwhile may be taken out of order, as those of a cluster are. Ballots sort them by their rounds.
    fn next_answered(&mut self, cx: &mut Context<'_>) -> Option<(u64, Replies)> {
        for (place, call) in self.few.iter_mut().enumerate() {
            if let Poll::Ready(answered) = call.as_mut().poll(cx) {
                drop(self.few.remove(place));
                return Some(answered);
            }
        }
        match self.crowd.poll_next_unpin(cx) {
            Poll::Ready(answered) => answered,
            Poll::Pending => None,
        }
    }
}

impl LibraryDriver {
    pub(crate) fn new(
        lane: Weak<SharedLane>,
        connection: Arc<Connection>,
        transport: RedisRsConnection,
        room: usize,
    ) -> Self {
        let calls = Calls::default();
        let clock = Clock::new();
        let untold = Untold::default();
        Self { lane, connection, transport, room, calls, clock, untold }
    }

    /// Goes on until nobody needs the connection any more.
    pub(crate) async fn run(mut self) {
        poll_fn(|cx| self.poll(cx)).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut unsent = Vec::new();
        let polled = self.poll_calls(cx, &mut unsent).unwrap_or_else(|Mismatch| {
            self.connection.on_mismatch();
            Poll::Ready(())
        });
        self.connection.site.tell(&mut self.untold);
        if let Some(lane) = self.lane.upgrade() {
            unsent.into_iter().for_each(|entry| lane.post(entry, Write::Now));
        }
        polled
    }

    /// Dispatches replies and starts queued requests. Those that must go to another connection are added to `unsent`.
    fn poll_calls(
        &mut self,
        cx: &mut Context<'_>,
        unsent: &mut Vec<Entry>,
    ) -> Result<Poll<()>, Mismatch> {
        let connection = self.connection.clone();
        loop {
            while let Some((number, replies)) = self.calls.next_answered(cx) {
                connection.take_replies(number, replies, clock::now(), &mut self.untold)?;
            }
            let mut queue = lock(&connection.queue);
            let begun = self.begin(&mut queue);
            if begun.is_empty() {
                self.clock.check(&connection, &mut queue, cx, &mut self.untold);
                queue.driver = Some(cx.waker().clone());
                return Ok(if queue.is_done() { Poll::Ready(()) } else { Poll::Pending });
            }
            drop(queue);
            for mut call in begun {
                match call.as_mut().poll(cx) {
                    Poll::Pending => self.calls.push(call),
                    // The connection had ended while nothing was under way: another may be tried.
                    Poll::Ready((number, Err(failure))) if failure.breaks_connection() => {
                        unsent.extend(connection.take_back(number, &failure));
                    }
                    Poll::Ready((number, replies)) => {
                        connection.take_replies(number, replies, clock::now(), &mut self.untold)?;
                    }
                }
            }
        }
    }

    /// Takes what there is room for. Calls that were given up take none.
    fn begin(&self, queue: &mut Queue) -> Vec<Call> {
        let announces = queue.announces;
        let room = self.room.saturating_add(queue.given_up());
        let mut begun: Vec<Call> = Vec::new();
        while self.calls.len() + begun.len() < room
            && let Some((number, entry)) = queue.begin()
        {
            let (cmds, server): (SmallList<Cmd>, _) = match entry {
                Entry::Command(posted) if !posted.may_follow() => {
                    begun.push(Box::pin(async move { (number, Err(Failure::Withdrawn)) }));
                    continue;
                }
                Entry::Command(posted) => {
                    let cmd = self.connection.encode(posted, announces).cmd();
                    (SmallVec::from_elem(cmd, 1), None)
                }
                Entry::Query(query) => (query.cmds.clone(), query.server.clone()),
            };
            let mut transport = self.transport.clone();
            // Unconstrained: a driver that has used up its budget would be turned away, and the place in the order be lost.
            begun.push(Box::pin(unconstrained(async move {
                let replies = match server {
                    Some(server) => transport.send_to(&server, cmds).await,
                    None => transport.send(cmds).await,
                };
                let replies = replies.map_err(Failure::from).map(|replies| {
                    replies.into_iter().map(|reply| reply.map_err(Failure::from)).collect()
                });
                (number, replies)
            })));
        }
        begun
    }
}

impl Drop for LibraryDriver {
    fn drop(&mut self) {
        self.connection.end_all(&Failure::NotConnected, &mut self.untold);
        self.connection.site.tell(&mut self.untold);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{pending, ready},
        task::{Wake, Waker},
    };

    use super::*;

    struct Asleep;

    impl Wake for Asleep {
        fn wake(self: Arc<Self>) {
            panic!("the driver was woken");
        }
    }

    #[test]
    fn a_call_does_not_wake_the_driver_before_its_answer() {
        let mut calls = Calls::default();
        calls.push(Box::pin(pending()));
        let driver = Waker::from(Arc::new(Asleep));
        assert!(calls.next_answered(&mut Context::from_waker(&driver)).is_none());
    }

    #[test]
    fn answers_that_have_come_are_taken_in_the_order_of_their_calls() {
        let mut calls = Calls::default();
        let call = |number| Box::pin(ready((number, Err(Failure::UnexpectedReply))));
        (0..10).for_each(|number| calls.push(call(number)));
        for number in 0..20 {
            let answered = calls.next_answered(&mut Context::from_waker(Waker::noop()));
            assert_eq!((answered.unwrap().0, calls.len()), (number, 9));
            calls.push(call(number + 10));
        }
    }
}
