//! Whether a lock is renewed, when and for how long, and which timers the background task has for it.
//!
//! Renewal can be started and stopped from any thread, while the timers belong to the background task. A lock must have
//! exactly one renewal timer while it is renewed, so both sides record their steps here, under one mutex:
//!
//! ```text
//! Unset ──request_renewal_timer──▶ Requested ──take_missing_timers──▶ Set ──unschedule_unless_renewed──▶ Unset
//! ```
//!
//! Stopping only changes the mode. The task discards the timer when it fires, so a start before then reuses it, and a
//! start after that requests a new one. A new background task has no timers, so it begins with `reset_timers`.
//!
//! Renewal is *paused* while the last report of progress is older than the lock's `progress_timeout`. That is computed from the
//! time, so it holds even while the task does not run. The timer is discarded as after a stop, and a report acts as the start.
//!
//! The timer for the deadline stays after a stop or pause, so that the loss is still reported.

use std::{
    mem,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use super::{
    Claim,
    lease::{Lease, Status},
    options::{RenewalCallback, RenewalConfig, RenewalMode},
};
use crate::{
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    types::validity::ClockDrift,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RenewalTimer {
    Unset,
    /// The claim is on its way to the background task, or its timers are deferred.
    Requested,
    /// The timer is pending, its renewal is in flight, or `max_hold` allows no further renewal.
    Set,
}

/// The renewal schedule of one claim.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// Unset until the request or the first start of renewal provides the settings.
    config: OnceLock<Arc<RenewalConfig>>,
    state: Mutex<ScheduleState>,
}

#[derive(Debug)]
struct ScheduleState {
    mode: RenewalMode,
    /// See [`Schedule::started_at`].
    started_at: Option<LeaseInstant>,
    /// When progress was last reported. Only recorded for a lock with a `progress_timeout`.
    progress_at: Option<LeaseInstant>,
    renewal_timer: RenewalTimer,
    has_deadline_timer: bool,
    /// Whether the background task has begun a renewal that has no result yet.
    is_renewal_pending: bool,
    /// Whether `max_hold` has ended automatic renewal, which is permanent.
    has_reached_max_hold: bool,
    /// Whether the latest healing has started on a caller's runtime, and no renewal has followed.
    caller_heals: bool,
}

impl ScheduleState {
    const fn may_renew_again(&self) -> bool {
        self.mode.is_renewed() && !self.has_reached_max_hold
    }

    fn turn_on(&mut self, mode: RenewalMode) {
        if !mem::replace(&mut self.mode, mode).is_renewed() {
            self.started_at = Some(clock::now());
        }
    }
}

/// Why a renewal that is due is not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unscheduled {
    Stopped,
    Paused,
}

/// The timers that the background task must create for a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissingTimers {
    pub(crate) renewal: bool,
    pub(crate) deadline: bool,
}

impl Schedule {
    pub(super) fn new(config: Option<Arc<RenewalConfig>>) -> Self {
        let state = ScheduleState {
            mode: config.as_ref().map_or(RenewalMode::Off, |config| config.initial_mode),
            started_at: None,
            progress_at: None,
            renewal_timer: RenewalTimer::Unset,
            has_deadline_timer: false,
            is_renewal_pending: false,
            has_reached_max_hold: false,
            caller_heals: false,
        };
        Self { config: config.map(OnceLock::from).unwrap_or_default(), state: Mutex::new(state) }
    }

    /// The renewal settings, if there are any. [`mode`](Self::mode) says whether they are in use.
    pub(crate) fn config(&self) -> Option<&RenewalConfig> {
        self.config.get().map(|config| &**config)
    }

    /// The `on_renewal` callback, if there is one and renewal was ever started.
    pub(crate) fn callback(&self) -> Option<&RenewalCallback> {
        self.config()?.on_event.as_ref().filter(|_| self.mode() != RenewalMode::Off)
    }

    pub(crate) fn mode(&self) -> RenewalMode {
        lock(&self.state).mode
    }

    /// When renewal was last turned on or resumed, unless it has been on since the lock was granted.
    pub(crate) fn started_at(&self) -> Option<LeaseInstant> {
        lock(&self.state).started_at
    }

    /// Sets the renewal settings, unless there already are some, and turns renewal on if they say so.
    pub(crate) fn configure(&self, config: Arc<RenewalConfig>) {
        let mode = self.config.get_or_init(|| config).initial_mode;
        if mode.is_renewed() {
            lock(&self.state).turn_on(mode);
        }
    }

