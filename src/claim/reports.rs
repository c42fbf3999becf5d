//! What has been logged or returned to the caller about a claim, so that each event is reported once.
//!
//! The loss of a renewed lock is always logged. That of any other lock is logged only if its guard is dropped before a
//! call has returned the loss.

use std::{mem, sync::Mutex};

use super::{
    lease::{Lease, Status},
    renewal_failures::RenewalFailures,
    state::HoldEnd,
    tally::RoundSummary,
};
use crate::{
    error::LossReason,
    logging::{self, Span},
    metrics::{self, Label},
    rt::{clock::LeaseInstant, lock},
    targets,
};

/// The final warning about failing renewals is due when a tenth of the TTL is left.
const FINAL_WARNING_DIVISOR: u32 = 10;

#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<ReportState>);

#[derive(Debug, Default)]
struct ReportState {
    /// Covers the time for which the lock is held.
    span: Option<Span>,
    /// Set while renewals are failing. Boxed because that is rare.
    renewal_failures: Option<Box<RenewalFailures>>,
    is_loss_logged: bool,
    /// The loss that has been logged, until it is passed to `on_renewal`.
    loss_for_callback: Option<LossReason>,
    /// Whether a call has returned the loss to the caller.
    is_loss_returned: bool,
    /// Whether dropping the guard after a loss logs a warning. True while the caller has the guard and no call has
    /// returned the loss to the caller.
    warns_on_drop: bool,
    /// Whether the warning that the release is unconfirmed has been logged.
    has_warned_unreleased: bool,
    /// Whether the warning that no runtime is left to retry the release has been logged.
    has_warned_orphaned: bool,
}

impl Reports {
    /// The `hold` span, which covers the time for which the lock is held, or the span from `set_scope`.
    pub(crate) fn span(&self) -> Span {
        lock(&self.0).span.clone().unwrap_or_else(Span::none)
    }

    pub(crate) fn set_span(&self, span: Span) {
        // Dropping a span calls the subscriber, so do that after unlocking.
        let previous = lock(&self.0).span.replace(span);
        drop(previous);
    }

    /// If the `hold` span is disabled, uses the current span for the lock's events. Only for a guard that ends within
    /// that span: one that outlived it would keep it open.
    pub(crate) fn set_scope(&self) {
        let is_disabled = lock(&self.0).span.as_ref().is_none_or(Span::is_disabled);
        if is_disabled {
            self.set_span(Span::current());
        }
    }

    /// Logs the end of the lock, if it was held, and takes its span.
    pub(super) fn on_withdrawn(&self, key: &str, label: Label, hold_end: Option<HoldEnd>) -> Span {
        let span = lock(&self.0).span.take().unwrap_or_else(Span::none);
        let Some(HoldEnd { held_for, was_valid, is_forgotten }) = hold_end else { return span };
        metrics::record_hold_ended(label, held_for);
        if !is_forgotten {
            logging::debug!(target: targets::LOCK, parent: &span, key, ?held_for, was_valid, "lock released");
        }
        span
    }

    // Losses

    /// Returns the reason for the loss, for the caller to log. Later calls return `None`.
    pub(crate) fn take_loss_event(&self, status: Status) -> Option<LossReason> {
        let reason = status.loss()?;
        let mut state = lock(&self.0);
        if mem::replace(&mut state.is_loss_logged, true) {
            return None;
        }
        state.loss_for_callback = Some(reason);
        Some(reason)
    }

    /// Returns the loss that `take_loss_event` has returned, for `on_renewal`. Later calls return `None`.
    pub(crate) fn take_loss_for_callback(&self) -> Option<LossReason> {
        lock(&self.0).loss_for_callback.take()
    }

    pub(crate) fn on_loss_returned(&self) {
        let mut state = lock(&self.0);
        (state.is_loss_returned, state.warns_on_drop) = (true, false);
    }

    pub(crate) fn is_loss_returned(&self) -> bool {
        lock(&self.0).is_loss_returned
    }

    pub(crate) fn warns_on_drop(&self) -> bool {
        lock(&self.0).warns_on_drop
    }

    /// Sets whether dropping the guard after a loss logs a warning.
    pub(crate) fn set_warns_on_drop(&self, enabled: bool) {
        lock(&self.0).warns_on_drop = enabled;
    }

    pub(crate) fn is_loss_reported(&self, status: Status) -> bool {
        let state = lock(&self.0);
        status.loss().is_some() && (state.is_loss_logged || !state.warns_on_drop)
    }

    // Renewal failures

    /// Records that a renewal of `lease` failed. Returns whether to report the failure.
    pub(crate) fn record_renewal_failure(
        &self,
        failure: RoundSummary,
        lease: &Lease,
        now: LeaseInstant,
    ) -> bool {
        let mut state = lock(&self.0);
        let failures = state
            .renewal_failures
            .get_or_insert_with(|| RenewalFailures::new(failure.clone(), now).into());
        failures.record(failure, now, final_warning_at(lease) <= now)
    }

    pub(crate) fn clear_renewal_failures(&self) {
        lock(&self.0).renewal_failures = None;
    }

    /// Why the last renewal failed, if it did.
    pub(crate) fn last_renewal_failure(&self) -> Option<RoundSummary> {
        lock(&self.0).renewal_failures.as_ref().map(|failures| failures.last_summary())
    }

    /// Returns the last renewal failure for the final warning, unless that warning has already been given.
    pub(crate) fn take_final_warning(&self, now: LeaseInstant) -> Option<RoundSummary> {
        let mut state = lock(&self.0);
        let failures = state.renewal_failures.as_mut()?;
        // Near expiry (`true`), a report is due only if the final warning has not been given yet.
        failures.should_repeat_report(now, true).then(|| failures.last_summary())
    }

    // Releases

    /// Returns whether to warn that the release is not confirmed, which is only the first time.
    pub(crate) fn take_unreleased_warning(&self) -> bool {
        !mem::replace(&mut lock(&self.0).has_warned_unreleased, true)
    }

    /// Returns whether to warn that no runtime is left to retry the release, which is only the first time.
    pub(crate) fn take_orphaned_warning(&self) -> bool {
        !mem::replace(&mut lock(&self.0).has_warned_orphaned, true)
    }

    #[cfg(test)]
    #[cfg(feature = "test-util")]
    pub(crate) fn has_warned_unreleased(&self) -> bool {
        lock(&self.0).has_warned_unreleased
    }
}

/// When the final warning about failing renewals is due: shortly before the deadline, while the holder can still react.
pub(crate) fn final_warning_at(lease: &Lease) -> LeaseInstant {
    let margin = lease.renewal_ttl() / FINAL_WARNING_DIVISOR;
    lease.valid_until.checked_sub(margin).unwrap_or(lease.valid_until)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::claim::lease::tests::{SECOND, lease};

    #[test]
    fn final_warning_is_tenth_of_ttl_before_deadline() {
        let (lease, acquired_at) = lease();
        assert_eq!(final_warning_at(&lease), acquired_at + 8 * SECOND);
    }

    #[test]
    fn loss_event_is_returned_once_and_only_after_loss() {
        let (reports, valid_until) = (Reports::default(), lease().0.valid_until);
        assert_eq!(reports.take_loss_event(Status::Held { valid_until }), None);
        let lost = Status::Lost(LossReason::Taken);
        assert_eq!(reports.take_loss_event(lost), Some(LossReason::Taken));
        assert_eq!(reports.take_loss_event(lost), None);
    }
}
