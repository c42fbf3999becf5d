//! The renewal state of a claim: when the next renewal is due, what it sends, and how often failures are reported.
//!
//! A *claim* is one attempt to acquire a lock, and the lock that it becomes. A *touch* runs touch.lua, which checks or
//! extends a lock; it is unrelated to Redis's `TOUCH`. The *final warning* is a last report of failing renewals,
//! shortly before expiry.

use std::{collections::BTreeSet, error::Error as _, time::Duration};

use super::{
    Claim,
    command::{Command, TouchMode},
    lease::{Extension, Lease},
    options::RenewalConfig,
    schedule::RenewalMode,
    tally::RoundSummary,
};
use crate::{
    error::NodeError,
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    types::backoff::Backoff,
};

/// Limits how often a known cause of failure is reported. The cap of 24 hours (the longest TTL) is never reached,
/// because a lock whose renewals keep failing expires first.
const REPORT_BACKOFF: Backoff = Backoff::from_millis(1_000, 24 * 60 * 60 * 1_000);
/// Limits how many distinct causes are reported without delay, in case an error message differs every time.
const MAX_CAUSES: usize = 16;

impl Claim {
    /// The renewal settings, if there are any. [`renewal_mode`](Self::renewal_mode) says whether they are in use.
    pub(crate) fn renewal(&self) -> Option<&RenewalConfig> {
        self.renewal.get().map(|renewal| &**renewal)
    }

    /// When the next renewal is due under `renewal`.
    pub(crate) fn renewal_due_at(
        &self,
        renewal: &RenewalConfig,
        now: LeaseInstant,
    ) -> Option<LeaseInstant> {
        let (ttl, valid_until) =
            self.with_lease(|lease| (lease.renewal_ttl(), lease.valid_until))?;
        let validity = self.drift.usable_ttl(ttl);
        // Count from when the last extension was sent. Its reply may have arrived much later.
        let extended_at = valid_until.checked_sub(validity)?.min(now);
        Some(renewal.next_due(extended_at, ttl, validity))
    }

    /// The extension for a renewal at `now`, or `None` if `max_hold` allows no further extension.
    pub(crate) fn next_extension(&self, now: LeaseInstant) -> Option<Extension> {
        let Some(max_hold) = self.renewal().and_then(|renewal| renewal.max_hold) else {
            return Some(Extension { ttl: self.renewal_ttl(), is_last: false });
        };
        self.with_lease(|lease| lease.capped_extension(now, max_hold, self.drift))?
    }

    /// Builds the command that extends the lock, and records that the key may now expire later.
    pub(crate) fn touch_command(&self, ttl: Duration, mode: TouchMode) -> Command {
        self.raise_max_expiry(clock::now(), ttl);
        Command::Touch { ttl: Some(ttl), token: self.fencing_token().get(), mode }
    }

    /// Records that a renewal succeeded.
    pub(crate) fn clear_renewal_failures(&self) {
        lock(&self.state).renewal_failures = None;
    }

    /// Records that a renewal failed. Returns whether to report the failure.
    pub(crate) fn record_renewal_failure(&self, failure: RoundSummary) -> bool {
        let mut state = lock(&self.state);
        let now = clock::now();
        let is_near_expiry =
            state.lease.as_ref().is_some_and(|lease| lease.final_warning_at() <= now);
        let failures = state
            .renewal_failures
            .get_or_insert_with(|| RenewalFailures::new(failure.clone(), now).into());
        failures.record(failure, now, is_near_expiry)
    }

    /// Returns the last renewal failure for the final warning. Returns `None` if that warning has already been given,
    /// or if renewal is stopped.
    pub(crate) fn take_final_warning(&self) -> Option<RoundSummary> {
        let mut state = lock(&self.state);
        if state.schedule.mode == RenewalMode::Stopped {
            return None;
        }
        let failures = state.renewal_failures.as_mut()?;
        // Near expiry (`true`), a report is due only if the final warning has not been given yet.
        failures.should_repeat_report(clock::now(), true).then(|| failures.last_summary())
    }

    /// Why the last renewal failed, if it did.
    pub(crate) fn last_renewal_failure(&self) -> Option<RoundSummary> {
        lock(&self.state).renewal_failures.as_ref().map(|failures| failures.last_summary())
    }

    /// When the final warning about failing renewals is due.
    pub(crate) fn final_warning_at(&self) -> Option<LeaseInstant> {
        self.with_lease(Lease::final_warning_at)
    }

