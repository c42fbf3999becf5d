//! Leader election on top of a lock: the holder is the leader, and its fencing token is the term.
//!
//! This file has [`Election`] and its campaign loop. To *campaign* is to wait for the lock, and to *resign* is to
//! release it. The modules `watch` and `tracker` implement observers, which follow who leads without campaigning.

pub(crate) mod leader;
mod tracker;
pub(crate) mod watch;

use std::{fmt, ops::ControlFlow, sync::Arc, time::Duration};

use tokio::time::sleep;

use self::{leader::Leader, watch::LeaderWatch};
use crate::{
    engine::{Engine, outage},
    error::{Error, Result},
    inspect::{self, LockStatus},
    lock::{
        guard::LockGuard, loss::warn_if_unconfirmed, options::Options, request::LockRequest,
        setters::setters,
    },
    logging::{self, Instrument},
    rt::random,
    targets,
    types::backoff::Backoff,
};

const DEFAULT_TTL: Duration = Duration::from_secs(15);

/// The delay between two campaigns in `lead`. It grows with the number of consecutive failures.
const CAMPAIGN_BACKOFF: Backoff = Backoff::from_millis(100, 1_000);

/// A leader election: of all candidates that use the same name, at most one leads at a time. Created by
/// [`LockManager::election`](crate::LockManager::election).
///
/// The leader holds the lock of that name. Its term is the lock's [fencing token](LockGuard::fencing_token), which
/// grows from leader to leader. A paused leader may resume after its term has ended. So run the leader's work in
/// [`while_held`](LockGuard::while_held), as [`lead`](Self::lead) does, and make the protected resource reject stale
/// terms. An election always uses fencing tokens, even if the manager is
/// [unfenced](crate::LockManagerBuilder::unfenced).
///
/// A leader that crashes is replaced within the TTL. A leader that resigns is replaced at once.
///
/// ```
/// # use redlatch::LockManager;
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
/// let manager = LockManager::in_memory();
/// let election = manager.election("scheduler").holder("db1");
/// let guard = election.campaign().await?; // elected
/// let leader = election.leader().await?.expect("there is one");
/// assert_eq!((leader.name(), leader.term()), (Some("db1"), guard.fencing_token()));
/// guard.release().await?; // resigns
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "an election does nothing until you campaign in it or observe it"]
pub struct Election {
    engine: Arc<Engine>,
    name: String,
    options: Options,
}

impl Election {
    pub(crate) fn new(engine: Arc<Engine>, name: String) -> Self {
        let mut options = Options::new(&engine.settings);
        let max_ttl = engine.settings.restart_quarantine.unwrap_or(DEFAULT_TTL);
        options.ttl = DEFAULT_TTL.min(max_ttl);
        options.renewed_ttl = None;
        options.unfenced = false;
        options.default_wait_timeout = None;
        options.auto_renew = true;
        Self { engine, name, options }
    }

    setters!(holder retry on_renewal progress_timeout label);

    /// Sets the TTL of the leader's lock. It limits how long a crashed leader blocks others, and how long a leader that
    /// cannot reach Redis may continue. Default: 15 seconds, or the manager's [restart
    /// quarantine](crate::LockManagerBuilder::restart_quarantine) if that is shorter.
    ///
    /// The TTL must be between 1 ms and 24 h, and longer than the [clock drift
    /// allowance](crate::LockManagerBuilder::clock_drift). Otherwise campaigning fails with [`Error::Config`]. The
    /// leader renews its lock and observers poll it every third of the TTL, so use the same TTL for all participants.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let election = LockManager::in_memory().election("scheduler").ttl(Duration::from_secs(5));
    /// let guard = election.campaign().await?; // if this process dies, another one leads within 5 s
    /// assert_eq!(guard.ttl(), Duration::from_secs(5));
    /// # Ok(()) }
    /// ```
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// Waits until elected. The lock is renewed while the guard lives, as far as
    /// [`progress_timeout`](Self::progress_timeout) allows. To resign, release or drop the guard.
    ///
    /// A limit on [the manager's retries](crate::LockManagerBuilder::retry) can end the wait before the candidate is elected.
    ///
    /// # Cancel safety
    ///
    /// As [`LockRequest::acquire`].
    ///
    /// # Errors
    ///
    /// As [`LockRequest::acquire`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// let guard = manager.election("scheduler").campaign().await?;
    /// guard.while_held(async { /* lead */ }).await?;
    /// # Ok(()) }
    /// ```
    pub fn campaign(&self) -> impl Future<Output = Result<LockGuard>> + Send + use<> {
        LockRequest::new(self.engine.clone(), self.name.clone(), self.options.clone()).acquire()
    }

