//! Reports renewals, lost locks and unconfirmed releases to the log and to the `on_renewal` callback.
//!
//! The background task reports the loss of a renewed lock, unless the guard ends first. The end of the guard then logs the
//! loss, but leaves the callback to that task or its standby, because `Drop` must not run code that may block.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use crate::{
    claim::{Claim, ClaimState, lease::Status, options::RenewalMode, tally::RoundSummary},
    error::LossReason,
    logging, metrics,
    rt::clock::{self, LeaseInstant},
    targets,
    types::event::RenewalEvent,
};

/// The logged cause if a lock expired after the caller stopped its renewal.
const CAUSE_STOPPED: &str = "its renewal was stopped by `stop_renewal`";
/// The logged cause if a lock expired after an extend had ended its implied renewal.
const CAUSE_EXTENDED: &str =
    "its implied renewal was ended by `extend`, and it was not extended in time";
/// The logged cause if a lock expired while its renewal was paused.
const CAUSE_PAUSED: &str = "no progress was reported within its `progress_timeout`";
/// The logged cause if a lock expired while its renewal was pending.
const CAUSE_TIMED_OUT: &str = "its renewal was not answered in time";
/// The logged cause if a lock expired before its renewal began.
const CAUSE_TASK_STALLED: &str = "its renewal was due, but the background task did not run: look for a paused process or a callback that blocks";
/// The logged cause if this manager has ended the lock itself.
const CAUSE_ENDED_LOCALLY: &str = "another guard or `LockManager::release` released it";

/// When the guards of one lock go out of scope together, the first drop ends the others. So a guard that is dropped within
/// this time of such an end, and has not been checked since, reports no loss.
const DROP_GRACE: Duration = Duration::from_secs(1);

/// Logs a failed renewal and emits [`RenewalEvent::Failed`].
pub(super) fn emit_failed(claim: &Claim, summary: RoundSummary, remaining: Duration) {
    let key = claim.key().to_owned();
    let error = summary.into_error(claim.key());
    logging::debug!(target: targets::LOCK, key, %error, ?remaining, "renewal failed");
    emit(claim, || RenewalEvent::Failed { key, error, remaining });
}

/// Stops renewal and emits [`RenewalEvent::Stopped`], at most once per lock. The lock expires at `deadline`.
pub(super) fn emit_stopped(claim: &Claim, deadline: LeaseInstant) {
    if !claim.schedule.mark_max_hold_reached() {
        return;
    }
    let valid_until = clock::to_tokio(deadline);
    logging::debug!(target: targets::LOCK, key = claim.key(), "max_hold reached; renewal stops");
    emit(claim, || RenewalEvent::Stopped { key: claim.key().to_owned(), valid_until });
}

/// Warns that a renewal was due, but is not sent until progress is reported. If the previous one has failed, the work may
/// be waiting for the same outage, so the warning includes that error.
pub(super) fn warn_paused(claim: &Claim, remaining: Duration) {
    let error = claim.reports.last_renewal_failure().map(|failure| failure.into_error(claim.key()));
    logging::warn!(
        target: targets::LOCK,
        parent: &claim.reports.span(),
        key = claim.key(),
        label = claim.label,
        progress_timeout = claim.schedule.progress_timeout().map(tracing::field::debug),
        ?remaining,
        error = error.map(tracing::field::display),
        "no progress within `progress_timeout`; renewal pauses until the next `report_progress`"
    );
}

/// Logs a loss and emits [`RenewalEvent::Lost`], each at most once per lock. Once the guard has ended, it has decided whether
/// to log the loss.
pub(super) fn emit_lost(claim: &Claim) {
    claim.reports.span().in_scope(|| {
        if let status @ Status::Lost(_) = claim.status() {
            log_loss(claim, status);
        }
        if let Some(reason) = claim.reports.take_loss_for_callback() {
            emit(claim, || RenewalEvent::Lost { key: claim.key().to_owned(), reason });
        }
    });
}

/// Logs the loss in `status` if the lock was renewed. Returns whether this call has logged it.
pub(super) fn log_loss_if_renewed(claim: &Claim, status: Status) -> bool {
    status.loss().is_some() && claim.schedule.mode() != RenewalMode::Off && log_loss(claim, status)
}

