//! The hold: what a claim is once a majority has granted it.

use std::time::Duration;

use tokio::time::Instant;
use tracing::Span;

use super::{Claim, Wakeups, release::ReleaseProgress};
use crate::{
    error::LossReason,
    metrics::{self, Label},
    rt::{clock, lock},
    types::{
        token::{FencingToken, Mark},
        validity::ClockDrift,
    },
};

/// Which part of the TTL is left at the alarm.
const FINAL_WARNING_DIVISOR: u32 = 10;

/// A held lock.
#[derive(Debug)]
pub(super) struct Lease {
    label: Label,
    pub(super) token: u64,
    pub(super) ttl: Duration,
    pub(super) acquired_at: Instant,
    /// For how long the key stays at least, though the lock may be released before.
    pub(super) min_hold: Duration,
    /// For how long the release leaves the key as done.
    pub(super) done_for: Option<Duration>,
    /// It is not renewed any more.
    pub(super) is_renewal_stopped: bool,
    pub(super) valid_until: Instant,
    pub(super) lost: Option<LossReason>,
    /// Its guard has gone while it was valid.
    pub(super) is_relinquished: bool,
    /// Whether the loss was told to `on_renewal` and the log.
    loss_emitted: bool,
    /// The caller has the guard, and no call has returned the loss to it.
    warns_on_drop: bool,
}

/// A loss that was neither logged nor returned to the caller before the guard was dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnreportedLoss {
    pub(crate) reason: LossReason,
    pub(crate) held_for: Duration,
}

/// What the next renewal is to do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extension {
    pub(crate) ttl: Duration,
    /// The lock may be held no longer than that.
    pub(crate) is_last: bool,
}

impl Extension {
    /// Begins so much later than it was due: the last must not carry the lock beyond its longest hold.
    pub(crate) fn adjust_for_delay(&mut self, delay: Duration) {
        if self.is_last {
            self.ttl = self.ttl.saturating_sub(delay);
        }
    }
}

impl Claim {
    /// Turns the claim into a held lock, if a majority supports it yet. Returns whether it does.
    pub(crate) fn try_hold(&self, token: u64, ttl: Duration, span: Span) -> bool {
        let mut state = lock(&self.state);
        // Rule 5: time has run since before the first byte, so that a majority must still last now. A vote for a chosen
        // owner counts only beside the token: another guard may have released the lock there.
        let acquired_at = clock::now();
        if !self.identity.id.is_empty() {
            state
                .node_states
                .iter_mut()
                .for_each(|node_state| node_state.vote.require_token(token));
        }
        let quorum_deadline = state.quorum_deadline().filter(|deadline| *deadline > acquired_at);
        let Some(valid_until) = quorum_deadline else { return false };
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

    /// The deadline, on the [clock]'s line.
    pub(crate) fn valid_until(&self) -> Option<Instant> {
        self.with_lease(|lease| lease.valid_until)
    }

    /// The deadline, or why there is none any more.
    pub(crate) fn check_valid(&self) -> Result<Instant, LossReason> {
        lock(&self.state).deadline(clock::now())
    }

    /// The same by a reading of the clock that serves for many claims. `None`: it is withdrawn.
    pub(crate) fn check_active(&self, now: Instant) -> Option<Result<Instant, LossReason>> {
        let mut state = lock(&self.state);
        if state.release.is_some() { None } else { Some(state.deadline(now)) }
    }

    /// The deadline, or why the lock is not its guard's any more: also that the guard has let go of it, which is no loss.
    pub(crate) fn check_owned(&self) -> Result<Instant, LossReason> {
        let mut state = lock(&self.state);
        if state.lease.as_ref().is_some_and(|lease| lease.is_relinquished) {
            return Err(LossReason::Released);
        }
        state.deadline(clock::now())
    }

    /// Whether the lock was held and is lost.
    pub(crate) fn is_lost(&self) -> bool {
        lock(&self.state).check_lost(clock::now()).is_some()
    }

    /// Whether the lock was lost because the key is gone or another's.
    pub(crate) fn is_taken(&self) -> bool {
        self.with_lease(|lease| lease.lost) == Some(Some(LossReason::Taken))
    }

    /// Marks the lock as lost, unless it was before.
    pub(crate) fn mark_lost(&self, reason: LossReason) {
        let mut state = lock(&self.state);
        let earlier_loss = state.check_lost(clock::now());
        if let (None, Some(lease)) = (earlier_loss, &mut state.lease) {
            lease.mark_lost(reason);
        }
        let wakeups = Wakeups {
            waiters: state.take_ready(),
            deadline_changed: true,
            progress: ReleaseProgress::default(),
        };
        drop(state);
        wakeups.wake(self);
    }

    /// The loss, if there is one that nobody was told yet.
    pub(crate) fn take_loss_event(&self) -> Option<LossReason> {
        let mut state = lock(&self.state);
        state.lease.as_mut()?.take_loss_event(clock::now())
    }

    /// Sets whether dropping the guard after a loss logs a warning.
    pub(crate) fn warn_on_drop(&self, enabled: bool) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.warns_on_drop = enabled;
        }
    }

    /// Records that the loss, if there is one, is being returned to the caller. `on_renewal` is still notified.
    pub(crate) fn mark_loss_returned(&self) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.warns_on_drop &= lease.lost.is_none();
        }
    }

    /// Whether a loss was logged or returned to the caller.
    pub(crate) fn is_loss_reported(&self) -> bool {
        self.with_lease(|lease| {
            lease.lost.is_some() && (lease.loss_emitted || !lease.warns_on_drop)
        }) == Some(true)
    }

    /// Takes the loss of a withdrawn claim, if it came before the withdrawal and was never reported.
    pub(crate) fn take_unreported_loss(&self) -> Option<UnreportedLoss> {
        lock(&self.state).lease.as_mut()?.take_unreported_loss()
    }

    /// Notes the TTL of an extend that a majority confirmed.
    pub(crate) fn set_ttl(&self, ttl: Duration) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.ttl = ttl;
        }
    }

    /// Counts the hold from now on.
    pub(crate) fn set_acquired_at(&self, now: Instant) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.acquired_at = now;
        }
    }

    /// Has an early release leave the key in place until it was held for so long.
    pub(crate) fn set_min_hold(&self, min_hold: Duration) {
        if let Some(lease) = &mut lock(&self.state).lease {
            lease.min_hold = min_hold;
        }
    }

    /// The span of the lock's life.
    pub(crate) fn span(&self) -> Span {
        lock(&self.state).span.clone()
    }
}

