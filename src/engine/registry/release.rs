//! The release of a withdrawn claim, from the first command until the claim leaves the ledger.
//!
//! It is posted at once, on the thread that lets go of the claim. The connections report what the answers decide, so nobody has
//! to wait for them. Nodes that do not answer are asked again, until no TTL that they may have granted is left.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use super::Registry;
use crate::{
    claim::{Claim, command::Request, release::ReleaseProgress},
    connection::established::WriteMode,
    rt::{clock, lock},
    types::{backoff::Backoff, retry::jitter},
};

const BACKOFF: Backoff = Backoff::from_millis(20, 1_000);
/// How many releases are asked for before others have their turn.
const MAX_RETRIES_PER_PASS: usize = 256;

impl Registry {
    /// Asks every node that may hold a withdrawn claim's key to release it.
    pub(crate) fn release(&self, claim: &Arc<Claim>) {
        let (round, nodes) = claim.begin_release_round();
        if nodes.is_empty() {
            return self.finish(claim);
        }
        let request = Request { command: claim.release_command(), round, sent_at: clock::now() };
        for node in nodes {
            self.quorum.client(node).send(claim, request, WriteMode::Now);
        }
    }

    /// Goes on with a release as the nodes' answers say: once a majority of those that were asked has answered, the next waiter
    /// is let in. The others are asked again and again, until they have answered or the TTL is over.
    pub(crate) fn on_release_progress(&self, claim: &Arc<Claim>, progress: ReleaseProgress) {
        if progress.is_confirmed {
            self.wake_next_waiter(claim);
        }
        if !progress.is_round_over {
            return;
        }
        let is_released = claim.is_released();
        if claim.nodes_to_release().is_empty() || clock::now() >= claim.max_expiry() {
            if !is_released {
                // Nobody has it any more.
                self.wake_next_waiter(claim);
            }
            if !is_released && claim.was_held() {
                claim.warn_unreleased();
            }
            return self.finish(claim);
        }
        let (attempts, started) = claim.release_tries();
        let now = clock::now();
        if !is_released && now.saturating_duration_since(started) >= self.release_timeout {
            claim.warn_unreleased();
        }
        let delay = retry_delay(attempts);
        let mut state = lock(&self.state);
        state.retries.schedule(now + delay + jitter(delay), claim.clone(), attempts);
        if is_released {
            // Every node was asked. What a minority still owes is no reason for `close` to wait.
            state.claims.remove(claim);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Lets the next of those in who wait for a lock here.
    fn wake_next_waiter(&self, claim: &Claim) {
        if !claim.is_kept()
            && let Some(token) = claim.release_id()
        {
            self.queues.on_released(claim.key(), token, || false);
        }
    }

    /// When the next release is to be asked for again.
    pub(crate) fn next_retry(&self) -> Option<Instant> {
        lock(&self.state).retries.next_due()
    }

    /// Asks again for the releases that are due.
    pub(crate) fn retry_due(&self) {
        let now = clock::now();
        for _ in 0..MAX_RETRIES_PER_PASS {
            let Some((claim, is_current)) = lock(&self.state).retries.pop_due(now) else { return };
            if is_current {
                self.release(&claim);
            }
        }
    }

    /// Asks again for the releases that are due while something is waited for. The background task does so too, but its runtime
    /// may rest.
    pub(crate) async fn with_retries<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        loop {
            let changed = self.changed();
            let retry_at = self.next_retry();
            tokio::select! {
                biased;
                output = future.as_mut() => return output,
                () = sleep_until(retry_at.map_or_else(Instant::now, clock::wake_at)), if retry_at.is_some() => self.retry_due(),
                () = changed => {}
            }
        }
    }
}

/// The releases that are to be asked for again, and when.
#[derive(Debug, Default)]
pub(super) struct RetryQueue {
    /// With how often each was asked for when it was entered: somebody else may have asked again since.
    by_time: BTreeMap<(Instant, u64), (Arc<Claim>, u32)>,
    /// The numbers of those that were asked for again, until it is known what that came to: one may have to be asked for once
    /// more.
    in_flight: BTreeSet<u64>,
}

impl RetryQueue {
    fn schedule(&mut self, due: Instant, claim: Arc<Claim>, attempts: u32) {
        self.in_flight.remove(&claim.id);
        self.by_time.insert((due, claim.id), (claim, attempts));
    }

    fn next_due(&self) -> Option<Instant> {
        self.by_time.first_key_value().map(|((due, _), _)| *due)
    }

    /// Takes the first that is due by now. `false`: somebody has asked for it again since it was entered.
    ///
    /// Such a claim is handed out too, since it owns the user's callback and must not be dropped under a mutex.
    fn pop_due(&mut self, now: Instant) -> Option<(Arc<Claim>, bool)> {
        self.next_due().filter(|due| *due <= now)?;
        let (_, (claim, attempts)) = self.by_time.pop_first()?;
        let is_current = claim.release_tries().0 == attempts;
        if is_current {
            self.in_flight.insert(claim.id);
        }
        Some((claim, is_current))
    }

    /// Forgets a claim about which nothing more is asked.
    pub(super) fn finish(&mut self, claim: &Claim) {
        self.in_flight.remove(&claim.id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_time.is_empty() && self.in_flight.is_empty()
    }
}

/// The pause after so many tries in vain: doubling from 20 ms to 1 s.
fn retry_delay(attempts: u32) -> Duration {
    BACKOFF.delay(attempts.saturating_sub(1))
}
