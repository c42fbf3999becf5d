//! The hold: what a claim is once a majority has granted it.

use std::time::Duration;

use tokio::time::Instant;
use tracing::Span;

use super::{Claim, News, release::Turn};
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
const ALARM: u32 = 10;

/// A held lock.
#[derive(Debug)]
pub(super) struct Held {
    label: Label,
    pub(super) token: u64,
    pub(super) ttl: Duration,
    pub(super) since: Instant,
    /// For how long the key stays at least, though the lock may be released before.
    pub(super) min_hold: Duration,
    /// For how long the release leaves the key as done.
    pub(super) done_for: Option<Duration>,
    /// It is not renewed any more.
    pub(super) is_stopped: bool,
    pub(super) valid_until: Instant,
    pub(super) lost: Option<LossReason>,
    /// Its guard has gone while it was valid.
    pub(super) is_let_go: bool,
    /// Whether the loss was told to `on_renewal` and the log.
    loss_told: bool,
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
    pub(crate) fn begin(&mut self, late: Duration) {
        if self.is_last {
            self.ttl = self.ttl.saturating_sub(late);
        }
    }
}

impl Claim {
    /// Turns the claim into a held lock, if a majority supports it yet. Returns whether it does.
    pub(crate) fn hold(&self, token: u64, ttl: Duration, span: Span) -> bool {
        let mut state = lock(&self.state);
        // Rule 5: time has run since before the first byte, so that a majority must still last now. A vote for a chosen
        // owner counts only beside the token: another guard may have released the lock there.
        let since = clock::now();
        if !self.identity.id.is_empty() {
            state.ballots.iter_mut().for_each(|ballot| ballot.vote.count_beside(token));
        }
        let supported = state.supported().filter(|until| *until > since);
        let Some(valid_until) = supported else { return false };
        state.held = Some(Held::new(self.label, token, ttl, since, valid_until));
        state.span = span;
        true
    }

    /// Whether the lock was ever held.
    pub(crate) fn was_held(&self) -> bool {
        lock(&self.state).held.is_some()
    }

    pub(crate) fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.held(|held| held.token).unwrap_or_default())
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.held(|held| held.ttl).unwrap_or_default()
    }

    /// The deadline, on the [clock]'s line.
    pub(crate) fn valid_until(&self) -> Option<Instant> {
        self.held(|held| held.valid_until)
    }

    /// The deadline, or why there is none any more.
    pub(crate) fn judge(&self) -> Result<Instant, LossReason> {
        lock(&self.state).deadline(clock::now())
    }

    /// The same by a reading of the clock that serves for many claims. `None`: it is withdrawn.
    pub(crate) fn judge_live(&self, now: Instant) -> Option<Result<Instant, LossReason>> {
        let mut state = lock(&self.state);
        if state.release.is_some() { None } else { Some(state.deadline(now)) }
    }

    /// The deadline, or why the lock is not its guard's any more: also that the guard has let go of it, which is no loss.
    pub(crate) fn fate(&self) -> Result<Instant, LossReason> {
        let mut state = lock(&self.state);
        if state.held.as_ref().is_some_and(|held| held.is_let_go) {
            return Err(LossReason::Released);
        }
        state.deadline(clock::now())
    }

    /// Whether the lock was held and is lost.
    pub(crate) fn is_lost(&self) -> bool {
        lock(&self.state).judge(clock::now()).is_some()
    }

    /// Whether the lock was lost because the key is gone or another's.
    pub(crate) fn is_taken(&self) -> bool {
        self.held(|held| held.lost) == Some(Some(LossReason::Taken))
    }

    /// Marks the lock as lost, unless it was before.
    pub(crate) fn lose(&self, reason: LossReason) {
        let mut state = lock(&self.state);
        let already = state.judge(clock::now());
        if let (None, Some(held)) = (already, &mut state.held) {
            held.lose(reason);
        }
        let news = News { waiters: state.take_answered(), has_moved: true, turn: Turn::default() };
        drop(state);
        news.tell(self);
    }

    /// The loss, if there is one that nobody was told yet.
    pub(crate) fn take_untold_loss(&self) -> Option<LossReason> {
        let mut state = lock(&self.state);
        state.held.as_mut()?.take_untold_loss(clock::now())
    }

    /// Sets whether dropping the guard after a loss logs a warning.
    pub(crate) fn warn_on_drop(&self, warns: bool) {
        if let Some(held) = &mut lock(&self.state).held {
            held.warns_on_drop = warns;
        }
    }

    /// Records that the loss, if there is one, is being returned to the caller. `on_renewal` is still notified.
    pub(crate) fn mark_loss_returned(&self) {
        if let Some(held) = &mut lock(&self.state).held {
            held.warns_on_drop &= held.lost.is_none();
        }
    }

    /// Whether a loss was logged or returned to the caller.
    pub(crate) fn is_loss_reported(&self) -> bool {
        self.held(|held| held.lost.is_some() && (held.loss_told || !held.warns_on_drop))
            == Some(true)
    }

    /// Takes the loss of a withdrawn claim, if it came before the withdrawal and was never reported.
    pub(crate) fn take_unreported_loss(&self) -> Option<UnreportedLoss> {
        lock(&self.state).held.as_mut()?.take_unreported_loss()
    }

    /// Notes the TTL of an extend that a majority confirmed.
    pub(crate) fn set_ttl(&self, ttl: Duration) {
        if let Some(held) = &mut lock(&self.state).held {
            held.ttl = ttl;
        }
    }

    /// Counts the hold from now on.
    pub(crate) fn begin_hold(&self, now: Instant) {
        if let Some(held) = &mut lock(&self.state).held {
            held.since = now;
        }
    }

    /// Has an early release leave the key in place until it was held for so long.
    pub(crate) fn keep_for(&self, min_hold: Duration) {
        if let Some(held) = &mut lock(&self.state).held {
            held.min_hold = min_hold;
        }
    }

    /// The span of the lock's life.
    pub(crate) fn span(&self) -> Span {
        lock(&self.state).span.clone()
    }
}