    /// Blocking version of [`campaign`](Self::campaign). Must not be called from an async task.
    ///
    /// # Errors
    ///
    /// As [`campaign`](Self::campaign), and [`Error::Config`] inside an async task.
    ///
    /// # Examples
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// let guard = LockManager::in_memory().election("scheduler").blocking_campaign()?;
    /// while guard.is_valid() {
    ///     // what the leader does
    /// #   break;
    /// }
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    pub fn blocking_campaign(&self) -> Result<LockGuard> {
        self.engine.block_on("campaign", self.campaign())
    }

    /// Returns the current leader, according to a majority of the nodes. The result may be out of date by the time you
    /// read it.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: it only reads.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no majority answered within the node timeout,
    /// [`Error::Config`] for a name that cannot be a key,
    /// [`Error::Closed`] once the manager is closed.
    ///
    /// # Examples
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let election = LockManager::in_memory().election("scheduler");
    /// assert!(election.leader().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub async fn leader(&self) -> Result<Option<Leader>> {
        Ok(Leader::from_status(&self.fetch_status().await?))
    }

    async fn fetch_status(&self) -> Result<LockStatus> {
        self.engine.check_open()?;
        let key = self.engine.build_key(self.name.clone(), self.engine.settings.fencing(false))?;
        inspect::inspect_key(&self.engine, key.into()).await
    }

    /// Returns a watch for leader changes. It starts observing at the first call to [`changed`](LeaderWatch::changed).
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let election = LockManager::in_memory().election("scheduler").holder("db1");
    /// let mut watch = election.observe();
    /// let guard = election.campaign().await?;
    /// let leader = watch.changed().await?.expect("the first change is always a leader");
    /// assert_eq!(leader.term(), guard.fencing_token());
    /// guard.release().await?;
    /// assert_eq!(watch.changed().await?, None);
    /// # Ok(()) }
    /// ```
    #[must_use = "a watch does nothing unless you await `changed`"]
    pub fn observe(&self) -> LeaderWatch {
        LeaderWatch::new(self.clone())
    }
}

