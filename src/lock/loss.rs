//! The loss signal that outlives the borrow of its guard: [`Loss`].

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use crate::{
    claim::Claim,
    error::LossReason,
    lock::{guard::LockGuard, watch::Lost},
};

/// Resolves once a guard no longer holds its lock: see [`LockGuard::loss`](crate::LockGuard::loss). For a set, it resolves
/// at the first lost lock: see [`LockSet::loss`](crate::LockSet::loss).
///
/// It borrows nothing, so you can move it into other tasks and release or drop the guard meanwhile: the reason is then
/// [`LossReason::Released`]. All clones resolve at once.
#[must_use = "futures do nothing unless awaited"]
pub struct Loss {
    locks: Arc<Locks>,
    /// There once it is awaited.
    wait: Option<LossFuture>,
}

struct Locks {
    /// At least one.
    claims: Vec<Arc<Claim>>,
    /// Why the first of them ended, once somebody has asked.
    reason: OnceLock<LossReason>,
}

type LossFuture = Pin<Box<dyn Future<Output = LossReason> + Send + Sync>>;

impl LockGuard {
    /// Returns the same signal as [`lost`](Self::lost) for other tasks: it is owned and cheap to clone.
    ///
    /// It also resolves when the guard goes. If the lock was valid then, the reason is
    /// [`LossReason::Released`](crate::LossReason::Released), whether the guard was released, dropped, forgotten or
    /// made into a ticket. The first reason stays. Waiting needs no task.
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
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let guard = LockManager::in_memory().lock("k").await?;
    /// let loss = guard.loss();
    /// let worker = tokio::spawn(async move {
    ///     tokio::select! {
    ///         reason = loss => reason, // stop working
    ///         () = std::future::pending() => unreachable!(), // the work
    ///     }
    /// });
    /// guard.release().await?;
    /// assert_eq!(worker.await?, LossReason::Released);
    /// # Ok(()) }
    /// ```
    pub fn loss(&self) -> Loss {
        Loss::new(vec![self.claim().clone()])
    }
}

impl Loss {
    pub(crate) fn new(claims: Vec<Arc<Claim>>) -> Self {
        Self { locks: Arc::new(Locks { claims, reason: OnceLock::new() }), wait: None }
    }

    /// Returns why the guard no longer holds the lock, or `None` while it does. The first reason stays.
    ///
    /// ```
    /// # use redlatch::{LockManager, LossReason};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let guard = LockManager::in_memory().lock("k").await?;
    /// let loss = guard.loss();
    /// assert_eq!(loss.reason(), None);
    /// guard.release().await?;
    /// assert_eq!(loss.reason(), Some(LossReason::Released));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn reason(&self) -> Option<LossReason> {
        let reason = self.peek_reason()?;
        self.locks.claims.iter().for_each(|claim| claim.mark_loss_returned());
        Some(reason)
    }

    /// Like [`reason`](Self::reason), but does not count as a report of the loss.
    fn peek_reason(&self) -> Option<LossReason> {
        let Locks { claims, reason } = &*self.locks;
        let ends = claims.iter().filter_map(|claim| claim.fate().err());
        // The holder of a set that loses one lock lets go of the others, which is no orderly end.
        let found = ends.min_by_key(|end| *end == LossReason::Released);
        found.map(|found| *reason.get_or_init(|| found))
    }
}

impl Future for Loss {
    type Output = LossReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<LossReason> {
        if let Some(reason) = self.reason() {
            self.wait = None;
            return Poll::Ready(reason);
        }
        let Self { locks, wait } = &mut *self;
        let wait = wait.get_or_insert_with(|| Box::pin(watch(locks.clone())));
        wait.as_mut().poll(cx)
    }
}

async fn watch(locks: Arc<Locks>) -> LossReason {
    let mut claims = locks.claims.iter().map(|claim| &**claim);
    match claims.next() {
        Some(first) => {
            let reason = Lost::new(first, claims).await;
            *locks.reason.get_or_init(|| reason)
        }
        None => LossReason::Released,
    }
}

impl Clone for Loss {
    fn clone(&self) -> Self {
        Self { locks: self.locks.clone(), wait: None }
    }
}

impl fmt::Debug for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loss")
            .field("keys", &self.locks.claims.iter().map(|claim| claim.key()).collect::<Vec<_>>())
            .field("reason", &self.peek_reason())
            .finish_non_exhaustive()
    }
}
