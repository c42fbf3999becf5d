//! Holds requests back while a connection has [`MAX_IN_FLIGHT`] requests in flight, and sheds those that become
//! useless.
//!
//! Callers go on as soon as a majority has replied, so nothing slows them down to the pace of a slow node. Without
//! shedding, the requests for that node would pile up without limit.
//!
//! A command in the backlog is not yet recorded as in flight on its claim. So if the lock is released meanwhile,
//! neither the command nor a release is sent to this node. Requests leave the backlog in order, so a release still
//! cannot overtake an earlier command (safety rule 2 in docs/proofs.md).
//!
//! A lock that a slow node never received has one vote fewer, until it is healed after the next extend or renewal.

use std::{collections::VecDeque, mem};

use super::{
    context::Deferred,
    established::Connection,
    pipeline::{MAX_IN_FLIGHT, Pipeline},
    request::OutgoingRequest,
};
use crate::{
    claim::wait::Condition,
    protocol::error::Failure,
    rt::clock::{self, LeaseInstant},
};

/// The requests that wait for room in the pipeline, oldest first.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) requests: VecDeque<OutgoingRequest>,
    /// The shortest length since the last purge. The next purge is due when the length has doubled.
    low_water_mark: usize,
}

impl Connection {
    /// Moves requests from the backlog into the pipeline while it has room. Drivers call this before they write.
    ///
    /// A retired connection has no limit, because the releases in its backlog must still reach the server.
    pub(super) fn drain_backlog(&self, pipeline: &mut Pipeline, deferred: &mut Deferred) {
        if pipeline.backlog.requests.is_empty() {
            return;
        }
        let limit = if !pipeline.status.is_open() { usize::MAX } else { MAX_IN_FLIGHT };
        self.drain_backlog_up_to(limit, pipeline, deferred);
        self.purge_backlog(&mut pipeline.backlog, deferred);
    }

    /// Moves requests from the backlog into the pipeline until `limit` requests are in flight.
    pub(super) fn drain_backlog_up_to(
        &self,
        limit: usize,
        pipeline: &mut Pipeline,
        deferred: &mut Deferred,
    ) {
        let now = clock::now();
        while pipeline.queue.in_flight_count() < limit
            && let Some(request) = pipeline.backlog.requests.pop_front()
        {
            let result = match self.reason_to_shed(&request, now) {
                Some(failure) => Err((request, failure)),
                None => {
                    self.start(pipeline, request).map_err(|request| (request, Failure::Withdrawn))
                }
            };
            deferred.rejected.extend(result.err());
        }
    }

    /// Sheds useless requests from the whole backlog, where they may be stuck behind requests that are still needed.
    /// Takes amortized constant time per request.
    fn purge_backlog(&self, backlog: &mut Backlog, deferred: &mut Deferred) {
        backlog.low_water_mark = backlog.low_water_mark.min(backlog.requests.len());
        if backlog.requests.is_empty() {
            backlog.requests.shrink_to_fit();
        }
        if backlog.requests.len() < 2 * backlog.low_water_mark.max(MAX_IN_FLIGHT) {
            return;
        }
        let now = clock::now();
        for request in mem::take(&mut backlog.requests) {
            match self.reason_to_shed(&request, now) {
                Some(failure) => deferred.rejected.push((request, failure)),
                None => backlog.requests.push_back(request),
            }
        }
        backlog.low_water_mark = backlog.requests.len();
    }

    /// Returns the failure to report for `request`, if it is no longer worth sending.
    ///
    /// A request that no caller needs is still sent within the node timeout, so that a node that is only briefly behind
    /// gets its copy of each lock. A request whose caller still waits is never shed.
    fn reason_to_shed(&self, request: &OutgoingRequest, now: LeaseInstant) -> Option<Failure> {
        let is_overdue = request.sent_at() + self.context.node_timeout <= now;
        let is_useless = match request {
            OutgoingRequest::Command(claim_cmd) if !claim_cmd.may_send() => {
                return Some(Failure::Withdrawn);
            }
            _ if !is_overdue => false,
            OutgoingRequest::Command(claim_cmd) if claim_cmd.command().is_release() => {
                claim_cmd.claim.is_finished(now)
            }
            OutgoingRequest::Command(claim_cmd) => {
                let decided = Condition::RoundDecided { round: claim_cmd.round_command.round };
                // An attempt may still need the vote after its first round, if another vote is discarded. A withdrawn claim that
                // was never held gets here only as a forgotten adoption, such as that of `LockManager::try_extend`.
                let claim = &claim_cmd.claim;
                (claim.was_held() || claim.is_withdrawn())
                    && claim.read(|state| state.is_met(decided))
            }
            OutgoingRequest::Query(query) => {
                query.reply_tx.as_ref().is_none_or(|tx| tx.is_closed())
            }
        };
        is_useless.then_some(Failure::TimedOut(self.context.node_timeout))
    }
}