impl fmt::Debug for Election {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Election")
            .field("name", &self.name)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl Election {
    /// Campaigns, runs `work` while elected, and campaigns again afterwards. The loop continues through outages of any
    /// length, until `work` returns [`Break`](ControlFlow::Break).
    ///
    /// `work` is called once per term. When the lock is lost, `work` is dropped at its current await, as by
    /// [`while_held`](LockGuard::while_held). Work that blocks its thread cannot be dropped, so the protected resource
    /// must reject stale terms. If `work` returns after the lock is lost, its value is discarded, and `work` is called
    /// again after the next successful campaign. If only the final release finds the loss, the loss is logged, and `Break`
    /// still returns its value.
    ///
    /// If `work` returns [`Continue`](ControlFlow::Continue), this method resigns and campaigns again. If `work`
    /// returns `Break(value)`, it resigns and returns the value. A short, random delay between campaigns gives other
    /// candidates a chance. The delay grows to at most a second while campaigns fail.
    ///
    /// The [retry policy](Self::retry) applies to each campaign. A warning is logged when campaigns begin to fail for a
    /// reason other than an existing leader, and again if a permanent error, such as a wrong password, follows an outage.
    /// The first term after such a warning, or after a lost term, logs `elected` at the level `info`.
    ///
    /// In a spawned task, use [`lead_cloned`](Self::lead_cloned). If `work` captures a reference or an
    /// `Arc<dyn Trait>`, the compiler rejects `lead` there with "implementation of `Send` is not general enough".
    ///
    /// # Cancel safety
    ///
    /// As [`LockRequest::run`]. Releasing the lock resigns.
    ///
    /// # Errors
    ///
    /// Only [`Error::Config`] for invalid settings, and [`Error::Closed`] once the manager is closed.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::ops::ControlFlow;
    /// use redlatch::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let manager = LockManager::in_memory();
    /// let election = manager.election("scheduler").holder("db1");
    /// let mut terms = Vec::new();
    /// let leading = election.lead(async |guard| {
    ///     terms.push(guard.fencing_token());
    ///     ControlFlow::Break("done") // a real leader would keep working
    /// });
    /// assert_eq!(leading.await?, "done");
    /// # Ok(()) }
    /// ```
    pub async fn lead<T>(&self, work: impl AsyncFnMut(&LockGuard) -> ControlFlow<T>) -> Result<T> {
        self.lead_with_state(work, async |work, guard| work(guard).await).await
    }

    /// Like [`lead`](Self::lead), but calls a clone of `work` in each term. Use this form in a spawned task: it also
    /// compiles there if `work` captures a reference, such as `&self`, or an `Arc<dyn Trait>`.
    ///
    /// Values that `work` owns are cloned with it, so a change to them lasts for only one term. Keep state that must
    /// outlive a term behind a reference or an `Arc`.
    ///
    /// # Cancel safety
    ///
    /// As [`lead`](Self::lead).
    ///
    /// # Errors
    ///
    /// As [`lead`](Self::lead).
    ///
    /// # Examples
    ///
    /// ```
    /// use std::{fmt::Display, ops::ControlFlow, sync::Arc};
    /// use redlatch::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let election = LockManager::in_memory().election("scheduler");
    /// let name: Arc<dyn Display + Send + Sync> = Arc::new("db1");
    /// let leading = tokio::spawn(async move {
    ///     election
    ///         .lead_cloned(async move |guard| {
    ///             println!("{name} leads in term {}", guard.fencing_token());
    ///             ControlFlow::Break("done") // a real leader would keep working
    ///         })
    ///         .await
    /// });
    /// assert_eq!(leading.await??, "done");
    /// # Ok(()) }
    /// ```
    pub async fn lead_cloned<T>(
        &self,
        work: impl AsyncFnOnce(&LockGuard) -> ControlFlow<T> + Clone,
    ) -> Result<T> {
        self.lead_with_state((), async move |(), guard| work(guard).await).await
    }

    /// The loop of `lead` and `lead_cloned`. Each term calls a clone of `work` with the same `state`.
    ///
    /// `work` is not an `AsyncFnMut`, because the future of such a call borrows the closure, and the compiler cannot
    /// prove that future `Send` if the closure's captures have lifetimes. So `lead` passes its closure as `state`.
    async fn lead_with_state<S, T>(
        &self,
        mut state: S,
        work: impl AsyncFnOnce(&mut S, &LockGuard) -> ControlFlow<T> + Clone,
    ) -> Result<T> {
        let mut failures = 0;
        let mut worst_failure = CampaignFailure::Contended;
        let mut was_term_lost = false;
        loop {
            match self.campaign().await {
                Ok(guard) => {
                    if was_term_lost || worst_failure > CampaignFailure::Contended {
                        let (key, fencing_token) = (&*self.name, guard.fencing_token().get());
                        logging::info!(target: targets::ELECTION, key, fencing_token, "elected");
                    }
                    failures = 0;
                    worst_failure = CampaignFailure::Contended;
                    match guard
                        .while_held(
                            Box::pin(work.clone()(&mut state, &guard))
                                .instrument(guard.begin_scope()),
                        )
                        .await
                    {
                        Ok(ControlFlow::Break(value)) => {
                            warn_if_unconfirmed(guard.release().await);
                            return Ok(value);
                        }
                        Ok(ControlFlow::Continue(())) => {
                            let released = guard.release().await;
                            was_term_lost = released.as_ref().is_err_and(Error::is_not_held);
                            warn_if_unconfirmed(released);
                        }
                        Err(error) => {
                            was_term_lost = true;
                            logging::debug!(
                                target: targets::ELECTION,
                                key = &*self.name,
                                %error,
                                "no longer leading"
                            );
                        }
                    }
                }
                Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error),
                Err(error) => {
                    failures = u32::saturating_add(failures, 1);
                    self.log_failure(&error, &mut worst_failure);
                }
            }
            sleep(campaign_delay(failures)).await;
        }
    }

    /// Logs a failed campaign. `lead` does not return these errors, so one that is worse than all since the last successful
    /// campaign is logged as a warning.
    fn log_failure(&self, error: &Error, worst: &mut CampaignFailure) {
        let (key, failure) = (&*self.name, CampaignFailure::from(error));
        // The message of `RetriesExhausted` does not include the cause.
        let error = error.last_cause();
        if failure <= *worst {
            logging::debug!(target: targets::ELECTION, key, %error, "not elected");
        } else {
            *worst = failure;
            logging::warn!(target: targets::ELECTION, key, %error, "not elected; campaigns go on");
        }
    }
}

/// Why a campaign failed, from the least to the most serious.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CampaignFailure {
    Contended,
    Transient,
    Permanent,
}

impl From<&Error> for CampaignFailure {
    fn from(error: &Error) -> Self {
        if error.is_contended() {
            Self::Contended
        } else if outage::is_permanent(error) {
            Self::Permanent
        } else {
            Self::Transient
        }
    }
}

/// Delay before the next campaign, after `failures` consecutive failed ones. Half of it is jitter.
fn campaign_delay(failures: u32) -> Duration {
    CAMPAIGN_BACKOFF.jittered_delay(failures, random::unit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn campaign_delay_is_nonzero_and_at_most_one_second() {
        for failures in [0, 1, 5, u32::MAX] {
            let delay = campaign_delay(failures);
            assert!(
                delay >= CAMPAIGN_BACKOFF.initial / 2 && delay <= CAMPAIGN_BACKOFF.max,
                "{delay:?}"
            );
        }
    }
}