impl Held {
    pub(super) fn new(
        label: Label,
        token: u64,
        ttl: Duration,
        since: Instant,
        valid_until: Instant,
    ) -> Self {
        metrics::held(label);
        Self {
            label,
            token,
            ttl,
            since,
            min_hold: Duration::ZERO,
            done_for: None,
            is_stopped: false,
            valid_until,
            lost: None,
            is_let_go: false,
            loss_told: false,
            warns_on_drop: false,
        }
    }

    /// Whether the lock is lost by `now`; a loss is for ever.
    pub(super) fn judge(&mut self, now: Instant) -> Option<LossReason> {
        if self.lost.is_none() && now >= self.valid_until {
            self.lose(LossReason::Expired);
        }
        self.lost
    }

    pub(super) fn lose(&mut self, reason: LossReason) {
        self.lost = Some(reason);
        // What its guard has let go of ends, too, but that is no loss.
        if !self.is_let_go {
            metrics::lost(self.label, reason);
        }
    }

    /// Until when its release leaves the key in place, and as what. A lock that is lost marks nothing as done: its work is not
    /// known to have been its own.
    pub(super) fn left(&self, is_valid: bool, now: Instant) -> Option<(Instant, Mark)> {
        let done_for = self.done_for.filter(|_| is_valid && now < self.valid_until);
        let done = done_for.and_then(|keep| now.checked_add(keep)).map(|until| (until, Mark::Done));
        let is_kept = is_valid && !self.min_hold.is_zero();
        done.or_else(|| is_kept.then(|| (self.since + self.min_hold, Mark::Kept)))
    }

    /// Shortly before the deadline, when there is a last chance to do something about it.
    pub(super) fn alarm(&self) -> Instant {
        let early = self.ttl / ALARM;
        self.valid_until.checked_sub(early).unwrap_or(self.valid_until)
    }

    /// The loss, if there is one that nobody was told yet.
    pub(super) fn take_untold_loss(&mut self, now: Instant) -> Option<LossReason> {
        let reason = self.judge(now)?;
        if self.loss_told {
            return None;
        }
        self.loss_told = true;
        Some(reason)
    }

    fn take_unreported_loss(&mut self) -> Option<UnreportedLoss> {
        if self.is_let_go || !self.warns_on_drop || self.lost == Some(LossReason::Closed) {
            return None;
        }
        let now = clock::now();
        let reason = self.take_untold_loss(now)?;
        Some(UnreportedLoss { reason, held_for: now.saturating_duration_since(self.since) })
    }

