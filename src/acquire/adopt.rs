//! Taking over a lock that its owner token holds already: by a ticket, or by `acquire_or_extend`.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;
use tracing::Span;

use super::attempt::{AttemptError, LockSpec};
use crate::{
    claim::{
        command::{Command, Identity, KeyState, Response, TouchMode},
        options::{ClaimOptions, Origin},
        tally::RoundSummary,
        wait::Condition,
    },
    engine::{
        Engine,
        claim_guard::{ClaimGuard, Grant},
    },
    error::{Error, Result},
    rt::clock,
    types::{SmallList, attempt_id::AttemptId, key::Key, ticket::LockTicket, token::OwnerToken},
};

/// An owner's lock, as a majority has it.
#[derive(Clone, Copy, Debug)]
struct ExistingLock {
    token: u64,
    id: AttemptId,
    /// Whether some guard holds it, and has this very token.
    is_held: bool,
}

impl ExistingLock {
    fn is_same_as(self, other: &Self) -> bool {
        (self.token, self.id) == (other.token, other.id)
    }
}

/// Looks which lock an owner has, until it is clear whether a majority tells one and the same. Fails if too few have
/// answered by `until`.
///
/// The owner on a majority proves nothing: different attempts of the owner may have the nodes, and may even have been
/// granted the same counter there. Only one attempt can have a majority beside one id.
async fn find_existing(
    engine: &Engine,
    key: &Arc<Key>,
    owner: &OwnerToken,
    deadline: Option<Instant>,
) -> Result<Option<ExistingLock>> {
    let nodes = &engine.quorum;
    let quorum = engine.quorum.needed();
    let started = clock::now();
    let identity = Identity { key: key.clone(), owner: owner.clone(), id: AttemptId::EMPTY };
    let inspect_node =
        async |node| (node, nodes.client(node).execute(&identity, Command::Inspect).await);
    let mut replies: FuturesUnordered<_> = (0..nodes.len()).map(inspect_node).collect();
    let mut ours = Vec::new();
    let mut summary = RoundSummary::new(nodes.len());
    let mut pending: SmallList<usize> = (0..nodes.len()).collect();
    while let Some((node, response)) =
        nodes.wait_checking_timeouts(replies.next(), deadline).await.flatten()
    {
        pending.retain(|pending| *pending != node);
        let Some(Response::Inspected(KeyState { value, token, id, is_held, .. })) =
            summary.record(response)
        else {
            continue;
        };
        if value.as_ref() == Some(owner) {
            ours.push(ExistingLock { token, id, is_held });
        }
        let matching = largest_matching_group(&ours);
        if matching.len() >= quorum {
            let is_held = matching.iter().any(|existing| existing.is_held);
            return Ok(Some(ExistingLock { is_held, ..matching[0] }));
        }
        if summary.reached - matching.len() > nodes.len() - quorum {
            return Ok(None);
        }
    }
    let waited = clock::now() - started;
    for node in pending {
        // None that is silent is waited for any longer.
        let _timed_out = summary.record::<()>(Err(nodes.node(node).timeout_error(waited)));
    }
    Err(summary.into_error(&key.name))
}

fn largest_matching_group(locks: &[ExistingLock]) -> Vec<ExistingLock> {
    locks
        .iter()
        .map(|one| -> Vec<ExistingLock> {
            locks.iter().copied().filter(|other| other.is_same_as(one)).collect()
        })
        .max_by_key(Vec::len)
        .unwrap_or_default()
}

/// Which attempt of the owner's has this fencing token, for a ticket that does not say.
async fn find_attempt_id(
    engine: &Engine,
    key: &Arc<Key>,
    owner: &OwnerToken,
    token: u64,
) -> Result<AttemptId> {
    let existing =
        find_existing(engine, key, owner, None).await?.filter(|existing| existing.token == token);
    existing.map(|existing| existing.id).ok_or_else(|| Error::NotHeld { key: key.name.to_string() })
}

/// Whether an owner's lock can be shared.
///
/// - A counter that is gone took the id along: nobody knows whose lock it is, and its token would be none.
/// - An attempt without the mark of a held lock may still fail: its voting may raise the token, or be undone under
///   those who had joined it. The mark is written only beside the token of a guard, so that one node is enough to tell.
///   A random owner's attempt has no id and no mark: a caller who uses its text knows what that means.
/// - A lock that is being released here is about to end for everybody who shares it.
fn can_join(engine: &Engine, key: &Key, owner: &OwnerToken, existing: &ExistingLock) -> bool {
    let ExistingLock { token, id, is_held } = *existing;
    token > 0 && (is_held || id.is_empty()) && !engine.registry.is_being_released(key, owner, id)
}