/// Logs the loss of a guard that has been dropped. Returns whether this call has logged it.
pub(super) fn log_loss_on_drop(claim: &Claim) -> bool {
    let status = claim.status();
    let Some(reason) = status.loss() else { return false };
    let Some(lease) = claim.lease() else { return false };
    let ended_at = claim.read(|state| state.other_guards.ended_at);
    let is_just_ended = ended_at.is_some_and(|ended_at| clock::now() < ended_at + DROP_GRACE);
    if is_just_ended && !claim.reports.is_loss_returned() {
        return false;
    }
    if !claim.reports.warns_on_drop() || reason == LossReason::Closed {
        let is_logged = log_loss_if_renewed(claim, status);
        // A loss that is only returned to the caller counts too.
        take_loss(claim, status);
        return is_logged;
    }
    let Some(reason) = take_loss(claim, status) else { return false };
    let advice = match (reason, claim.schedule.mode()) {
        (LossReason::Expired, RenewalMode::Off) => {
            "use `auto_renew`, `start_renewal` or a longer TTL"
        }
        (LossReason::Expired, RenewalMode::Stopped) => CAUSE_STOPPED,
        (LossReason::Expired, RenewalMode::EndedByExtend) => CAUSE_EXTENDED,
        (LossReason::Expired, _) if was_paused_at_deadline(claim) => {
            "look for work that hangs, call `report_progress` more often, or raise `progress_timeout`"
        }
        (LossReason::Expired, RenewalMode::On | RenewalMode::Implied) => {
            "renewal did not keep it: check for an outage, a paused process or `max_hold`"
        }
        (_, RenewalMode::On | RenewalMode::Implied) => {
            "use `while_held` to stop the work at a loss"
        }
        _ => "use `auto_renew` or `start_renewal`, and `while_held` to stop the work at a loss",
    };
    logging::warn!(
        target: targets::LOCK,
        key = claim.key(),
        label = claim.label,
        fencing_token = claim.fencing_token().get(),
        ttl = ?lease.ttl,
        held_for = ?(clock::now() - lease.acquired_at),
        %reason,
        cause = loss_cause(claim, reason),
        "lock lost before its guard was dropped; {advice}"
    );
    true
}

/// Logs the loss in `status`, unless it has been logged or the manager was closed. Returns `false` if it had been logged.
fn log_loss(claim: &Claim, status: Status) -> bool {
    let Some(reason) = take_loss(claim, status) else { return false };
    if reason != LossReason::Closed {
        logging::warn!(
            target: targets::LOCK,
            key = claim.key(),
            label = claim.label,
            fencing_token = claim.fencing_token().get(),
            %reason,
            cause = loss_cause(claim, reason),
            "lock lost"
        );
    }
    true
}

/// Returns the loss in `status` the first time, and counts it if the claim has not.
fn take_loss(claim: &Claim, status: Status) -> Option<LossReason> {
    let reason = claim.reports.take_loss_event(status)?;
    if !claim.read(ClaimState::counts_loss) {
        metrics::record_lost(claim.label, reason);
    }
    Some(reason)
}

/// What is known about a loss besides its reason. An expiry without renewal or at `max_hold` needs no cause.
fn loss_cause(claim: &Claim, reason: LossReason) -> Option<String> {
    if reason != LossReason::Expired {
        return claim.read(ClaimState::is_ended_locally).then(|| CAUSE_ENDED_LOCALLY.to_owned());
    }
    let (mode, has_reached_max_hold) =
        (claim.schedule.mode(), claim.schedule.has_reached_max_hold());
    let cause = if mode == RenewalMode::Stopped && !has_reached_max_hold {
        CAUSE_STOPPED
    } else if mode == RenewalMode::EndedByExtend {
        CAUSE_EXTENDED
    } else if was_paused_at_deadline(claim) {
        CAUSE_PAUSED
    } else if let Some(last_failure) = claim.reports.last_renewal_failure() {
        return Some(last_failure.into_error(claim.key()).to_string());
    } else if mode == RenewalMode::Off || has_reached_max_hold {
        return None;
    } else if claim.schedule.is_renewal_pending() {
        CAUSE_TIMED_OUT
    } else {
        CAUSE_TASK_STALLED
    };
    Some(cause.to_owned())
}

/// Whether renewal was paused when the lock expired. The current time would not do: `report_progress` is ignored after a loss,
/// so a lock whose loss is logged late would always appear paused.
fn was_paused_at_deadline(claim: &Claim) -> bool {
    claim.lease().is_some_and(|lease| claim.schedule.is_paused_at(lease.valid_until()))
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
    logging::warn!(
        target: targets::LOCK,
        key = claim.key(),
        label = claim.label,
        error,
        "release not confirmed; the key may stay until its TTL is over"
    );
}

/// Returns whether to warn that no runtime is left to release `claim`: once, if it was held and is still unreleased.
pub(super) fn take_orphaned_warning(claim: &Claim) -> bool {
    claim.read(ClaimState::is_unreleased_lock) && claim.reports.take_orphaned_warning()
}

/// Calls the `on_renewal` callback, if there is one and renewal was ever started. A panic in it is caught and logged.
pub(super) fn emit(claim: &Claim, event: impl FnOnce() -> RenewalEvent) {
    let Some(on_event) = claim.schedule.callback() else { return };
    let event = event();
    if catch_unwind(AssertUnwindSafe(|| on_event(&event))).is_err() {
        logging::error!(target: targets::LOCK, key = claim.key(), "on_renewal panicked");
    }
}
