//! The options of a claim besides its key and owner: its origin, its label and its renewal schedule.

use std::{fmt, sync::Arc, time::Duration};

use tokio::runtime::Handle;

use crate::{metrics::Label, rt::clock::LeaseInstant, rt::random, types::event::RenewalEvent};

#[derive(Debug)]
pub(crate) struct ClaimOptions {
    pub(super) origin: Origin,
    /// `None` if the request has no renewal settings.
    pub(crate) renewal: Option<Arc<RenewalConfig>>,
    pub(crate) label: Label,
}

impl ClaimOptions {
    pub(crate) const fn new(
        origin: Origin,
        renewal: Option<Arc<RenewalConfig>>,
        label: Label,
    ) -> Self {
        Self { origin, renewal, label }
    }
}

/// Where a claim's lock comes from. This decides which keys are released if the claim never becomes a held lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The claim acquires a new lock. Any key that it may have set is released.
    Acquired,
    /// The claim takes over (adopts) another guard's lock. Nothing is released unless the adoption succeeds.
    Adopted,
}

/// Whether a lock is renewed in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalMode {
    /// Renewal was never started.
    Off,
    /// The lock is renewed, as far as `max_hold` and `progress_timeout` allow.
    On,
    /// Like `On`, but only because neither the request nor the manager has a `ttl`.
    Implied,
    /// The caller has stopped renewal. The background task still reports the loss of the lock.
    Stopped,
    /// Like `Stopped`, because the caller has extended a lock whose renewal was implied.
    EndedByExtend,
}

impl RenewalMode {
    pub(crate) const fn is_renewed(self) -> bool {
        matches!(self, Self::On | Self::Implied)
    }
}

/// Settings for automatic renewal.
#[derive(Clone)]
pub(crate) struct RenewalConfig {
    /// The mode at the acquisition. If it is `Off`, the settings are kept for `LockGuard::start_renewal`.
    pub(crate) initial_mode: RenewalMode,
    /// The renewal interval. Defaults to a third of the TTL.
    pub(crate) every: Option<Duration>,
    /// The limit on how long renewals keep the lock, counted from its acquisition.
    pub(crate) max_hold: Option<Duration>,
    /// The lock is renewed only if the last report of progress is at most this old.
    pub(crate) progress_timeout: Option<Duration>,
    pub(crate) on_event: Option<RenewalCallback>,
    /// The latest time for the first renewal. Used so that the locks of a `LockSet` are renewed together.
    pub(crate) first_due: Option<LeaseInstant>,
    /// A random number in `[0, 1)`. It shortens the interval by up to a tenth, to spread out the renewals of locks that
    /// were acquired together.
    jitter: f64,
}

/// The user's `on_renewal` callback.
pub(super) type RenewalCallback = Arc<dyn Fn(&RenewalEvent) + Send + Sync>;

impl RenewalConfig {
    pub(crate) fn new() -> Self {
        Self {
            initial_mode: RenewalMode::On,
            every: None,
            max_hold: None,
            progress_timeout: None,
            on_event: None,
            first_due: None,
            jitter: random::unit(),
        }
    }

    /// Sets `on_event` to call `callback` in the context of the current runtime, if there is one. That keeps the tasks that it spawns
    /// off the dedicated thread, where they would end with the manager, and could block its renewals.
    pub(crate) fn set_callback(
        &mut self,
        callback: impl Fn(&RenewalEvent) + Send + Sync + 'static,
    ) {
        let runtime = Handle::try_current().ok();
        self.on_event = Some(Arc::new(move |event| {
            let _entered = runtime.as_ref().map(Handle::enter);
            callback(event);
        }));
    }

    /// Whether the request has an option that turns renewal on, or is for a method that does so.
    pub(crate) fn is_explicit(&self) -> bool {
        self.initial_mode == RenewalMode::On
    }