/// Extends the lock that an owner holds already. `None`: it holds none that can be shared.
pub(crate) async fn join(
    engine: &Arc<Engine>,
    spec: &LockSpec,
    owner: &OwnerToken,
    deadline: Option<Instant>,
) -> Result<Option<ClaimGuard>, AttemptError> {
    let existing = match find_existing(engine, &spec.key, owner, deadline).await {
        Ok(existing) => existing.filter(|existing| can_join(engine, &spec.key, owner, existing)),
        Err(error) if deadline.is_some_and(|deadline| deadline <= Instant::now()) => {
            return Err(error.into());
        }
        // The attempt that follows tells what is wrong with the nodes.
        Err(_) => None,
    };
    let Some(ExistingLock { token, id, .. }) = existing else { return Ok(None) };
    let options = ClaimOptions::new(Origin::Adopted, spec.renewal.clone(), spec.label);
    let claim_guard = engine.arm(spec.key.clone(), owner.clone(), id, options)?;
    let grant = Grant { token, ttl: spec.ttl, started: clock::now() };
    match adopt(claim_guard, grant, &spec.caller, deadline).await {
        Ok(claim_guard) => Ok(Some(claim_guard)),
        Err(Error::NotHeld { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Takes a ticket's lock over.
pub(crate) async fn adopt_ticket(engine: &Arc<Engine>, ticket: LockTicket) -> Result<ClaimGuard> {
    let LockTicket { key, owner_token, fencing_token, ttl, attempt } = ticket;
    let fencing = engine.settings.fencing(fencing_token.is_none());
    let key = Arc::new(engine.key(key, fencing)?);
    engine.settings.check_ttl(ttl)?;
    engine.check_runtime()?;
    engine.check_open()?;
    engine.ensure_task();
    let token = fencing_token.get();
    let attempt = match attempt {
        Some(attempt) => attempt,
        // What would tell lies beside a counter, and a random owner has one lock only.
        None if fencing_token.is_none() && owner_token.looks_random() => AttemptId::EMPTY,
        None => {
            let fenced = engine.key(key.name.to_string(), engine.settings.fencing(false))?;
            find_attempt_id(engine, &Arc::new(fenced), &owner_token, token).await?
        }
    };
    let grant = Grant { token, ttl, started: clock::now() };
    let options = ClaimOptions::new(Origin::Adopted, None, None);
    let claim_guard = engine.arm(key, owner_token, attempt, options)?;
    adopt(claim_guard, grant, &Span::current(), None).await
}

/// Proves that a majority has the claim's owner and attempt under this very fencing token, extends the lock there, and
/// holds it. Owner and attempt alone prove nothing: another may have held the lock since.
///
/// Whatever happens before, nothing is undone: the lock may be another guard's.
async fn adopt(
    claim_guard: ClaimGuard,
    grant: Grant,
    caller: &Span,
    deadline: Option<Instant>,
) -> Result<ClaimGuard> {
    let engine = claim_guard.engine();
    let claim = claim_guard.claim();
    let nodes = &engine.quorum;
    let sent = clock::now();
    claim.raise_max_expiry(sent, grant.ttl);
    let command =
        Command::Touch { ttl: Some(grant.ttl), token: grant.token, mode: TouchMode::Adopt };
    let round = nodes.send_round(claim, 0..nodes.len(), command, sent);
    if !nodes.wait_for(claim, Condition::Confirmed { round }, deadline).await {
        let waited = clock::now() - sent;
        claim.time_out_pending(|node| nodes.node(node).timeout_error(waited));
    }
    let (confirmed, refused, summary) =
        claim.read(|state| (state.confirmed(round), state.refused(round), state.summary(round)));
    if confirmed < nodes.needed() {
        if refused > nodes.len() - nodes.needed() {
            return Err(Error::NotHeld { key: claim.key().to_owned() });
        }
        return Err(summary.into_error(claim.key()));
    }
    if let Err(error) = claim_guard.hold(grant, caller) {
        claim_guard.disarm();
        return Err(error);
    }
    Ok(claim_guard)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FencingToken, LockManager};

    /// Attempts of one owner may be granted the same counter by different nodes, or be seen beside two of them.
    #[test]
    fn only_one_attempt_under_one_token_makes_a_majority() {
        let [one, other] = [(); 2].map(|()| AttemptId::random());
        let existing = |token, id| ExistingLock { token, id, is_held: false };
        assert_eq!(
            largest_matching_group(&[existing(7, one), existing(7, other), existing(8, one)]).len(),
            1
        );
        let matching =
            largest_matching_group(&[existing(7, one), existing(7, other), existing(7, other)]);
        assert!(matching.len() == 2 && matching[0].id == other);
        assert!(largest_matching_group(&[]).is_empty());
    }

    #[tokio::test]
    async fn only_what_is_sure_to_be_a_lock_is_shared() {
        let manager = LockManager::in_memory();
        let guard = manager.lock("k").await.unwrap();
        let Identity { key, owner, .. } = &guard.claim().identity;
        let can_join = |token, id, is_held| {
            can_join(manager.engine(), key, owner, &ExistingLock { token, id, is_held })
        };
        let id = AttemptId::random();
        assert!(can_join(1, id, true) && can_join(1, AttemptId::EMPTY, false));
        assert!(!can_join(0, id, true) && !can_join(0, AttemptId::EMPTY, false));
        assert!(!can_join(1, id, false));
        // Nobody must share what is about to end.
        let id = guard.claim().identity.id;
        assert!(can_join(1, id, true));
        guard.claim().withdraw();
        assert!(!can_join(1, id, true) && can_join(1, AttemptId::random(), true));
        let existing = ExistingLock { token: 1, id, is_held: true };
        let other = manager.lock("other").await.unwrap();
        let other = &other.claim().identity.key;
        assert!(super::can_join(manager.engine(), other, owner, &existing));
    }

    #[tokio::test]
    async fn a_majority_beside_another_token_proves_nothing() {
        let manager = LockManager::in_memory();
        let ticket = manager.lock("k").acquire().await.unwrap().into_ticket();
        let token = ticket.fencing_token.get();
        for other in [token - 1, token + 1] {
            let other = LockTicket { fencing_token: FencingToken::new(other), ..ticket.clone() };
            let error = manager.adopt(other).await.unwrap_err();
            assert!(matches!(error, Error::NotHeld { .. }), "{error:?}");
        }
        manager.adopt(ticket).await.unwrap().release().await.unwrap();
    }
}
