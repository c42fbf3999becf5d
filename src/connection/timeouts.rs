//! When requests time out, and when timeouts retire a connection.
//!
//! A request that times out stays in flight, because the server may still execute it and reply.

use std::{pin::Pin, task::Context, time::Duration};

use tokio::time::{Sleep, sleep};

use super::{
    context::{Deferred, DownReason},
    established::Connection,
    outcome::Completion,
    pipeline::{FailureScope, Pipeline},
    queue::RequestQueue,
    request::OutgoingRequest,
};
use crate::{
    protocol::error::Failure,
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
};

/// How many times in a row a timeout may be extended because the local timer fired late.
const MAX_TIMEOUT_EXTENSIONS: u32 = 3;

/// A connection is retired after this many consecutive timeouts.
const MAX_CONSECUTIVE_TIMEOUTS: u32 = 3;

/// The timeout state of one connection.
pub(super) struct Timeouts {
    /// Timeout for each request.
    timeout: Duration,
    /// When the last reply arrived. Before the first reply, when the connection was opened.
    pub(super) last_received_at: LeaseInstant,
    /// Number of timeouts since the last reply. Successive requests with the same send time count as one timeout.
    consecutive_timeouts: u32,
    /// The send time of the last request that was counted in `consecutive_timeouts`.
    last_timeout_sent_at: Option<LeaseInstant>,
    /// When the driver next checks for timeouts. `None` while the connection is idle.
    pub(super) timer_deadline: Option<LeaseInstant>,
}

/// Result of [`Timeouts::next_timeout`].
pub(super) enum NextTimeout<'a> {
    /// This request has just timed out.
    TimedOut(&'a mut OutgoingRequest),
    /// Nothing is overdue. Check again at this time.
    At(LeaseInstant),
    /// No request is in flight, so no timer is needed.
    Idle,
}

impl Timeouts {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            last_received_at: clock::now(),
            consecutive_timeouts: 0,
            last_timeout_sent_at: None,
            timer_deadline: None,
        }
    }

    /// Sets the timer's deadline unless it has one. Returns whether it did, so that the driver must start the timer.
    pub(super) fn arm_timer(&mut self) -> bool {
        let was_idle = self.timer_deadline.is_none();
        if was_idle {
            self.timer_deadline = Some(clock::now() + self.timeout);
        }
        was_idle
    }

    /// Marks the next overdue request as timed out and returns it. If none is overdue, returns when to check again.
    ///
    /// Time spent waiting behind requests that are being answered does not count, so every reply restarts the timeouts
    /// of the remaining requests. The servers of a cluster reply independently, so in a cluster a reply restarts only
    /// the timeouts of requests that have not been handed to redis-rs yet.
    pub(super) fn next_timeout<'a>(
        &mut self,
        queue: &'a mut RequestQueue,
        now: LeaseInstant,
        is_cluster: bool,
    ) -> NextTimeout<'a> {
        let timeout = self.timeout;
        let Some((pending, has_started)) = queue.oldest_awaited() else {
            let is_idle = queue.in_flight_count() == 0;
            return if is_idle { NextTimeout::Idle } else { NextTimeout::At(now + timeout) };
        };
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
        // Copies are sent before the connection is known to work, so their timeouts show nothing about the node.
        if !pending.request.is_release_copy()
            && self.last_timeout_sent_at.replace(sent_at) != Some(sent_at)
        {
            self.consecutive_timeouts += 1;
        }
        queue.time_out_oldest_awaited().map_or(NextTimeout::Idle, NextTimeout::TimedOut)
    }

    /// Whether enough consecutive requests have timed out to justify a new connection.
    const fn is_unresponsive(&self) -> bool {
        self.consecutive_timeouts >= MAX_CONSECUTIVE_TIMEOUTS
    }

    /// Records that a reply arrived, and resets the count of consecutive timeouts.
    pub(super) fn on_received(&mut self, now: LeaseInstant) {
        self.last_received_at = now;
        self.consecutive_timeouts = 0;
        self.last_timeout_sent_at = None;
    }
}

/// How many times in a row a timeout has been extended. A timer fires late if its thread is blocked or the machine is
/// overloaded, which is not the node's fault.
#[derive(Default)]
pub(super) struct TimeoutExtensions(u32);