    /// When the next renewal is due, for a lock last extended at `extended_at`. `validity` is `ttl` minus drift.
    pub(super) fn next_due(
        &self,
        extended_at: LeaseInstant,
        ttl: Duration,
        validity: Duration,
    ) -> LeaseInstant {
        let next_due = extended_at + self.interval(ttl, validity);
        self.first_due
            .filter(|first_due| extended_at < *first_due)
            .map_or(next_due, |first_due| next_due.min(first_due))
    }

    /// The TTL that a lock still has just before an on-time renewal, reduced by a quarter to allow for slow replies.
    pub(crate) fn min_remaining(&self, ttl: Duration) -> Duration {
        let every = self.every.unwrap_or(ttl / 3).min(max_interval(ttl, ttl));
        ttl.saturating_sub(every) * 3 / 4
    }

    /// The time between renewals, with jitter applied.
    fn interval(&self, ttl: Duration, validity: Duration) -> Duration {
        // With a large drift allowance, `every` may not fit the validity.
        let every = self.every.filter(|every| *every <= max_interval(ttl, validity));
        let interval = every.unwrap_or_else(|| (ttl / 3).min(validity / 2));
        interval.mul_f64(1.0 - self.jitter / 10.0)
    }
}

/// The longest allowed renewal interval, which leaves time for a late or retried renewal. The `validity` bound matters
/// when the drift allowance is a large part of the TTL.
pub(crate) fn max_interval(ttl: Duration, validity: Duration) -> Duration {
    (ttl.saturating_mul(4) / 5).min(validity.saturating_mul(9) / 10)
}

impl fmt::Debug for RenewalConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { every, max_hold, progress_timeout, .. } = self;
        f.debug_struct("Renewal")
            .field("every", every)
            .field("max_hold", max_hold)
            .field("progress_timeout", progress_timeout)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rt::clock;

    #[test]
    fn jitter_shortens_interval_by_at_most_one_tenth() {
        let ttl = Duration::from_secs(30);
        let interval = |jitter| RenewalConfig { jitter, ..RenewalConfig::new() }.interval(ttl, ttl);
        let intervals = [0.0, 0.5, 1.0].map(|jitter| interval(jitter).as_secs_f64());
        assert_eq!(intervals, [10.0, 9.5, 9.0]);
    }

    #[test]
    fn interval_fits_validity_when_drift_is_large() {
        let (ttl, validity) = (Duration::from_secs(10), Duration::from_secs(3));
        let interval = |every| {
            RenewalConfig { jitter: 0.0, every, ..RenewalConfig::new() }.interval(ttl, validity)
        };
        assert_eq!(
            [interval(None), interval(Some(ttl / 2)), interval(Some(ttl / 4))],
            [validity / 2, validity / 2, ttl / 4]
        );
    }

    #[test]
    fn min_remaining_is_three_quarters_of_ttl_minus_interval() {
        let (secs, ttl) = (Duration::from_secs, Duration::from_secs(30));
        let remaining = |every| RenewalConfig { every, ..RenewalConfig::new() }.min_remaining(ttl);
        assert_eq!(
            [remaining(None), remaining(Some(secs(10))), remaining(Some(secs(2)))],
            [15, 15, 21].map(secs)
        );
        assert_eq!(remaining(Some(secs(29))), secs(6) * 3 / 4, "the interval is capped");
        assert_eq!(max_interval(ttl, ttl), secs(24));
    }

    #[test]
    fn first_due_caps_only_first_renewal() {
        let (started, secs) = (clock::now(), Duration::from_secs);
        let renewal = RenewalConfig {
            jitter: 0.0,
            first_due: Some(started + secs(8)),
            ..RenewalConfig::new()
        };
        let next_due = |extended_at| renewal.next_due(extended_at, secs(30), secs(29)) - started;
        assert_eq!([next_due(started), next_due(started + secs(8))], [secs(8), secs(18)]);
    }
}
