//! The unanswered requests of one connection, and which of them a reply belongs to.
//!
//! Requests have consecutive sequence numbers. A request is *in flight* from when it is enqueued until its reply
//! arrives or the connection ends, even if it has not been written yet.
//!
//! A native connection's replies arrive in order, so they belong to the oldest request. That holds only because a
//! request keeps its place when it times out or its caller is cancelled. A redis-rs call returns its replies with the
//! request's sequence number, in any order. In both cases the request leaves the queue only if the replies
//! [match](OutgoingRequest::matches) it. After a [`ReplyMismatch`], no reply counts (safety rule 11 in docs/proofs.md).

use std::{collections::VecDeque, mem};

use super::request::{OutgoingRequest, Replies, Reply};
use crate::rt::clock::{self, LeaseInstant};

#[derive(Default)]
pub(super) struct RequestQueue {
    /// Unanswered requests, oldest first. `None` marks a request that completed before an older one.
    in_flight: VecDeque<Option<InFlightRequest>>,
    /// The number of `Some` entries in `in_flight`.
    in_flight_count: usize,
    /// Sequence number of the front of `in_flight`.
    first_seq: u64,
    /// Sequence number of the first request not yet handed to redis-rs. Unused on native connections.
    next_seq: u64,
    /// How many entries at the front of `in_flight` have timed out or completed, so that no caller waits for them.
    timed_out_count: usize,
}

/// A request in flight.
pub(super) struct InFlightRequest {
    pub(super) request: OutgoingRequest,
    /// When the request's timeout starts: at its send time or, once it has been handed to redis-rs, at the handover.
    pub(super) timeout_start: LeaseInstant,
}

/// The error for a reply that does not belong to the request that was waiting for it. The driver must stop, because no
/// later reply can be trusted.
#[derive(Debug)]
pub(super) struct ReplyMismatch;

impl RequestQueue {
    /// Asserts the invariants that hold between any two operations. Every check is O(1).
    fn debug_assert_invariants(&self) {
        debug_assert!(
            !matches!(self.in_flight.front(), Some(None)),
            "completed slots at the front must be removed"
        );
        debug_assert!(self.timed_out_count <= self.in_flight.len(), "more timeouts than requests");
        debug_assert!(self.next_seq <= self.end_seq(), "more requests started than enqueued");
        debug_assert!(self.in_flight_count <= self.in_flight.len(), "more requests than slots");
        debug_assert_eq!(
            self.in_flight_count == 0,
            self.in_flight.is_empty(),
            "the count is wrong"
        );
    }

    pub(super) fn push(&mut self, request: OutgoingRequest) {
        let timeout_start = request.sent_at();
        self.in_flight.push_back(Some(InFlightRequest { request, timeout_start }));
        self.in_flight_count += 1;
        self.debug_assert_invariants();
    }

    pub(super) const fn in_flight_count(&self) -> usize {
        self.in_flight_count
    }

    /// Returns the number of requests from the oldest one in flight to the newest, including completed ones.
    pub(super) fn slot_count(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the requests in flight, oldest first.
    pub(super) fn requests(&self) -> impl Iterator<Item = &OutgoingRequest> {
        self.in_flight.iter().flatten().map(|pending| &pending.request)
    }

    /// Whether any request has not been handed to redis-rs yet.
    pub(super) fn has_unstarted(&self) -> bool {
        self.next_seq < self.end_seq()
    }

    /// Returns the sequence number that the next request will get.
    fn end_seq(&self) -> u64 {
        self.first_seq + self.in_flight.len() as u64
    }

    /// Returns the next request to hand to redis-rs, with its sequence number, and restarts its timeout.
    pub(super) fn start_next(&mut self) -> Option<(u64, &OutgoingRequest)> {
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

    /// Removes the request with this sequence number, if it is still in flight. No reply is checked.
    pub(super) fn take(&mut self, seq: u64) -> Option<OutgoingRequest> {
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
    fn get(&self, seq: u64) -> Option<&OutgoingRequest> {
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

    /// Removes the request for which a redis-rs call has returned `replies`, if it is still in flight. If the replies
    /// do not belong to that request, it stays in flight.
    pub(super) fn take_matching(
        &mut self,
        seq: u64,
        replies: &Replies,
    ) -> Result<Option<OutgoingRequest>, ReplyMismatch> {
        match (self.get(seq), replies) {
            (Some(request), Ok(replies)) if !request.matches(replies) => Err(ReplyMismatch),
            _ => Ok(self.take(seq)),
        }
    }

    /// Removes all requests, oldest first, because their replies will never arrive.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = OutgoingRequest> + use<> {
        self.timed_out_count = 0;
        self.in_flight_count = 0;
        self.next_seq = self.next_seq.min(self.first_seq);
        let in_flight = mem::take(&mut self.in_flight);
        self.debug_assert_invariants();
        in_flight.into_iter().flatten().map(|pending| pending.request)
    }

    /// Returns how many entries at the front of the queue have timed out or completed.
    pub(super) const fn timed_out_count(&self) -> usize {
        self.timed_out_count
    }

    /// Returns the oldest request that has not timed out, and whether it has been handed to redis-rs.
    pub(super) fn oldest_awaited(&mut self) -> Option<(&InFlightRequest, bool)> {
        while self.in_flight.get(self.timed_out_count)?.is_none() {
            self.timed_out_count += 1;
        }
        let has_started = self.first_seq + (self.timed_out_count as u64) < self.next_seq;
        Some((self.in_flight[self.timed_out_count].as_ref()?, has_started))
    }

    /// Marks the request that [`oldest_awaited`](Self::oldest_awaited) has just returned as timed out, and returns it.
    pub(super) fn time_out_oldest_awaited(&mut self) -> Option<&mut OutgoingRequest> {
        self.timed_out_count += 1;
        self.debug_assert_invariants();
        Some(&mut self.in_flight[self.timed_out_count - 1].as_mut()?.request)
    }
}
