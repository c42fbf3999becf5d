//! The lease: the deadline, loss and hold limits of a claim that a majority has granted.
//!
//! A *claim* is one attempt to acquire a lock, and the lock that it becomes; to *withdraw* it is to give it up. A
//! *vote* is one node's grant. A key that is *marked as done* stays after the release, to show that the lock's work has
//! been completed.

use std::time::Duration;

use tracing::Span;

use super::{Claim, Wakeups};
use crate::{
    error::LossReason,
    metrics::{self, Label},
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    types::{
        token::{FencingToken, Mark},
        validity::ClockDrift,
    },
};

/// The final warning about failing renewals is due when a tenth of the TTL is left.
const FINAL_WARNING_DIVISOR: u32 = 10;

/// A held lock.
#[derive(Debug)]
pub(super) struct Lease {
    label: Label,
    /// The fencing token, or 0 for an unfenced lock.
    pub(super) token: u64,
    /// The TTL of the last acquire or extend.
    ttl: Duration,
    /// The TTL with which the lock was acquired or adopted.
    initial_ttl: Duration,
    pub(super) acquired_at: LeaseInstant,
    /// Minimum time for which the key stays, counted from `acquired_at`, even if the lock is released earlier.
    min_hold: Duration,
    /// If set, the release marks the key as done for this long.
    pub(super) done_for: Option<Duration>,
    /// Whether `max_hold` has ended automatic renewal, which is permanent.
    pub(super) has_reached_max_hold: bool,
    /// The deadline: the last instant at which a majority of the nodes has a valid vote.
    pub(super) valid_until: LeaseInstant,
    /// Set once the lock is lost.
    pub(super) loss_reason: Option<LossReason>,
    /// Whether the claim was withdrawn before the lock was lost.
    pub(super) was_withdrawn_before_loss: bool,
    /// Whether the loss was reported to `on_renewal` and the log.
    loss_emitted: bool,
    /// Whether dropping the guard after a loss logs a warning. True while the caller has the guard and no call has
    /// returned the loss to the caller.
    warns_on_drop: bool,
}

/// A loss that was neither logged nor returned to the caller before the guard was dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnreportedLoss {
    pub(crate) reason: LossReason,
    pub(crate) held_for: Duration,
}

/// Parameters of the next renewal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extension {
    pub(crate) ttl: Duration,
    /// Whether this extension reaches `max_hold`, so that no other follows.
    pub(crate) is_last: bool,
}

impl Extension {
    /// If this is the last extension, shortens it by the `delay` in sending it, so that the lock ends by `max_hold`.
    pub(crate) fn adjust_for_delay(&mut self, delay: Duration) {
        if self.is_last {
            self.ttl = self.ttl.saturating_sub(delay);
        }
    }
}

impl Claim {
    /// Starts the lease if a majority of the nodes still has a valid vote. Returns whether the lease was started.
    pub(crate) fn try_hold(&self, token: u64, ttl: Duration, span: Span) -> bool {
        let mut state = lock(&self.state);
        debug_assert!(state.lease.is_none(), "a claim has at most one lease");
        debug_assert!(state.release.is_none(), "a withdrawn claim never becomes a lock");
        // Safety rule 5 (`docs/proofs.md`): a vote's validity counts from before its command was sent, so it may have
        // expired by now. With a caller-supplied owner token, a vote also needs exactly this fencing token, because
        // another guard that shares the lock may have released it on that node.
        let acquired_at = clock::now();
        if !self.identity.attempt_id.is_empty() {
            state
                .node_states
                .iter_mut()
                .for_each(|node_state| node_state.vote.require_token(token));
        }
        let quorum_deadline = state.quorum_deadline().filter(|deadline| *deadline > acquired_at);
        let Some(valid_until) = quorum_deadline else { return false };
        debug_assert!(
            state.recount_confirms_quorum_until(valid_until),
            "a lease starts only with a majority"
        );
        state.lease = Some(Lease::new(self.label, token, ttl, acquired_at, valid_until));
        state.span = span;
        true
    }

    /// Whether the lock was ever held.
    pub(crate) fn was_held(&self) -> bool {
        lock(&self.state).lease.is_some()
    }