impl Lease {
    pub(super) fn new(
        label: Label,
        token: u64,
        ttl: Duration,
        acquired_at: Instant,
        valid_until: Instant,
    ) -> Self {
        metrics::record_held(label);
        Self {
            label,
            token,
            ttl,
            acquired_at,
            min_hold: Duration::ZERO,
            done_for: None,
            is_renewal_stopped: false,
            valid_until,
            lost: None,
            is_relinquished: false,
            loss_emitted: false,
            warns_on_drop: false,
        }
    }

    /// Whether the lock is lost by `now`; a loss is for ever.
    pub(super) fn check_lost(&mut self, now: Instant) -> Option<LossReason> {
        if self.lost.is_none() && now >= self.valid_until {
            self.mark_lost(LossReason::Expired);
        }
        self.lost
    }

    pub(super) fn mark_lost(&mut self, reason: LossReason) {
        self.lost = Some(reason);
        // What its guard has let go of ends, too, but that is no loss.
        if !self.is_relinquished {
            metrics::record_lost(self.label, reason);
        }
    }

    /// Until when its release leaves the key in place, and as what. A lock that is lost marks nothing as done: its work is not
    /// known to have been its own.
    pub(super) fn keep_until(&self, is_valid: bool, now: Instant) -> Option<(Instant, Mark)> {
        let done_for = self.done_for.filter(|_| is_valid && now < self.valid_until);
        let done =
            done_for.and_then(|keep| now.checked_add(keep)).map(|deadline| (deadline, Mark::Done));
        let is_kept = is_valid && !self.min_hold.is_zero();
        done.or_else(|| is_kept.then(|| (self.acquired_at + self.min_hold, Mark::Kept)))
    }

    /// Shortly before the deadline, when there is a last chance to do something about it.
    pub(super) fn final_warning_at(&self) -> Instant {
        let margin = self.ttl / FINAL_WARNING_DIVISOR;
        self.valid_until.checked_sub(margin).unwrap_or(self.valid_until)
    }

    /// The loss, if there is one that nobody was told yet.
    pub(super) fn take_loss_event(&mut self, now: Instant) -> Option<LossReason> {
        let reason = self.check_lost(now)?;
        if self.loss_emitted {
            return None;
        }
        self.loss_emitted = true;
        Some(reason)
    }

    fn take_unreported_loss(&mut self) -> Option<UnreportedLoss> {
        if self.is_relinquished || !self.warns_on_drop || self.lost == Some(LossReason::Closed) {
            return None;
        }
        let now = clock::now();
        let reason = self.take_loss_event(now)?;
        Some(UnreportedLoss { reason, held_for: now.saturating_duration_since(self.acquired_at) })
    }

