//! A claim guard: it owns a claim from before the first command, makes a lock of it, and releases it.
//!
//! The future of an attempt holds the guard, and later the lock's guard does. Wherever either is dropped, every node that was
//! asked and has not refused is asked to release, behind what it was asked before. That is why nothing is left behind.

use std::{sync::Arc, time::Duration};

use tokio::{runtime::Handle, time::Instant};
use tracing::Span;

use super::{Engine, events::warn_unreported_loss};
use crate::{
    claim::{Claim, command::Identity, options::ClaimOptions, wait::Condition},
    error::{Error, Result},
    rt::clock,
    targets,
    types::{attempt_id::AttemptId, key::Key, token::OwnerToken},
};

/// A claim that is released when dropped, unless one of its methods has ended it.
#[derive(Debug)]
pub(crate) struct ClaimGuard {
    claim: Option<Arc<Claim>>,
    engine: Arc<Engine>,
}

/// What a lock is held on.
pub(crate) struct Grant {
    pub(crate) token: u64,
    pub(crate) ttl: Duration,
    /// When its votes began to be asked for.
    pub(crate) started: Instant,
}

impl Engine {
    /// Enters a claim into the ledger. From here on it is settled whatever becomes of its caller.
    pub(crate) fn arm(
        self: &Arc<Self>,
        key: Arc<Key>,
        owner: OwnerToken,
        id: AttemptId,
        options: ClaimOptions,
    ) -> Result<ClaimGuard> {
        let claim_id = self.registry.next_id();
        let nodes = self.quorum.len();
        let identity = Identity { key, owner, id };
        let claim = Claim::new(claim_id, identity, nodes, self.settings.clock_drift, options);
        let claim = Arc::new(claim);
        self.registry.insert(claim.clone());
        let claim_guard = ClaimGuard { claim: Some(claim), engine: self.clone() };
        // Asked after the entry: either `close` sees the claim, or this sees that the manager is closed.
        self.check_open()?;
        Ok(claim_guard)
    }

    /// Has a claim released that nobody needs any more, or undone, whatever has become of it.
    ///
    /// Rules 1, 7 and 8: from the withdrawal on no claiming command can follow, and whatever the manager asks a node after this
    /// comes behind the release.
    fn release(self: &Arc<Self>, claim: &Arc<Claim>) {
        claim.withdraw();
        self.registry.release(claim);
        if self.is_task_running() || self.registry.is_settled() {
            return;
        }
        self.ensure_task();
        if !self.is_task_running() {
            self.warn_no_runtime(claim);
        }
    }

    /// Waits for what follows from releases, as long as one may take.
    pub(super) async fn with_release_timeout<F: Future>(&self, future: F) -> Option<F::Output> {
        let deadline = Instant::now().checked_add(self.settings.release_timeout);
        // The background task asks again for the releases that are due. If it lives on another runtime, that may rest.
        if Handle::try_current().is_ok_and(|runtime| self.task_runtime() == Some(runtime.id())) {
            return self.quorum.wait_checking_timeouts(future, deadline).await;
        }
        Box::pin(self.quorum.wait_checking_timeouts(self.registry.with_retries(future), deadline))
            .await
    }
}

impl ClaimGuard {
    #[expect(
        clippy::expect_used,
        reason = "only the methods that consume the guard take the claim"
    )]
    pub(crate) const fn claim(&self) -> &Arc<Claim> {
        self.claim.as_ref().expect("a guard has its claim until it is disarmed")
    }

    pub(crate) const fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Makes a held lock of the claim, for which a majority has voted, and has it watched.
    pub(crate) fn hold(&self, Grant { token, ttl, started }: Grant, caller: &Span) -> Result<()> {
        let claim = self.claim();
        let key = claim.key();
        let label = claim.label;
        let span = tracing::debug_span!(
            target: targets::LOCK,
            parent: caller,
            "hold",
            key,
            fencing_token = token,
            label
        );
        if !claim.try_hold(token, ttl, span) {
            let key = claim.key().to_owned();
            let elapsed = clock::now() - started;
            return Err(Error::ValidityExpired { key, ttl, elapsed });
        }
        // Asked once the lock is held: either `close` sees it, or this sees that the manager is closed.
        self.engine.check_open()?;
        self.engine.schedule_renewal(claim);
        Ok(())
    }

    /// Gives the claim up without releasing it: from here on, the TTL or somebody else ends it.
    pub(crate) fn disarm(mut self) {
        if let Some(claim) = self.claim.take() {
            claim.forget();
            self.engine.registry.finish(&claim);
        }
    }

    /// Releases the lock, and waits for the nodes' verdict as long as the release timeout allows. Whether anybody waits or
    /// not, the keeper sees the release through.
    pub(crate) async fn release(mut self) -> Result<()> {
        let Some(claim) = self.claim.take() else { return Ok(()) };
        let engine = &self.engine;
        engine.release(&claim);
        // Whether they have told is looked at next.
        let _in_time = engine.with_release_timeout(claim.wait(Condition::Released)).await;
        claim.release_result().unwrap_or_else(|| Err(claim.release_error()))
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        if let Some(claim) = self.claim.take() {
            self.engine.release(&claim);
            warn_unreported_loss(&claim);
        }
    }
}
