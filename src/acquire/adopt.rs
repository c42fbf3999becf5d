//! Taking over a lock that its owner token holds already: by a ticket, or by `acquire_or_extend`.

use std::sync::Arc;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;
use tracing::Span;

use super::attempt::{LockSpec, Refusal};
use crate::{
    claim::{
        command::{Command, Identity, KeyState, Response, TouchMode},
        options::{ClaimOptions, Origin},
        tally::RoundSummary,
        wait::Condition,
    },
    engine::{
        Keeper,
        claim_guard::{ClaimGuard, Grant},
    },
    error::{Error, Result},
    rt::clock,
    types::{SmallList, attempt_id::AttemptId, key::Key, ticket::LockTicket, token::OwnerToken},
};

/// An owner's lock, as a majority has it.
#[derive(Clone, Copy, Debug)]
struct Seen {
    token: u64,
    id: AttemptId,
    /// Whether some guard holds it, and has this very token.
    is_held: bool,
}

impl Seen {
    fn is_same_as(self, other: &Self) -> bool {
        (self.token, self.id) == (other.token, other.id)
    }
}

/// Looks which lock an owner has, until it is clear whether a majority tells one and the same. Fails if too few have
/// answered by `until`.
///
/// The owner on a majority proves nothing: different attempts of the owner may have the nodes, and may even have been
/// granted the same counter there. Only one attempt can have a majority beside one id.
async fn look(
    keeper: &Keeper,
    key: &Arc<Key>,
    owner: &OwnerToken,
    until: Option<Instant>,
) -> Result<Option<Seen>> {
    let nodes = &keeper.quorum;
    let quorum = keeper.quorum.needed();
    let began = clock::now();
    let whose = Identity { key: key.clone(), owner: owner.clone(), id: AttemptId::EMPTY };
    let look = async |node| (node, nodes.client(node).execute(&whose, Command::Inspect).await);
    let mut looks: FuturesUnordered<_> = (0..nodes.len()).map(look).collect();
    let mut ours = Vec::new();
    let mut shortage = RoundSummary::new(nodes.len());
    let mut silent: SmallList<usize> = (0..nodes.len()).collect();
    while let Some((node, answer)) = nodes.attend(looks.next(), until).await.flatten() {
        silent.retain(|silent| *silent != node);
        let Some(Response::Inspected(KeyState { value, token, id, is_held, .. })) =
            shortage.record(answer)
        else {
            continue;
        };
        if value.as_ref() == Some(owner) {
            ours.push(Seen { token, id, is_held });
        }
        let alike = most_alike(&ours);
        if alike.len() >= quorum {
            let is_held = alike.iter().any(|seen| seen.is_held);
            return Ok(Some(Seen { is_held, ..alike[0] }));
        }
        if shortage.reached - alike.len() > nodes.len() - quorum {
            return Ok(None);
        }
    }
    let waited = clock::now() - began;
    for node in silent {
        // None that is silent is waited for any longer.
        let _blamed = shortage.record::<()>(Err(nodes.node(node).timeout_error(waited)));
    }
    Err(shortage.into_error(&key.name))
}

fn most_alike(seen: &[Seen]) -> Vec<Seen> {
    seen.iter()
        .map(|one| -> Vec<Seen> {
            seen.iter().copied().filter(|other| other.is_same_as(one)).collect()
        })
        .max_by_key(Vec::len)
        .unwrap_or_default()
}

/// Which attempt of the owner's has this fencing token, for a ticket that does not say.
async fn attempt_of(
    keeper: &Keeper,
    key: &Arc<Key>,
    owner: &OwnerToken,
    token: u64,
) -> Result<AttemptId> {
    let seen = look(keeper, key, owner, None).await?.filter(|seen| seen.token == token);
    seen.map(|seen| seen.id).ok_or_else(|| Error::NotHeld { key: key.name.to_string() })
}

/// Whether an owner's lock can be shared.
///
/// - A counter that is gone took the id along: nobody knows whose lock it is, and its token would be none.
/// - An attempt without the mark of a held lock may still fail: its voting may raise the token, or be undone under
///   those who had joined it. The mark is written only beside the token of a guard, so that one node is enough to tell.
///   A random owner's attempt has no id and no mark: a caller who uses its text knows what that means.
/// - A lock that is being released here is about to end for everybody who shares it.
fn may_be_joined(keeper: &Keeper, key: &Key, owner: &OwnerToken, seen: &Seen) -> bool {
    let Seen { token, id, is_held } = *seen;
    token > 0 && (is_held || id.is_empty()) && !keeper.ledger.is_being_released(key, owner, id)
}

