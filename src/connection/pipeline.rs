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

use super::established::{Entry, Reply, Standing};
use crate::{protocol::error::Failure, rt::clock};

/// With so many calls under way, one write for many of them is worth a short wait.
pub(crate) const CROWD: usize = 8;
/// So many bytes of a crowd go out without waiting for the rest. The server works on them meanwhile, where otherwise each side
/// would wait for the other in turn.
pub(crate) const PORTION: usize = 1 << 12;
/// So many calls are written and unanswered at the most: few enough for a busy server to answer within any sensible node
/// timeout, and enough for a distant one.
pub(crate) const MOST_UNDER_WAY: usize = 1 << 10;
const TIMEOUTS_TO_REPLACE: u32 = 3;

/// The bytes that are kept for what is to be written next.
const LARGE: usize = 1 << 16;

pub(crate) struct Queue {
    /// What is to be written, where that is ours to do.
    pub(crate) bytes: Option<Bytes>,
    /// What was asked and has no answer, in the order of the commands. `None`: it was answered before those in front.
    unanswered: VecDeque<Option<Pending>>,
    /// The number of the first of them.
    first: u64,
    /// The number of the first that the library's connection has not begun.
    pub(crate) next: u64,
    /// How many of them, from the first on, are not waited for any longer.
    given_up: usize,
    /// When something was last heard.
    pub(crate) heard: Instant,
    /// The connections in a row that came to nothing, and this is one of them until it has proved useful: that it was opened
    /// says little, since there are servers that let in and hang up.
    pub(crate) failures: u32,
    /// Calls in a row that got no answer in time, and when the last of them was sent.
    timeouts: u32,
    last_timeout: Option<Instant>,
    pub(crate) standing: Standing,
    /// The user may announce releases, as far as that is known.
    pub(crate) announces: bool,
    /// The server has run a release that came this way, so that it knows the script.
    pub(crate) knows_release: bool,
    /// There once it is out of use: only undos of what was sent here still go out.
    pub(crate) end: Option<End>,
    /// The claims, by their numbers, of which something is to be undone here. There once somebody has asked.
    owed: Option<HashSet<u64>>,
    /// Nothing is heard any more.
    pub(crate) is_broken: bool,
    /// Nobody will ask anything any more.
    pub(crate) is_closing: bool,
    /// How long an answer may take.
    patience: Duration,
    /// When the driver looks for answers that do not come. `None`: nothing was asked for a while.
    pub(crate) rings_at: Option<Instant>,
    /// Wakes the driver, unless that was done already.
    pub(crate) driver: Option<Waker>,
}

/// Why a connection is out of use.
#[derive(Clone, Debug)]
pub(crate) struct End {
    pub(crate) since: Instant,
    pub(crate) cause: Failure,
    /// How many connections in a row have come to nothing.
    pub(crate) failures: u32,
}

/// Whose fault it is that a connection is given up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blame {
    /// The next waits for a back-off if this one came to nothing.
    Connection,
    /// The next waits for a back-off.
    Node,
    /// One server of a cluster, which is no reason to keep away from the others: the next is opened at once.
    Part,
}

/// Something that was asked.
pub(crate) struct Pending {
    pub(crate) entry: Entry,
    /// When its time began.
    since: Instant,
    /// Where its commands end in all that is ever written.
    end: usize,
}

impl Queue {
    pub(crate) fn new(
        failures: u32,
        patience: Duration,
        standing: Standing,
        bytes: Option<Bytes>,
    ) -> Self {
        Self {
            bytes,
            unanswered: VecDeque::new(),
            first: 0,
            next: 0,
            given_up: 0,
            heard: clock::now(),
            failures: failures.saturating_add(1),
            timeouts: 0,
            last_timeout: None,
            standing,
            announces: true,
            knows_release: false,
            end: None,
            owed: None,
            is_broken: false,
            is_closing: false,
            patience,
            rings_at: None,
            driver: None,
        }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        let since = entry.sent();
        let end = self.bytes.as_ref().map_or(0, Bytes::end);
        self.unanswered.push_back(Some(Pending { entry, since, end }));
    }

