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
    clock::Clock,
    connection::{Connection, Write},
    entry::{Entry, Replies},
    queue::Queue,
    site::Untold,
    transport::Transport,
};
use crate::{
    host::{clock, sync::lock},
    node::failure::Failure,
    types::few::Few,
};

pub(super) struct LibraryDriver {
    lane: Weak<SharedLane>,
    connection: Arc<Connection>,
    transport: Transport,
    /// So many may be under way.
    room: usize,
    calls: FuturesUnordered<Call>,
    clock: Clock,
    untold: Untold,
}

/// Something under way, by its number.
type Call = Pin<Box<dyn Future<Output = (u64, Replies)> + Send>>;

impl LibraryDriver {
    pub(super) fn new(
        lane: Weak<SharedLane>,
        connection: Arc<Connection>,
        transport: Transport,
        room: usize,
    ) -> Self {
        let calls = FuturesUnordered::new();
        let clock = Clock::new();
        let untold = Untold::default();
        Self { lane, connection, transport, room, calls, clock, untold }
    }

    /// Goes on until nobody needs the connection any more.
    pub(super) async fn run(mut self) {
        poll_fn(|cx| self.poll(cx)).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let connection = self.connection.clone();
        let mut unsent = Vec::new();
        let is_done = loop {
            while let Poll::Ready(Some((number, replies))) = self.calls.poll_next_unpin(cx) {
                connection.take_replies(number, replies, clock::now(), &mut self.untold);
            }
            let mut queue = lock(&connection.queue);
            let begun = self.begin(&mut queue);
            if begun.is_empty() {
                self.clock.check(&connection, &mut queue, cx, &mut self.untold);
                queue.driver = Some(cx.waker().clone());
                break queue.is_done();
            }
            drop(queue);
            for mut call in begun {
                match call.as_mut().poll(cx) {
                    Poll::Pending => self.calls.push(call),
                    // The connection had ended while nothing was under way: another may be tried.
                    Poll::Ready((number, Err(failure))) if failure.ends_connection() => {
                        unsent.extend(connection.take_back(number, &failure));
                    }
                    Poll::Ready((number, replies)) => {
                        connection.take_replies(number, replies, clock::now(), &mut self.untold);
                    }
                }
            }
        };
        connection.site.tell(&mut self.untold);
        if let Some(lane) = self.lane.upgrade() {
            unsent.into_iter().for_each(|entry| lane.post(entry, Write::Now));
        }
        if is_done { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Takes what there is room for. Calls that were given up take none.
    fn begin(&self, queue: &mut Queue) -> Vec<Call> {
        let announces = queue.announces;
        let room = self.room.saturating_add(queue.given_up());
        let mut begun: Vec<Call> = Vec::new();
        while self.calls.len() + begun.len() < room
            && let Some((number, entry)) = queue.begin()
        {
            let (cmds, server): (Few<Cmd>, _) = match entry {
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
