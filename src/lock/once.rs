//! `run_once` and `complete`: run work under a lock, then mark the key as done so that the work is not repeated.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::Instrument;

use super::{
    into_guard,
    loss::{check_release, warn_if_unconfirmed},
};
use crate::{
    acquire::{
        self,
        attempt::{AttemptError, Fanout, LockSpec, attempt},
        attempt_span, policy,
    },
    engine::{Engine, claim_guard::ClaimGuard},
    error::{Error, Result},
    lock::{guard::LockGuard, options::Options, request::LockRequest},
    metrics::AcquireMetrics,
    types::{
        backoff::Backoff,
        retry::{Retry, jitter},
        settings::check_keep,
    },
};

const MIN_DELAY: Duration = Duration::from_millis(1);
const BACKOFF: Backoff = Backoff::from_millis(4, 250);
/// How long to retry split votes before reporting the lock as held. A split can persist if a contender crashed in the
/// middle of its attempt.
const SPLIT_VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of work that should run once: see [`LockRequest::run_once`].
///
/// ```
/// # use std::time::Duration;
/// # use redlatch::{LockManager, Once};
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
/// let manager = LockManager::in_memory();
/// let run = async || {
///     let request = manager.lock("invoices:2026-11");
///     request.run_once(Duration::from_secs(86_400), async |_| Ok::<_, String>("sent")).await
/// };
/// assert!(matches!(run().await?, Once::Ran("sent")));
/// assert!(matches!(run().await?, Once::Done { .. }));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Once<T, E> {
    /// The work ran here and succeeded, and this is remembered.
    Ran(T),
    /// The work ran here and failed. The next caller may run it.
    Failed(E),
    /// The work is running elsewhere.
    Running {
        /// The rest of the runner's TTL, if it has one: the longest that a crashed runner can block others.
        retry_after: Option<Duration>,
        /// The [name](LockRequest::holder) of the runner, if it has one.
        holder: Option<String>,
    },
    /// The work has succeeded before.
    Done {
        /// How long this is still remembered.
        retry_after: Option<Duration>,
    },
}

impl LockRequest {
    /// Runs `work` under the lock, unless it is running elsewhere or has succeeded, and remembers its success for
    /// `keep`.
    ///
    /// The lock is renewed while the work runs. If the work returns `Ok`, the key is marked as
    /// [done](LockGuard::complete). For `keep`, from 1 ms to 30 days, every caller then gets [`Once::Done`] at once,
    /// also those who were waiting. If the work returns `Err`, the lock is released at once, and the next caller may
    /// run it. If several start together, one of them runs it.
    ///
    /// It makes one attempt. While the work is running elsewhere, it only waits if you set a
    /// [`wait_timeout`](Self::wait_timeout). After that time, it returns [`Once::Running`]. A limited
    /// [retry policy](Self::retry) does not shorten the wait: the default policy takes its place.
    /// [`min_hold`](Self::min_hold) has no effect.
    ///
    /// **This is not exactly once.** The work runs again if its process dies between the work and the mark, if the lock
    /// is lost, if no majority of nodes could be reached before the TTL was over (which is logged as a warning), or if
    /// a majority of nodes loses its data. If running twice does harm, let the resource refuse the second time, by an
    /// idempotency key or the [fencing token](LockGuard::fencing_token).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, `work` is dropped too, and the lock is released in the background. If the work had
    /// succeeded, the key is still marked as done.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`](crate::Error::Lost) if the lock was lost while `work` ran, which was then dropped at its current
    /// await, or if the loss was found at its end. [`Error::Config`](crate::Error::Config) for a `keep` out of range,
    /// before anything is sent. Otherwise as [`try_acquire`](Self::try_acquire), or with a `wait_timeout` as
    /// [`acquire`](Self::acquire), except that a held lock is no error.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::{LockManager, Once};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// let request = manager.lock("report:2026-11-27");
    /// match request.run_once(Duration::from_secs(86_400), async |_| "7".parse::<u32>()).await? {
    ///     Once::Ran(pages) => println!("{pages} pages"),
    ///     Once::Failed(error) => println!("failed, and may be tried again: {error}"),
    ///     Once::Running { .. } | Once::Done { .. } => println!("not here"),
    ///     _ => {}
    /// }
    /// # Ok(()) }
    /// ```
    #[doc(alias("idempotent", "at_most_once"))]
    pub async fn run_once<T, E>(
        self,
        keep: Duration,
        work: impl AsyncFnOnce(&LockGuard) -> Result<T, E>,
    ) -> Result<Once<T, E>> {
        let guard = match self.acquire_once(keep).await? {
            Once::Ran(guard) => guard,
            Once::Failed(never) => match never {},
            Once::Running { retry_after, holder } => {
                return Ok(Once::Running { retry_after, holder });
            }
            Once::Done { retry_after } => return Ok(Once::Done { retry_after }),
        };
        match guard.while_held(work(&guard)).await? {
            Ok(value) => check_release(guard.complete(keep).await).map(|()| Once::Ran(value)),
            Err(error) => {
                warn_if_unconfirmed(guard.release().await);
                Ok(Once::Failed(error))
            }
        }
    }

