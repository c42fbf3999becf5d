//! Acquires whichever lock of a group is free, for `lock_any` and semaphores.
//!
//! To the acquire loop, one search of the group is one *attempt*, even if the search tries several locks.
//!
//! The number of commands hardly depends on the size of the group. But a scan reads every key, and a wait that outlasts
//! [`TTL_READ_DELAY`] reads the TTL of each held lock.

mod scan;
mod search;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use self::search::SlotSearch;
use super::{
    failure::{AttemptError, Hints},
    params::AttemptParams,
    policy::Limits,
    requested_turns::RequestedTurns,
    spec::LockSpec,
};
use crate::{
    engine::{
        Engine,
        claim_guard::ClaimGuard,
        outage::QuorumHealth,
        queue::{QueueGuard, slots::Slots},
    },
    error::Error,
    types::key::Key,
};

/// In a larger group, a waiter reads the TTLs of the held locks only after [`TTL_READ_DELAY`], and a request that does
/// not wait reads only this many.
const MAX_KEYS_FOR_EARLY_TTL_READ: usize = 16;
const TTL_READ_DELAY: Duration = Duration::from_millis(500);

/// The sorted keys of a group. Each is an independent lock, and acquiring any one of them satisfies the request.
#[derive(Clone, Debug)]
pub(crate) struct AnyOf(Arc<[Arc<Key>]>);

/// What a search may leave unread. The default is for a request that does not wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanOptions {
    /// Whether the caller receives no release notices, and so polls at short intervals while it has a turn.
    pub(super) is_polling: bool,
    /// For how many of the held locks to read the TTL; see [`AnyOf::ttl_read_due`].
    pub(super) max_ttl_reads: usize,
}

impl Default for ScanOptions {
    fn default() -> Self {
        Self { is_polling: false, max_ttl_reads: MAX_KEYS_FOR_EARLY_TTL_READ }
    }
}

impl AnyOf {
    pub(crate) const fn new(sorted_keys: Arc<[Arc<Key>]>) -> Self {
        Self(sorted_keys)
    }

    pub(super) fn keys(&self) -> &[Arc<Key>] {
        &self.0
    }

    /// When a request with these `limits` begins to read the TTLs of the held locks, or `None` if it does so at once.
    ///
    /// That takes one command for each lock, and is only needed to wake up when one expires. Most waits end earlier, with
    /// a release. A request that may fail soon reads them anyway, or it could miss an expiry.
    pub(super) fn ttl_read_due(&self, limits: &Limits) -> Option<Instant> {
        let may_fail_soon = limits.retry.is_limited()
            || limits.wait_timeout.is_some_and(|timeout| timeout < 2 * TTL_READ_DELAY);
        (self.0.len() > MAX_KEYS_FOR_EARLY_TTL_READ && !may_fail_soon)
            .then(|| limits.started + TTL_READ_DELAY)
    }

    /// Acquires one of the free locks. If there is none, returns the error for the lock with the earliest known expiry.
    pub(super) async fn attempt(
        &self,
        engine: &Arc<Engine>,
        spec: &LockSpec,
        params: AttemptParams<'_>,
        turns: &mut RequestedTurns,
    ) -> Result<ClaimGuard, AttemptError> {
        let slots =
            params.queue_guard.and_then(QueueGuard::slots).unwrap_or_else(|| Slots::new(&self.0));
        let mut outcome = SlotSearch::new(&self.0, engine, spec, params, slots, turns).run().await;
        if let Err(failure) = &mut outcome {
            failure.hints.has_turn = turns.keys_with_turn().next().is_some();
        }
        outcome
    }
}

/// Merges the failures on individual locks into one error: the error for the lock that expires first.
#[derive(Default)]
struct Failures {
    /// The failure that sorts first by [`expiry_order`].
    earliest_failure: Option<AttemptError>,
    /// The first failure on a free lock for which an older waiter has the turn. That waiter may be dead, so the request
    /// must try again when the turn ends.
    yield_failure: Option<AttemptError>,
    /// Whether any failure suggests a retry soon, or lacks a notice. The other hints are not merged.
    hints: Hints,
    /// Whether the votes for any lock were split.
    is_split: bool,
    is_inconclusive: bool,
    /// The health seen by the attempts that found their lock held: `Available` if any of them reached a majority, and
    /// otherwise the first outage that any of them observed.
    health: Option<QuorumHealth>,
}

impl Failures {
    /// Discards a recorded "already held" error before a new scan, because that lock may have been released since.
    fn clear_contended(&mut self) {
        self.earliest_failure =
            self.earliest_failure.take().filter(|failure| !failure.error.is_contended());
    }

    fn add(&mut self, mut failure: AttemptError) {
        self.hints.retry_soon |= failure.hints.retry_soon;
        self.is_split |= failure.is_split;
        self.hints.lacks_notice |= failure.hints.lacks_notice;
        if failure.error.is_contended() {
            match std::mem::replace(&mut failure.health, QuorumHealth::Unknown) {
                QuorumHealth::Available => self.health = Some(QuorumHealth::Available),
                // A refusal from one node must not hide that the other nodes are unreachable.
                QuorumHealth::Outage(summary) if self.health.is_none() => {
                    self.health = Some(QuorumHealth::Outage(summary));
                }
                _ => {}
            }
        }
        if failure.hints.has_yielded {
            self.yield_failure.get_or_insert(failure);
        } else if self
            .earliest_failure
            .as_ref()
            .is_none_or(|earliest| expiry_order(&failure) < expiry_order(earliest))
        {
            self.earliest_failure = Some(failure);
        }
    }

    const fn is_empty(&self) -> bool {
        self.earliest_failure.is_none() && self.yield_failure.is_none()
    }

    /// Records that the search has ended before it knew that every lock is held.
    const fn mark_inconclusive(&mut self) {
        self.hints.retry_soon = true;
        self.is_inconclusive = true;
    }

    #[expect(clippy::expect_used, reason = "a group has keys, and each was refused")]
    fn into_error(self) -> AttemptError {
        let failures = self.earliest_failure.into_iter().chain(self.yield_failure);
        let failure = failures.min_by_key(expiry_order).expect("some lock was refused");
        let hints = Hints { has_yielded: failure.hints.has_yielded, ..self.hints };
        let is_contended = failure.error.is_contended();
        let health = self.health.filter(|_| is_contended).unwrap_or(failure.health);
        AttemptError {
            hints,
            is_split: self.is_split,
            is_search_inconclusive: self.is_inconclusive,
            health,
            ..failure
        }
    }
}

/// The sort key of a failure: held locks by remaining TTL, followed by all other errors.
fn expiry_order(failure: &AttemptError) -> (bool, Duration) {
    match failure.error {
        Error::AlreadyHeld { retry_after, .. } => (false, retry_after.unwrap_or(Duration::MAX)),
        _ => (true, Duration::MAX),
    }
}

#[cfg(test)]
mod tests;