    pub(crate) fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.with_lease(|lease| lease.token).unwrap_or_default())
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.with_lease(|lease| lease.ttl).unwrap_or_default()
    }

    /// The TTL that a renewal sets, unless `max_hold` limits it.
    pub(crate) fn renewal_ttl(&self) -> Duration {
        self.with_lease(Lease::renewal_ttl).unwrap_or_default()
    }

    /// The deadline, to be compared with [`clock::now`] rather than tokio's clock. `None` if the lock was never held.
    pub(crate) fn valid_until(&self) -> Option<LeaseInstant> {
        self.with_lease(|lease| lease.valid_until)
    }

    /// Returns the deadline, or why the lock is not valid.
    pub(crate) fn check_valid(&self) -> Result<LeaseInstant, LossReason> {
        lock(&self.state).deadline(clock::now())
    }

    /// Like `check_valid`, but lets many claims share one clock reading. Returns `None` if the claim is withdrawn.
    pub(crate) fn check_active(
        &self,
        now: LeaseInstant,
    ) -> Option<Result<LeaseInstant, LossReason>> {
        let mut state = lock(&self.state);
        if state.release.is_some() { None } else { Some(state.deadline(now)) }
    }

    /// Like `check_valid`, but returns [`LossReason::Released`] if the guard gave the lock up while it was valid.
    pub(crate) fn check_owned(&self) -> Result<LeaseInstant, LossReason> {
        let mut state = lock(&self.state);
        if state.lease.as_ref().is_some_and(|lease| lease.was_withdrawn_before_loss) {
            return Err(LossReason::Released);
        }
        state.deadline(clock::now())
    }

    /// Whether the lock was held and is lost.
    pub(crate) fn is_lost(&self) -> bool {
        lock(&self.state).check_lost(clock::now()).is_some()
    }

    /// Whether the lock was lost because its key is gone or has another owner.
    pub(crate) fn is_taken(&self) -> bool {
        self.with_lease(|lease| lease.loss_reason) == Some(Some(LossReason::Taken))
    }

    /// Marks the lock as lost. An earlier loss keeps its reason.
    pub(crate) fn mark_lost(&self, reason: LossReason) {
        let mut state = lock(&self.state);
        let earlier_loss = state.check_lost(clock::now());
        if let (None, Some(lease)) = (earlier_loss, &mut state.lease) {
            lease.mark_lost(reason);
        }
        let waiters = state.take_ready_wakers();
        let wakeups = Wakeups { waiters, deadline_changed: true, ..Wakeups::default() };
        drop(state);
        wakeups.wake(self);
    }

    /// Returns the reason for the loss, to be reported to `on_renewal` and the log. Later calls return `None`.
    pub(crate) fn take_loss_event(&self) -> Option<LossReason> {
        let mut state = lock(&self.state);
        state.lease.as_mut()?.take_loss_event(clock::now())
    }

    /// Sets whether dropping the guard after a loss logs a warning.
    pub(crate) fn set_warns_on_drop(&self, enabled: bool) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.warns_on_drop = enabled;
        }
    }

    /// Records that the loss, if there is one, is being returned to the caller. `on_renewal` is still notified.
    pub(crate) fn mark_loss_returned(&self) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.warns_on_drop &= lease.loss_reason.is_none();
        }
    }

    /// Whether a loss was logged or returned to the caller.
    pub(crate) fn is_loss_reported(&self) -> bool {
        self.with_lease(|lease| {
            lease.loss_reason.is_some() && (lease.loss_emitted || !lease.warns_on_drop)
        }) == Some(true)
    }

    /// Takes the loss of a withdrawn claim, if the lock was lost before the withdrawal and that was never reported.
    pub(crate) fn take_unreported_loss(&self) -> Option<UnreportedLoss> {
        lock(&self.state).lease.as_mut()?.take_unreported_loss()
    }

    /// Records the TTL of an extend that a majority confirmed.
    pub(crate) fn set_ttl(&self, ttl: Duration) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.ttl = ttl;
        }
    }

    /// Resets the instant from which `min_hold` and `max_hold` are counted.
    pub(crate) fn set_acquired_at(&self, now: LeaseInstant) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.acquired_at = now;
        }
    }

    /// Makes an early release leave the key in place until `min_hold` after the acquisition.
    pub(crate) fn set_min_hold(&self, min_hold: Duration) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.min_hold = min_hold;
        }
    }

    /// The `hold` span, which covers the time for which the lock is held. If that is disabled, the span of the caller.
    pub(crate) fn span(&self) -> Span {
        lock(&self.state).span.clone()
    }
}