    /// How a lock that may be held for so long is extended at this time. The last extension is made only if it gains
    /// anything.
    pub(super) fn capped_extension(
        &self,
        now: Instant,
        max_hold: Duration,
        drift: ClockDrift,
    ) -> Option<Extension> {
        let remaining = max_hold.saturating_sub(now.saturating_duration_since(self.acquired_at));
        let extension = Extension { ttl: self.ttl.min(remaining), is_last: remaining <= self.ttl };
        let extends_validity = drift.deadline(now, extension.ttl) > self.valid_until;
        Some(extension)
            .filter(|_| (extends_validity || !extension.is_last) && !self.is_renewal_stopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn drift() -> ClockDrift {
        ClockDrift::new(0.0, SECOND)
    }

    /// A lock of ten seconds, and since when it is held.
    fn lease() -> (Lease, Instant) {
        let now = Instant::now();
        (Lease::new(None, 7, 10 * SECOND, now, drift().deadline(now, 10 * SECOND)), now)
    }

    #[test]
    fn an_extension_that_gains_nothing_is_not_made() {
        let (lease, acquired_at) = lease();
        assert!(lease.capped_extension(acquired_at, 10 * SECOND, drift()).is_none());
        assert!(lease.capped_extension(acquired_at + SECOND, 11 * SECOND, drift()).is_some());
    }

    /// An `extend` by less than is left makes the TTL shorter, and the next renewal comes long before the end.
    #[test]
    fn only_the_last_extension_has_to_gain_something() {
        let (mut lease, acquired_at) = lease();
        lease.ttl = SECOND;
        assert!(lease.capped_extension(acquired_at, 60 * SECOND, drift()).is_some());
        assert!(lease.capped_extension(acquired_at, SECOND, drift()).is_none());
    }

    #[test]
    fn a_lock_that_is_not_renewed_any_more_is_not_extended() {
        let (mut lease, acquired_at) = lease();
        assert!(lease.capped_extension(acquired_at + SECOND, 60 * SECOND, drift()).is_some());
        lease.is_renewal_stopped = true;
        assert!(lease.capped_extension(acquired_at + SECOND, 60 * SECOND, drift()).is_none());
    }

    #[test]
    fn an_extension_to_the_very_end_of_the_longest_hold_is_the_last() {
        let (lease, acquired_at) = lease();
        let last =
            |now| lease.capped_extension(now, 20 * SECOND, drift()).map(|it| (it.ttl, it.is_last));
        assert_eq!(last(acquired_at + 9 * SECOND), Some((10 * SECOND, false)));
        assert_eq!(last(acquired_at + 10 * SECOND), Some((10 * SECOND, true)));
        assert_eq!(last(acquired_at + 12 * SECOND), Some((8 * SECOND, true)));
    }

    #[test]
    fn the_last_extension_is_shorter_by_what_it_comes_too_late() {
        for (is_last, ttl) in [(true, 8 * SECOND), (false, 10 * SECOND)] {
            let mut extension = Extension { ttl: 10 * SECOND, is_last };
            extension.adjust_for_delay(2 * SECOND);
            assert_eq!(extension.ttl, ttl);
        }
    }

    #[test]
    fn only_a_valid_lock_is_left_as_done() {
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
    fn the_alarm_is_a_tenth_of_the_ttl_before_the_deadline() {
        let (lease, acquired_at) = lease();
        assert_eq!(lease.final_warning_at(), acquired_at + 8 * SECOND);
    }

    #[test]
    fn a_lock_is_lost_at_its_deadline_and_for_ever() {
        let (mut lease, acquired_at) = lease();
        assert_eq!(lease.check_lost(acquired_at + 9 * SECOND - Duration::from_nanos(1)), None);
        assert_eq!(lease.check_lost(acquired_at + 9 * SECOND), Some(LossReason::Expired));
        assert_eq!(lease.check_lost(acquired_at), Some(LossReason::Expired));
    }

    #[test]
    fn a_loss_is_told_once_and_a_lock_that_is_held_is_none() {
        let (mut lease, acquired_at) = lease();
        assert_eq!(lease.take_loss_event(acquired_at), None);
        lease.mark_lost(LossReason::Taken);
        assert_eq!(lease.take_loss_event(acquired_at), Some(LossReason::Taken));
        assert_eq!(lease.take_loss_event(acquired_at), None);
    }
}
