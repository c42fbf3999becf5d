//! Exponential back-off for the crate's own retries. The user's policy is [`Retry`](crate::Retry).

use std::time::Duration;

/// A delay that starts at `initial` and doubles up to `max`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub(crate) initial: Duration,
    pub(crate) max: Duration,
}

impl Backoff {
    pub(crate) const fn from_millis(initial: u64, max: u64) -> Self {
        Self { initial: Duration::from_millis(initial), max: Duration::from_millis(max) }
    }

    /// The delay before retry number `retry`, counted from 0.
    pub(crate) fn delay(self, retry: u32) -> Duration {
        self.initial.saturating_mul(2_u32.saturating_pow(retry)).min(self.max)
    }

    /// A delay between half of [`delay`](Self::delay) and its full length, selected by `random` in `[0, 1)`.
    pub(crate) fn jittered_delay(self, retry: u32, random: f64) -> Duration {
        let half = self.delay(retry) / 2;
        half + half.mul_f64(random)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_max_without_overflow() {
        let backoff = Backoff::from_millis(20, 100);
        let delays = [0, 1, 2, 3, u32::MAX].map(|retry| backoff.delay(retry).as_millis());
        assert_eq!(delays, [20, 40, 80, 100, 100]);
    }
}
