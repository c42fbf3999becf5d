//! The bytes that a native connection has yet to write.

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite;

use crate::transport::SetResetOnClose;

/// The write buffer shrinks to this capacity after a burst.
const MAX_RETAINED_BYTES: usize = 1 << 16;

/// Encoded requests of a native connection, and the write half of its socket.
pub(super) struct WriteBuffer {
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    set_reset_on_close: Option<SetResetOnClose>,
    /// The encoded requests. Bytes that have been written stay at the front until the buffer is compacted.
    pub(super) outgoing: Vec<u8>,
    /// How many bytes at the front of `outgoing` have been written.
    written_len: usize,
    /// Whether the writer was flushed after the last write. TLS may buffer bytes that it has accepted.
    is_flushed: bool,
}

impl WriteBuffer {
    pub(super) fn new(
        writer: Box<dyn AsyncWrite + Send + Unpin>,
        set_reset_on_close: Option<SetResetOnClose>,
    ) -> Self {
        Self { writer, set_reset_on_close, outgoing: Vec::new(), written_len: 0, is_flushed: true }
    }

    /// See [`SetResetOnClose`].
    pub(super) fn set_reset_on_close(&self, is_on: bool) {
        self.set_reset_on_close.iter().for_each(|set| set(is_on));
    }

    pub(super) const fn unwritten_len(&self) -> usize {
        self.outgoing.len() - self.written_len
    }

    /// Whether all bytes have been written and flushed.
    pub(super) const fn is_flushed(&self) -> bool {
        self.unwritten_len() == 0 && self.is_flushed
    }

    /// Writes and flushes all bytes.
    pub(super) fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unwritten_len() > 0 {
            let rest = &self.outgoing[self.written_len..];
            match ready!(Pin::new(&mut self.writer).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written_len += count,
            }
            self.is_flushed = false;
            // Removing the written bytes moves the unwritten ones, so do it only once most of the buffer is written.
            if self.written_len > self.outgoing.len() / 2 {
                self.outgoing.drain(..mem::take(&mut self.written_len));
                self.outgoing.shrink_to(MAX_RETAINED_BYTES);
            }
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.writer).poll_flush(cx))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}
