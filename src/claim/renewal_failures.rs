//! Limits how often the failures of a lock's renewals are reported. The *final warning* is a last report, shortly
//! before the lock expires.

use std::{collections::BTreeSet, error::Error as _};

use super::tally::RoundSummary;
use crate::{error::NodeError, rt::clock::LeaseInstant, types::backoff::Backoff};

/// Limits how often a known cause of failure is reported. The cap of 24 hours (the longest TTL) is never reached,
/// because a lock whose renewals keep failing expires first.
const REPORT_BACKOFF: Backoff = Backoff::from_millis(1_000, 24 * 60 * 60 * 1_000);
/// Limits how many distinct causes are reported without delay, in case an error message differs every time.
const MAX_CAUSES: usize = 16;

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
    pub(super) fn new(first: RoundSummary, now: LeaseInstant) -> Self {
        let causes = BTreeSet::new();
        Self {
            last_summary: first,
            causes,
            next_report_at: now,
            report_count: 0,
            final_warning_sent: false,
        }
    }

    pub(super) fn last_summary(&self) -> RoundSummary {
        self.last_summary.clone()
    }

    /// Records a failure. Returns whether to report it: a new cause at once, a known one with back-off.
    pub(super) fn record(
        &mut self,
        failure: RoundSummary,
        now: LeaseInstant,
        is_near_expiry: bool,
    ) -> bool {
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
    pub(super) fn should_repeat_report(&mut self, now: LeaseInstant, is_near_expiry: bool) -> bool {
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
    use std::time::Duration;

    use super::*;
    use crate::rt::clock;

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
