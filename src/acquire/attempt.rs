//! One attempt: joins the lock that the owner holds, if that will do, or has the nodes vote on it.

use std::sync::Arc;

use tokio::time::Instant;

use crate::{
    acquire::{
        spec::{AskOrder, LockSpec, Refusal},
        take_over::join,
        voting::{Proposal, Voting},
    },
    claim::options::{Offer, Origin},
    engine::{Keeper, claim_guard::ClaimGuard, outage::Health},
    error::Result,
    types::{attempt_id::AttemptId, token::OwnerToken},
};

/// Makes one attempt, and waits for its answers until then at the most. Dropping the future at any moment leaves no
/// lock behind.
pub(crate) async fn attempt(
    keeper: &Arc<Keeper>,
    spec: &LockSpec,
    ask_order: AskOrder,
    until: Option<Instant>,
) -> Result<ClaimGuard, Refusal> {
    let began = Instant::now();
    let mut outcome = attempt_by(keeper, spec, ask_order, until).await;
    if let Err(Refusal { health, .. }) = &mut outcome
        && health.is_out()
        && until.is_some_and(|until| until <= Instant::now())
    {
        // An attempt that does not wait for the nodes learns nothing of them.
        *health = Health::Unknown;
    }
    let answering = &Health::Answering;
    let health = outcome.as_ref().map_or_else(|refusal| &refusal.health, |_| answering);
    keeper.queues.note(&spec.key, began, health);
    outcome
}

async fn attempt_by(
    keeper: &Arc<Keeper>,
    spec: &LockSpec,
    ask_order: AskOrder,
    until: Option<Instant>,
) -> Result<ClaimGuard, Refusal> {
    if spec.joins
        && let Some(owner) = &spec.owner
        && let Some(claim_guard) = Box::pin(join(keeper, spec, owner, until)).await?
    {
        return Ok(claim_guard);
    }
    let proposal = Proposal::now();
    let (owner, id) = match &spec.owner {
        None => {
            let fenced = spec.key.fence.as_ref().map(|_| proposal.token);
            let least_left = spec.renewal.as_ref().map(|renewal| renewal.least_left(spec.ttl));
            let owner = OwnerToken::for_attempt(spec.holder.as_deref(), fenced, least_left);
            (owner, AttemptId::EMPTY)
        }
        // Fresh for each attempt: a late undo of the one before must not fit this one.
        Some(owner) => (owner.clone(), AttemptId::random()),
    };
    let offer = Offer::new(Origin::Own, spec.renewal.clone(), spec.label);
    let claim_guard = keeper.arm(spec.key.clone(), owner, id, offer)?;
    Voting::new(spec, &claim_guard, proposal, until).run(ask_order).await?;
    Ok(claim_guard)
}