    pub(crate) fn has_reached_max_hold(&self) -> bool {
        self.with_lease(|lease| lease.has_reached_max_hold) == Some(true)
    }

    /// Ends automatic renewal permanently. Returns `true` the first time.
    pub(crate) fn mark_max_hold_reached(&self) -> bool {
        let mut state = lock(&self.state);
        state
            .lease
            .as_mut()
            .is_some_and(|lease| !std::mem::replace(&mut lease.has_reached_max_hold, true))
    }
}

/// The failures since the last successful renewal, and the rate limit for reporting them.
#[derive(Debug)]
pub(super) struct RenewalFailures {
    last_summary: RoundSummary,
    /// The distinct causes so far, as `node: message`.
    causes: BTreeSet<String>,
    /// The earliest time at which a known cause is reported again.
    next_report_at: LeaseInstant,
    /// How many failures have been reported. Determines the back-off delay.
    report_count: u32,
    final_warning_sent: bool,
}

impl RenewalFailures {
    fn new(first: RoundSummary, now: LeaseInstant) -> Self {
        let causes = BTreeSet::new();
        Self {
            last_summary: first,
            causes,
            next_report_at: now,
            report_count: 0,
            final_warning_sent: false,
        }
    }

    fn last_summary(&self) -> RoundSummary {
        self.last_summary.clone()
    }

    /// Records a failure. Returns whether to report it: a new cause at once, a known one with back-off.
    fn record(&mut self, failure: RoundSummary, now: LeaseInstant, is_near_expiry: bool) -> bool {
        let known_count = self.causes.len();
        if known_count < MAX_CAUSES {
            self.causes.extend(failure.errors.iter().map(describe_cause));
        }
        let is_new = self.causes.len() > known_count;
        self.last_summary = failure;
        let is_due = self.should_repeat_report(now, is_near_expiry);
        if is_new || is_due {
            self.next_report_at = now + REPORT_BACKOFF.delay(self.report_count);
            self.report_count = self.report_count.saturating_add(1);
        }
        is_new || is_due
    }

    /// Whether to report a known cause again: at doubling intervals, and once shortly before expiry. Records that the
    /// final warning has been given if `is_near_expiry`.
    fn should_repeat_report(&mut self, now: LeaseInstant, is_near_expiry: bool) -> bool {
        let was_sent = std::mem::replace(&mut self.final_warning_sent, is_near_expiry);
        if is_near_expiry { !was_sent } else { now >= self.next_report_at }
    }
}

/// Formats the error as `node: message`.
fn describe_cause(error: &NodeError) -> String {
    let message = error.source().map(ToString::to_string).unwrap_or_default();
    format!("{}: {message}", error.node())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(message: &'static str) -> RoundSummary {
        let node = NodeError::new(&"a:1".into(), std::io::Error::other(message));
        RoundSummary { needed: 1, reached: 0, errors: vec![node], unheard: 0 }
    }

    /// Records one failure per 100 ms step, and returns the steps that are reported. The lock is near expiry starting
    /// at step `near_expiry_from`.
    fn report_times(
        steps: u32,
        message: impl Fn(u32) -> &'static str,
        near_expiry_from: u32,
    ) -> Vec<u32> {
        let start = clock::now();
        let mut failures = RenewalFailures::new(failure(message(0)), start);
        let mut record = |&step: &u32| {
            let now = start + Duration::from_millis(100) * step;
            failures.record(failure(message(step)), now, step >= near_expiry_from)
        };
        (0..steps).filter(|step| record(step)).collect()
    }

    #[test]
    fn known_cause_is_reported_at_doubling_intervals() {
        assert_eq!(report_times(400, |_| "no route", 999), [0, 10, 30, 70, 150, 310]);
    }

    #[test]
    fn only_new_cause_is_reported_immediately() {
        let message = |step| if step % 2 == 1 { "loading" } else { "no route" };
        assert_eq!(report_times(12, message, 999), [0, 1]);
        assert_eq!(
            report_times(30, |step| if step < 5 { "loading" } else { "no route" }, 999),
            [0, 5, 25]
        );
    }

    #[test]
    fn failure_near_expiry_is_reported_once() {
        assert_eq!(report_times(100, |_| "no route", 20), [0, 10, 20]);
    }

    #[test]
    fn changing_causes_are_reported_at_most_max_causes_times() {
        let message = |step: u32| -> &'static str { format!("for another {step}").leak() };
        let report_times = report_times(400, message, 999);
        assert_eq!(report_times.len(), MAX_CAUSES, "{report_times:?}");
    }
}
