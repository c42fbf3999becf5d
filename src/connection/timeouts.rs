//! When requests time out, and when timeouts retire a connection.
//!
//! A request that times out stays in flight, because the server may still execute it and reply.

use std::{pin::Pin, task::Context, time::Duration};

use tokio::time::{Sleep, sleep};

use super::{
    context::{Deferred, DownReason},
    established::Connection,
    pipeline::{FailureScope, NextTimeout, Pipeline},
    request::OutgoingRequest,
};
use crate::{
    claim::command::Outcome,
    protocol::error::Failure,
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
};

/// How many times in a row a timeout may be extended because the local timer fired late.
const MAX_TIMEOUT_EXTENSIONS: u32 = 3;

/// The driver's single timer for all request timeouts of a connection.
pub(super) struct RequestTimer {
    sleep: Pin<Box<Sleep>>,
    /// The deadline that `sleep` is set to.
    armed_for: Option<LeaseInstant>,
    /// How many times in a row the timer fired late, and the timeout was extended for that reason.
    timeout_extensions: u32,
}

impl RequestTimer {
    pub(super) fn new() -> Self {
        Self { sleep: Box::pin(sleep(Duration::ZERO)), armed_for: None, timeout_extensions: 0 }
    }

    /// Times out overdue requests, and retires the connection after several consecutive timeouts.
    ///
    /// The driver must first read all available replies. It must also keep the pipeline locked from this call until it
    /// has stored its waker. Otherwise a sender could set `timer_deadline` in between without waking the driver.
    ///
    /// If the timer itself fires late, the thread was blocked or the machine is overloaded, which is not the node's
    /// fault. The node then gets another quarter of the timeout, up to [`MAX_TIMEOUT_EXTENSIONS`] times.
    pub(super) fn check(
        &mut self,
        connection: &Connection,
        pipeline: &mut Pipeline,
        cx: &mut Context<'_>,
        deferred: &mut Deferred,
    ) {
        let timeout = connection.context.node_timeout;
        while let Some(deadline) = pipeline.timer_deadline {
            if self.armed_for.replace(deadline) != Some(deadline) {
                self.sleep.as_mut().reset(clock::to_tokio(deadline));
            }
            if self.sleep.as_mut().poll(cx).is_pending() {
                return;
            }
            let now = clock::now();
            let fired_late = now > deadline + timeout / 4;
            if fired_late && self.timeout_extensions < MAX_TIMEOUT_EXTENSIONS {
                self.timeout_extensions += 1;
                pipeline.timer_deadline = Some(now + timeout / 4);
                continue;
            }
            self.timeout_extensions = 0;
            pipeline.timer_deadline = connection.time_out_requests(pipeline, now, deferred);
        }
        self.armed_for = None;
    }
}

impl Connection {
    /// If the driver has stalled, times out overdue requests and retires the connection. A driver stalls when its
    /// thread is blocked or its runtime is not being driven, which shows as a timer deadline that is long past.
    pub(super) fn time_out_if_driver_stalled(&self) {
        let mut deferred = Deferred::default();
        let now = clock::now();
        let timeout = self.context.node_timeout;
        let mut pipeline = lock(&self.pipeline);
        let timer_overdue =
            pipeline.timer_deadline.is_some_and(|deadline| now > deadline + timeout / 2);
        // A driver that has received a reply recently is merely busy.
        if timer_overdue && now > pipeline.last_received_at + timeout {
            self.time_out_requests(&mut pipeline, now, &mut deferred);
            // The next caller opens a new connection, whose driver is spawned on a runtime that is running.
            pipeline
                .retire(FailureScope::Connection, &Failure::TimedOut(self.context.node_timeout));
        }
        drop(pipeline);
        self.context.run_deferred(&mut deferred);
    }

    /// Times out overdue requests. Returns when to check again, or `None` if nothing is in flight.
    pub(super) fn time_out_requests(
        &self,
        pipeline: &mut Pipeline,
        now: LeaseInstant,
        deferred: &mut Deferred,
    ) -> Option<LeaseInstant> {
        let context = &self.context;
        let is_cluster = !self.connection_id.is_single_server;
        let failure = Failure::TimedOut(context.node_timeout);
        // Only requests in flight can time out, so a node that has gone silent gets the whole backlog.
        if pipeline.last_received_at + context.node_timeout <= now {
            self.drain_backlog_up_to(usize::MAX, pipeline, deferred);
        }
        let next_check_at = loop {
            let pending = match pipeline.next_timeout(now, is_cluster) {
                NextTimeout::TimedOut(pending) => pending,
                NextTimeout::At(next_check_at) => break Some(next_check_at),
                NextTimeout::Idle => break None,
            };
            deferred.timeout_count += 1;
            match &mut pending.request {
                OutgoingRequest::Command(claim_cmd) if claim_cmd.is_undo => {}
                OutgoingRequest::Command(claim_cmd) => {
                    let outcome = Outcome::TimedOut(context.error(failure.clone()));
                    let wakeups = claim_cmd.claim.record_outcome(
                        context.index,
                        claim_cmd.round_command,
                        self.connection_id,
                        outcome,
                    );
                    deferred.claims.push((claim_cmd.claim.clone(), wakeups));
                }
                OutgoingRequest::Query(query) => {
                    deferred.complete_query(query, Err(failure.clone()));
                }
            }
        };
        if pipeline.is_unresponsive() && pipeline.disconnect.is_none() {
            // One unresponsive server of a cluster is no reason to back off from the others.
            let scope = if is_cluster { FailureScope::Shard } else { FailureScope::Node };
            pipeline.retire(scope, &failure);
            if !is_cluster {
                deferred.node_down = Some((DownReason::Unreachable, failure));
            }
        }
        next_check_at
    }
}
