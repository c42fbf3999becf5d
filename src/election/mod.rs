//! Elections: one of several processes leads, as long as it holds a lock.

mod lead;
pub(crate) mod leader;
mod succession;
pub(crate) mod watch;

use std::{fmt, sync::Arc, time::Duration};

use self::{leader::Leader, watch::LeaderWatch};
use crate::{
    engine::Keeper,
    error::Result,
    inspect::{self, LockStatus},
    lock::{guard::LockGuard, options::Options, request::LockRequest, setters::setters},
};

/// An election: of all candidates under one name, one leads at a time. Created by
/// [`LockManager::election`](crate::LockManager::election).
///
/// The leader holds the lock of that name. Its term is the lock's [fencing token](LockGuard::fencing_token), which
/// grows from leader to leader. A paused leader may wake up after its term has ended. So tie its work to
/// [`while_held`](LockGuard::while_held), as [`lead`](Self::lead) does, and let the resource check the term. An
/// election has terms on an [unfenced](crate::LockManagerBuilder::unfenced) manager too.
///
/// A leader that dies is replaced within the TTL. One that resigns is replaced at once.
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
#[must_use = "an election is held by those who campaign"]
pub struct Election {
    keeper: Arc<Keeper>,
    name: String,
    options: Options,
}

impl Election {
    pub(crate) fn new(keeper: Arc<Keeper>, name: String) -> Self {
        let mut options = Options::new(&keeper.settings);
        let longest = keeper.settings.restart_quarantine.unwrap_or(TTL);
        options.ttl = TTL.min(longest);
        options.unfenced = false;
        options.auto_renew = true;
        Self { keeper, name, options }
    }

    setters!(holder retry on_renewal label);

    /// Sets how long a dead leader can block others, and how soon a leader that is cut off must stop. Default: 15
    /// seconds, or the manager's [restart quarantine](crate::LockManagerBuilder::restart_quarantine) if that is
    /// shorter.
    ///
    /// From 1 ms to 24 h. Any other is an [`Error::Config`](crate::Error::Config) when you campaign. A leader renews
    /// every third of the TTL, and observers look as often, so give the same TTL to all who take part.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let election = LockManager::in_memory().election("scheduler").ttl(Duration::from_secs(5));
    /// let guard = election.campaign().await?; // if it dies, another leads within 5 s
    /// assert_eq!(guard.ttl(), Duration::from_secs(5));
    /// # Ok(()) }
    /// ```
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.options.ttl = ttl;
        self
    }

    /// Waits until elected. The lock is renewed while the guard lives. To resign, release or drop the guard.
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
        LockRequest::new(self.keeper.clone(), self.name.clone(), self.options.clone()).acquire()
    }

    /// As [`campaign`](Self::campaign), on a thread that runs no async task.
    ///
    /// # Errors
    ///
    /// As [`campaign`](Self::campaign), and [`Error::Config`](crate::Error::Config) inside an async task.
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
        self.keeper.block_on("campaign", self.campaign())
    }

    /// Returns who leads now, according to a majority of the nodes. It may be out of date by the time you read it.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`](crate::Error::Unavailable) if no majority answered within the node timeout,
    /// [`Error::Config`](crate::Error::Config) for a name that cannot be a key,
    /// [`Error::Closed`](crate::Error::Closed) once the manager is closed.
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
        Ok(Leader::of(&self.look().await?))
    }

    async fn look(&self) -> Result<LockStatus> {
        self.keeper.check_open()?;
        let key = self.keeper.key(self.name.clone(), self.keeper.settings.fencing(false))?;
        inspect::inspect_key(&self.keeper, key.into()).await
    }

    /// Watches who leads, from the next call of [`changed`](LeaderWatch::changed) on.
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let election = LockManager::in_memory().election("scheduler").holder("db1");
    /// let mut watch = election.observe();
    /// let guard = election.campaign().await?;
    /// let leader = watch.changed().await?.expect("the first that is told is a leader");
    /// assert_eq!(leader.term(), guard.fencing_token());
    /// guard.release().await?;
    /// assert_eq!(watch.changed().await?, None);
    /// # Ok(()) }
    /// ```
    #[must_use = "a watch looks when it is asked"]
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

const TTL: Duration = Duration::from_secs(15);
