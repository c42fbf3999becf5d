//! Several guards of one lock. A manager gets them by joining or adopting a lock for which it already has a guard.
//!
//! A release deletes the key for all of them, so two rules apply within a manager (safety rule 12 in docs/proofs.md):
//!
//! - A guard that is dropped sends no release while a newer one is valid. `guard = request.acquire_or_extend().await?`
//!   would otherwise release the lock that it has just extended.
//! - Before a release is sent, every other claim for the lock is ended: a guard is lost, and an adoption fails.
//!
//! **No adoption is missed.** An adoption is inserted into the registry, and then flags the lock's other claims under
//! their mutexes. A release withdraws its claim under that mutex, and then searches the registry if the claim is flagged.
//! So either the adoption finds the withdrawn claim and fails, or the release finds the adoption and ends it. A release by
//! owner token has no claim, and is recorded in [`OwnerReleases`] instead.
//!
//! **The first release stays first.** The holder of an ended guard is woken, and may drop it at once on another thread.
//! If that release came first, it would delete a key that `complete` or `min_hold` should keep, and the call that ended
//! the lock would fail with `NotHeld`. So it is deferred until [`EndedClaims`] is dropped.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
};

use super::{ClaimIndex, Registry};
use crate::{
    claim::{Claim, ClaimState, command::Identity},
    rt::lock,
    types::{attempt_id::AttemptId, token::OwnerToken},
};

/// The name, owner token and attempt ID of a lock.
type LockId = (Arc<str>, OwnerToken, AttemptId);

/// How many releases by owner token are in flight for each lock.
#[derive(Debug, Default)]
pub(super) struct OwnerReleases(HashMap<LockId, usize>);

/// The claims that a release has ended. Their own releases are blocked until this is dropped.
pub(crate) struct EndedClaims<'a> {
    registry: &'a Registry,
    claims: Vec<Arc<Claim>>,
}

/// A release by owner token that is in flight. Its lock cannot be adopted until this is dropped.
pub(crate) struct OwnerRelease<'a> {
    lock_id: LockId,
    ended: EndedClaims<'a>,
}

impl Registry {
    /// Links a registered adoption to the other claims for its lock. Returns `false` if this manager is releasing that
    /// lock, so that the adoption must fail.
    pub(crate) fn begin_adoption(&self, claim: &Claim) -> bool {
        let state = lock(&self.state);
        let mut is_being_released = state.owner_releases.0.contains_key(&lock_id(&claim.identity));
        for claim in state.claims.for_lock(&claim.identity) {
            claim.update(|state, _| {
                state.other_guards.may_exist = true;
                is_being_released |= state.is_releasing();
            });
        }
        !is_being_released
    }

    /// Whether this manager has a valid guard for the lock of `claim` that is newer than the guard of `claim`.
    pub(crate) fn has_newer_guard(&self, claim: &Claim) -> bool {
        let guard_number = |state: &ClaimState| state.other_guards.guard_number;
        if !claim.read(|state| state.other_guards.may_exist) || !claim.was_held() {
            return false;
        }
        let own_number = claim.read(guard_number);
        let is_newer = |other: &Arc<Claim>| other.read(guard_number) > own_number;
        let state = lock(&self.state);
        state
            .claims
            .for_lock(&claim.identity)
            .any(|other| is_newer(other) && other.status().is_held())
    }

    /// Ends the other claims for the lock of a withdrawn claim, unless that claim releases nothing.
    pub(crate) fn end_other_claims(&self, claim: &Claim) -> Option<EndedClaims<'_>> {
        let must_search = claim.read(|state| state.other_guards.may_exist && state.is_releasing());
        must_search.then(|| self.end_claims(&claim.identity))
    }

    /// Ends all claims for the lock, before it is released without a guard.
    pub(crate) fn begin_owner_release(&self, identity: &Identity) -> OwnerRelease<'_> {
        let lock_id = lock_id(identity);
        *lock(&self.state).owner_releases.0.entry(lock_id.clone()).or_default() += 1;
        OwnerRelease { lock_id, ended: self.end_claims(identity) }
    }

    fn end_claims(&self, identity: &Identity) -> EndedClaims<'_> {
        let mut claims: Vec<_> = lock(&self.state).claims.for_lock(identity).cloned().collect();
        claims.retain(|claim| claim.end_locally());
        EndedClaims { registry: self, claims }
    }
}

impl ClaimIndex {
    /// The claims whose keys a release with this identity would delete. It does not compare fencing tokens either.
    fn for_lock(&self, identity: &Identity) -> impl Iterator<Item = &Arc<Claim>> {
        self.for_key(&identity.key.name).filter(|claim| {
            claim.identity.owner == identity.owner
                && claim.identity.attempt_id == identity.attempt_id
        })
    }
}

fn lock_id(identity: &Identity) -> LockId {
    (identity.key.name.clone(), identity.owner.clone(), identity.attempt_id)
}

impl Drop for EndedClaims<'_> {
    fn drop(&mut self) {
        for claim in &self.claims {
            if claim.update(|state, _| state.unblock_release()) {
                self.registry.release(claim);
            }
        }
    }
}

impl Drop for OwnerRelease<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.ended.registry.state);
        if let Entry::Occupied(mut count) = state.owner_releases.0.entry(self.lock_id.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