impl Lease {
    fn new(
        label: Label,
        token: u64,
        ttl: Duration,
        acquired_at: LeaseInstant,
        valid_until: LeaseInstant,
    ) -> Self {
        metrics::record_held(label);
        Self {
            label,
            token,
            ttl,
            initial_ttl: ttl,
            acquired_at,
            min_hold: Duration::ZERO,
            done_for: None,
            has_reached_max_hold: false,
            valid_until,
            loss_reason: None,
            was_withdrawn_before_loss: false,
            loss_emitted: false,
            warns_on_drop: false,
        }
    }

    /// Returns why the lock is lost at `now`, if it is. A lost lock never becomes valid again.
    pub(super) fn check_lost(&mut self, now: LeaseInstant) -> Option<LossReason> {
        if self.loss_reason.is_none() && now >= self.valid_until {
            self.mark_lost(LossReason::Expired);
        }
        self.loss_reason
    }

    pub(super) fn mark_lost(&mut self, reason: LossReason) {
        debug_assert!(self.loss_reason.is_none(), "a lease is lost only once");
        self.loss_reason = Some(reason);
        // The lease of a released lock also runs out, but that does not count as a loss.
        if !self.was_withdrawn_before_loss {
            metrics::record_lost(self.label, reason);
        }
    }

    /// Returns how long the release should leave the key in place, as a deadline, and with which mark. `None` means
    /// that the key is deleted. A lost lock is never marked as done, because its work may not have been exclusive.
    pub(super) fn keep_until(
        &self,
        is_valid: bool,
        now: LeaseInstant,
    ) -> Option<(LeaseInstant, Mark)> {
        let done_for = self.done_for.filter(|_| is_valid && now < self.valid_until);
        let done = done_for
            .and_then(|duration| now.checked_add(duration))
            .map(|deadline| (deadline, Mark::Done));
        let is_kept = is_valid && !self.min_hold.is_zero();
        done.or_else(|| is_kept.then(|| (self.acquired_at + self.min_hold, Mark::Kept)))
    }

    /// The TTL of a renewal. A short extend does not lower it, because the lock would then survive only short outages.
    pub(super) fn renewal_ttl(&self) -> Duration {
        self.ttl.max(self.initial_ttl)
    }

    /// When the final warning about failing renewals is due: shortly before the deadline, while the holder can still
    /// react.
    pub(super) fn final_warning_at(&self) -> LeaseInstant {
        let margin = self.renewal_ttl() / FINAL_WARNING_DIVISOR;
        self.valid_until.checked_sub(margin).unwrap_or(self.valid_until)
    }

    /// Returns the reason for the loss, to be reported to `on_renewal` and the log. Later calls return `None`.
    fn take_loss_event(&mut self, now: LeaseInstant) -> Option<LossReason> {
        let reason = self.check_lost(now)?;
        if self.loss_emitted {
            return None;
        }
        self.loss_emitted = true;
        Some(reason)
    }

    fn take_unreported_loss(&mut self) -> Option<UnreportedLoss> {
        if self.was_withdrawn_before_loss
            || !self.warns_on_drop
            || self.loss_reason == Some(LossReason::Closed)
        {
            return None;
        }
        let now = clock::now();
        let reason = self.take_loss_event(now)?;
        Some(UnreportedLoss { reason, held_for: now.saturating_duration_since(self.acquired_at) })
    }

