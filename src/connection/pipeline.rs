//! The state of one connection: its unanswered requests, its write buffer, and what it has learned about the server.
//!
//! Requests have consecutive sequence numbers. A request is *in flight* from when it is enqueued until its reply
//! arrives or the connection ends, even if it has not been written yet. A request that times out stays in flight,
//! because the server may still execute it and reply.
//!
//! Each connection has a task, its *driver*, that reads the replies. A *native* connection, whose socket this crate
//! reads and writes itself, has a [`WriteBuffer`], and its replies arrive in order. A redis-rs connection has no
//! buffer: its driver takes requests with [`Pipeline::start_next`], and they may complete in any order.
//!
//! A *claim* is the local state of one attempt to acquire a lock. A *retired* connection is one that takes no new
//! requests because it has failed or been replaced. The server may still execute the requests in flight on a retired
//! connection, so that connection accepts *undos*: copies of releases, which delete any key that those requests set.

use std::{
    collections::{HashSet, VecDeque},
    io, mem,
    task::{Context, Poll, Waker},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    admission::VoteEligibility,
    backlog::Backlog,
    breaker::CircuitBreaker,
    request::{OutgoingRequest, Reply},
    write_buffer::WriteBuffer,
};
use crate::{
    protocol::error::Failure,
    rt::clock::{self, LeaseInstant},
    types::key::Key,
};

/// Writes are batched once about this many requests are in flight, because saving system calls is then worth a short
/// delay.
pub(super) const BATCH_THRESHOLD: usize = 8;
/// While batching, write as soon as this many bytes are buffered. The server can then execute those requests while the
/// client encodes more, instead of each side waiting for the other in turn.
pub(super) const FLUSH_BYTES: usize = 1 << 12;
/// Maximum number of requests in flight; more wait in the [`Backlog`].
/// It is small enough for a busy server to answer them within any
/// sensible node timeout, and large enough to keep a high-latency link busy.
pub(super) const MAX_IN_FLIGHT: usize = 1 << 10;
/// A connection is retired after this many consecutive timeouts.
const MAX_CONSECUTIVE_TIMEOUTS: u32 = 3;

pub(super) struct Pipeline {
    /// `None` if redis-rs does the writing, or once the driver has stopped.
    pub(super) buffer: Option<WriteBuffer>,
    /// Unanswered requests, oldest first. `None` marks a request that completed before an older one.
    in_flight: VecDeque<Option<InFlightRequest>>,
    /// The number of `Some` entries in `in_flight`.
    in_flight_count: usize,
    pub(super) backlog: Backlog,
    pub(super) breaker: CircuitBreaker,
    /// Sequence number of the front of `in_flight`.
    first_seq: u64,
    /// Sequence number of the first request not yet handed to redis-rs. Unused on native connections.
    next_seq: u64,
    /// How many entries at the front of `in_flight` have timed out or completed, so that no caller waits for them.
    timed_out_count: usize,
    /// When the last reply arrived. Before the first reply, when the connection was opened.
    pub(super) last_received_at: LeaseInstant,
    /// Number of consecutive failed connections. This one counts as failed until it delivers a reply, because some
    /// servers and proxies accept a connection and then close it.
    pub(super) failure_count: u32,
    /// Number of timeouts since the last reply. Successive requests with the same send time count as one timeout.
    consecutive_timeouts: u32,
    /// The send time of the last request that was counted in `consecutive_timeouts`.
    last_timeout_sent_at: Option<LeaseInstant>,
    pub(super) eligibility: VoteEligibility,
    /// Whether the ACL user may publish releases to waiters. `true` until the reply to a release shows otherwise.
    pub(super) can_publish: bool,
    /// Whether the server has accepted a lock and its fence, but rejected its turn key for a permanent reason.
    pub(super) is_turn_key_unusable: bool,
    /// Whether a release has succeeded on this connection, which shows that the server has cached its script: one flag
    /// for exclusive locks and one for readers.
    release_scripts_loaded: [bool; 2],
    /// When and why the connection was retired, if it was. From then on, the only new requests are undos, and commands
    /// that are sent again in another encoding.
    pub(super) disconnect: Option<Disconnect>,
    /// IDs of the claims that still need an undo on this connection. Built by the first `take_needs_undo`.
    needs_undo: Option<HashSet<u64>>,
    /// Whether the connection has ended, so that no more replies can arrive.
    pub(super) is_broken: bool,
    /// Whether the [`ManagedConnection`](super::ManagedConnection) was dropped, so that no new requests will come.
    pub(super) is_closing: bool,
    /// Timeout for each request.
    timeout: Duration,
    /// When the driver next checks for timeouts. `None` while the connection is idle.
    pub(super) timer_deadline: Option<LeaseInstant>,
    /// `None` if the driver has already been woken, or has not been polled yet.
    pub(super) driver_waker: Option<Waker>,
}

