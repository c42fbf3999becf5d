//! The user's retry policy: the delays between attempts, and their maximum number.

use std::{fmt, sync::Arc, time::Duration};

use crate::rt::random;

const MIN_DELAY: Duration = Duration::from_millis(1);

/// The delays between the attempts of an [`acquire`](crate::LockRequest::acquire), and the maximum number of retries.
///
/// Without [`max_retries`](Self::max_retries), the number of attempts has no limit. A delay of zero still waits for
/// 1 ms.
///
/// ```
/// use std::time::Duration;
/// use redlatch::Retry;
///
/// let steady = Retry::jittered(Duration::from_millis(50), Duration::from_millis(100));
/// let growing = Retry::exponential(Duration::from_millis(10), 2.0, Duration::from_secs(1))
///     .with_jitter(Duration::from_millis(5))
///     .max_retries(8);
/// let custom = Retry::from_fn(|n| Duration::from_millis(20) * n);
/// let once = Retry::never();
/// ```
///
/// # When the delays apply
///
/// A waiter follows these delays only as a fallback: when it receives no release notices, or when the lock belongs to
/// another library, which publishes none. Otherwise it sleeps until the lock is released or expires, and polls about
/// every 2 seconds in case a notice was lost. It uses its own back-off during an outage, while it competes with
/// other processes for a lock that has just become free, and while it is next in line behind readers on a quorum.
///
/// A waiter that follows these delays also makes an attempt shortly before its [wait
/// timeout](crate::LockRequest::wait_timeout) ends. That attempt does not count towards `max_retries`. Behind a
/// redlatch lock, a waiter without notices polls at least every 200 ms once it is [next in line](crate::guide::using#fairness).
///
/// With `max_retries`, every waiter also makes an attempt at the end of each delay. Only those attempts
/// count as retries, also in errors and metrics. So on a lock that stays busy, the request lasts for the sum of its
/// delays, plus the time of its attempts, once it is the first of its manager's waiters. Behind a holder of the
/// same manager, the delays begin only after up to 1.8 s. The [outage
/// timeout](crate::LockManagerBuilder::outage_patience) and a wait timeout can end the request earlier.
#[derive(Clone)]
pub struct Retry {
    delays: Delays,
    jitter: Duration,
    max_retries: Option<u32>,
}

#[derive(Clone)]
enum Delays {
    Constant(Duration),
    Exponential { base: Duration, factor: f64, max_delay: Duration },
    Custom(Arc<dyn Fn(u32) -> Duration + Send + Sync>),
}

impl Retry {
    /// Creates a policy whose delays are `min_delay` plus a random time in `[0, max_jitter)`. The number of retries is
    /// unlimited.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::Retry;
    /// // From 50 to 150 ms.
    /// let retry = Retry::jittered(Duration::from_millis(50), Duration::from_millis(100));
    /// ```
    #[must_use]
    pub const fn jittered(min_delay: Duration, max_jitter: Duration) -> Self {
        Self::unlimited(Delays::Constant(min_delay), max_jitter)
    }

    /// Creates a policy whose `n`-th delay is `base * factor^(n-1)`, capped at `max_delay`. The number of retries is
    /// unlimited.
    ///
    /// A factor that is negative or not a number counts as zero.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::Retry;
    /// let (base, max_delay) = (Duration::from_millis(10), Duration::from_secs(1));
    /// let retry = Retry::exponential(base, 2.0, max_delay); // 10, 20, 40 .. 640 ms, then 1 s each
    /// let spread = retry.with_jitter(Duration::from_millis(50)); // so that clients do not retry together
    /// ```
    #[must_use]
    pub const fn exponential(base: Duration, factor: f64, max_delay: Duration) -> Self {
        Self::unlimited(Delays::Exponential { base, factor, max_delay }, Duration::ZERO)
    }

    /// Creates a policy whose `n`-th delay is `delay(n)`, where `n` is 1 for the first retry. The number of retries is
    /// unlimited.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::Retry;
    /// let retry = Retry::from_fn(|n| Duration::from_millis(if n < 10 { 20 } else { 500 }));
    /// ```
    #[must_use]
    pub fn from_fn(delay: impl Fn(u32) -> Duration + Send + Sync + 'static) -> Self {
        Self::unlimited(Delays::Custom(Arc::new(delay)), Duration::ZERO)
    }

