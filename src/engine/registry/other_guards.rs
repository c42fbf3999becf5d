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
//! the lock would fail with `NotHeld`. So it is deferred until that call's release has a result or has ended.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
};

use super::{ClaimIndex, Registry};
use crate::{
    claim::{Claim, ClaimState, command::Identity},
    connection::established::WriteMode,
    rt::lock,
    types::{attempt_id::AttemptId, token::OwnerToken},
};

/// The name, owner token and attempt ID of a lock.
type LockId = (Arc<str>, OwnerToken, AttemptId);

/// How many releases by owner token are in flight for each lock.
#[derive(Debug, Default)]
pub(super) struct OwnerReleases(HashMap<LockId, usize>);

/// A release by owner token that is in flight. Its lock cannot be adopted until this is dropped.
pub(crate) struct OwnerRelease<'a> {
    registry: &'a Registry,
    identity: Identity,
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
    pub(crate) fn end_other_claims(&self, claim: &Claim) {
        if claim.read(ClaimState::is_releasing_for_others) {
            self.claims_for_lock(&claim.identity).iter().for_each(|claim| claim.end_locally());
        }
    }

    /// Sends the releases that were deferred behind that of `claim`.
    pub(super) fn unblock_other_claims(&self, claim: &Claim) {
        if claim.read(ClaimState::is_releasing_for_others) {
            self.unblock_claims(&claim.identity);
        }
    }

    /// Ends all claims for the lock, before it is released without a guard.
    pub(crate) fn begin_owner_release(&self, identity: Identity) -> OwnerRelease<'_> {
        *lock(&self.state).owner_releases.0.entry(lock_id(&identity)).or_default() += 1;
        self.claims_for_lock(&identity).iter().for_each(|claim| claim.end_locally());
        OwnerRelease { registry: self, identity }
    }

    fn unblock_claims(&self, identity: &Identity) {
        let mut claims = self.claims_for_lock(identity);
        claims.retain(|claim| claim.update(|state, _| state.unblock_release()));
        claims.iter().for_each(|claim| self.release(claim, WriteMode::Now));
    }

    fn claims_for_lock(&self, identity: &Identity) -> Vec<Arc<Claim>> {
        lock(&self.state).claims.for_lock(identity).cloned().collect()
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

impl Drop for OwnerRelease<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.registry.state);
        if let Entry::Occupied(mut count) = state.owner_releases.0.entry(lock_id(&self.identity)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        drop(state);
        self.registry.unblock_claims(&self.identity);
    }
}