/// When and why a connection was retired, or a connect failed.
#[derive(Clone, Debug)]
pub(super) struct Disconnect {
    pub(super) since: Instant,
    pub(super) cause: Failure,
    /// Number of consecutive failed connections, which determines the back-off.
    pub(super) failure_count: u32,
}

/// What is at fault when a connection is retired. It decides whether reconnecting is delayed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureScope {
    /// Only this connection is at fault. Back off only if it never delivered a reply.
    Connection,
    /// The node is at fault. Always back off.
    Node,
    /// One server of a cluster is at fault. The others may be healthy, so this does not count towards the back-off.
    Shard,
}

/// A request in flight.
pub(super) struct InFlightRequest {
    pub(super) request: OutgoingRequest,
    /// When the request's timeout starts: at its send time or, once it has been handed to redis-rs, at the handover.
    timeout_start: LeaseInstant,
}

impl Pipeline {
    pub(super) fn new(
        failure_count: u32,
        timeout: Duration,
        eligibility: VoteEligibility,
        buffer: Option<WriteBuffer>,
    ) -> Self {
        Self {
            buffer,
            in_flight: VecDeque::new(),
            in_flight_count: 0,
            backlog: Backlog::default(),
            breaker: CircuitBreaker::default(),
            first_seq: 0,
            next_seq: 0,
            timed_out_count: 0,
            last_received_at: clock::now(),
            failure_count: failure_count.saturating_add(1),
            consecutive_timeouts: 0,
            last_timeout_sent_at: None,
            eligibility,
            can_publish: true,
            is_turn_key_unusable: false,
            release_scripts_loaded: [false; 2],
            disconnect: None,
            needs_undo: None,
            is_broken: false,
            is_closing: false,
            timeout,
            timer_deadline: None,
            driver_waker: None,
        }
    }

    /// Asserts the invariants that hold between any two operations. Every check is O(1).
    fn debug_assert_invariants(&self) {
        debug_assert!(
            !matches!(self.in_flight.front(), Some(None)),
            "completed slots at the front must be removed"
        );
        debug_assert!(self.timed_out_count <= self.in_flight.len(), "more timeouts than requests");
        debug_assert!(
            self.is_broken || self.next_seq <= self.end_seq(),
            "more requests started than enqueued"
        );
        debug_assert!(
            !self.is_broken || self.disconnect.is_some(),
            "a broken connection must be retired"
        );
        debug_assert!(self.in_flight_count <= self.in_flight.len(), "more requests than slots");
        debug_assert_eq!(
            self.in_flight_count == 0,
            self.in_flight.is_empty(),
            "the count is wrong"
        );
    }

    /// Appends a request. If there is a write buffer, the caller must have just appended the request's bytes to it.
    pub(super) fn push(&mut self, request: OutgoingRequest) {
        let timeout_start = request.sent_at();
        // A retired connection still starts its backlog, and repeats commands in another encoding.
        if let (Some(needs_undo), OutgoingRequest::Command(claim_cmd)) =
            (&mut self.needs_undo, &request)
            && claim_cmd.command().may_set_key()
        {
            needs_undo.insert(claim_cmd.claim.id);
        }
        self.in_flight.push_back(Some(InFlightRequest { request, timeout_start }));
        self.in_flight_count += 1;
        self.debug_assert_invariants();
    }

    /// The flag that records whether the server has cached the script that releases a lock on `key`.
    pub(super) fn release_script_loaded_mut(&mut self, key: &Key) -> &mut bool {
        &mut self.release_scripts_loaded[usize::from(key.is_shared)]
    }

    pub(super) const fn in_flight_count(&self) -> usize {
        self.in_flight_count
    }

    /// Whether a new request can go in flight at once, without overtaking the backlog.
    pub(super) fn has_room(&self) -> bool {
        self.in_flight_count < MAX_IN_FLIGHT && self.backlog.requests.is_empty()
    }

    /// Writes immediately if few requests are in flight or [`FLUSH_BYTES`] are buffered. Otherwise leaves the write to
    /// the driver. Returns the driver's waker if the driver has work to do.
    pub(super) fn maybe_flush(&mut self) -> Option<Waker> {
        let unwritten_len = self.buffer.as_ref().map_or(0, WriteBuffer::unwritten_len);
        if self.in_flight.len() <= BATCH_THRESHOLD || unwritten_len >= FLUSH_BYTES {
            self.write_or_wake()
        } else {
            self.waker_if_needed()
        }
    }

    /// Writes without blocking. Returns the driver's waker if the driver has work to do.
    pub(super) fn write_or_wake(&mut self) -> Option<Waker> {
        // If the write would block or fails, the bytes stay buffered, and the driver retries and handles the error.
        let _written = self.write(&mut Context::from_waker(Waker::noop()));
        self.waker_if_needed()
    }

