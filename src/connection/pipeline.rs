//! The queue of a connection: what was asked and is not answered, and what is known of the server.
//!
//! The bytes that are to be written on a connection of ours.

use std::{
    collections::{HashSet, VecDeque},
    io, mem,
    pin::Pin,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use tokio::{io::AsyncWrite, time::Instant};

use super::established::{Entry, Reply, VoteEligibility};
use crate::{protocol::error::Failure, rt::clock};

/// With so many calls under way, one write for many of them is worth a short wait.
pub(crate) const BATCH_THRESHOLD: usize = 8;
/// So many bytes of a crowd go out without waiting for the rest. The server works on them meanwhile, where otherwise each side
/// would wait for the other in turn.
pub(crate) const FLUSH_BYTES: usize = 1 << 12;
/// So many calls are written and unanswered at the most: few enough for a busy server to answer within any sensible node
/// timeout, and enough for a distant one.
pub(crate) const MAX_IN_FLIGHT: usize = 1 << 10;
const MAX_CONSECUTIVE_TIMEOUTS: u32 = 3;

/// The bytes that are kept for what is to be written next.
const MAX_RETAINED_BYTES: usize = 1 << 16;

pub(crate) struct Pipeline {
    /// What is to be written, where that is ours to do.
    pub(crate) buffer: Option<WriteBuffer>,
    /// What was asked and has no answer, in the order of the commands. `None`: it was answered before those in front.
    in_flight: VecDeque<Option<Pending>>,
    /// The number of the first of them.
    first_seq: u64,
    /// The number of the first that the library's connection has not begun.
    pub(crate) next_seq: u64,
    /// How many of them, from the first on, are not waited for any longer.
    timed_out: usize,
    /// When something was last heard.
    pub(crate) last_received: Instant,
    /// The connections in a row that came to nothing, and this is one of them until it has proved useful: that it was opened
    /// says little, since there are servers that let in and hang up.
    pub(crate) failures: u32,
    /// Calls in a row that got no answer in time, and when the last of them was sent.
    timeouts: u32,
    last_timeout: Option<Instant>,
    pub(crate) eligibility: VoteEligibility,
    /// The user may announce releases, as far as that is known.
    pub(crate) can_publish: bool,
    /// The server has run a release that came this way, so that it knows the script.
    pub(crate) release_script_loaded: bool,
    /// There once it is out of use: only undos of what was sent here still go out.
    pub(crate) disconnect: Option<Disconnect>,
    /// The claims, by their numbers, of which something is to be undone here. There once somebody has asked.
    needs_undo: Option<HashSet<u64>>,
    /// Nothing is heard any more.
    pub(crate) is_broken: bool,
    /// Nobody will ask anything any more.
    pub(crate) is_closing: bool,
    /// How long an answer may take.
    timeout: Duration,
    /// When the driver looks for answers that do not come. `None`: nothing was asked for a while.
    pub(crate) timer_deadline: Option<Instant>,
    /// Wakes the driver, unless that was done already.
    pub(crate) driver_waker: Option<Waker>,
}

/// Why a connection is out of use.
#[derive(Clone, Debug)]
pub(crate) struct Disconnect {
    pub(crate) since: Instant,
    pub(crate) cause: Failure,
    /// How many connections in a row have come to nothing.
    pub(crate) failures: u32,
}

/// Whose fault it is that a connection is given up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureScope {
    /// The next waits for a back-off if this one came to nothing.
    Connection,
    /// The next waits for a back-off.
    Node,
    /// One server of a cluster, which is no reason to keep away from the others: the next is opened at once.
    Shard,
}

/// Something that was asked.
pub(crate) struct Pending {
    pub(crate) entry: Entry,
    /// When its time began.
    since: Instant,
    /// Where its commands end in all that is ever written.
    end_offset: usize,
}

impl Pipeline {
    pub(crate) fn new(
        failures: u32,
        timeout: Duration,
        eligibility: VoteEligibility,
        buffer: Option<WriteBuffer>,
    ) -> Self {
        Self {
            buffer,
            in_flight: VecDeque::new(),
            first_seq: 0,
            next_seq: 0,
            timed_out: 0,
            last_received: clock::now(),
            failures: failures.saturating_add(1),
            timeouts: 0,
            last_timeout: None,
            eligibility,
            can_publish: true,
            release_script_loaded: false,
            disconnect: None,
            needs_undo: None,
            is_broken: false,
            is_closing: false,
            timeout,
            timer_deadline: None,
            driver_waker: None,
        }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        let since = entry.sent();
        let end_offset = self.buffer.as_ref().map_or(0, WriteBuffer::end_offset);
        self.in_flight.push_back(Some(Pending { entry, since, end_offset }));
    }

    /// Writes what was put here if few commands are under way, or if it makes a portion.
    /// Returns the driver if it has something to do.
    pub(crate) fn maybe_flush(&mut self) -> Option<Waker> {
        let unwritten =
            self.buffer.as_ref().map_or(0, |buffer| buffer.unwritten(self.write_limit()));
        if self.in_flight.len() <= BATCH_THRESHOLD || unwritten >= FLUSH_BYTES {
            self.write_or_wake()
        } else {
            self.waker_if_needed()
        }
    }

