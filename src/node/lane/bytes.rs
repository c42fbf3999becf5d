//! The bytes that are to be written on a connection of ours.

use std::{
    io, mem,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite;

pub(crate) struct Bytes {
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    pub(crate) outgoing: Vec<u8>,
    /// How many of them are written.
    written: usize,
    /// The bytes that went before those. It may start anew from zero, as [`end`](Self::end) does.
    past: usize,
    /// All that is written has left: TLS may keep some of it.
    is_flushed: bool,
}

impl Bytes {
    pub(crate) fn new(writer: Box<dyn AsyncWrite + Send + Unpin>) -> Self {
        Self { writer, outgoing: Vec::new(), written: 0, past: 0, is_flushed: true }
    }

    /// Where they end in all that is ever written.
    pub(crate) const fn end(&self) -> usize {
        self.past.wrapping_add(self.outgoing.len())
    }

    /// Where that is in what is to be written now.
    pub(crate) const fn place_of(&self, end: usize) -> usize {
        end.wrapping_sub(self.past)
    }

    /// How many wait to be written, up to there.
    pub(crate) const fn unwritten(&self, until: usize) -> usize {
        until.saturating_sub(self.written)
    }

    /// Whether nothing has to leave, if they may be written up to there.
    pub(crate) const fn are_out(&self, until: usize) -> bool {
        self.written >= until && self.is_flushed
    }

    /// Writes them up to there.
    pub(crate) fn write(&mut self, until: usize, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < until {
            let rest = &self.outgoing[self.written..until];
            match ready!(Pin::new(&mut self.writer).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
            self.is_flushed = false;
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.writer).poll_flush(cx))?;
            self.is_flushed = true;
        }
        // Not each time, since the rest has to be moved.
        if self.written > self.outgoing.len() / 2 {
            self.past = self.past.wrapping_add(self.written);
            self.outgoing.drain(..mem::take(&mut self.written));
            self.outgoing.shrink_to(LARGE);
        }
        Poll::Ready(Ok(()))
    }
}

/// The bytes that are kept for what is to be written next.
const LARGE: usize = 1 << 16;
