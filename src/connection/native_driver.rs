//! The driver of a native connection. It reads replies, and writes the bytes that senders left buffered.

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
    context::Deferred, established::Connection, queue::ReplyMismatch, request::Reply,
    timeouts::RequestTimer,
};
use crate::{
    protocol::{error::Failure, resp},
    rt::{clock, lock},
};

pub(super) struct NativeDriver<R> {
    connection: Arc<Connection>,
    reader: R,
    /// Bytes that have been read from the socket but not parsed yet.
    read_buffer: Vec<u8>,
    /// The replies received so far for the oldest request.
    replies: Vec<Reply>,
    timer: RequestTimer,
    /// Whether the driver has already yielded once to let other tasks add to the next write.
    has_yielded: bool,
    deferred: Deferred,
    /// The error reported to requests that are still in flight when the driver exits.
    exit_cause: Failure,
}

impl<R: AsyncRead + Unpin> NativeDriver<R> {
    /// `read_buffer` holds any bytes that the handshake read but did not consume.
    pub(super) fn new(connection: Arc<Connection>, reader: R, read_buffer: Vec<u8>) -> Self {
        let timer = RequestTimer::new();
        let deferred = Deferred::default();
        let exit_cause = Failure::closed();
        Self {
            connection,
            reader,
            read_buffer,
            replies: Vec::new(),
            timer,
            has_yielded: false,
            deferred,
            exit_cause,
        }
    }

    /// Runs until the connection fails or is no longer needed.
    pub(super) async fn run(mut self) {
        poll_fn(|cx| self.poll(cx)).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // Always read first, even if writing is blocked. Otherwise both sides could wait for the other to read.
        let polled = if self.read(cx) { self.write(cx) } else { Poll::Ready(()) };
        self.connection.context.run_deferred(&mut self.deferred);
        polled
    }

    /// Reads and dispatches all available replies. Returns `false` if the connection has ended.
    fn read(&mut self, cx: &mut Context<'_>) -> bool {
        while let Poll::Ready(read) = pin!(self.reader.read_buf(&mut self.read_buffer)).poll(cx) {
            match read {
                Ok(0) => return false,
                Ok(_) if self.dispatch_replies() => {}
                Ok(_) => return false,
                Err(error) => {
                    self.exit_cause = Failure::from(RedisError::from(error)).into_disconnect();
                    return false;
                }
            }
        }
        true
    }

    /// Times out overdue requests and writes buffered ones. Returns `Ready` if the driver must exit.
    fn write(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut pipeline = lock(&self.connection.pipeline);
        // Drain first, or the timer could find the pipeline empty and stop.
        self.connection.drain_backlog(&mut pipeline, &mut self.deferred);
        self.timer.check(&self.connection, &mut pipeline, cx, &mut self.deferred);
        let should_batch = pipeline.should_batch() && pipeline.has_unwritten();
        if should_batch && !mem::replace(&mut self.has_yielded, true) {
            // Tasks that just received a reply are likely to send again. Yield once so that they share one write.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.has_yielded = false;
        if let Poll::Ready(Err(error)) = pipeline.write(cx) {
            self.exit_cause = Failure::from(RedisError::from(error)).into_disconnect();
            return Poll::Ready(());
        }
        if pipeline.is_done() {
            return Poll::Ready(());
        }
        pipeline.driver_waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        Poll::Pending
    }

    /// Parses and dispatches the complete replies in `read_buffer`. Returns `false` if the connection must be closed.
    fn dispatch_replies(&mut self) -> bool {
        let read_buffer = mem::take(&mut self.read_buffer);
        let now = clock::now();
        let mut rest = &read_buffer[..];
        let parse_error = loop {
            let reply = match resp::parse_reply(&mut rest) {
                Ok(reply) => reply.map_err(Failure::from),
                Err(parse_error) => break parse_error,
            };
            // A RESP3 server may send pushes, such as maintenance notices. They are not replies.
            if matches!(reply, Ok(Value::Push { .. })) {
                continue;
            }
            let mut pipeline = lock(&self.connection.pipeline);
            self.replies.push(reply);
            match pipeline.queue.take_completed(&self.replies) {
                Ok(Some(entry)) => {
                    self.connection.update_state(
                        &mut pipeline,
                        &entry,
                        &mut self.replies,
                        now,
                        &mut self.deferred,
                    );
                    drop(pipeline);
                    self.connection.deliver(entry, &mut self.replies, &mut self.deferred);
                    self.replies.clear();
                }
                Ok(None) => pipeline.timeouts.on_received(now),
                // Servers and proxies may send an error just before they close a connection.
                Err(ReplyMismatch) if matches!(self.replies[..], [Err(_)]) => return false,
                Err(ReplyMismatch) => break resp::ParseError::Invalid,
            }
        };
        let consumed_len = read_buffer.len() - rest.len();
        self.read_buffer = read_buffer;
        self.read_buffer.drain(..consumed_len);
        if parse_error == resp::ParseError::Invalid {
            self.connection.on_mismatch();
        }
        if parse_error == resp::ParseError::TooLarge {
            let message = format!("the reply is larger than {} MiB", resp::MAX_REPLY_SIZE >> 20);
            self.exit_cause =
                RedisError::from(io::Error::new(io::ErrorKind::BrokenPipe, message)).into();
        }
        parse_error == resp::ParseError::Incomplete
    }
}

impl<R> Drop for NativeDriver<R> {
    /// Fails the requests in flight and marks the connection as broken. This also runs if the runtime shuts down.
    fn drop(&mut self) {
        self.connection.fail_all(&self.exit_cause, &mut self.deferred);
        self.connection.context.run_deferred(&mut self.deferred);
    }
}