    /// Creates a policy of one attempt and no retry. The attempt is made at once, without queueing behind other
    /// waiters. As in [`try_acquire`](crate::LockRequest::try_acquire), a split vote is repeated within that attempt.
    #[must_use]
    pub const fn never() -> Self {
        Self::jittered(Duration::ZERO, Duration::ZERO).max_retries(0)
    }

    /// Adds a random time in `[0, max)` to every delay, replacing any earlier jitter.
    #[must_use]
    pub const fn with_jitter(mut self, max: Duration) -> Self {
        self.jitter = max;
        self
    }

    /// Allows at most `n` retries after the first attempt. Default: no limit. See
    /// [`LockRequest::retry`](crate::LockRequest::retry) for an example.
    ///
    /// **This does not limit how long an acquire takes.** A request first waits behind this manager's earlier waiters
    /// for the same key, and that wait uses no retries. To limit the time, set a `wait_timeout` on the
    /// [manager](crate::LockManagerBuilder::wait_timeout) or the [request](crate::LockRequest::wait_timeout).
    ///
    /// A [`lock_all`](crate::LockManager::lock_all) request counts retries separately for each key. Its initial attempt
    /// on all keys at once does not count.
    #[must_use]
    pub const fn max_retries(mut self, n: u32) -> Self {
        self.max_retries = Some(n);
        self
    }

    const fn unlimited(delays: Delays, jitter: Duration) -> Self {
        Self { delays, jitter, max_retries: None }
    }

    /// Whether the policy allows a retry after `attempts` attempts.
    pub(crate) fn allows_retry(&self, attempts: u32) -> bool {
        self.max_retries.is_none_or(|max| attempts <= max)
    }

    /// Whether the number of retries is limited.
    pub(crate) const fn is_limited(&self) -> bool {
        self.max_retries.is_some()
    }

    /// The delay before retry number `n`. `random` is in `[0, 1)` and determines the jitter.
    pub(crate) fn delay_with(&self, n: u32, random: f64) -> Duration {
        let delay = match &self.delays {
            Delays::Constant(delay) => *delay,
            Delays::Exponential { base, factor, max_delay } => {
                exponential_delay(*base, *factor, n).min(*max_delay)
            }
            Delays::Custom(delay) => delay(n),
        };
        delay.saturating_add(self.jitter.mul_f64(random)).max(MIN_DELAY)
    }
}

impl Default for Retry {
    /// Random delays of up to 300 ms, and an unlimited number of retries.
    fn default() -> Self {
        Self::jittered(Duration::ZERO, Duration::from_millis(300))
    }
}

impl fmt::Debug for Retry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Retry");
        match &self.delays {
            Delays::Constant(delay) => debug.field("min_delay", delay),
            Delays::Exponential { base, factor, max_delay } => {
                debug.field("base", base).field("factor", factor).field("max_delay", max_delay)
            }
            Delays::Custom(_) => debug.field("delay", &"from_fn"),
        };
        debug.field("jitter", &self.jitter).field("max_retries", &self.max_retries).finish()
    }
}

/// A random time in `[0, max)`.
pub(crate) fn jitter(max: Duration) -> Duration {
    max.mul_f64(random::unit())
}