    /// Turns renewal on, with the default settings if there are none. Has no effect on a lost lock.
    pub(crate) fn start(&self, status: Status) {
        self.config.get_or_init(|| RenewalConfig::new().into());
        if status.loss().is_none() {
            lock(&self.state).turn_on(RenewalMode::On);
        }
    }

    /// Stops renewal. Has no effect on a lost lock, so that the stop is not logged as the cause of an earlier loss.
    pub(crate) fn stop(&self, status: Status) {
        let mut state = lock(&self.state);
        if state.mode.is_renewed() && status.loss().is_none() {
            state.mode = RenewalMode::Stopped;
        }
    }

    /// Ends an implied renewal, because the caller extends the lock itself.
    pub(crate) fn on_extend(&self) {
        let mut state = lock(&self.state);
        if state.mode == RenewalMode::Implied {
            state.mode = RenewalMode::EndedByExtend;
        }
    }

    pub(crate) fn progress_timeout(&self) -> Option<Duration> {
        self.config()?.progress_timeout
    }

    /// Records a report of progress. Returns whether it ends a pause, so that the caller must schedule renewal again.
    pub(crate) fn on_progress(&self) -> bool {
        let mut state = lock(&self.state);
        // Read after locking, so that this finds every pause that the task or the stall check has found.
        let now = clock::now();
        let was_paused = self.is_paused(&state, now);
        if was_paused {
            state.started_at = Some(now);
        }
        state.progress_at = Some(now);
        was_paused
    }

    /// Whether renewal is on at `at`, and neither `max_hold` has ended it nor `progress_timeout` has paused it.
    pub(crate) fn is_active_at(&self, at: LeaseInstant) -> bool {
        let state = lock(&self.state);
        state.may_renew_again() && !self.is_paused(&state, at)
    }

    /// Whether renewal is paused at `at`, according to the last report.
    pub(crate) fn is_paused_at(&self, at: LeaseInstant) -> bool {
        self.is_paused(&lock(&self.state), at)
    }

    fn is_paused(&self, state: &ScheduleState, at: LeaseInstant) -> bool {
        let (Some(timeout), Some(progress_at)) = (self.progress_timeout(), state.progress_at)
        else {
            return false;
        };
        state.may_renew_again() && at - progress_at > timeout
    }

    /// Returns the mode if the caller must pass the claim to the background task: the lock is renewed, and its timer is
    /// neither set nor already requested.
    pub(crate) fn request_renewal_timer(&self) -> Option<RenewalMode> {
        let mut state = lock(&self.state);
        let is_needed = state.mode.is_renewed() && state.renewal_timer == RenewalTimer::Unset;
        if is_needed {
            state.renewal_timer = RenewalTimer::Requested;
        }
        is_needed.then_some(state.mode)
    }

    pub(crate) fn is_timer_requested(&self) -> bool {
        lock(&self.state).renewal_timer == RenewalTimer::Requested
    }

    /// Records that healing starts. Returns whether it belongs on the background task's runtime, because the lock lasts only if
    /// that task runs. With an implied renewal, that is not assumed until the task has set the lock's timers, because a program
    /// that holds its locks briefly can leave the task's runtime idle.
    pub(crate) fn on_healing_start(&self) -> bool {
        let mut state = lock(&self.state);
        let depends_on_task = state.mode == RenewalMode::On
            || state.mode == RenewalMode::Implied && state.renewal_timer == RenewalTimer::Set;
        state.caller_heals = !depends_on_task;
        depends_on_task
    }

    /// Returns `true` once if the latest healing has started on a caller's runtime.
    pub(crate) fn take_caller_heals(&self) -> bool {
        mem::take(&mut lock(&self.state).caller_heals)
    }

    /// Returns the timers that the background task does not have yet, and records that it has them from now on.
    pub(crate) fn take_missing_timers(&self) -> MissingTimers {
        let mut state = lock(&self.state);
        let renewal_timer = mem::replace(&mut state.renewal_timer, RenewalTimer::Set);
        let had_deadline_timer = mem::replace(&mut state.has_deadline_timer, true);
        MissingTimers { renewal: renewal_timer != RenewalTimer::Set, deadline: !had_deadline_timer }
    }

    /// Called when a renewal is due. Returns why the timer must be discarded instead, if it must.
    pub(crate) fn unschedule_unless_renewed(&self, now: LeaseInstant) -> Option<Unscheduled> {
        let mut state = lock(&self.state);
        let cause = if !state.mode.is_renewed() {
            Unscheduled::Stopped
        } else if self.is_paused(&state, now) {
            Unscheduled::Paused
        } else {
            return None;
        };
        state.renewal_timer = RenewalTimer::Unset;
        state.is_renewal_pending = false;
        Some(cause)
    }