    /// The acquire step of [`run_once`](Self::run_once). Only for the CLI, whose work is a child process and not a
    /// future.
    #[doc(hidden)]
    pub async fn acquire_once(mut self, keep: Duration) -> Result<Once<LockGuard, Infallible>> {
        check_keep(keep)?;
        self.options.auto_renew = true;
        self.options.min_hold = Duration::ZERO;
        let started = Instant::now();
        let spec = LockSpec { once: true, ..self.spec(false)? };
        let Options { wait_timeout, retry, min_hold, .. } = self.options;
        let acquired = match wait_timeout.filter(|wait| !wait.is_zero()) {
            None => acquire_retrying_splits(&self.engine, &spec).await,
            wait_timeout => {
                // With limited retries, all contenders could give up after a split vote, and the work would not run.
                let retry = if retry.is_limited() { Retry::default() } else { retry };
                let limits = policy::Limits { started, wait_timeout, retry };
                acquire::acquire(self.engine.clone(), spec, None, limits).await
            }
        };
        match acquired {
            Ok(claim_guard) => {
                self.engine.yield_to_renewal_task(claim_guard.claim().renewal()).await;
                Ok(Once::Ran(into_guard(min_hold, claim_guard)))
            }
            Err(error) => outcome_from_error(error),
        }
    }
}

impl LockGuard {
    /// Releases the lock and marks its key as *done*, so that it cannot be acquired for `keep`.
    ///
    /// [`run_once`](LockRequest::run_once) ends with this. On a done key, `try_acquire` returns
    /// [`Error::AlreadyHeld`](crate::Error::AlreadyHeld) with `is_done`, `acquire` waits, and
    /// [`inspect`](crate::LockManager::inspect) [reports it](crate::LockStatus::is_done). No owner token can take over
    /// the key, not even the one that marked it; only `redlatch break` can. A [`min_hold`](LockRequest::min_hold) no
    /// longer applies.
    ///
    /// A key is done once a majority of nodes has the mark, and for as long as one does: nodes that lose their data
    /// forget it. If the lock is already lost, nothing is marked.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is first polled, the lock is released. After that, the key is marked as done
    /// in the background.
    ///
    /// # Errors
    ///
    /// [`Error::Config`](crate::Error::Config) if `keep` is not from 1 ms to 30 days; the lock is then released.
    /// Otherwise as [`release`](Self::release): [`Error::NotHeld`](crate::Error::NotHeld) if the lock was lost before,
    /// and [`Error::Unavailable`](crate::Error::Unavailable) if no majority confirmed the mark in time. The background
    /// task then continues until the TTL is over.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// let guard = manager.lock("import:2026-11-27").await?;
    /// guard.complete(Duration::from_secs(86_400)).await?;
    /// assert!(manager.lock("import:2026-11-27").try_acquire().await.unwrap_err().is_contended());
    /// # Ok(()) }
    /// ```
    pub async fn complete(self, keep: Duration) -> Result<()> {
        if let Err(error) = check_keep(keep) {
            let _released = self.release().await;
            return Err(error);
        }
        let claim = self.claim().clone();
        claim.set_done_for(keep);
        let released = self.release().await;
        // A lock that was already lost is released without being marked as done.
        if released.is_ok() && !claim.is_done() {
            return Err(Error::NotHeld { key: claim.key().to_owned() });
        }
        released
    }
}

/// Makes one attempt, and retries only while the votes are split between contenders, so that one of them wins.
async fn acquire_retrying_splits(engine: &Arc<Engine>, spec: &LockSpec) -> Result<ClaimGuard> {
    let mut record = AcquireMetrics::start(spec.label);
    let started = Instant::now();
    let result = loop {
        let number = record.attempts + 1;
        let span = attempt_span(spec, number);
        let attempt = Box::pin(attempt(engine, spec, Fanout::AllWithHealth, None).instrument(span));
        match attempt.await {
            Ok(claim_guard) => break Ok(claim_guard),
            Err(AttemptError { error, is_split, .. }) => {
                record.attempts = number;
                if !is_split || started.elapsed() >= SPLIT_VOTE_TIMEOUT {
                    break Err(error);
                }
            }
        }
        sleep(MIN_DELAY + jitter(BACKOFF.delay(number - 1))).await;
    };
    record.finish(result.as_ref().err());
    result
}

/// Maps a contention error to [`Once::Running`] or [`Once::Done`]. Other errors are returned unchanged.
fn outcome_from_error<T, E>(error: Error) -> Result<Once<T, E>> {
    match error {
        Error::AlreadyHeld { retry_after, is_done: true, .. } => Ok(Once::Done { retry_after }),
        Error::AlreadyHeld { retry_after, holder, .. } => Ok(Once::Running { retry_after, holder }),
        Error::WaitTimeout { source, .. } | Error::RetriesExhausted { source, .. }
            if source.is_contended() =>
        {
            outcome_from_error(*source)
        }
        error => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_timeout_is_running_when_contended_and_error_in_outage() {
        let key = || "k".to_owned();
        let after_waiting = |source| {
            let (waited, source) = (Duration::ZERO, Box::new(source));
            outcome_from_error::<(), ()>(Error::WaitTimeout {
                key: key(),
                attempts: 1,
                waited,
                source,
            })
        };
        let held =
            Error::AlreadyHeld { key: key(), retry_after: None, holder: None, is_done: false };
        assert!(matches!(after_waiting(held), Ok(Once::Running { .. })));
        let nodes = Vec::new();
        let outage = Error::Unavailable { key: key(), needed: 2, reached: 1, nodes, unheard: 0 };
        assert!(after_waiting(outage).unwrap_err().is_timeout());
    }
}