    /// How a lock that may be held for so long is extended at this time. The last extension is made only if it gains
    /// anything.
    pub(super) fn last_extension(
        &self,
        now: Instant,
        max_hold: Duration,
        drift: ClockDrift,
    ) -> Option<Extension> {
        let left = max_hold.saturating_sub(now.saturating_duration_since(self.since));
        let extension = Extension { ttl: self.ttl.min(left), is_last: left <= self.ttl };
        let gains = drift.deadline(now, extension.ttl) > self.valid_until;
        Some(extension).filter(|_| (gains || !extension.is_last) && !self.is_stopped)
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
    fn held() -> (Held, Instant) {
        let now = Instant::now();
        (Held::new(None, 7, 10 * SECOND, now, drift().deadline(now, 10 * SECOND)), now)
    }

    #[test]
    fn an_extension_that_gains_nothing_is_not_made() {
        let (held, since) = held();
        assert!(held.last_extension(since, 10 * SECOND, drift()).is_none());
        assert!(held.last_extension(since + SECOND, 11 * SECOND, drift()).is_some());
    }

    /// An `extend` by less than is left makes the TTL shorter, and the next renewal comes long before the end.
    #[test]
    fn only_the_last_extension_has_to_gain_something() {
        let (mut held, since) = held();
        held.ttl = SECOND;
        assert!(held.last_extension(since, 60 * SECOND, drift()).is_some());
        assert!(held.last_extension(since, SECOND, drift()).is_none());
    }

    #[test]
    fn a_lock_that_is_not_renewed_any_more_is_not_extended() {
        let (mut held, since) = held();
        assert!(held.last_extension(since + SECOND, 60 * SECOND, drift()).is_some());
        held.is_stopped = true;
        assert!(held.last_extension(since + SECOND, 60 * SECOND, drift()).is_none());
    }

    #[test]
    fn an_extension_to_the_very_end_of_the_longest_hold_is_the_last() {
        let (held, since) = held();
        let last =
            |now| held.last_extension(now, 20 * SECOND, drift()).map(|it| (it.ttl, it.is_last));
        assert_eq!(last(since + 9 * SECOND), Some((10 * SECOND, false)));
        assert_eq!(last(since + 10 * SECOND), Some((10 * SECOND, true)));
        assert_eq!(last(since + 12 * SECOND), Some((8 * SECOND, true)));
    }

    #[test]
    fn the_last_extension_is_shorter_by_what_it_comes_too_late() {
        for (is_last, ttl) in [(true, 8 * SECOND), (false, 10 * SECOND)] {
            let mut extension = Extension { ttl: 10 * SECOND, is_last };
            extension.begin(2 * SECOND);
            assert_eq!(extension.ttl, ttl);
        }
    }

    #[test]
    fn only_a_valid_lock_is_left_as_done() {
        let (mut held, since) = held();
        held.done_for = Some(60 * SECOND);
        assert_eq!(held.left(true, since), Some((since + 60 * SECOND, Mark::Done)));
        assert_eq!(held.left(false, since), None);
        assert_eq!(held.left(true, since + 9 * SECOND), None);
    }

    #[test]
    fn the_alarm_is_a_tenth_of_the_ttl_before_the_deadline() {
        let (held, since) = held();
        assert_eq!(held.alarm(), since + 8 * SECOND);
    }

    #[test]
    fn a_lock_is_lost_at_its_deadline_and_for_ever() {
        let (mut held, since) = held();
        assert_eq!(held.judge(since + 9 * SECOND - Duration::from_nanos(1)), None);
        assert_eq!(held.judge(since + 9 * SECOND), Some(LossReason::Expired));
        assert_eq!(held.judge(since), Some(LossReason::Expired));
    }

    #[test]
    fn a_loss_is_told_once_and_a_lock_that_is_held_is_none() {
        let (mut held, since) = held();
        assert_eq!(held.take_untold_loss(since), None);
        held.lose(LossReason::Taken);
        assert_eq!(held.take_untold_loss(since), Some(LossReason::Taken));
        assert_eq!(held.take_untold_loss(since), None);
    }
}
