//! The guard: a held lock, released when dropped.

use std::{fmt, future::Future, sync::Arc, time::Duration};

use tokio::time::Instant;
use tracing::Instrument;

use super::loss::{Lost, WarnBefore, WhileHeld};
use crate::{
    claim::{Claim, options::RenewalConfig},
    engine::{
        Engine,
        claim_guard::ClaimGuard,
        extend::{extend, extend_once},
    },
    error::Result,
    rt::clock,
    targets,
    types::{
        ticket::LockTicket,
        token::{FencingToken, OwnerToken},
    },
};

/// A held lock. Dropping it releases the lock in the background.
///
/// A lock is a lease: Redis ends it when its TTL is over, whatever the holder does. So a guard has a deadline,
/// [`valid_until`](Self::valid_until), and its holder has four things to do.
///
/// ```
/// # use {redlatch::LockManager, std::time::Duration};
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
/// let manager = LockManager::in_memory();
/// let guard = manager.lock("invoice:42").ttl(Duration::from_secs(10)).acquire().await?;
///
/// let token = guard.fencing_token(); // goes along with every write
/// guard.extend(Duration::from_secs(20)).await?; // the work takes longer than planned
/// let total = guard.while_held(async { 6 * 7 }).await?; // dropped if the lock is lost
/// guard.release().await?;
/// # Ok(()) }
/// ```
///
/// # Pass on its token
///
/// Send the [`fencing_token`](Self::fencing_token) to the resource with every write. A process can be paused and
/// continue after its deadline. Only the resource, which has seen a later holder's higher token, can then reject its
/// write.
///
/// # Keep it for long enough
///
/// Enable [`auto_renew`](crate::LockRequest::auto_renew), or call [`extend`](Self::extend) between the steps of the
/// work.
///
/// # Stop when it is lost
///
/// | use | for |
/// |---|---|
/// | [`while_held`](Self::while_held) | a future that is to be dropped at the loss |
/// | [`lost`](Self::lost) | a branch of `select!` |
/// | [`loss`](Self::loss) | other tasks, which may outlive the guard |
/// | [`warn_before`](Self::warn_before) | work that needs time to clean up before the end |
/// | [`is_valid`](Self::is_valid), [`remaining`](Self::remaining) | loops, and code that blocks |
///
/// All of them use the local deadline and need no reply from Redis.
///
/// Dropping a lost guard logs a warning, unless the loss was already logged or returned to you.
///
/// # Release it
///
/// | use | what happens |
/// |---|---|
/// | [`release`](Self::release) | deletes the key, and reports whether the lock was held until then |
/// | drop | deletes the key without waiting |
/// | [`complete`](Self::complete) | marks the key as done, so that the work is not repeated |
/// | [`into_ticket`](Self::into_ticket) | hands the lock to another process |
/// | [`forget`](Self::forget) | leaves the key until its TTL is over |
///
/// Dropping never blocks and never panics, on any thread, with or without a runtime. The release is ordered: as long as
/// the connection stays up, every later command of the manager reaches the node after it. So you can take the lock
/// again at once. If the manager's runtime has ended, the TTL ends the lock.
#[doc(alias("lease", "mutex"))]
#[must_use = "if unused, the lock is released immediately"]
pub struct LockGuard {
    claim_guard: ClaimGuard,
}

impl LockGuard {
    pub(crate) fn new(claim_guard: ClaimGuard) -> Self {
        claim_guard.claim().warn_on_drop(true);
        Self { claim_guard }
    }

    pub(crate) const fn claim(&self) -> &Arc<Claim> {
        self.claim_guard.claim()
    }

    pub(crate) const fn engine(&self) -> &Arc<Engine> {
        self.claim_guard.engine()
    }

    /// Enables auto-renewal for a lock that is already held.
    pub(super) fn start_renewal(&self, renewal: Arc<RenewalConfig>) {
        self.claim().enable_renewal(renewal);
        self.engine().schedule_renewal(self.claim());
    }

    /// Returns the key without the manager's prefix.
    #[must_use]
    pub fn key(&self) -> &str {
        self.claim().key()
    }

    /// Returns the value under the key in Redis, which proves ownership. Keep it out of logs.
    #[must_use]
    pub fn owner_token(&self) -> &OwnerToken {
        &self.claim().identity.owner
    }

    /// Returns the number that grows strictly from holder to holder of this key. Give it to the resource.
    #[must_use]
    pub fn fencing_token(&self) -> FencingToken {
        self.claim().fencing_token()
    }

