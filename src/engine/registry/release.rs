//! Drives the release of a claim, from the first release command until the claim leaves the registry.
//!
//! The release is sent immediately, on the thread that drops the claim's guard. The connections report progress through
//! a callback, so no task has to wait for the replies. The release is retried on nodes that do not reply, until the key
//! must have expired on all of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use super::Registry;
use crate::{
    claim::{
        Claim, ClaimState,
        command::{Command, Notice, Request},
        release::{ReleaseProgress, ReleaseStep},
    },
    connection::established::WriteMode,
    engine::events::warn_unreleased,
    rt::{
        clock::{self, LeaseInstant},
        lock,
    },
    types::{backoff::Backoff, retry::jitter},
};

/// The delays between the release rounds of one claim. Jitter adds up to as much again, so a node that has returned gets
/// its release within a second of the reconnect.
const BACKOFF: Backoff = Backoff::from_millis(20, 500);
/// Maximum number of releases to retry before yielding to other work.
const MAX_RETRIES_PER_PASS: usize = 256;

impl Registry {
    /// Sends a release to every node that may hold the key of a withdrawn claim. If there is none, settles the claim.
    pub(crate) fn release(&self, claim: &Arc<Claim>, write_mode: WriteMode) {
        let (round, nodes) = claim.update(|state, _| state.begin_release_round());
        if nodes.is_empty() {
            return self.settle(claim);
        }
        let request = Request { command: claim.release_command(), round, sent_at: clock::now() };
        for node in nodes {
            self.quorum.client(node).send(claim, request, write_mode);
        }
        // Commands are ordered, so the next waiter can send its acquire without waiting for the replies.
        if claim.read(ClaimState::release_tries) == 1 {
            self.wake_next_waiter(claim, request.command, false);
        }
    }

    /// Handles replies to a release. When the round is over, schedules a retry for the nodes that did not reply, unless
    /// the key has expired by now.
    pub(crate) fn on_release_progress(&self, claim: &Arc<Claim>, progress: ReleaseProgress) {
        // A failed touch also reports progress, which must not start a deferred release.
        let (is_deferred, is_decided) =
            claim.read(|state| (state.is_release_deferred(), state.release_result().is_some()));
        if is_deferred {
            return;
        }
        if is_decided {
            self.unblock_other_claims(claim);
        }
        if progress.just_confirmed && claim.read(ClaimState::release_tries) > 1 {
            // The first round failed, so the acquire that followed it may have been refused.
            self.wake_next_waiter(claim, claim.release_command(), true);
        }
        if !progress.should_check_for_retry {
            return;
        }
        let (is_confirmed, tries) = match claim.update(|state, now| state.next_release_step(now)) {
            ReleaseStep::Settle { is_confirmed: true } => return self.settle(claim),
            ReleaseStep::Settle { is_confirmed: false } => {
                // The release was never confirmed, but no node can still hold the key.
                self.wake_next_waiter(claim, claim.release_command(), true);
                if claim.was_held() {
                    warn_unreleased(claim);
                }
                return self.settle(claim);
            }
            ReleaseStep::Retry { is_confirmed, tries, elapsed } => {
                if !is_confirmed && elapsed >= self.release_timeout {
                    warn_unreleased(claim);
                }
                (is_confirmed, tries)
            }
        };
        let delay = retry_delay(tries);
        let mut state = lock(&self.state);
        state.retries.schedule(clock::now() + delay + jitter(delay), claim.clone(), tries);
        if is_confirmed {
            // A majority has confirmed, so `close` need not wait for the retries to the remaining nodes.
            state.claims.remove(claim);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Passes the notice of `release` to this manager's waiters, unless the lock was never held. With `is_repeated`, the
    /// head of the queue is woken even if it has already received this notice.
    fn wake_next_waiter(&self, claim: &Claim, release: Command, is_repeated: bool) {
        match release.notice().filter(|_| claim.was_held()) {
            // Other readers may still have the lock. If not, the nodes' notices will show that.
            Some(_) if claim.identity.key.is_shared => self.queues.resync(claim.key()),
            Some(Notice::Released { release_id }) => {
                self.queues.on_local_release(&claim.identity.key.name, release_id, is_repeated);
            }
            Some(Notice::Recheck) => self.queues.resync(claim.key()),
            None => {}
        }
    }

    /// When the next release retry is due.
    pub(crate) fn next_retry_at(&self) -> Option<LeaseInstant> {
        lock(&self.state).retries.next_due()
    }

    /// Resends the releases that are due.
    pub(crate) fn retry_due_releases(&self) {
        let now = clock::now();
        for _ in 0..MAX_RETRIES_PER_PASS {
            let Some((claim, is_current)) = lock(&self.state).retries.pop_due(now) else { return };
            if is_current {
                self.release(&claim, WriteMode::Now);
            }
        }
    }

    /// Awaits `future` while resending the releases that are due. The background task resends them too, but its runtime
    /// may not be running.
    pub(crate) async fn with_retries<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        loop {
            let changed = self.changed();
            let retry_at = self.next_retry_at();
            tokio::select! {
                biased;
                output = future.as_mut() => return output,
                () = sleep_until(retry_at.map_or_else(Instant::now, clock::next_check_at)), if retry_at.is_some() => self.retry_due_releases(),
                () = changed => {}
            }
        }
    }
}

/// Scheduled release retries.
#[derive(Debug, Default)]
pub(super) struct RetryQueue {
    /// The retries by due time and claim ID. Each holds the claim and the number of release rounds it had when the
    /// retry was scheduled. If that number has changed since, the retry is stale.
    by_time: BTreeMap<(LeaseInstant, u64), (Arc<Claim>, u32)>,
    /// IDs of the claims whose retry has been sent but has no result yet. They count as pending work, because the retry
    /// may fail too.
    in_flight: BTreeSet<u64>,
}

impl RetryQueue {
    fn schedule(&mut self, due: LeaseInstant, claim: Arc<Claim>, rounds: u32) {
        self.in_flight.remove(&claim.id);
        self.by_time.insert((due, claim.id), (claim, rounds));
    }

    pub(super) fn next_due(&self) -> Option<LeaseInstant> {
        self.by_time.first_key_value().map(|((due, _), _)| *due)
    }

    /// Removes the earliest retry if it is due. Returns its claim and whether the retry is still current. It is stale
    /// if the release has been resent since the retry was scheduled.
    ///
    /// The claim of a stale retry is returned too, so that the caller can drop it after unlocking the mutex. A claim
    /// owns a user callback, whose destructor must not run under the mutex.
    fn pop_due(&mut self, now: LeaseInstant) -> Option<(Arc<Claim>, bool)> {
        self.next_due().filter(|due| *due <= now)?;
        let (_, (claim, rounds)) = self.by_time.pop_first()?;
        let is_current = claim.read(ClaimState::release_tries) == rounds;
        if is_current {
            self.in_flight.insert(claim.id);
        }
        Some((claim, is_current))
    }

    /// Stops counting a settled claim's retry as in flight.
    pub(super) fn settle(&mut self, claim: &Claim) {
        self.in_flight.remove(&claim.id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_time.is_empty() && self.in_flight.is_empty()
    }
}

/// The delay after `rounds` failed release rounds.
fn retry_delay(rounds: u32) -> Duration {
    BACKOFF.delay(rounds.saturating_sub(1))
}
