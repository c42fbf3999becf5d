//! Holding: what turns a claim with enough votes into a held lock.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tracing::Span;

use crate::{
    claim::Claim,
    host::clock,
    keeper::Keeper,
    types::error::{Error, Result},
};

/// What a lock is held on.
pub(crate) struct Grant {
    pub(crate) token: u64,
    pub(crate) ttl: Duration,
    /// When its votes began to be asked for.
    pub(crate) began: Instant,
}

/// Makes a held lock of a claim for which a majority has voted, and has it watched.
pub(crate) fn hold(
    keeper: &Arc<Keeper>,
    claim: &Arc<Claim>,
    Grant { token, ttl, began }: Grant,
    caller: &Span,
) -> Result<()> {
    let key = claim.key();
    let label = claim.label;
    let span = tracing::debug_span!(parent: caller, "hold", key, fencing_token = token, label);
    if !claim.hold(token, ttl, span) {
        let key = claim.key().to_owned();
        let elapsed = clock::now() - began;
        return Err(Error::ValidityExpired { key, ttl, elapsed });
    }
    // Asked once the lock is held: either `close` sees it, or this sees that the manager is closed.
    keeper.check_open()?;
    keeper.watch(claim);
    Ok(())
}