    /// Writes what was put here if few commands are under way, or if it makes a portion.
    /// Returns the driver if it has something to do.
    pub(crate) fn hurry(&mut self) -> Option<Waker> {
        let unwritten = self.bytes.as_ref().map_or(0, |bytes| bytes.unwritten(self.writable()));
        if self.unanswered.len() <= CROWD || unwritten >= PORTION {
            self.write_or_wake()
        } else {
            self.wake()
        }
    }

    pub(crate) fn write_or_wake(&mut self) -> Option<Waker> {
        // What cannot be written yet, or at all, is the driver's to see to.
        let _written = self.write(&mut Context::from_waker(Waker::noop()));
        self.wake()
    }

    /// Writes all that may be under way.
    pub(crate) fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let writable = self.writable();
        match &mut self.bytes {
            Some(bytes) => bytes.write(writable, cx),
            None => Poll::Ready(Ok(())),
        }
    }

    /// The driver, if it has something to do, or its clock stands still.
    fn wake(&mut self) -> Option<Waker> {
        let has_to_write = self.has_to_write();
        let is_timed = self.rings_at.is_some();
        if !is_timed {
            self.rings_at = Some(clock::now() + self.patience);
        }
        self.driver.take_if(|_| has_to_write || !is_timed)
    }

    /// Whether something can go out that has not yet.
    pub(crate) fn has_to_write(&self) -> bool {
        match &self.bytes {
            Some(bytes) => !bytes.are_out(self.writable()),
            None => self.next < self.end_of_numbers(),
        }
    }

    /// Up to where it may be written. What waits here is no burden to the server. Once the connection is out of use, all is
    /// written, so that undos arrive.
    fn writable(&self) -> usize {
        let Some(bytes) = &self.bytes else { return 0 };
        match self.unanswered.get(MOST_UNDER_WAY - 1) {
            Some(Some(last)) if self.end.is_none() => bytes.place_of(last.end),
            _ => bytes.outgoing.len(),
        }
    }

    pub(crate) fn is_crowded(&self) -> bool {
        self.unanswered.len() >= CROWD
    }

    /// Whether something of a claim is unanswered here, and not undone yet. From here on it counts as undone. Nothing is asked on
    /// behalf of claims any more, so that they are looked through once.
    pub(crate) fn owes(&mut self, claim: u64) -> bool {
        let unanswered = self.unanswered.iter().flatten();
        let owed = self.owed.get_or_insert_with(|| {
            let claiming = unanswered.filter_map(|pending| match &pending.entry {
                Entry::Command(posted) if posted.command().may_set_key() => Some(posted.claim.id),
                _ => None,
            });
            claiming.collect()
        });
        owed.remove(&claim)
    }

    /// Takes the connection out of use. The next call opens another.
    pub(crate) fn retire(&mut self, blame: Blame, cause: &Failure) {
        let failures = match blame {
            Blame::Connection => self.failures,
            Blame::Node => self.failures.max(1),
            Blame::Part => self.failures.saturating_sub(1),
        };
        let since = Instant::now();
        let cause = cause.clone();
        self.end.get_or_insert(End { since, cause, failures });
    }

    /// How many calls are under way for which nobody waits any more.
    pub(crate) const fn given_up(&self) -> usize {
        self.given_up
    }

    /// How long the server must not vote yet.
    pub(crate) fn quarantine(&self) -> Option<Duration> {
        let left = self.standing.quarantined_until?.checked_duration_since(Instant::now());
        left.filter(|left| !left.is_zero())
    }

    /// The number of the next entry.
    fn end_of_numbers(&self) -> u64 {
        self.first + self.unanswered.len() as u64
    }

    /// The next that the library's connection is to begin, and its number. Its time begins now.
    pub(crate) fn begin(&mut self) -> Option<(u64, &Entry)> {
        let mut place = self.place_of(self.next)?;
        while self.unanswered.get(place)?.is_none() {
            place += 1;
        }
        let number = self.first + place as u64;
        self.next = number + 1;
        let pending = self.unanswered.get_mut(place)?.as_mut()?;
        pending.since = clock::now();
        Some((number, &pending.entry))
    }

    fn place_of(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first)?).ok()
    }

    /// Takes what was asked under this number.
    pub(crate) fn take(&mut self, number: u64) -> Option<Entry> {
        let place = self.place_of(number)?;
        let pending = self.unanswered.get_mut(place)?.take();
        while let Some(None) = self.unanswered.front() {
            self.unanswered.pop_front();
            self.first += 1;
            self.given_up = self.given_up.saturating_sub(1);
        }
        pending.map(|pending| pending.entry)
    }

    /// The request with this number, if it is still in flight.
    pub(crate) fn get(&self, number: u64) -> Option<&Entry> {
        let pending = self.unanswered.get(self.place_of(number)?)?.as_ref()?;
        Some(&pending.entry)
    }

    /// Takes the oldest request once `replies` is complete. After a mismatch it stays in flight.
    pub(crate) fn take_answered(&mut self, replies: &[Reply]) -> Result<Option<Entry>, Mismatch> {
        let first = self.get(self.first).ok_or(Mismatch)?;
        if replies.len() < first.replies() {
            return Ok(None);
        }
        if first.matches(replies) { Ok(self.take(self.first)) } else { Err(Mismatch) }
    }

    /// Takes all that will not be answered.
    pub(crate) fn take_all(&mut self) -> VecDeque<Option<Pending>> {
        // Dropped, so that the other side hears of it.
        self.is_broken = true;
        self.bytes = None;
        self.given_up = 0;
        mem::take(&mut self.unanswered)
    }

    /// Whether the driver has nothing more to do: nobody asks here any more, and nothing that is under way matters.
    pub(crate) fn is_done(&self) -> bool {
        if !self.is_closing && self.end.is_none() {
            return false;
        }
        let now = clock::now();
        let is_awaited = self.given_up < self.unanswered.len();
        !is_awaited && !self.unanswered.iter().flatten().any(|pending| pending.entry.may_grant(now))
    }

    /// Takes the next whose time is over, or says when that of the next is.
    ///
    /// What waits behind others has its own time as long as those are answered. Of a cluster's servers, each answers for
    /// itself: there only what has not begun waits behind others.
    pub(crate) fn next_late(&mut self, now: Instant, is_cluster: bool) -> Late<'_> {
        let patience = self.patience;
        loop {
            let Some(pending) = self.unanswered.get(self.given_up) else {
                let is_idle = self.unanswered.is_empty();
                return if is_idle { Late::Nobody } else { Late::At(now + patience) };
            };
            let Some(pending) = pending else {
                self.given_up += 1;
                continue;
            };
            let has_begun = self.first + (self.given_up as u64) < self.next;
            let is_alone = is_cluster && has_begun;
            let since = if is_alone { pending.since } else { pending.since.max(self.heard) };
            if since + patience > now {
                return Late::At(since + patience);
            }
            let sent = pending.entry.sent();
            if self.last_timeout.replace(sent) != Some(sent) {
                self.timeouts += 1;
            }
            self.given_up += 1;
            return match &mut self.unanswered[self.given_up - 1] {
                Some(pending) => Late::This(pending),
                None => Late::Nobody,
            };
        }
    }

    /// Whether so many calls in a row got no answer that another connection is worth a try.
    pub(crate) const fn is_silent(&self) -> bool {
        self.timeouts >= TIMEOUTS_TO_REPLACE
    }

    /// Notes that something was heard.
    pub(crate) fn hear(&mut self, now: Instant) {
        self.heard = now;
        self.timeouts = 0;
        self.last_timeout = None;
    }
}

/// A reply does not belong to the request at its position. The driver must stop: no later reply can be trusted.
#[derive(Debug)]
pub(crate) struct Mismatch;

/// What has waited for too long.
pub(crate) enum Late<'a> {
    This(&'a mut Pending),
    /// The next will have then.
    At(Instant),
    Nobody,
}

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
