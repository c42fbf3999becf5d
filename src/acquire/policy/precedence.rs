//! When a waiter requests the *turn*, by which the nodes let the oldest waiter go first (`protocol/lua/turn.lua`).
//!
//! A process that locks a key in a loop sends its next acquire directly behind its release, before any rival can react.
//! Without the turn, the others could wait forever.
//!
//! A request yields to the turn at first, and requests it once it has waited for [`MIN_WAIT`]. Until then, a busy
//! process can lock a key again at once, which keeps the throughput of a hot key high.
//!
//! A waiter makes an attempt after [`MIN_WAIT`] to request the turn. Each later attempt renews it, so the fallback poll
//! is enough to keep it.
//!
//! During an outage a waiter requests no turn. It could not use it, and would hold back the clients that reach a majority.
//!
//! A writer that cannot try again ignores the turn, so that it never fails on a free lock. An unfenced lock has no turn.

use std::time::Duration;

use tokio::time::Instant;

use super::{Env, FailedAttempt, Health, Plan, WaitPolicy};
use crate::claim::command::Precedence;

/// How long a request waits before it requests the turn.
pub(in crate::acquire) const MIN_WAIT: Duration = Duration::from_millis(100);
/// How long the nodes keep the turn once the lock is free.
pub(super) const TURN_GRACE: Duration = Duration::from_millis(300);
/// The shortest delay of a waiter that has the turn but gets no notices.
const MIN_POLL_DELAY: Duration = Duration::from_millis(5);
/// The longest such delay, which is less than [`TURN_GRACE`].
const MAX_POLL_DELAY: Duration = Duration::from_millis(200);

/// What a waiter knows about its turn.
pub(in crate::acquire) struct TurnState {
    /// When the request began, in microseconds by the wall clock. `None` if it ignores turns.
    since: Option<u64>,
    /// Whether the request is a reader's. Readers never ignore the turn, because that could starve a writer.
    is_reader: bool,
    /// Whether an attempt has requested the turn since the last outage.
    pub(super) is_requested: bool,
    /// Since when the waiter has had the turn, according to its last attempt.
    pub(super) taken_at: Option<Instant>,
}

impl TurnState {
    pub(in crate::acquire) const fn new(since: Option<u64>, is_reader: bool) -> Self {
        Self { since, is_reader, is_requested: false, taken_at: None }
    }

    pub(super) fn record(&mut self, failure: &FailedAttempt) {
        self.is_requested |= matches!(failure.plan.precedence, Precedence::Request { .. });
        if failure.health == Health::Outage {
            (self.is_requested, self.taken_at) = (false, None);
            return;
        }
        self.taken_at = failure.hints.has_turn.then(|| self.taken_at.unwrap_or(failure.started));
    }
}

impl Plan {
    /// The same plan for a waiter that is not the head of its queue.
    pub(in crate::acquire) const fn without_turn_request(self) -> Self {
        match self.precedence {
            Precedence::Request { .. } => Self { precedence: Precedence::Yield, ..self },
            Precedence::Ignore | Precedence::Yield => self,
        }
    }
}

impl WaitPolicy {
    /// Whether the next attempt requests, yields to or ignores the turn.
    pub(super) fn precedence(&self, is_last: bool, now: Instant) -> Precedence {
        let Some(since) = self.turn.since else { return Precedence::Ignore };
        if (is_last || self.has_timed_out(now)) && !self.turn.is_reader {
            // A writer that cannot try again must not fail on a free lock.
            Precedence::Ignore
        } else if now < self.limits.started + MIN_WAIT || self.outage_streak > 0 {
            Precedence::Yield
        } else {
            Precedence::Request { since }
        }
    }

    /// The longest that a waiter may sleep behind a holder, because of the turn.
    pub(super) fn max_delay_for_turn(&self, env: &Env) -> Option<Duration> {
        if let Some(taken_at) = self.turn.taken_at {
            // Everybody else waits for this waiter. Without notices, it polls at growing intervals, so that the lock
            // is not idle for long after a short hold.
            let waited = env.now.saturating_duration_since(taken_at);
            return (!env.is_subscribed)
                .then(|| (waited / 2).clamp(MIN_POLL_DELAY, MAX_POLL_DELAY));
        }
        let must_request =
            self.turn.since.is_some() && !self.turn.is_requested && self.outage_streak == 0;
        must_request.then(|| (self.limits.started + MIN_WAIT).saturating_duration_since(env.now))
    }
}