    pub(crate) fn write_or_wake(&mut self) -> Option<Waker> {
        // What cannot be written yet, or at all, is the driver's to see to.
        let _written = self.write(&mut Context::from_waker(Waker::noop()));
        self.waker_if_needed()
    }

    /// Writes all that may be under way.
    pub(crate) fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let write_limit = self.write_limit();
        match &mut self.buffer {
            Some(buffer) => buffer.write(write_limit, cx),
            None => Poll::Ready(Ok(())),
        }
    }

    /// The driver, if it has something to do, or its clock stands still.
    fn waker_if_needed(&mut self) -> Option<Waker> {
        let has_unwritten = self.has_unwritten();
        let timer_armed = self.timer_deadline.is_some();
        if !timer_armed {
            self.timer_deadline = Some(clock::now() + self.timeout);
        }
        self.driver_waker.take_if(|_| has_unwritten || !timer_armed)
    }

    /// Whether something can go out that has not yet.
    pub(crate) fn has_unwritten(&self) -> bool {
        match &self.buffer {
            Some(buffer) => !buffer.is_flushed_to(self.write_limit()),
            None => self.next_seq < self.end_seq(),
        }
    }

    /// Up to where it may be written. What waits here is no burden to the server. Once the connection is out of use, all is
    /// written, so that undos arrive.
    fn write_limit(&self) -> usize {
        let Some(buffer) = &self.buffer else { return 0 };
        match self.in_flight.get(MAX_IN_FLIGHT - 1) {
            Some(Some(last)) if self.disconnect.is_none() => buffer.index_of(last.end_offset),
            _ => buffer.outgoing.len(),
        }
    }

    pub(crate) fn should_batch(&self) -> bool {
        self.in_flight.len() >= BATCH_THRESHOLD
    }

    /// Whether something of a claim is unanswered here, and not undone yet. From here on it counts as undone. Nothing is asked on
    /// behalf of claims any more, so that they are looked through once.
    pub(crate) fn take_needs_undo(&mut self, claim_id: u64) -> bool {
        let in_flight = self.in_flight.iter().flatten();
        let needs_undo = self.needs_undo.get_or_insert_with(|| {
            let claiming = in_flight.filter_map(|pending| match &pending.entry {
                Entry::Command(claim_cmd) if claim_cmd.command().may_set_key() => {
                    Some(claim_cmd.claim.id)
                }
                _ => None,
            });
            claiming.collect()
        });
        needs_undo.remove(&claim_id)
    }

    /// Takes the connection out of use. The next call opens another.
    pub(crate) fn retire(&mut self, scope: FailureScope, cause: &Failure) {
        let failures = match scope {
            FailureScope::Connection => self.failures,
            FailureScope::Node => self.failures.max(1),
            FailureScope::Shard => self.failures.saturating_sub(1),
        };
        let since = Instant::now();
        let cause = cause.clone();
        self.disconnect.get_or_insert(Disconnect { since, cause, failures });
    }

    /// How many calls are under way for which nobody waits any more.
    pub(crate) const fn timed_out(&self) -> usize {
        self.timed_out
    }

    /// How long the server must not vote yet.
    pub(crate) fn quarantine_remaining(&self) -> Option<Duration> {
        let remaining = self.eligibility.quarantined_until?.checked_duration_since(Instant::now());
        remaining.filter(|remaining| !remaining.is_zero())
    }

    /// The number of the next entry.
    fn end_seq(&self) -> u64 {
        self.first_seq + self.in_flight.len() as u64
    }

    /// The next that the library's connection is to begin, and its number. Its time begins now.
    pub(crate) fn start_next(&mut self) -> Option<(u64, &Entry)> {
        let mut index = self.index_of(self.next_seq)?;
        while self.in_flight.get(index)?.is_none() {
            index += 1;
        }
        let seq = self.first_seq + index as u64;
        self.next_seq = seq + 1;
        let pending = self.in_flight.get_mut(index)?.as_mut()?;
        pending.since = clock::now();
        Some((seq, &pending.entry))
    }

    fn index_of(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.first_seq)?).ok()
    }

    /// Takes what was asked under this number.
    pub(crate) fn take(&mut self, seq: u64) -> Option<Entry> {
        let index = self.index_of(seq)?;
        let pending = self.in_flight.get_mut(index)?.take();
        while let Some(None) = self.in_flight.front() {
            self.in_flight.pop_front();
            self.first_seq += 1;
            self.timed_out = self.timed_out.saturating_sub(1);
        }
        pending.map(|pending| pending.entry)
    }

    /// The request with this number, if it is still in flight.
    pub(crate) fn get(&self, seq: u64) -> Option<&Entry> {
        let pending = self.in_flight.get(self.index_of(seq)?)?.as_ref()?;
        Some(&pending.entry)
    }

    /// Takes the oldest request once `replies` is complete. After a mismatch it stays in flight.
    pub(crate) fn take_completed(&mut self, replies: &[Reply]) -> Result<Option<Entry>, Mismatch> {
        let oldest = self.get(self.first_seq).ok_or(Mismatch)?;
        if replies.len() < oldest.replies() {
            return Ok(None);
        }
        if oldest.matches(replies) { Ok(self.take(self.first_seq)) } else { Err(Mismatch) }
    }

    /// Takes all that will not be answered.
    pub(crate) fn take_all(&mut self) -> VecDeque<Option<Pending>> {
        // Dropped, so that the other side hears of it.
        self.is_broken = true;
        self.buffer = None;
        self.timed_out = 0;
        mem::take(&mut self.in_flight)
    }

    /// Whether the driver has nothing more to do: nobody asks here any more, and nothing that is under way matters.
    pub(crate) fn is_done(&self) -> bool {
        if !self.is_closing && self.disconnect.is_none() {
            return false;
        }
        let now = clock::now();
        let has_waiters = self.timed_out < self.in_flight.len();
        !has_waiters && !self.in_flight.iter().flatten().any(|pending| pending.entry.may_grant(now))
    }

    /// Takes the next whose time is over, or says when that of the next is.
    ///
    /// What waits behind others has its own time as long as those are answered. Of a cluster's servers, each answers for
    /// itself: there only what has not begun waits behind others.
    pub(crate) fn next_timeout(&mut self, now: Instant, is_cluster: bool) -> NextTimeout<'_> {
        let timeout = self.timeout;
        loop {
            let Some(pending) = self.in_flight.get(self.timed_out) else {
                let is_idle = self.in_flight.is_empty();
                return if is_idle { NextTimeout::Idle } else { NextTimeout::At(now + timeout) };
            };
            let Some(pending) = pending else {
                self.timed_out += 1;
                continue;
            };
            let has_started = self.first_seq + (self.timed_out as u64) < self.next_seq;
            let has_own_timeout = is_cluster && has_started;
            let since =
                if has_own_timeout { pending.since } else { pending.since.max(self.last_received) };
            if since + timeout > now {
                return NextTimeout::At(since + timeout);
            }
            let sent = pending.entry.sent();
            if self.last_timeout.replace(sent) != Some(sent) {
                self.timeouts += 1;
            }
            self.timed_out += 1;
            return match &mut self.in_flight[self.timed_out - 1] {
                Some(pending) => NextTimeout::Expired(pending),
                None => NextTimeout::Idle,
            };
        }
    }

    /// Whether so many calls in a row got no answer that another connection is worth a try.
    pub(crate) const fn is_unresponsive(&self) -> bool {
        self.timeouts >= MAX_CONSECUTIVE_TIMEOUTS
    }

    /// Notes that something was heard.
    pub(crate) fn on_received(&mut self, now: Instant) {
        self.last_received = now;
        self.timeouts = 0;
        self.last_timeout = None;
    }
}