/// Extends the lock that an owner holds already. `None`: it holds none that can be shared.
pub(crate) async fn join(
    keeper: &Arc<Keeper>,
    spec: &LockSpec,
    owner: &OwnerToken,
    until: Option<Instant>,
) -> Result<Option<ClaimGuard>, Refusal> {
    let seen = match look(keeper, &spec.key, owner, until).await {
        Ok(seen) => seen.filter(|seen| may_be_joined(keeper, &spec.key, owner, seen)),
        Err(error) if until.is_some_and(|until| until <= Instant::now()) => {
            return Err(error.into());
        }
        // The attempt that follows tells what is wrong with the nodes.
        Err(_) => None,
    };
    let Some(Seen { token, id, .. }) = seen else { return Ok(None) };
    let offer = ClaimOptions::new(Origin::Adopted, spec.renewal.clone(), spec.label);
    let claim_guard = keeper.arm(spec.key.clone(), owner.clone(), id, offer)?;
    let grant = Grant { token, ttl: spec.ttl, began: clock::now() };
    match adopt(claim_guard, grant, &spec.caller, until).await {
        Ok(claim_guard) => Ok(Some(claim_guard)),
        Err(Error::NotHeld { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Takes a ticket's lock over.
pub(crate) async fn redeem(keeper: &Arc<Keeper>, ticket: LockTicket) -> Result<ClaimGuard> {
    let LockTicket { key, owner_token, fencing_token, ttl, attempt } = ticket;
    let fencing = keeper.settings.fencing(fencing_token.is_none());
    let key = Arc::new(keeper.key(key, fencing)?);
    keeper.settings.check_ttl(ttl)?;
    keeper.check_runtime()?;
    keeper.check_open()?;
    keeper.start();
    let token = fencing_token.get();
    let attempt = match attempt {
        Some(attempt) => attempt,
        // What would tell lies beside a counter, and a random owner has one lock only.
        None if fencing_token.is_none() && owner_token.looks_random() => AttemptId::EMPTY,
        None => {
            let fenced = keeper.key(key.name.to_string(), keeper.settings.fencing(false))?;
            attempt_of(keeper, &Arc::new(fenced), &owner_token, token).await?
        }
    };
    let grant = Grant { token, ttl, began: clock::now() };
    let offer = ClaimOptions::new(Origin::Adopted, None, None);
    let claim_guard = keeper.arm(key, owner_token, attempt, offer)?;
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
    until: Option<Instant>,
) -> Result<ClaimGuard> {
    let keeper = claim_guard.keeper();
    let claim = claim_guard.claim();
    let nodes = &keeper.quorum;
    let sent = clock::now();
    claim.raise_max_expiry(sent, grant.ttl);
    let proof = Command::Touch { ttl: Some(grant.ttl), token: grant.token, mode: TouchMode::Adopt };
    let round = nodes.ask(claim, 0..nodes.len(), proof, sent);
    if !nodes.hear(claim, Condition::Confirmed { round }, until).await {
        let waited = clock::now() - sent;
        claim.time_out_pending(|node| nodes.node(node).timeout_error(waited));
    }
    let (confirmed, refused, shortage) =
        claim.read(|state| (state.confirmed(round), state.refused(round), state.summary(round)));
    if confirmed < nodes.needed() {
        if refused > nodes.len() - nodes.needed() {
            return Err(Error::NotHeld { key: claim.key().to_owned() });
        }
        return Err(shortage.into_error(claim.key()));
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
        let seen = |token, id| Seen { token, id, is_held: false };
        assert_eq!(most_alike(&[seen(7, one), seen(7, other), seen(8, one)]).len(), 1);
        let alike = most_alike(&[seen(7, one), seen(7, other), seen(7, other)]);
        assert!(alike.len() == 2 && alike[0].id == other);
        assert!(most_alike(&[]).is_empty());
    }

    #[tokio::test]
    async fn only_what_is_sure_to_be_a_lock_is_shared() {
        let manager = LockManager::in_memory();
        let guard = manager.lock("k").await.unwrap();
        let Identity { key, owner, .. } = &guard.claim().identity;
        let may_be_joined = |token, id, is_held| {
            may_be_joined(manager.keeper(), key, owner, &Seen { token, id, is_held })
        };
        let id = AttemptId::random();
        assert!(may_be_joined(1, id, true) && may_be_joined(1, AttemptId::EMPTY, false));
        assert!(!may_be_joined(0, id, true) && !may_be_joined(0, AttemptId::EMPTY, false));
        assert!(!may_be_joined(1, id, false));
        // Nobody must share what is about to end.
        let id = guard.claim().identity.id;
        assert!(may_be_joined(1, id, true));
        guard.claim().withdraw();
        assert!(!may_be_joined(1, id, true) && may_be_joined(1, AttemptId::random(), true));
        let seen = Seen { token: 1, id, is_held: true };
        let other = manager.lock("other").await.unwrap();
        let other = &other.claim().identity.key;
        assert!(super::may_be_joined(manager.keeper(), other, owner, &seen));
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
