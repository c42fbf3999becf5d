//! The driver of a connection of ours: the task that reads the replies, and writes what callers have not written.

use std::{
    future::poll_fn,
    io, mem,
    pin::pin,
    sync::Arc,
    task::{Context, Poll},
};

use redis::{RedisError, Value};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::{
    context::Untold,
    dispatch::Clock,
    established::{Connection, Reply},
    pipeline::Mismatch,
};
use crate::{
    protocol::{error::Failure, resp},
    rt::{clock, lock},
};

pub(crate) struct Driver<R> {
    connection: Arc<Connection>,
    reader: R,
    received: Vec<u8>,
    /// The replies so far to the first that was asked.
    replies: Vec<Reply>,
    clock: Clock,
    /// The tasks that were ready before it have had their turns.
    has_made_way: bool,
    untold: Untold,
    /// Why the connection ends.
    cause: Failure,
}

impl<R: AsyncRead + Unpin> Driver<R> {
    /// `received`: what has come already.
    pub(crate) fn new(connection: Arc<Connection>, reader: R, received: Vec<u8>) -> Self {
        let clock = Clock::new();
        let untold = Untold::default();
        let cause = RedisError::from(io::Error::from(io::ErrorKind::BrokenPipe)).into();
        Self {
            connection,
            reader,
            received,
            replies: Vec::new(),
            clock,
            has_made_way: false,
            untold,
            cause,
        }
    }

    /// Goes on until the connection ends, or nobody needs it any more.
    pub(crate) async fn run(mut self) {
        poll_fn(|cx| self.poll(cx)).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Reads first, and whatever the writing does: each side may wait for the other to read.
        let end = if self.read(cx) { self.write(cx) } else { Poll::Ready(()) };
        self.connection.site.tell(&mut self.untold);
        end
    }

    /// Reads all that has come. `false`: there will be no more.
    fn read(&mut self, cx: &mut Context<'_>) -> bool {
        while let Poll::Ready(read) = pin!(self.reader.read_buf(&mut self.received)).poll(cx) {
            match read {
                Ok(0) => return false,
                Ok(_) if self.deliver() => {}
                Ok(_) => return false,
                Err(error) => {
                    self.cause = RedisError::from(error).into();
                    return false;
                }
            }
        }
        true
    }

    fn write(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut queue = lock(&self.connection.queue);
        self.clock.check(&self.connection, &mut queue, cx, &mut self.untold);
        let is_crowded = queue.is_crowded() && queue.has_to_write();
        if is_crowded && !mem::replace(&mut self.has_made_way, true) {
            // Those who were just answered are about to ask again: their commands go out in the same write.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.has_made_way = false;
        if let Poll::Ready(Err(error)) = queue.write(cx) {
            self.cause = RedisError::from(error).into();
            return Poll::Ready(());
        }
        if queue.is_done() {
            return Poll::Ready(());
        }
        queue.driver.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        Poll::Pending
    }

    /// Gives the replies that were received to those who wait for them. `false`: they make no sense.
    fn deliver(&mut self) -> bool {
        let received = mem::take(&mut self.received);
        let now = clock::now();
        let mut rest = &received[..];
        let missing = loop {
            let reply = match resp::parse_reply(&mut rest) {
                Ok(reply) => reply.map_err(Failure::from),
                Err(missing) => break missing,
            };
            // A RESP3 server may send pushes, such as maintenance notices. They are not replies.
            if matches!(reply, Ok(Value::Push { .. })) {
                continue;
            }
            let mut queue = lock(&self.connection.queue);
            self.replies.push(reply);
            match queue.take_answered(&self.replies) {
                Ok(Some(entry)) => {
                    self.connection.learn(&mut queue, &entry, &self.replies, now);
                    drop(queue);
                    self.connection.deliver(entry, &mut self.replies, &mut self.untold);
                    self.replies.clear();
                }
                Ok(None) => queue.hear(now),
                // Servers and proxies may send an error just before they close a connection.
                Err(Mismatch) if matches!(self.replies[..], [Err(_)]) => return false,
                Err(Mismatch) => break resp::ParseError::Invalid,
            }
        };
        let read_bytes = received.len() - rest.len();
        self.received = received;
        self.received.drain(..read_bytes);
        if missing == resp::ParseError::Invalid {
            self.connection.on_mismatch();
        }
        if missing == resp::ParseError::TooLarge {
            let why = format!("the reply is larger than {} MiB", resp::MAX_REPLY_SIZE >> 20);
            self.cause = RedisError::from(io::Error::new(io::ErrorKind::BrokenPipe, why)).into();
        }
        missing == resp::ParseError::Incomplete
    }
}

impl<R> Drop for Driver<R> {
    /// The connection has ended, or its runtime: tells those who wait, and those who come.
    fn drop(&mut self) {
        self.connection.end_all(&self.cause, &mut self.untold);
        self.connection.site.tell(&mut self.untold);
    }
}