/// A reply does not belong to the request at its position. The driver must stop: no later reply can be trusted.
#[derive(Debug)]
pub(crate) struct Mismatch;

/// What has waited for too long.
pub(crate) enum NextTimeout<'a> {
    Expired(&'a mut Pending),
    /// The next will have then.
    At(Instant),
    Idle,
}

pub(crate) struct WriteBuffer {
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    pub(crate) outgoing: Vec<u8>,
    /// How many of them are written.
    written: usize,
    /// The bytes that went before those. It may start anew from zero, as [`end`](Self::end) does.
    base_offset: usize,
    /// All that is written has left: TLS may keep some of it.
    is_flushed: bool,
}

impl WriteBuffer {
    pub(crate) fn new(writer: Box<dyn AsyncWrite + Send + Unpin>) -> Self {
        Self { writer, outgoing: Vec::new(), written: 0, base_offset: 0, is_flushed: true }
    }

    /// Where they end in all that is ever written.
    pub(crate) const fn end_offset(&self) -> usize {
        self.base_offset.wrapping_add(self.outgoing.len())
    }

    /// Where that is in what is to be written now.
    pub(crate) const fn index_of(&self, end_offset: usize) -> usize {
        end_offset.wrapping_sub(self.base_offset)
    }

    /// How many wait to be written, up to there.
    pub(crate) const fn unwritten(&self, limit: usize) -> usize {
        limit.saturating_sub(self.written)
    }

    /// Whether nothing has to leave, if they may be written up to there.
    pub(crate) const fn is_flushed_to(&self, limit: usize) -> bool {
        self.written >= limit && self.is_flushed
    }

    /// Writes them up to there.
    pub(crate) fn write(&mut self, limit: usize, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < limit {
            let rest = &self.outgoing[self.written..limit];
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
            self.base_offset = self.base_offset.wrapping_add(self.written);
            self.outgoing.drain(..mem::take(&mut self.written));
            self.outgoing.shrink_to(MAX_RETAINED_BYTES);
        }
        Poll::Ready(Ok(()))
    }
}