impl TimeoutExtensions {
    /// Records that the timer has fired. Returns whether to extend the timeout instead of failing overdue requests.
    pub(super) const fn try_extend(&mut self, fired_late: bool) -> bool {
        let is_extended = fired_late && self.0 < MAX_TIMEOUT_EXTENSIONS;
        self.0 = if is_extended { self.0 + 1 } else { 0 };
        is_extended
    }
}

/// The driver's single timer for all request timeouts of a connection.
pub(super) struct RequestTimer {
    sleep: Pin<Box<Sleep>>,
    /// The deadline that `sleep` is set to.
    armed_for: Option<LeaseInstant>,
    extensions: TimeoutExtensions,
}

impl RequestTimer {
    pub(super) fn new() -> Self {
        Self {
            sleep: Box::pin(sleep(Duration::ZERO)),
            armed_for: None,
            extensions: TimeoutExtensions::default(),
        }
    }

    /// Times out overdue requests, and retires the connection after several consecutive timeouts.
    ///
    /// The driver must first read all available replies. It must also keep the pipeline locked from this call until it
    /// has stored its waker. Otherwise a sender could set `timer_deadline` in between without waking the driver.
    ///
    /// If the timer itself fires late, the node gets another quarter of the timeout, up to [`MAX_TIMEOUT_EXTENSIONS`] times.
    pub(super) fn check(
        &mut self,
        connection: &Connection,
        pipeline: &mut Pipeline,
        cx: &mut Context<'_>,
        deferred: &mut Deferred,
    ) {
        let timeout = connection.context.node_timeout;
        while let Some(deadline) = pipeline.timeouts.timer_deadline {
            if self.armed_for.replace(deadline) != Some(deadline) {
                self.sleep.as_mut().reset(clock::to_tokio(deadline));
            }
            if self.sleep.as_mut().poll(cx).is_pending() {
                return;
            }
            let now = clock::now();
            let fired_late = now > deadline + timeout / 4;
            if self.extensions.try_extend(fired_late) {
                pipeline.timeouts.timer_deadline = Some(now + timeout / 4);
                continue;
            }
            pipeline.timeouts.timer_deadline =
                connection.time_out_requests(pipeline, now, deferred);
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
            pipeline.timeouts.timer_deadline.is_some_and(|deadline| now > deadline + timeout / 2);
        // A driver that has received a reply recently is merely busy.
        if timer_overdue && now > pipeline.timeouts.last_received_at + timeout {
            self.time_out_requests(&mut pipeline, now, &mut deferred);
            // The next caller opens a new connection, whose driver is spawned on a runtime that is running.
            pipeline
                .retire(FailureScope::Connection, &Failure::TimedOut(self.context.node_timeout));
        }
        drop(pipeline);
        self.context.run_deferred(&mut deferred);
    }

    /// Times out overdue requests. Returns when to check again, or `None` if no timer is needed.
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
        if pipeline.timeouts.last_received_at + context.node_timeout <= now {
            self.drain_backlog_up_to(usize::MAX, pipeline, deferred);
        }
        let next_check_at = loop {
            let request = match pipeline.timeouts.next_timeout(&mut pipeline.queue, now, is_cluster)
            {
                NextTimeout::TimedOut(request) => request,
                NextTimeout::At(next_check_at) => break Some(next_check_at),
                NextTimeout::Idle => break None,
            };
            deferred.timeout_count += 1;
            pipeline.has_timed_out_grant |= request.granting_claim().is_some();
            match request {
                OutgoingRequest::Command(claim_cmd) => {
                    let completion = Completion::TimedOut(failure.clone());
                    claim_cmd.clone().complete(completion, context, self.connection_id, deferred);
                }
                OutgoingRequest::Query(query) => {
                    deferred.complete_query(query, Err(failure.clone()));
                }
            }
        };
        if pipeline.timeouts.is_unresponsive() && pipeline.status.is_open() {
            // One unresponsive server of a cluster is no reason to back off from the others.
            let scope = if is_cluster { FailureScope::Shard } else { FailureScope::Node };
            pipeline.retire(scope, &failure);
            if !is_cluster {
                deferred.node_down = Some((DownReason::Unreachable, failure));
            }
        }
        // Nothing else would wake the driver when the retention ends.
        next_check_at
            .or_else(|| pipeline.awaits_retransmission(now).then(|| now + context.node_timeout))
    }
}
