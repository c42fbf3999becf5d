//! What a claim is made with, beside key and owner: whose lock it is about, and how it is renewed once it is held.

use std::{fmt, sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{metrics::Label, rt::random, types::event::RenewalEvent};

/// What a claim is made with.
#[derive(Debug)]
pub(crate) struct ClaimOptions {
    pub(crate) origin: Origin,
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

/// Whose lock a claim is about until it is held: that says what must be undone if it never is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The claim's own: whatever it may have taken is given back.
    Own,
    /// Another guard's: nothing is given back before it is adopted.
    Adopted,
}

/// The wish to be renewed.
#[derive(Clone)]
pub(crate) struct RenewalConfig {
    /// How often; `None`: each third of the TTL.
    pub(crate) every: Option<Duration>,
    /// How long the lock may be held by being renewed.
    pub(crate) max_hold: Option<Duration>,
    pub(crate) on_event: Option<RenewalCallback>,
    /// When the first is due at the latest: others of the same set are renewed then.
    pub(crate) first_due: Option<Instant>,
    /// By how much of its last tenth an interval is shortened, so that locks taken together spread out.
    jitter: f64,
}

/// What is called at each event of a renewed lock.
pub(crate) type RenewalCallback = Arc<dyn Fn(&RenewalEvent) + Send + Sync>;

impl RenewalConfig {
    pub(crate) fn new() -> Self {
        Self {
            every: None,
            max_hold: None,
            on_event: None,
            first_due: None,
            jitter: random::unit(),
        }
    }

    /// When a lock is to be renewed that was extended last at that time, and is valid for that part of its TTL.
    pub(crate) fn next_due(
        &self,
        extended_at: Instant,
        ttl: Duration,
        validity: Duration,
    ) -> Instant {
        let next_due = extended_at + self.interval(ttl, validity);
        self.first_due
            .filter(|first_due| extended_at < *first_due)
            .map_or(next_due, |first_due| next_due.min(first_due))
    }

    /// What a lock of this TTL always has left if it is renewed in time, less a quarter for answers that take a while.
    pub(crate) fn min_remaining(&self, ttl: Duration) -> Duration {
        let every = self.every.unwrap_or(ttl / 3).min(max_interval(ttl, ttl));
        ttl.saturating_sub(every) * 3 / 4
    }

    fn interval(&self, ttl: Duration, validity: Duration) -> Duration {
        // The TTL may be another than the one that the interval was made for.
        let every = self.every.filter(|every| *every <= max_interval(ttl, validity));
        let interval = every.unwrap_or_else(|| (ttl / 3).min(validity / 2));
        interval.mul_f64(1.0 - self.jitter / 10.0)
    }
}

/// The longest interval at which a lock of this TTL may be renewed: a renewal that comes late, or has to be
/// repeated, needs the rest. Where clocks may drift by much, the lock is valid for a small part of its TTL.
pub(crate) fn max_interval(ttl: Duration, validity: Duration) -> Duration {
    (ttl.saturating_mul(4) / 5).min(validity.saturating_mul(9) / 10)
}

impl fmt::Debug for RenewalConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { every, max_hold, .. } = self;
        f.debug_struct("Renewal")
            .field("every", every)
            .field("max_hold", max_hold)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_differ_by_a_tenth_at_the_most() {
        let ttl = Duration::from_secs(30);
        let interval = |jitter| RenewalConfig { jitter, ..RenewalConfig::new() }.interval(ttl, ttl);
        let intervals = [0.0, 0.5, 1.0].map(|jitter| interval(jitter).as_secs_f64());
        assert_eq!(intervals, [10.0, 9.5, 9.0]);
    }

    #[test]
    fn a_lock_that_is_valid_for_a_small_part_of_its_ttl_is_renewed_within_that() {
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
    fn a_lock_that_is_renewed_in_time_has_most_of_its_ttl_left() {
        let (secs, ttl) = (Duration::from_secs, Duration::from_secs(30));
        let remaining = |every| RenewalConfig { every, ..RenewalConfig::new() }.min_remaining(ttl);
        assert_eq!(
            [remaining(None), remaining(Some(secs(10))), remaining(Some(secs(2)))],
            [15, 15, 21].map(secs)
        );
        assert_eq!(remaining(Some(secs(29))), secs(6) * 3 / 4, "it is renewed before that");
        assert_eq!(max_interval(ttl, ttl), secs(24));
    }

    #[test]
    fn the_first_renewal_is_due_when_that_of_others_is() {
        let (started, secs) = (Instant::now(), Duration::from_secs);
        let renewal = RenewalConfig {
            jitter: 0.0,
            first_due: Some(started + secs(8)),
            ..RenewalConfig::new()
        };
        let next_due = |extended_at| renewal.next_due(extended_at, secs(30), secs(29)) - started;
        assert_eq!([next_due(started), next_due(started + secs(8))], [secs(8), secs(18)]);
    }
}
