//! A macro that generates the option setters shared by all request types.

/// Generates setters for a type with an `options: Options` field: all of them, or only the named ones. `owner` is not
/// included, because not every request type supports it.
macro_rules! setters {
    () => {
        setters!(
            ttl wait_timeout retry holder unfenced auto_renew auto_renew_every on_renewal max_hold min_hold
            label
        );
    };
    ($($name:ident)+) => { $(setters!(@$name);)+ };
    (@ttl) => {
        /// Sets how long Redis keeps the lock unless it is extended. Default: the manager's TTL, which is 30 seconds.
        ///
        /// It is how long others wait if the holder crashes. Work that takes longer needs
        /// [`auto_renew`](Self::auto_renew).
        ///
        /// From 1 ms to 24 h; anything else is an [`Error::Config`](crate::Error::Config) when the lock is taken.
        ///
        /// ```
        /// # use std::time::Duration;
        /// # use redlatch::LockManager;
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let guard = manager.lock("report").ttl(Duration::from_secs(10)).await?;
        /// assert!(guard.remaining() <= Duration::from_secs(10));
        /// # Ok(()) }
        /// ```
        #[doc(alias("lease", "expiry"))]
        pub const fn ttl(mut self, ttl: std::time::Duration) -> Self {
            self.options.ttl = ttl;
            self
        }
    };
    (@wait_timeout) => {
        /// Sets the longest time that the whole acquire may take, including the local queue. Default: none.
        ///
        /// After that, the acquire fails with [`Error::WaitTimeout`](crate::Error::WaitTimeout). Its source is the last
        /// cause, or [`Error::Unavailable`](crate::Error::Unavailable) if no answer came in time. At least one attempt
        /// is sent. If the time ended in the queue, this attempt may take a tenth of a second more. Zero means one
        /// attempt, for as long as the nodes may take.
        ///
        /// It also limits the wait during an [outage](crate::LockManagerBuilder::outage_patience).
        ///
        /// ```
        /// # use std::time::Duration;
        /// # use redlatch::LockManager;
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let _held = manager.lock("report").await?;
        /// let request = manager.lock("report").wait_timeout(Duration::from_millis(50));
        /// assert!(request.acquire().await.unwrap_err().is_timeout());
        /// # Ok(()) }
        /// ```
        pub const fn wait_timeout(mut self, timeout: std::time::Duration) -> Self {
            self.options.wait_timeout = Some(timeout);
            self
        }
    };
    (@retry) => {
        /// Sets the delays between attempts. Default: the manager's, which is up to 300 ms, without a limit on
        /// attempts.
        ///
        /// With an unlimited policy, a waiter may retry earlier or later than these delays, to reduce the load on
        /// Redis: if it can, it waits for the holder's release or expiry. A policy with
        /// [`max_retries`](crate::Retry::max_retries) is followed exactly, except that a release wakes the waiter
        /// early. A set counts the retries of each key.
        ///
        /// ```
        /// # use std::time::Duration;
        /// # use redlatch::{Error, LockManager, Retry};
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let _held = manager.lock("report").await?;
        /// let pause = Duration::from_millis(10);
        /// let twice_more = Retry::jittered(pause, pause).max_retries(2);
        /// let error = manager.lock("report").retry(twice_more).acquire().await.unwrap_err();
        /// assert!(matches!(error, Error::RetriesExhausted { attempts: 3, .. }));
        /// # Ok(()) }
        /// ```
        pub fn retry(mut self, retry: $crate::Retry) -> Self {
            self.options.retry = retry;
            self
        }
    };
    (@holder) => {
        /// Sets a readable name for the holder, such as its host, pod or replica. Default: the manager's, which is
        /// none.
        ///
        /// Clients that are refused the lock see the name in [`Error::AlreadyHeld`](crate::Error::AlreadyHeld) and
        /// [`LockStatus`](crate::LockStatus::holder), so do not put a secret into it. It does not prove ownership: it
        /// is only a prefix of the owner token, which stays random and fresh for every attempt.
        ///
        /// A name has 1 to 64 characters, at most 128 bytes, no control characters and no `/`. Any other is an
        /// [`Error::Config`](crate::Error::Config) when you take the lock. So is a name, also the manager's, together
        /// with an [`owner`](crate::LockRequest::owner) token.
        ///
        /// ```
        /// # use redlatch::{Error, LockManager};
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let _guard = manager.lock("nightly").holder("db1").await?;
        /// match manager.lock("nightly").try_acquire().await {
        ///     Err(Error::AlreadyHeld { holder, .. }) => assert_eq!(holder.as_deref(), Some("db1")),
        ///     other => panic!("{other:?}"),
        /// }
        /// # Ok(()) }
        /// ```
        pub fn holder(mut self, name: impl Into<String>) -> Self {
            self.options.holder = Some(name.into().into());
            self
        }
    };
    (@unfenced) => {
        /// Locks without a fencing counter: the lock is a single key in Redis, taken with a plain `SET`. Default: the
        /// manager's, which is fenced.
        ///
        /// **Its [`fencing_token`](crate::LockGuard::fencing_token) is
        /// [`FencingToken::NONE`](crate::FencingToken::NONE), which is lower than every other.** A resource that
        /// compares tokens refuses it. A resource that does not is protected from a paused holder only until the lock
        /// expires. Every other promise holds. Together with [`owner`](crate::LockRequest::owner), it is an
        /// [`Error::Config`](crate::Error::Config) when you take the lock.
        ///
        /// ```
        /// # use redlatch::{FencingToken, LockManager};
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let guard = LockManager::in_memory().lock("cache").unfenced().await?;
        /// assert!(guard.fencing_token().is_none());
        /// # Ok(()) }
        /// ```
        pub const fn unfenced(mut self) -> Self {
            self.options.unfenced = true;
            self
        }
    };
    (@auto_renew) => {
        /// Renews the lock in the background, every third of its TTL, as long as the guard lives. Default: off.
        ///
        /// Renewals run on the runtime on which the manager was first used. **One** blocked worker of a multi-threaded
        /// runtime can stop them, if it runs tokio's I/O driver or the background task. So use
        /// [`spawn_blocking`](tokio::task::spawn_blocking) for blocking work:
        ///
        /// ```
        /// # use std::{thread::sleep, time::Duration};
        /// # use redlatch::LockManager;
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
        /// # let manager = LockManager::in_memory();
        /// let request = manager.lock("report").ttl(Duration::from_millis(200)).auto_renew();
        /// let guard = request.await?;
        /// let report = tokio::task::spawn_blocking(|| {
        ///     sleep(Duration::from_millis(500)); // more than twice the TTL
        ///     42
        /// });
        /// assert_eq!(report.await?, 42);
        /// assert!(guard.is_valid());
        /// # Ok(()) }
        /// ```
        ///
        /// Outside `block_on`, a current-thread runtime renews nothing at all. If you can avoid neither, give the
        /// manager a [runtime of its own](crate::LockManagerBuilder::dedicated_runtime).
        #[doc(alias = "watchdog")]
        pub const fn auto_renew(mut self) -> Self {
            self.options.auto_renew = true;
            self.options.renewal.every = None;
            self
        }
    };
    (@auto_renew_every) => {
        /// Renews the lock in the background at this interval, or up to a tenth earlier.
        ///
        /// The interval must be more than zero and less than the TTL. Any other is an
        /// [`Error::Config`](crate::Error::Config) when you take the lock. An interval of more than four fifths of the
        /// TTL is shortened to that, with a warning in the log, so that a late or repeated renewal is still in time. If
        /// you extend the lock to a TTL that is too short for the interval, it is renewed every third of that TTL.
        ///
        /// ```
        /// # use std::time::Duration;
        /// # use redlatch::LockManager;
        /// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let request = manager.lock("report").ttl(Duration::from_secs(30));
        /// let guard = request.auto_renew_every(Duration::from_secs(5)).await?;
        /// tokio::time::sleep(Duration::from_secs(3600)).await;
        /// assert!(guard.remaining() > Duration::from_secs(20));
        /// # Ok(()) }
        /// ```
        #[doc(alias = "watchdog")]
        pub const fn auto_renew_every(mut self, interval: std::time::Duration) -> Self {
            self.options.auto_renew = true;
            self.options.renewal.every = Some(interval);
            self
        }
    };
    (@on_renewal) => {
        /// Sets a callback for renewals, failed renewals and the loss of the lock. Default: none.
        ///
        /// It is called only for locks with auto-renewal, on the background task, so it should return soon. A panic in
        /// it is caught and logged. It does not report every failed attempt: see
        /// [`RenewalEvent::Failed`](crate::RenewalEvent::Failed).
        ///
        /// ```
        /// # use redlatch::{LockManager, RenewalEvent};
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let request = manager.lock("report").auto_renew().on_renewal(|event| match event {
        ///     RenewalEvent::Failed { error, remaining, .. } => eprintln!("{error}: {remaining:?}"),
        ///     RenewalEvent::Lost { reason, .. } => eprintln!("lost: {reason}"),
        ///     _ => {}
        /// });
        /// let guard = request.await?;
        /// # Ok(()) }
        /// ```
        pub fn on_renewal(mut self, listener: impl Fn(&$crate::RenewalEvent) + Send + Sync + 'static) -> Self {
            self.options.renewal.on_event = Some(std::sync::Arc::new(listener));
            self
        }
    };
    (@max_hold) => {
        /// Limits how long auto-renewal may keep the lock. Default: as long as the guard lives.
        ///
        /// The time counts from when the lock was taken, or all locks of a set. The last renewal ends at that time,
        /// with [`RenewalEvent::Stopped`](crate::RenewalEvent::Stopped). Unless you release the lock earlier, it is
        /// then lost as `Expired`. So a holder that hangs blocks others no longer than this. An explicit
        /// [`extend`](crate::LockGuard::extend) is not limited.
        ///
        /// It must be at least the TTL. Otherwise it is an [`Error::Config`](crate::Error::Config) when you take the
        /// lock.
        ///
        /// ```
        /// # use std::time::Duration;
        /// # use redlatch::{LockManager, LossReason};
        /// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let request = manager.lock("report").auto_renew().max_hold(Duration::from_secs(60));
        /// let guard = request.await?;
        /// assert_eq!(guard.lost().await, LossReason::Expired); // after a minute
        /// # Ok(()) }
        /// ```
        #[doc(alias = "lock_at_most_for")]
        pub const fn max_hold(mut self, max_hold: std::time::Duration) -> Self {
            self.options.renewal.max_hold = Some(max_hold);
            self
        }
    };
    (@min_hold) => {
        /// Sets the minimum time that the key stays in Redis, even if you release the lock earlier. Default: off.
        ///
        /// The time counts from when the lock was taken, or all locks of a set. If you release earlier, the key stays
        /// until then, without an owner. Use it for a job that several hosts start at the same minute and that may
        /// finish faster than their clocks differ: it runs once. No notification is sent when the key expires; waiters
        /// retry on a timer.
        ///
        /// Only a release keeps the key, so the TTL or auto-renewal must still cover the work. The lock ends with its
        /// TTL if it is lost, [forgotten](crate::LockGuard::forget) or [handed over](crate::LockGuard::into_ticket), or
        /// if its process dies.
        ///
        /// It may be longer than the TTL, up to 24 h. Otherwise it is an [`Error::Config`](crate::Error::Config) when
        /// you take the lock.
        ///
        /// ```
        /// # use std::time::Duration;
        /// # use redlatch::LockManager;
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let guard = manager.lock("nightly").min_hold(Duration::from_secs(60)).try_acquire().await?;
        /// guard.release().await?;
        /// assert!(manager.lock("nightly").try_acquire().await.unwrap_err().is_contended());
        /// # Ok(()) }
        /// ```
        #[doc(alias = "lock_at_least_for")]
        pub const fn min_hold(mut self, min_hold: std::time::Duration) -> Self {
            self.options.min_hold = min_hold;
            self
        }
    };
    (@label) => {
        /// Sets a name for this kind of lock: the field `label` of its spans, and the label `label` of its metrics.
        /// Default: none.
        ///
        /// Keys are not labels of metrics, since there may be any number of them. One word for all invoices, or for all
        /// nightly jobs, shows which kind of lock is contended, late or lost.
        ///
        /// ```
        /// # use redlatch::LockManager;
        /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
        /// let manager = LockManager::in_memory();
        /// let guard = manager.lock("invoice:42").label("invoice").await?;
        /// # Ok(()) }
        /// ```
        pub const fn label(mut self, label: &'static str) -> Self {
            self.options.label = Some(label);
            self
        }
    };
}

pub(crate) use setters;