fn exponential_delay(base: Duration, factor: f64, n: u32) -> Duration {
    // Avoid zero times infinity, which is NaN.
    if base.is_zero() {
        return base;
    }
    let exponent = i32::try_from(n.saturating_sub(1)).unwrap_or(i32::MAX);
    let seconds = base.as_secs_f64() * factor.max(0.0).powi(exponent);
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Retry {
        fn delay(&self, n: u32) -> Duration {
            self.delay_with(n, random::unit())
        }
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn exponential_delay_with_zero_base_stays_at_minimum() {
        let retry = Retry::exponential(ms(0), 2.0, ms(1_000));
        assert_eq!([1, 2_000].map(|n| retry.delay(n)), [MIN_DELAY; 2]);
    }

    #[test]
    fn jittered_delays_stay_in_range() {
        let retry = Retry::jittered(ms(10), ms(5));
        for n in 1..1_000 {
            assert!((ms(10)..ms(15)).contains(&retry.delay(n)));
        }
    }

    #[test]
    fn exponential_delays_grow_to_max_delay() {
        let retry = Retry::exponential(ms(10), 2.0, ms(65));
        assert_eq!([1, 2, 3, 4, 5].map(|n| retry.delay(n)), [10, 20, 40, 65, 65].map(ms));
        assert_eq!(retry.delay(u32::MAX), ms(65));
    }

    #[test]
    fn invalid_factors_give_bounded_delays() {
        for factor in [f64::NAN, f64::INFINITY, -1.0, 0.0] {
            let delay = Retry::exponential(ms(10), factor, ms(65)).delay(3);
            assert!((ms(1)..=ms(65)).contains(&delay), "{factor}: {delay:?}");
        }
    }

    #[test]
    fn from_fn_receives_retry_number_from_one() {
        let retry = Retry::from_fn(|n| ms(7) * n);
        assert_eq!([1, 2, 3].map(|n| retry.delay(n)), [7, 14, 21].map(ms));
    }

    #[test]
    fn zero_delay_is_raised_to_minimum() {
        assert_eq!(Retry::from_fn(|_| Duration::ZERO).delay(1), ms(1));
    }

    #[test]
    fn huge_delays_do_not_overflow() {
        let retry = Retry::from_fn(|_| Duration::MAX).with_jitter(Duration::from_secs(1));
        assert_eq!(retry.delay(1), Duration::MAX);
    }

    #[test]
    fn max_retries_excludes_first_attempt() {
        assert!(!Retry::never().allows_retry(1));
        let two = Retry::default().max_retries(2);
        assert!(two.allows_retry(2) && !two.allows_retry(3));
        assert!(Retry::default().allows_retry(u32::MAX));
    }

    fn duration() -> impl Strategy<Value = Duration> {
        prop_oneof![any::<Duration>(), (0..10_000u64).prop_map(ms), Just(Duration::MAX)]
    }

    fn number() -> impl Strategy<Value = u32> {
        prop_oneof![1..50u32, any::<u32>()]
    }

    proptest! {
        #[test]
        fn jittered_delays_are_bounded_for_any_input(
            min in duration(), jitter in duration(), n in number(),
        ) {
            let delay = Retry::jittered(min, jitter).delay(n);
            prop_assert!(delay >= min.max(MIN_DELAY), "{delay:?}");
            prop_assert!(delay <= min.saturating_add(jitter).max(MIN_DELAY), "{delay:?}");
        }

        #[test]
        fn exponential_delays_are_bounded_for_any_input(
            base in duration(), factor: f64, max_delay in duration(), jitter in duration(), n in number(),
        ) {
            let retry = Retry::exponential(base, factor, max_delay);
            prop_assert!(retry.delay(n) >= MIN_DELAY);
            prop_assert!(retry.delay(n) <= max_delay.max(MIN_DELAY));
            let delay = retry.with_jitter(jitter).delay(n);
            prop_assert!(delay <= max_delay.saturating_add(jitter).max(MIN_DELAY), "{delay:?}");
        }

        #[test]
        fn exponential_delays_do_not_shrink(
            base in duration(), factor in 1.0..10.0f64, max_delay in duration(), n in 1..100u32,
        ) {
            let retry = Retry::exponential(base, factor, max_delay);
            prop_assert!(retry.delay(n) <= retry.delay(n + 1));
        }

        #[test]
        fn custom_delays_are_bounded_for_any_input(
            custom in duration(), jitter in duration(), n: u32,
        ) {
            let delay = Retry::from_fn(move |_| custom).with_jitter(jitter).delay(n);
            prop_assert!(delay >= custom.max(MIN_DELAY), "{delay:?}");
            prop_assert!(delay <= custom.saturating_add(jitter).max(MIN_DELAY), "{delay:?}");
        }
    }
}
