//! Takes over or extends a lock that already exists on the nodes.
//!
//! Adoption verifies the lock on a majority, extends it and holds it. A ticket names the lock; joining first looks up the
//! lock that an owner token holds. An extend by owner token does the same lookup, and omits the last step.

use std::{sync::Arc, time::Duration};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;

use super::{failure::AttemptError, spec::LockSpec};
use crate::{
    claim::{
        ClaimState,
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
    logging::{self, Span},
    rt::clock,
    targets,
    types::{SmallList, attempt_id::AttemptId, key::Key, ticket::LockTicket, token::OwnerToken},
};

/// An owner's lock as one node, or a majority of the nodes, reports it.
#[derive(Clone, Copy, Debug)]
struct ExistingLock {
    /// The fencing counter, or 0 if there is none.
    token: u64,
    attempt_id: AttemptId,
    /// Whether the lock is *marked as held*: the node has recorded that the attempt succeeded, and that its
    /// guard has exactly this fencing token.
    is_held: bool,
}

impl ExistingLock {
    fn is_same_as(self, other: &Self) -> bool {
        (self.token, self.attempt_id) == (other.token, other.attempt_id)
    }
}

/// Inspects all nodes to find the lock that `owner` holds on a majority. Returns `None` if there is no such lock. Fails
/// if node errors or `deadline` leave too few replies to decide.
///
/// Finding the owner token on a majority is not enough: different attempts of the same owner may have set the key on
/// different nodes, even with the same fencing counter. The attempt ID must match too, and only one ID can have a
/// majority.
async fn find_existing_lock(
    engine: &Engine,
    key: &Arc<Key>,
    owner: &OwnerToken,
    deadline: Option<Instant>,
) -> Result<Option<ExistingLock>> {
    let quorum = &engine.quorum;
    let majority_size = engine.quorum.majority_size();
    let started = clock::now();
    let identity =
        Identity { key: key.clone(), owner: owner.clone(), attempt_id: AttemptId::EMPTY };
    let inspect_node =
        async |node| (node, quorum.client(node).execute(&identity, Command::Inspect).await);
    let mut replies: FuturesUnordered<_> = (0..quorum.node_count()).map(inspect_node).collect();
    let mut owner_locks = Vec::new();
    let mut summary = RoundSummary::new(quorum.node_count());
    let mut pending: SmallList<usize> = (0..quorum.node_count()).collect();
    while let Some((node, response)) =
        quorum.wait_checking_timeouts(replies.next(), deadline).await.flatten()
    {
        pending.retain(|pending| *pending != node);
        let Some(Response::Inspected(KeyState { value, token, attempt_id: id, is_held, .. })) =
            summary.record(response)
        else {
            continue;
        };
        if value.as_ref() == Some(owner) {
            owner_locks.push(ExistingLock { token, attempt_id: id, is_held });
        }
        let matching = largest_matching_group(&owner_locks);
        if matching.len() >= majority_size {
            let is_held = matching.iter().any(|existing| existing.is_held);
            return Ok(Some(ExistingLock { is_held, ..matching[0] }));
        }
        // So many nodes have replied without this lock that it cannot be on a majority.
        if summary.reached - matching.len() > quorum.node_count() - majority_size {
            return Ok(None);
        }
    }
    let waited = clock::now() - started;
    for node in pending {
        // The deadline has passed, so record a timeout for each node that has not replied.
        let _timed_out = summary.record::<()>(Err(quorum.node(node).timeout_error(waited)));
    }
    Err(summary.into_error(&key.name))
}

/// The largest subset of `locks` with the same fencing token and attempt ID.
fn largest_matching_group(locks: &[ExistingLock]) -> Vec<ExistingLock> {
    locks
        .iter()
        .map(|one| -> Vec<ExistingLock> {
            locks.iter().copied().filter(|other| other.is_same_as(one)).collect()
        })
        .max_by_key(Vec::len)
        .unwrap_or_default()
}

/// Finds the ID of the owner's attempt that has this fencing token, for a ticket that lacks the ID.
async fn find_attempt_id(
    engine: &Engine,
    key: &Arc<Key>,
    owner: &OwnerToken,
    token: u64,
) -> Result<AttemptId> {
    let existing = find_existing_lock(engine, key, owner, None)
        .await?
        .filter(|existing| existing.token == token);
    existing.map(|existing| existing.attempt_id).ok_or_else(|| Error::not_held(&key.name))
}

/// Whether another guard may join an owner's existing lock. It may not in these cases:
///
/// - The fencing counter is gone. The attempt ID was stored with it, so neither the attempt nor its token is known.
/// - The lock is not marked as held. The attempt may still increase its fencing token, or fail and delete its keys
///   after other guards have joined. The mark is only written together with a guard's final fencing token, so seeing it
///   on one node is enough. This check is skipped for a generated owner token, whose lock has no attempt ID and is
///   never marked: a caller that reuses such a token accepts the risk of joining an unfinished attempt.
const fn can_join(existing: &ExistingLock) -> bool {
    existing.token > 0 && (existing.is_held || existing.attempt_id.is_empty())
}

/// Joins and extends the lock that `owner` already holds. Returns `None` if there is no lock that can be joined.
pub(super) async fn join(
    engine: &Arc<Engine>,
    spec: &LockSpec,
    owner: &OwnerToken,
    deadline: Option<Instant>,
) -> Result<Option<ClaimGuard>, AttemptError> {
    let existing = match find_existing_lock(engine, &spec.key, owner, deadline).await {
        Ok(existing) => existing.filter(can_join),
        Err(error) if deadline.is_some_and(|deadline| deadline <= Instant::now()) => {
            return Err(error.into());
        }
        // The normal attempt that follows will report the node errors.
        Err(_) => None,
    };
    let Some(ExistingLock { token, attempt_id: id, .. }) = existing else { return Ok(None) };
    let options = ClaimOptions::new(Origin::Adopted, spec.renewal.clone(), spec.label);
    let claim_guard = engine.register_claim(spec.key.clone(), owner.clone(), id, options)?;
    let grant = Grant { token, ttl: spec.ttl, started: clock::now() };
    match adopt(claim_guard, grant, &spec.caller_span, deadline).await {
        Ok(claim_guard) => Ok(Some(claim_guard)),
        Err(Error::NotHeld { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Takes over the lock that a ticket describes.
pub(crate) async fn adopt_ticket(engine: &Arc<Engine>, ticket: LockTicket) -> Result<ClaimGuard> {
    let LockTicket { key, owner_token, fencing_token, ttl, attempt } = ticket;
    let fencing = engine.settings.fencing(fencing_token.is_none());
    let key = Arc::new(engine.build_key(key, fencing)?);
    engine.settings.check_ttl(ttl)?;
    engine.check_runtime()?;
    engine.check_open()?;
    engine.ensure_task();
    let token = fencing_token.get();
    let attempt = match attempt {
        Some(attempt) => attempt,
        // No lookup is needed: an unfenced lock has no counter to store an ID with, and a generated owner token belongs
        // to only one attempt.
        None if fencing_token.is_none() && owner_token.looks_generated() => AttemptId::EMPTY,
        None => {
            let fenced_key =
                engine.build_key(key.name.to_string(), engine.settings.fencing(false))?;
            find_attempt_id(engine, &Arc::new(fenced_key), &owner_token, token).await?
        }
    };
    let grant = Grant { token, ttl, started: clock::now() };
    let options = ClaimOptions::new(Origin::Adopted, None, None);
    let claim_guard = engine.register_claim(key, owner_token, attempt, options)?;
    let claim_guard = adopt(claim_guard, grant, &Span::current(), None).await?;
    let claim = claim_guard.claim();
    logging::debug!(
        target: targets::LOCK,
        parent: &claim.reports.span(),
        key = claim.key(),
        fencing_token = token,
        "lock adopted"
    );
    Ok(claim_guard)
}

/// Extends the exclusive lock that `owner` holds on `key`. Returns how long it is now valid.
///
/// The claim is never held. So it cannot release the lock, does not keep the drop of a guard from releasing it, and does not
/// count as a lock in metrics and spans.
pub(crate) async fn extend_by_owner(
    engine: &Arc<Engine>,
    key: String,
    owner: &OwnerToken,
    ttl: Duration,
) -> Result<Duration> {
    let settings = &engine.settings;
    let build_key = |is_unfenced| engine.build_key(key.clone(), settings.fencing(is_unfenced));
    // An unfenced manager may lack the permission to read the fence, and a generated owner token belongs to only one attempt.
    let skips_lookup = settings.unfenced && owner.looks_generated();
    let lookup_key = Arc::new(build_key(skips_lookup)?);
    settings.check_ttl(ttl)?;
    engine.check_runtime()?;
    engine.check_open()?;
    if owner.mark().is_some() {
        return Err(Error::not_held(&key));
    }
    let (token, attempt_id) = if skips_lookup {
        (0, AttemptId::EMPTY)
    } else {
        let existing = find_existing_lock(engine, &lookup_key, owner, None).await?;
        existing.map(|lock| (lock.token, lock.attempt_id)).ok_or_else(|| Error::not_held(&key))?
    };
    let grant = Grant { token, ttl, started: clock::now() };
    let options = ClaimOptions::new(Origin::Adopted, None, None);
    let claim_guard =
        engine.register_claim(build_key(token == 0)?.into(), owner.clone(), attempt_id, options)?;
    verify_and_extend(&claim_guard, &grant, None).await?;
    let result =
        claim_guard.claim().update(|state, now| match state.initial_deadline(token, now) {
            Some(valid_until) => Ok(valid_until - now),
            None if state.is_ended_locally() => Err(Error::not_held(&key)),
            None => {
                Err(Error::ValidityExpired { key: key.clone(), ttl, elapsed: now - grant.started })
            }
        });
    claim_guard.disarm();
    result.inspect(|_| logging::debug!(target: targets::LOCK, key, ?ttl, "lock extended"))
}

/// Verifies and extends the claim's lock, and turns the claim into a held lock.
///
/// If this fails or is cancelled before the lock is held, nothing is released: the lock may belong to another guard.
async fn adopt(
    claim_guard: ClaimGuard,
    grant: Grant,
    caller_span: &Span,
    deadline: Option<Instant>,
) -> Result<ClaimGuard> {
    verify_and_extend(&claim_guard, &grant, deadline).await?;
    if let Err(error) = claim_guard.hold(grant, caller_span) {
        let claim = claim_guard.claim();
        let is_ended = claim.read(ClaimState::is_ended_locally);
        let error = if is_ended { Error::not_held(claim.key()) } else { error };
        claim_guard.disarm();
        return Err(error);
    }
    Ok(claim_guard)
}

/// Verifies that a majority has the claim's owner token, attempt ID and exact fencing token, and extends the lock on those
/// nodes. The owner token and attempt ID alone are not enough, because another client may have held the lock since the
/// claim's fencing token was issued.
async fn verify_and_extend(
    claim_guard: &ClaimGuard,
    grant: &Grant,
    deadline: Option<Instant>,
) -> Result<()> {
    let engine = claim_guard.engine();
    let claim = claim_guard.claim();
    let quorum = &engine.quorum;
    if !engine.registry.begin_adoption(claim) {
        return Err(Error::not_held(claim.key()));
    }
    let sent_at = clock::now();
    claim.raise_max_expiry(sent_at, grant.ttl);
    let command =
        Command::Touch { ttl: Some(grant.ttl), token: grant.token, mode: TouchMode::Adopt };
    let round = quorum.send_round(claim, 0..quorum.node_count(), command, sent_at);
    if !quorum.wait_for(claim, Condition::RoundDecided { round }, deadline).await {
        let waited = clock::now() - sent_at;
        claim.fail_pending(|node| Some(quorum.node(node).timeout_error(waited)));
    }
    let (confirmed_count, refused_count, summary) = claim.read(|state| {
        (state.confirmed_count(round), state.non_vote_count(round), state.round_summary(round))
    });
    if confirmed_count < quorum.majority_size() {
        if refused_count > quorum.node_count() - quorum.majority_size() {
            return Err(Error::not_held(claim.key()));
        }
        return Err(summary.into_error(claim.key()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::{FencingToken, LockManager};

    /// Nodes may report the same counter for different attempts of one owner, or different counters for one attempt.
    #[test]
    fn matching_group_requires_same_token_and_attempt_id() {
        let [one, other] = [(); 2].map(|()| AttemptId::random());
        let existing = |token, id| ExistingLock { token, attempt_id: id, is_held: false };
        assert_eq!(
            largest_matching_group(&[existing(7, one), existing(7, other), existing(8, one)]).len(),
            1
        );
        let matching =
            largest_matching_group(&[existing(7, one), existing(7, other), existing(7, other)]);
        assert!(matching.len() == 2 && matching[0].attempt_id == other);
        assert!(largest_matching_group(&[]).is_empty());
    }

    #[test]
    fn can_join_requires_counter_and_held_mark() {
        let can_join =
            |token, attempt_id, is_held| can_join(&ExistingLock { token, attempt_id, is_held });
        let id = AttemptId::random();
        assert!(can_join(1, id, true) && can_join(1, AttemptId::EMPTY, false));
        assert!(!can_join(0, id, true) && !can_join(0, AttemptId::EMPTY, false));
        assert!(!can_join(1, id, false));
    }

    #[tokio::test]
    async fn adoption_is_refused_only_for_lock_that_is_being_released() {
        let manager = LockManager::in_memory();
        let guard = manager.lock("k").await.unwrap();
        let other = manager.lock("other").await.unwrap();
        let Identity { key, owner, attempt_id } = &guard.claim().identity;
        let engine = manager.engine();
        let may_adopt = |key: &Arc<Key>, id| {
            let options = ClaimOptions::new(Origin::Adopted, None, None);
            let adoption = engine.register_claim(key.clone(), owner.clone(), id, options).unwrap();
            engine.registry.begin_adoption(adoption.claim())
        };
        assert!(may_adopt(key, *attempt_id) && guard.is_valid());
        let owner_release = engine.registry.begin_owner_release(guard.claim().identity.clone());
        assert!(!may_adopt(key, *attempt_id));
        drop(owner_release);
        assert!(may_adopt(key, *attempt_id));
        guard.claim().withdraw();
        assert!(!may_adopt(key, *attempt_id) && may_adopt(key, AttemptId::random()));
        assert!(may_adopt(&other.claim().identity.key, *attempt_id));
    }

    #[tokio::test]
    async fn adopt_with_wrong_fencing_token_fails_with_not_held() {
        let manager = LockManager::in_memory();
        let ticket = manager.lock("k").acquire().await.unwrap().into_ticket();
        let token = ticket.fencing_token.get();
        for other in [token - 1, token + 1] {
            let other = LockTicket { fencing_token: FencingToken::new(other), ..ticket.clone() };
            let error = manager.adopt(other).await.unwrap_err();
            assert_matches!(error, Error::NotHeld { .. });
        }
        manager.adopt(ticket).await.unwrap().release().await.unwrap();
    }
}
