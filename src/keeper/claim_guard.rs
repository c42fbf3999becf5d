//! A claim guard: dropping it has the keeper release the claim. That is why nothing is left behind.

use std::sync::Arc;

use crate::{
    claim::{Claim, command::Identity, origin::Offer, waiting::Question},
    keeper::Keeper,
    types::{attempt_id::AttemptId, error::Result, key::Key, token::OwnerToken},
};

/// A claim that is released when dropped, unless one of its methods has ended it.
#[derive(Debug)]
pub(crate) struct ClaimGuard {
    claim: Option<Arc<Claim>>,
    keeper: Arc<Keeper>,
}

impl Keeper {
    /// Enters a claim into the ledger. From here on it is settled whatever becomes of its caller.
    pub(crate) fn arm(
        self: &Arc<Self>,
        key: Arc<Key>,
        owner: OwnerToken,
        id: AttemptId,
        offer: Offer,
    ) -> Result<ClaimGuard> {
        let number = self.ledger.next_id();
        let nodes = self.quorum.len();
        let identity = Identity { key, owner, id };
        let claim = Claim::new(number, identity, nodes, self.settings.clock_drift, offer);
        let claim = Arc::new(claim);
        self.ledger.enter(claim.clone());
        let claim_guard = ClaimGuard { claim: Some(claim), keeper: self.clone() };
        // Asked after the entry: either `close` sees the claim, or this sees that the manager is closed.
        self.check_open()?;
        Ok(claim_guard)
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

    pub(crate) const fn keeper(&self) -> &Arc<Keeper> {
        &self.keeper
    }

    /// Gives the claim up without releasing it: from here on, the TTL or somebody else ends it.
    pub(crate) fn disarm(mut self) {
        if let Some(claim) = self.claim.take() {
            claim.forget();
            self.keeper.ledger.end(&claim);
        }
    }

    /// Releases the lock, and waits for the nodes' verdict as long as the release timeout allows. Whether anybody waits or
    /// not, the keeper sees the release through.
    pub(crate) async fn release(mut self) -> Result<()> {
        let Some(claim) = self.claim.take() else { return Ok(()) };
        let keeper = &self.keeper;
        keeper.release(&claim);
        // Whether they have told is looked at next.
        let _in_time = keeper.see_through(claim.wait(Question::Released)).await;
        claim.verdict().unwrap_or_else(|| Err(claim.release_unavailable()))
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        if let Some(claim) = self.claim.take() {
            self.keeper.release(&claim);
        }
    }
}