    /// Writes the buffered requests.
    pub(super) fn write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.debug_assert_invariants();
        match &mut self.buffer {
            Some(buffer) => buffer.write(cx),
            None => Poll::Ready(Ok(())),
        }
    }

    /// Arms the timer if necessary. Returns the driver's waker if it must start the timer or has requests to send.
    fn waker_if_needed(&mut self) -> Option<Waker> {
        let has_unwritten = self.has_unwritten();
        let timer_armed = self.timer_deadline.is_some();
        if !timer_armed {
            self.timer_deadline = Some(clock::now() + self.timeout);
        }
        self.driver_waker.take_if(|_| has_unwritten || !timer_armed)
    }

    /// Whether any request is ready to be written, flushed or handed to redis-rs.
    pub(super) fn has_unwritten(&self) -> bool {
        let must_drain_backlog = self.disconnect.is_some() && !self.backlog.requests.is_empty();
        must_drain_backlog
            || match &self.buffer {
                Some(buffer) => !buffer.is_flushed(),
                None => self.next_seq < self.end_seq(),
            }
    }

    /// Whether enough requests are in flight to make batching their writes worthwhile.
    pub(super) fn should_batch(&self) -> bool {
        self.in_flight.len() >= BATCH_THRESHOLD
    }

    /// Returns whether the claim needs an undo on this retired connection, because it has an unanswered command here
    /// that may set its key. Returns `true` at most once per claim.
    ///
    /// Only the first call scans the queue; `push` keeps the result up to date.
    pub(super) fn take_needs_undo(&mut self, claim_id: u64) -> bool {
        debug_assert!(self.disconnect.is_some(), "only a retired connection takes undos");
        let in_flight = self.in_flight.iter().flatten();
        let needs_undo = self.needs_undo.get_or_insert_with(|| {
            let claim_ids = in_flight.filter_map(|pending| match &pending.request {
                OutgoingRequest::Command(claim_cmd) if claim_cmd.command().may_set_key() => {
                    Some(claim_cmd.claim.id)
                }
                _ => None,
            });
            claim_ids.collect()
        });
        needs_undo.remove(&claim_id)
    }

    /// Retires the connection, so that the next request opens another. If it is already retired, the original cause is
    /// kept.
    pub(super) fn retire(&mut self, scope: FailureScope, cause: &Failure) {
        let failure_count = match scope {
            FailureScope::Connection => self.failure_count,
            FailureScope::Node => self.failure_count.max(1),
            FailureScope::Shard => self.failure_count.saturating_sub(1),
        };
        let since = Instant::now();
        let cause = cause.clone();
        self.disconnect.get_or_insert(Disconnect { since, cause, failure_count });
    }

    /// Returns how many entries at the front of the queue have timed out or completed.
    pub(super) const fn timed_out_count(&self) -> usize {
        self.timed_out_count
    }

    /// Returns how much longer the server must not grant locks because it has restarted recently.
    pub(super) fn quarantine_remaining(&self) -> Option<Duration> {
        let remaining = self.eligibility.quarantined_until?.checked_duration_since(Instant::now());
        remaining.filter(|remaining| !remaining.is_zero())
    }

    /// Returns the sequence number that the next request will get.
    fn end_seq(&self) -> u64 {
        self.first_seq + self.in_flight.len() as u64
    }

    /// Returns the next request to hand to redis-rs, with its sequence number, and restarts its timeout.
    pub(super) fn start_next(&mut self) -> Option<(u64, &OutgoingRequest)> {
        debug_assert!(self.buffer.is_none(), "a native connection does not use redis-rs");
        let mut index = self.index_of(self.next_seq)?;
        while self.in_flight.get(index)?.is_none() {
            index += 1;
        }
        let seq = self.first_seq + index as u64;
        self.next_seq = seq + 1;
        self.debug_assert_invariants();
        let pending = self.in_flight.get_mut(index)?.as_mut()?;
        pending.timeout_start = clock::now();
        Some((seq, &pending.request))
    }

    /// Converts a sequence number to an index into `in_flight`. Returns `None` if it precedes the front of the queue.
    fn index_of(&self, seq: u64) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.first_seq)?).ok()
    }

    /// Removes the request with this sequence number, if it is still in flight.
    pub(super) fn take(&mut self, seq: u64) -> Option<OutgoingRequest> {
        debug_assert!(
            self.buffer.is_none() || seq == self.first_seq,
            "a native connection completes requests in order"
        );
        let index = self.index_of(seq)?;
        let pending = self.in_flight.get_mut(index)?.take();
        self.in_flight_count -= usize::from(pending.is_some());
        while let Some(None) = self.in_flight.front() {
            self.in_flight.pop_front();
            self.first_seq += 1;
            self.timed_out_count = self.timed_out_count.saturating_sub(1);
        }
        self.debug_assert_invariants();
        pending.map(|pending| pending.request)
    }

    /// Returns the request with this sequence number, if it is still in flight.
    pub(super) fn get(&self, seq: u64) -> Option<&OutgoingRequest> {
        let pending = self.in_flight.get(self.index_of(seq)?)?.as_ref()?;
        Some(&pending.request)
    }

    /// Removes and returns the oldest request if `replies` contains all of its replies. Returns `Ok(None)` if more are
    /// expected. If the replies do not belong to that request, it stays in flight.
    pub(super) fn take_completed(
        &mut self,
        replies: &[Reply],
    ) -> Result<Option<OutgoingRequest>, ReplyMismatch> {
        let oldest = self.get(self.first_seq).ok_or(ReplyMismatch)?;
        if replies.len() < oldest.reply_count() {
            return Ok(None);
        }
        if oldest.matches(replies) { Ok(self.take(self.first_seq)) } else { Err(ReplyMismatch) }
    }

    /// Marks the connection as broken and removes all requests, since their replies will never arrive.
    pub(super) fn take_all(&mut self) -> VecDeque<Option<InFlightRequest>> {
        self.is_broken = true;
        // Drop the writer, so that the socket closes and the server sees the disconnect.
        self.buffer = None;
        self.timed_out_count = 0;
        self.in_flight_count = 0;
        let in_flight = mem::take(&mut self.in_flight);
        self.debug_assert_invariants();
        in_flight
    }

    /// Whether the driver can exit: the connection is closing or retired, no caller waits for a reply, and no request
    /// in flight can still create a key that would need an undo.
    pub(super) fn is_done(&self) -> bool {
        if !self.is_closing && self.disconnect.is_none() {
            return false;
        }
        let now = clock::now();
        let has_waiters =
            self.timed_out_count < self.in_flight.len() || !self.backlog.requests.is_empty();
        !has_waiters
            && !self.in_flight.iter().flatten().any(|pending| pending.request.may_grant(now))
    }

    /// Marks the next overdue request as timed out and returns it. If none is overdue, returns when to check again.
    ///
    /// Time spent waiting behind requests that are being answered does not count, so every reply restarts the timeouts
    /// of the remaining requests. The servers of a cluster reply independently, so in a cluster a reply restarts only
    /// the timeouts of requests that have not been handed to redis-rs yet.
    pub(super) fn next_timeout(&mut self, now: LeaseInstant, is_cluster: bool) -> NextTimeout<'_> {
        let timeout = self.timeout;
        loop {
            let Some(pending) = self.in_flight.get(self.timed_out_count) else {
                let is_idle = self.in_flight.is_empty();
                return if is_idle { NextTimeout::Idle } else { NextTimeout::At(now + timeout) };
            };
            let Some(pending) = pending else {
                self.timed_out_count += 1;
                continue;
            };
            let has_started = self.first_seq + (self.timed_out_count as u64) < self.next_seq;
            let has_own_timeout = is_cluster && has_started;
            let timeout_start = if has_own_timeout {
                pending.timeout_start
            } else {
                pending.timeout_start.max(self.last_received_at)
            };
            if timeout_start + timeout > now {
                return NextTimeout::At(timeout_start + timeout);
            }
            let sent_at = pending.request.sent_at();
            if self.last_timeout_sent_at.replace(sent_at) != Some(sent_at) {
                self.consecutive_timeouts += 1;
            }
            self.timed_out_count += 1;
            self.debug_assert_invariants();
            return match &mut self.in_flight[self.timed_out_count - 1] {
                Some(pending) => NextTimeout::TimedOut(pending),
                None => NextTimeout::Idle,
            };
        }
    }

    /// Whether enough consecutive requests have timed out to justify a new connection.
    pub(super) const fn is_unresponsive(&self) -> bool {
        self.consecutive_timeouts >= MAX_CONSECUTIVE_TIMEOUTS
    }

    /// Records that a reply arrived, and resets the count of consecutive timeouts.
    pub(super) fn on_received(&mut self, now: LeaseInstant) {
        self.last_received_at = now;
        self.consecutive_timeouts = 0;
        self.last_timeout_sent_at = None;
    }
}

/// The error for a reply that does not belong to the request that was waiting for it. The driver must stop, because no
/// later reply can be trusted.
#[derive(Debug)]
pub(super) struct ReplyMismatch;

/// Result of [`Pipeline::next_timeout`].
pub(super) enum NextTimeout<'a> {
    /// This request has just timed out.
    TimedOut(&'a mut InFlightRequest),
    /// Nothing is overdue. Check again at this time.
    At(LeaseInstant),
    /// No request is in flight, so no timer is needed.
    Idle,
}