    /// The extension to send at `now`, capped so that the lock ends by `max_hold`. Returns `None` if `max_hold`
    /// has been reached, or if this is the last extension and it would not move the deadline.
    pub(super) fn capped_extension(
        &self,
        now: LeaseInstant,
        max_hold: Duration,
        drift: ClockDrift,
    ) -> Option<Extension> {
        let remaining = max_hold.saturating_sub(now.saturating_duration_since(self.acquired_at));
        let ttl = self.renewal_ttl();
        let extension = Extension { ttl: ttl.min(remaining), is_last: remaining <= ttl };
        let extends_validity = drift.deadline(now, extension.ttl) > self.valid_until;
        Some(extension)
            .filter(|_| (extends_validity || !extension.is_last) && !self.has_reached_max_hold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn drift() -> ClockDrift {
        ClockDrift::new(0.0, SECOND)
    }

    /// A lease with a TTL of ten seconds, and its acquisition time.
    fn lease() -> (Lease, LeaseInstant) {
        let now = clock::now();
        (Lease::new(None, 7, 10 * SECOND, now, drift().deadline(now, 10 * SECOND)), now)
    }

    #[test]
    fn last_extension_is_skipped_if_deadline_would_not_move() {
        let (lease, acquired_at) = lease();
        assert!(lease.capped_extension(acquired_at, 10 * SECOND, drift()).is_none());
        assert!(lease.capped_extension(acquired_at + SECOND, 11 * SECOND, drift()).is_some());
    }

    /// After a long `extend` and a short one, the next renewal is due long before expiry and does not move the deadline.
    /// It must still be sent.
    #[test]
    fn only_last_extension_must_move_deadline() {
        let (mut lease, acquired_at) = lease();
        (lease.ttl, lease.initial_ttl) = (SECOND, SECOND);
        assert!(lease.capped_extension(acquired_at, 60 * SECOND, drift()).is_some());
        assert!(lease.capped_extension(acquired_at, SECOND, drift()).is_none());
    }

    #[test]
    fn no_extension_after_max_hold_is_reached() {
        let (mut lease, acquired_at) = lease();
        assert!(lease.capped_extension(acquired_at + SECOND, 60 * SECOND, drift()).is_some());
        lease.has_reached_max_hold = true;
        assert!(lease.capped_extension(acquired_at + SECOND, 60 * SECOND, drift()).is_none());
    }

    #[test]
    fn extension_reaching_max_hold_is_last() {
        let (lease, acquired_at) = lease();
        let last =
            |now| lease.capped_extension(now, 20 * SECOND, drift()).map(|it| (it.ttl, it.is_last));
        assert_eq!(last(acquired_at + 9 * SECOND), Some((10 * SECOND, false)));
        assert_eq!(last(acquired_at + 10 * SECOND), Some((10 * SECOND, true)));
        assert_eq!(last(acquired_at + 12 * SECOND), Some((8 * SECOND, true)));
    }

    #[test]
    fn delay_shortens_only_last_extension() {
        for (is_last, ttl) in [(true, 8 * SECOND), (false, 10 * SECOND)] {
            let mut extension = Extension { ttl: 10 * SECOND, is_last };
            extension.adjust_for_delay(2 * SECOND);
            assert_eq!(extension.ttl, ttl);
        }
    }

    #[test]
    fn only_valid_lease_is_marked_done() {
        let (mut lease, acquired_at) = lease();
        lease.done_for = Some(60 * SECOND);
        assert_eq!(
            lease.keep_until(true, acquired_at),
            Some((acquired_at + 60 * SECOND, Mark::Done))
        );
        assert_eq!(lease.keep_until(false, acquired_at), None);
        assert_eq!(lease.keep_until(true, acquired_at + 9 * SECOND), None);
    }

    #[test]
    fn final_warning_is_tenth_of_ttl_before_deadline() {
        let (lease, acquired_at) = lease();
        assert_eq!(lease.final_warning_at(), acquired_at + 8 * SECOND);
    }

    #[test]
    fn lease_is_lost_permanently_at_deadline() {
        let (mut lease, acquired_at) = lease();
        assert_eq!(lease.check_lost(acquired_at + 9 * SECOND - Duration::from_nanos(1)), None);
        assert_eq!(lease.check_lost(acquired_at + 9 * SECOND), Some(LossReason::Expired));
        assert_eq!(lease.check_lost(acquired_at), Some(LossReason::Expired));
    }

    #[test]
    fn loss_event_is_returned_once_and_only_after_loss() {
        let (mut lease, acquired_at) = lease();
        assert_eq!(lease.take_loss_event(acquired_at), None);
        lease.mark_lost(LossReason::Taken);
        assert_eq!(lease.take_loss_event(acquired_at), Some(LossReason::Taken));
        assert_eq!(lease.take_loss_event(acquired_at), None);
    }
}
