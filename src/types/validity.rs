//! How long a holder may rely on a lock: TTL limits, the drift allowance, and the deadline of a majority of votes.

use std::time::Duration;

use super::PerNode;
use crate::{
    error::{Error, Result},
    rt::clock::LeaseInstant,
};

pub(crate) const MIN_TTL: Duration = Duration::from_millis(1);
pub(super) const MAX_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// The allowance for clocks that run at different rates: `factor * TTL + floor`.
///
/// A lock is valid for its TTL minus this allowance, counted from just before the command is sent. The default of 1 %
/// and 2 ms is the same as in Redlock (redis.io, "Distributed locks").
///
/// ```
/// use std::time::Duration;
/// use redlatch::{ClockDrift, LockManager};
///
/// let manager = LockManager::single("redis://127.0.0.1")
///     .clock_drift(ClockDrift::new(0.02, Duration::from_millis(5)))
///     .build()?;
/// # Ok::<(), redlatch::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ClockDrift {
    factor: f64,
    floor: Duration,
}

impl ClockDrift {
    /// Creates an allowance of `factor` times the TTL plus `floor`.
    ///
    /// If `factor` is outside `[0, 1)`, [`build`](crate::LockManagerBuilder::build) returns an error. See
    /// [`clock_drift`](crate::LockManagerBuilder::clock_drift) for an example.
    #[must_use]
    pub const fn new(factor: f64, floor: Duration) -> Self {
        Self { factor, floor }
    }

    /// Rejects a factor outside `[0, 1)`.
    pub(super) fn check(self) -> Result<()> {
        if (0.0..1.0).contains(&self.factor) {
            return Ok(());
        }
        Err(Error::config(format!(
            "the clock drift factor must be at least 0 and less than 1, not {}",
            self.factor
        )))
    }

    fn allowance(self, ttl: Duration) -> Duration {
        ttl.mul_f64(self.factor).saturating_add(self.floor)
    }

    /// `ttl` minus the drift allowance.
    pub(crate) fn usable_ttl(self, ttl: Duration) -> Duration {
        ttl.saturating_sub(self.allowance(ttl))
    }

    /// The longest TTL, in whole milliseconds, whose usable part is at most `validity`. `None` if that is zero.
    pub(crate) fn longest_ttl_within(self, validity: Duration) -> Option<Duration> {
        let ttl = validity.saturating_add(self.floor).div_f64(1.0 - self.factor);
        let millis = u64::try_from(ttl.as_millis()).ok().filter(|millis| *millis > 0)?;
        Some(Duration::from_millis(millis))
    }

    /// The instant at which a node's vote stops being valid, given when the command was sent and the key's TTL on that
    /// node.
    pub(crate) fn deadline(self, sent_at: LeaseInstant, ttl: Duration) -> LeaseInstant {
        sent_at + self.usable_ttl(ttl)
    }
}

impl Default for ClockDrift {
    fn default() -> Self {
        Self::new(0.01, Duration::from_millis(2))
    }
}

/// Rejects a TTL that is below 1 ms, is above 24 h, or does not exceed the drift allowance. `name` is the setting's
/// name in the error.
pub(crate) fn check_ttl(name: &str, ttl: Duration, drift: ClockDrift) -> Result<()> {
    if ttl < MIN_TTL || ttl > MAX_TTL {
        return Err(Error::config(format!("the {name} must be from 1 ms to 24 h, not {ttl:?}")));
    }
    if drift.usable_ttl(ttl).is_zero() {
        return Err(Error::config(format!(
            "the clock drift allowance of {:?} leaves nothing of the {name} of {ttl:?}",
            drift.allowance(ttl)
        )));
    }
    Ok(())
}

/// The TTL in whole milliseconds for Redis. Rounded up, so that the key never expires before the holder's deadline.
pub(crate) fn ceil_millis(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// The last instant at which a majority of the nodes has a valid vote, which is the `majority_size`-th latest of the
/// votes' deadlines. Returns `None` if there are fewer than `majority_size` votes.
///
/// After that instant only a minority of the votes is valid, so another client could get a majority (safety rules 4 and
/// 5 in `docs/proofs.md`).
pub(crate) fn quorum_deadline(
    majority_size: usize,
    deadlines: impl Iterator<Item = LeaseInstant>,
) -> Option<LeaseInstant> {
    let mut deadlines: PerNode<LeaseInstant> = deadlines.collect();
    deadlines.sort_unstable_by(|a, b| b.cmp(a));
    deadlines.get(majority_size - 1).copied()
}

/// The size of a majority: the smallest number that is more than half of `node_count`.
pub(crate) const fn majority_size(node_count: usize) -> usize {
    node_count / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rt::clock;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[tokio::test(start_paused = true)]
    async fn deadline_subtracts_drift_allowance() {
        let sent_at = clock::now();
        let deadline = ClockDrift::default().deadline(sent_at, ms(10_000));
        assert_eq!(deadline - sent_at, ms(10_000 - 100 - 2));
    }

    #[tokio::test(start_paused = true)]
    async fn ttl_below_drift_allowance_gives_no_validity() {
        let sent_at = clock::now();
        assert_eq!(ClockDrift::default().deadline(sent_at, ms(1)), sent_at);
    }

    #[test]
    fn out_of_range_ttl_is_rejected() {
        let drift = ClockDrift::new(0.0, Duration::ZERO);
        for refused in [Duration::ZERO, Duration::from_micros(999), ms(86_400_001), Duration::MAX] {
            assert!(check_ttl("TTL", refused, drift).is_err(), "{refused:?}");
        }
        for accepted in [ms(1), Duration::from_micros(1_500), ms(86_400_000)] {
            assert!(check_ttl("TTL", accepted, drift).is_ok(), "{accepted:?}");
        }
    }

    #[test]
    fn ttl_within_drift_allowance_is_rejected() {
        assert!(check_ttl("TTL", ms(2), ClockDrift::default()).is_err());
        assert!(check_ttl("TTL", ms(3), ClockDrift::default()).is_ok());
        let drift_3ms = ClockDrift::new(0.0, ms(3));
        assert!(
            check_ttl("TTL", ms(3), drift_3ms).is_err()
                && check_ttl("TTL", ms(4), drift_3ms).is_ok()
        );
    }

    #[test]
    fn out_of_range_drift_factor_is_rejected() {
        for factor in [-0.1, 1.0, 2.0, f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            assert!(ClockDrift::new(factor, ms(0)).check().is_err(), "{factor}");
        }
    }

    #[test]
    fn millis_rounds_ttl_up() {
        assert_eq!(ceil_millis(ms(7)), 7);
        assert_eq!(ceil_millis(Duration::from_micros(7_001)), 8);
    }

    #[tokio::test(start_paused = true)]
    async fn quorum_deadline_is_qth_largest() {
        let start = clock::now();
        let deadlines = || [5, 1, 9, 7].map(|n| start + ms(n)).into_iter();
        assert_eq!(quorum_deadline(3, deadlines()), Some(start + ms(5)));
        assert_eq!(quorum_deadline(5, deadlines()), None);
    }

    #[test]
    fn quorum_is_more_than_half() {
        assert_eq!([1, 2, 3, 4, 5, 6].map(majority_size), [1, 2, 2, 3, 3, 4]);
    }
}
