//! Whether a lock is renewed, and which timers the background task has for it.
//!
//! A *claim* is one attempt to acquire a lock, and the lock that it becomes. Renewal can be started and stopped from
//! any thread, while the timers belong to the background task. A lock must have exactly one renewal timer while it is
//! renewed, so both sides record their steps here, under the claim's mutex:
//!
//! ```text
//! Unset ──request_renewal_timer──▶ Requested ──take_missing_timers──▶ Set ──unschedule_if_stopped──▶ Unset
//! ```
//!
//! Stopping only changes the mode. The task discards the timer when it fires, so a start before then reuses it, and a
//! start after that requests a new one. A new background task has no timers, so it begins with `reset_timers`.

use std::{mem, sync::Arc};

use super::{Claim, options::RenewalConfig};
use crate::rt::{clock, lock};

/// Whether a lock is renewed in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalMode {
    /// Renewal was never started.
    Off,
    /// The lock is renewed, as far as `max_hold` allows.
    On,
    /// The caller has stopped renewal. The background task still reports the loss of the lock.
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RenewalTimer {
    Unset,
    /// The claim is on its way to the background task.
    Requested,
    /// The timer is pending, its renewal is in flight, or `max_hold` allows no further renewal.
    Set,
}

#[derive(Debug)]
pub(super) struct Schedule {
    pub(super) mode: RenewalMode,
    renewal_timer: RenewalTimer,
    has_deadline_timer: bool,
}

/// The timers that the background task must create for a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissingTimers {
    pub(crate) renewal: bool,
    pub(crate) deadline: bool,
}

impl Schedule {
    pub(super) fn new(renewal: Option<&RenewalConfig>) -> Self {
        let is_automatic = renewal.is_some_and(|renewal| renewal.is_automatic);
        let mode = if is_automatic { RenewalMode::On } else { RenewalMode::Off };
        Self { mode, renewal_timer: RenewalTimer::Unset, has_deadline_timer: false }
    }
}

impl Claim {
    pub(crate) fn renewal_mode(&self) -> RenewalMode {
        lock(&self.state).schedule.mode
    }

    /// Sets the renewal settings, unless the claim already has some, and turns renewal on if they are automatic.
    pub(crate) fn configure_renewal(&self, renewal: Arc<RenewalConfig>) {
        if self.renewal.get_or_init(|| renewal).is_automatic {
            lock(&self.state).schedule.mode = RenewalMode::On;
        }
    }

    /// Turns renewal on, with the default settings if the claim has none. Has no effect on a lost lock.
    pub(crate) fn start_renewal(&self) {
        self.renewal.get_or_init(|| RenewalConfig::new().into());
        let mut state = lock(&self.state);
        if state.check_lost(clock::now()).is_none() {
            state.schedule.mode = RenewalMode::On;
        }
    }

    /// Stops renewal. Has no effect on a lost lock, so that the stop is not logged as the cause of an earlier loss.
    pub(crate) fn stop_renewal(&self) {
        let mut state = lock(&self.state);
        if state.schedule.mode == RenewalMode::On && state.check_lost(clock::now()).is_none() {
            state.schedule.mode = RenewalMode::Stopped;
        }
    }

    /// Returns whether the caller must send the claim to the background task: renewal is on, and its timer is neither
    /// set nor already requested.
    pub(crate) fn request_renewal_timer(&self) -> bool {
        let schedule = &mut lock(&self.state).schedule;
        let is_needed =
            schedule.mode == RenewalMode::On && schedule.renewal_timer == RenewalTimer::Unset;
        if is_needed {
            schedule.renewal_timer = RenewalTimer::Requested;
        }
        is_needed
    }

    /// Returns the timers that the background task does not have yet, and records that it has them from now on.
    pub(crate) fn take_missing_timers(&self) -> MissingTimers {
        let schedule = &mut lock(&self.state).schedule;
        let renewal_timer = mem::replace(&mut schedule.renewal_timer, RenewalTimer::Set);
        let had_deadline_timer = mem::replace(&mut schedule.has_deadline_timer, true);
        MissingTimers { renewal: renewal_timer != RenewalTimer::Set, deadline: !had_deadline_timer }
    }

    /// Called when a renewal is due. Returns `true` if renewal is stopped, and the timer must therefore be discarded.
    pub(crate) fn unschedule_if_stopped(&self) -> bool {
        let mut state = lock(&self.state);
        let is_stopped = state.schedule.mode == RenewalMode::Stopped;
        if is_stopped {
            state.schedule.renewal_timer = RenewalTimer::Unset;
            // These would be out of date at the next start.
            state.renewal_failures = None;
        }
        is_stopped
    }

    /// Records that the timers ended with the previous background task. Returns whether the caller must send the claim
    /// to the new one.
    pub(crate) fn reset_timers(&self) -> bool {
        let mut state = lock(&self.state);
        let is_held = state.lease.is_some() && state.release.is_none();
        let is_needed = is_held && state.schedule.mode != RenewalMode::Off;
        if is_needed {
            state.schedule.renewal_timer = RenewalTimer::Requested;
            state.schedule.has_deadline_timer = false;
        }
        is_needed
    }
}