    /// Returns the TTL of the last acquire or extend.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.claim().ttl()
    }

    /// Returns the end of the lock's validity: the start of the last confirmed round, plus the TTL, minus the drift
    /// allowance.
    ///
    /// It does not change if the lock is lost earlier. [`remaining`](Self::remaining) and [`is_valid`](Self::is_valid)
    /// do.
    #[must_use]
    pub fn valid_until(&self) -> Instant {
        self.claim().valid_until().map_or_else(Instant::now, clock::to_tokio)
    }

    /// Returns how long the lock is still valid; zero if it is not.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let remaining = self.peek_remaining();
        if remaining.is_zero() {
            self.claim().warn_on_drop(false);
        }
        remaining
    }

    /// Like [`remaining`](Self::remaining), but zero does not count as a report of the loss.
    fn peek_remaining(&self) -> Duration {
        let deadline = self.claim().check_valid();
        deadline.map_or(Duration::ZERO, |deadline| deadline.saturating_duration_since(clock::now()))
    }

    /// Whether you still hold the lock, according to the local clock.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.claim().check_valid().inspect_err(|_| self.claim().mark_loss_returned()).is_ok()
    }

    /// Makes the lock last at least `ttl` from now. Retries after transient failures while the lock is valid.
    ///
    /// It never shortens the lock's life and never restores a key that is gone.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the TTL may or may not have been reset. [`valid_until`](Self::valid_until)
    /// counts only what a majority has confirmed, so relying on it stays safe.
    ///
    /// # Errors
    ///
    /// [`Error::NotHeld`](crate::Error::NotHeld) if the lock is lost, also if a majority answered after the validity
    /// had ended. [`Error::Unavailable`](crate::Error::Unavailable) if no majority answered while the lock was valid.
    /// [`Error::Config`](crate::Error::Config) for a TTL out of range. [`Error::Closed`](crate::Error::Closed) once the
    /// manager is closed.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let guard = LockManager::in_memory().lock("k").ttl(Duration::from_secs(5)).await?;
    /// guard.extend(Duration::from_secs(60)).await?;
    /// assert_eq!(guard.ttl(), Duration::from_secs(60));
    /// guard.try_extend(Duration::from_secs(90)).await?; // the same, without another try
    /// # Ok(()) }
    /// ```
    #[doc(alias("renew", "refresh"))]
    pub async fn extend(&self, ttl: Duration) -> Result<()> {
        let result = extend(self.engine(), self.claim(), ttl).await;
        result.inspect_err(|_| self.claim().mark_loss_returned())
    }

    /// As [`extend`](Self::extend), in one round.
    ///
    /// # Cancel safety
    ///
    /// As [`extend`](Self::extend).
    ///
    /// # Errors
    ///
    /// As [`extend`](Self::extend). After [`Error::Unavailable`](crate::Error::Unavailable), the lock is valid for as
    /// long as it was before.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let guard = LockManager::in_memory().lock("k").await?;
    /// guard.try_extend(Duration::from_secs(60)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn try_extend(&self, ttl: Duration) -> Result<()> {
        let result = extend_once(self.engine(), self.claim(), ttl).await;
        result.inspect_err(|_| self.claim().mark_loss_returned())
    }

    /// Returns a future that resolves with the reason once the lock is no longer yours.
    ///
    /// It uses a timer for the deadline, so it is never late, whatever the network does. From that moment on,
    /// [`is_valid`](Self::is_valid) is false too. It resolves earlier if an extend or a renewal finds that the key is
    /// gone.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    ///
    /// # Panics
    ///
    /// Panics if you await it outside a tokio runtime with a timer, as all of tokio's timers do.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::{LockManager, LossReason};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let guard = LockManager::in_memory().lock("k").ttl(Duration::from_millis(50)).await?;
    /// assert_eq!(guard.lost().await, LossReason::Expired);
    /// # Ok(()) }
    /// ```
    pub fn lost(&self) -> Lost<'_> {
        Lost::new(self.claim(), std::iter::empty())
    }

    /// Runs `work` while the lock is held. At a loss, the work is dropped at its current await.
    ///
    /// Resolves to the work's output or to [`Error::Lost`](crate::Error::Lost). Work that does not await cannot be
    /// dropped: only fencing stops it. If the lock is no longer valid when such work ends, its output is dropped and
    /// the result is `Lost` too.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the work is dropped too, and the guard stays.
    ///
    /// # Panics
    ///
    /// Panics if you await it outside a tokio runtime with a timer, as all of tokio's timers do.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let guard = LockManager::in_memory().lock("k").ttl(Duration::from_millis(50)).await?;
    /// assert_eq!(guard.while_held(async { 42 }).await?, 42);
    /// let too_long = tokio::time::sleep(Duration::from_secs(60));
    /// assert!(guard.while_held(too_long).await.unwrap_err().is_lost());
    /// # Ok(()) }
    /// ```
    pub fn while_held<F: Future>(&self, work: F) -> WhileHeld<'_, F> {
        WhileHeld::new(self.lost(), work)
    }

    /// Returns a future that completes `early` before the lock ends, so that you can finish or hand over in time.
    ///
    /// It follows extends and renewals. For a renewed lock, it completes when renewal has failed for long enough or has
    /// [stopped](crate::LockRequest::max_hold), if `early` is less than what is left when a renewal is due (about two
    /// thirds of the TTL). It completes at once if less is left, or if the lock is lost.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    ///
    /// # Panics
    ///
    /// Panics if you await it outside a tokio runtime with a timer, as all of tokio's timers do.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let guard = LockManager::in_memory().lock("k").ttl(Duration::from_secs(2)).await?;
    /// guard.warn_before(Duration::from_millis(1_900)).await;
    /// assert!(guard.is_valid()); // there is time to clean up
    /// # Ok(()) }
    /// ```
    pub fn warn_before(&self, early: Duration) -> WarnBefore<'_> {
        WarnBefore::new(std::iter::once(&**self.claim()), early)
    }

    /// Releases the lock, and returns whether it was still yours.
    ///
    /// It first ends any renewal. It waits for a majority of nodes, up to the manager's
    /// [`release_timeout`](crate::LockManagerBuilder::release_timeout). After that, the background task keeps trying
    /// until the TTL is over. It can succeed for a lock that is no longer valid, because the nodes keep the key a
    /// little longer.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock is released in the background.
    ///
    /// # Errors
    ///
    /// [`Error::NotHeld`](crate::Error::NotHeld) if the lock had expired or been taken, so the work was not protected
    /// to its end. [`Error::Unavailable`](crate::Error::Unavailable) if no majority answered in time.
    /// [`Error::Config`](crate::Error::Config) outside a tokio runtime, which cannot wait; the lock is then released in
    /// the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// manager.lock("k").await?.release().await?;
    /// assert!(!manager.inspect("k").await?.is_held());
    /// # Ok(()) }
    /// ```
    #[doc(alias = "unlock")]
    pub async fn release(self) -> Result<()> {
        self.engine().check_runtime()?;
        let key = self.key();
        let label = self.claim().label;
        let fencing_token = self.fencing_token().get();
        let span = tracing::debug_span!(
            target: targets::LOCK,
            "release",
            key,
            fencing_token,
            label
        );
        self.claim_guard.release().instrument(span).await
    }

    /// Hands the lock to another process without releasing it: see [`LockManager::adopt`](crate::LockManager::adopt).
    ///
    /// This guard no longer renews or releases it. Its TTL ends it unless someone adopts it.
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// let ticket = manager.lock("k").await?.into_ticket();
    /// let guard = manager.adopt(ticket).await?;
    /// assert!(guard.is_valid());
    /// # Ok(()) }
    /// ```
    #[must_use = "a ticket that nobody adopts leaves the lock to its TTL"]
    pub fn into_ticket(self) -> LockTicket {
        let key = self.key().to_owned();
        let owner = self.owner_token().clone();
        let ticket = LockTicket::new(key, owner, self.fencing_token(), self.ttl());
        let ticket = ticket.with_attempt(self.claim().identity.id);
        self.forget();
        ticket
    }

    /// Gives up the lock without releasing it: it is no longer renewed, and its TTL ends it.
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// manager.lock("at most once in 30 s").await?.forget();
    /// assert!(manager.inspect("at most once in 30 s").await?.is_held());
    /// # Ok(()) }
    /// ```
    pub fn forget(self) {
        self.claim_guard.disarm();
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("key", &self.key())
            .field("owner_token", self.owner_token())
            .field("fencing_token", &self.fencing_token())
            .field("ttl", &self.ttl())
            .field("remaining", &self.peek_remaining())
            .finish_non_exhaustive()
    }
}