    /// Records that the timers of a held or lost lock ended with the previous background task. Returns whether the
    /// caller must send the claim to the new one.
    pub(crate) fn reset_timers(&self) -> bool {
        let mut state = lock(&self.state);
        let is_needed = state.mode != RenewalMode::Off;
        if is_needed {
            state.renewal_timer = RenewalTimer::Requested;
            state.has_deadline_timer = false;
            state.is_renewal_pending = false;
        }
        is_needed
    }

    pub(crate) fn is_renewal_pending(&self) -> bool {
        lock(&self.state).is_renewal_pending
    }

    pub(crate) fn set_renewal_pending(&self, is_pending: bool) {
        lock(&self.state).is_renewal_pending = is_pending;
    }

    pub(crate) fn has_reached_max_hold(&self) -> bool {
        lock(&self.state).has_reached_max_hold
    }

    /// Ends automatic renewal permanently. Returns `true` the first time.
    pub(crate) fn mark_max_hold_reached(&self) -> bool {
        !mem::replace(&mut lock(&self.state).has_reached_max_hold, true)
    }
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

/// When the next renewal of `claim` is due under `config`.
pub(crate) fn renewal_due_at(
    claim: &Claim,
    config: &RenewalConfig,
    now: LeaseInstant,
) -> Option<LeaseInstant> {
    let (lease, drift) = lease_and_drift(claim)?;
    let ttl = lease.renewal_ttl();
    let validity = drift.usable_ttl(ttl);
    // Count from when the last extension was sent. Its reply may have arrived much later.
    let extended_at = lease.valid_until.checked_sub(validity)?.min(now);
    Some(config.next_due(extended_at, ttl, validity))
}

/// The extension for a renewal of `claim` at `now`, or `None` if `max_hold` allows no further extension.
pub(crate) fn next_extension(claim: &Claim, now: LeaseInstant) -> Option<Extension> {
    let (lease, drift) = lease_and_drift(claim)?;
    match claim.schedule.config().and_then(|config| config.max_hold) {
        None => Some(Extension { ttl: lease.renewal_ttl(), is_last: false }),
        Some(_) if claim.schedule.has_reached_max_hold() => None,
        Some(max_hold) => capped_extension(&lease, now, max_hold, drift),
    }
}

fn lease_and_drift(claim: &Claim) -> Option<(Lease, ClockDrift)> {
    claim.read(|state| Some((state.lease.clone()?, state.drift)))
}

/// The extension to send at `now`, capped so that the lock ends by `max_hold`. Returns `None` if this is the last
/// extension and it would not move the deadline.
fn capped_extension(
    lease: &Lease,
    now: LeaseInstant,
    max_hold: Duration,
    drift: ClockDrift,
) -> Option<Extension> {
    let remaining = max_hold.saturating_sub(now.saturating_duration_since(lease.acquired_at));
    let ttl = lease.renewal_ttl();
    let extension = Extension { ttl: ttl.min(remaining), is_last: remaining <= ttl };
    let extends_validity = drift.deadline(now, extension.ttl) > lease.valid_until;
    (extends_validity || !extension.is_last).then_some(extension)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::claim::lease::tests::{SECOND, drift, lease};

    #[test]
    fn last_extension_is_skipped_if_deadline_would_not_move() {
        let (lease, acquired_at) = lease();
        assert!(capped_extension(&lease, acquired_at, 10 * SECOND, drift()).is_none());
        assert!(capped_extension(&lease, acquired_at + SECOND, 11 * SECOND, drift()).is_some());
    }

    /// After a long `extend` and a short one, the next renewal is due long before expiry and does not move the deadline.
    /// It must still be sent.
    #[test]
    fn only_last_extension_must_move_deadline() {
        let acquired_at = lease().1;
        let lease = Lease::new(7, SECOND, acquired_at, acquired_at + 9 * SECOND);
        assert!(capped_extension(&lease, acquired_at, 60 * SECOND, drift()).is_some());
        assert!(capped_extension(&lease, acquired_at, SECOND, drift()).is_none());
    }

    #[test]
    fn extension_reaching_max_hold_is_last() {
        let (lease, acquired_at) = lease();
        let last = |now| {
            capped_extension(&lease, now, 20 * SECOND, drift()).map(|it| (it.ttl, it.is_last))
        };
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
}
