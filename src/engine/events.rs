//! Reports renewals, lost locks and unconfirmed releases to the log and to the `on_renewal` callback.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use crate::{
    claim::{Claim, ClaimState, schedule::RenewalMode, tally::RoundSummary},
    error::LossReason,
    metrics,
    rt::clock::{self, LeaseInstant},
    targets,
    types::event::RenewalEvent,
};

/// The logged cause if a lock expired after the caller stopped its renewal.
const CAUSE_STOPPED: &str = "its renewal was stopped by `stop_renewal`";

/// Logs a failed renewal and emits [`RenewalEvent::Failed`].
pub(super) fn emit_failed(claim: &Claim, summary: RoundSummary, remaining: Duration) {
    let key = claim.key().to_owned();
    let error = summary.into_error(claim.key());
    tracing::debug!(target: targets::LOCK, key, %error, ?remaining, "renewal failed");
    emit(claim, || RenewalEvent::Failed { key, error, remaining });
}

/// Stops renewal and emits [`RenewalEvent::Stopped`], at most once per lock. The lock expires at `deadline`.
pub(super) fn emit_stopped(claim: &Claim, deadline: LeaseInstant) {
    if !claim.schedule.mark_max_hold_reached() {
        return;
    }
    let valid_until = clock::to_tokio(deadline);
    tracing::debug!(target: targets::LOCK, key = claim.key(), "max_hold reached; renewal stops");
    emit(claim, || RenewalEvent::Stopped { key: claim.key().to_owned(), valid_until });
}

/// Logs a loss and emits [`RenewalEvent::Lost`], at most once per lock.
///
/// For an expired lock, the logged cause is the first that applies: `stop_renewal`, the last renewal failure, or the
/// `cause` argument.
pub(super) fn emit_lost(claim: &Claim, cause: Option<&str>) {
    let Some(reason) = claim.reports.take_loss_event(claim.status()) else { return };
    let _span = claim.reports.span().entered();
    if reason != LossReason::Closed {
        let fencing_token = claim.fencing_token().get();
        let last_failure = claim
            .reports
            .last_renewal_failure()
            .map(|last_failure| last_failure.into_error(claim.key()).to_string());
        let is_stopped =
            claim.schedule.mode() == RenewalMode::Stopped && !claim.schedule.has_reached_max_hold();
        let cause =
            if is_stopped { Some(CAUSE_STOPPED) } else { last_failure.as_deref().or(cause) };
        let cause = cause.filter(|_| reason == LossReason::Expired);
        let key = claim.key();
        let label = claim.label;
        tracing::warn!(
            target: targets::LOCK,
            key,
            label,
            fencing_token,
            %reason,
            cause,
            "lock lost"
        );
    }
    emit(claim, || RenewalEvent::Lost { key: claim.key().to_owned(), reason });
}

/// Warns that a dropped guard had lost its lock, unless the loss was already logged or returned to the caller.
///
/// `on_renewal` is not called: `Drop` must not run code that may block.
pub(super) fn warn_unreported_loss(claim: &Claim) {
    let Some(reason) = claim.reports.take_unreported_loss(claim.status()) else { return };
    let Some(lease) = claim.lease() else { return };
    let advice = match (reason, claim.schedule.mode()) {
        (LossReason::Expired, RenewalMode::Off) => "use `auto_renew` or a longer TTL",
        (LossReason::Expired, RenewalMode::Stopped) => CAUSE_STOPPED,
        (LossReason::Expired, RenewalMode::On) => {
            "`auto_renew` did not keep it: check for a blocked runtime, an outage or `max_hold`"
        }
        _ => "use `auto_renew` and `while_held` to stop the work at a loss",
    };
    let (key, label, ttl) = (claim.key(), claim.label, lease.ttl);
    let fencing_token = claim.fencing_token().get();
    tracing::warn!(
        target: targets::LOCK,
        key,
        label,
        fencing_token,
        ?ttl,
        held_for = ?(clock::now() - lease.acquired_at),
        %reason,
        "lock lost before its guard was dropped; {advice}"
    );
}

/// Warns that the release is not confirmed, at most once per claim.
pub(super) fn warn_unreleased(claim: &Claim) {
    if !claim.reports.take_unreleased_warning() {
        return;
    }
    // The metric counts only locks that were held, not failed attempts.
    if claim.was_held() {
        metrics::record_release_failure(claim.label);
    }
    let errors = claim.read(ClaimState::release_summary).errors;
    let error = errors.first().map(|error| error as &dyn std::error::Error);
    tracing::warn!(
        target: targets::LOCK,
        key = claim.key(),
        label = claim.label,
        error,
        "release not confirmed; retrying until the TTL of the lock is over"
    );
}

/// Returns whether to warn that no runtime is left to release `claim`: once, if it was held and is still unreleased.
pub(super) fn take_orphaned_warning(claim: &Claim) -> bool {
    claim.read(ClaimState::is_unreleased_lock) && claim.reports.take_orphaned_warning()
}

/// Calls the `on_renewal` callback, if there is one and renewal was ever started. A panic in it is caught and logged.
pub(super) fn emit(claim: &Claim, event: impl FnOnce() -> RenewalEvent) {
    let renewal = claim.schedule.config().filter(|_| claim.schedule.mode() != RenewalMode::Off);
    let Some(on_event) = renewal.and_then(|renewal| renewal.on_event.as_ref()) else { return };
    let event = event();
    if catch_unwind(AssertUnwindSafe(|| on_event(&event))).is_err() {
        tracing::error!(target: targets::LOCK, key = claim.key(), "on_renewal panicked");
    }
}
