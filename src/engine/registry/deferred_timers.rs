//! Defers the timers of locks whose renewal is [implied](crate::claim::options::RenewalMode::Implied).
//!
//! Most of these locks end long before their first renewal, so waking the background task for each would be wasted. An acquire
//! only makes sure that the task will search the registry in time. One search serves all locks that were acquired since the
//! previous one, and none is due while no lock is acquired.
//!
//! **No lock is missed.** A claim is in the registry and has requested its timers before it is recorded here. A search removes
//! the record and reads the claims under one mutex, so it either finds the claim, or the claim makes a new record.

use std::sync::Arc;

use super::Registry;
use crate::{
    claim::Claim,
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
};

/// A lock gets its timers within this fraction of its validity, which is half the time until its first renewal.
const DEFERRAL_DIVISOR: u32 = 6;

/// The next search for locks without timers.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeferredTimers {
    due_at: LeaseInstant,
    /// The lowest ID of these locks' claims, so that a search skips the locks that have been held for longer.
    first_id: u64,
}

impl Registry {
    /// Records that `claim` needs timers. Returns whether the background task had to be woken for that.
    pub(in crate::engine) fn defer_timers(&self, claim: &Claim) -> bool {
        let now = clock::now();
        // The loss of a lock that is no longer valid is reported at once.
        let valid_until = claim.status_at(now).validity().unwrap_or(now);
        let due_at = now + valid_until.saturating_duration_since(now) / DEFERRAL_DIVISOR;
        let mut state = lock(&self.state);
        let is_earliest = state.deferred_timers.is_none_or(|deferred| due_at < deferred.due_at);
        let deferred =
            state.deferred_timers.get_or_insert(DeferredTimers { due_at, first_id: claim.id });
        deferred.due_at = deferred.due_at.min(due_at);
        deferred.first_id = deferred.first_id.min(claim.id);
        drop(state);
        if is_earliest {
            self.changed.notify_waiters();
        }
        is_earliest
    }

    /// When [`take_deferred`](Self::take_deferred) must be called next.
    pub(in crate::engine) fn deferred_due_at(&self) -> Option<LeaseInstant> {
        lock(&self.state).deferred_timers.map(|deferred| deferred.due_at)
    }

    /// If the search is due, examines up to `limit` claims, and returns those that need timers. The search stays due for the rest.
    pub(in crate::engine) fn take_deferred(
        &self,
        now: LeaseInstant,
        limit: usize,
    ) -> Vec<Arc<Claim>> {
        let mut state = lock(&self.state);
        let Some(deferred) = state.deferred_timers.filter(|deferred| deferred.due_at <= now) else {
            return Vec::new();
        };
        let mut candidates = state.claims.by_id.range(deferred.first_id..).map(|(_, claim)| claim);
        let mut claims: Vec<_> = candidates.by_ref().take(limit).cloned().collect();
        state.deferred_timers =
            candidates.next().map(|next| DeferredTimers { first_id: next.id, ..deferred });
        // A claim owns a user callback, whose destructor must not run under the mutex.
        drop(state);
        claims.retain(|claim| claim.schedule.is_timer_requested());
        claims
    }
}
