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

use super::Ledger;
use crate::{
    claim::{Claim, command::Request, release::ReleaseProgress},
    connection::established::WriteMode,
    rt::{clock, lock},
    types::retry::{doubled, jitter},
};

const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How many releases are asked for before others have their turn.
const MOST_AT_A_TIME: usize = 256;

impl Ledger {
    /// Asks every node that may hold a withdrawn claim's key to release it.
    pub(crate) fn release(&self, claim: &Arc<Claim>) {
        let (round, nodes) = claim.begin_release_round();
        if nodes.is_empty() {
            return self.end(claim);
        }
        let asked = Request { command: claim.release_command(), round, sent_at: clock::now() };
        for node in nodes {
            self.quorum.client(node).send(claim, asked, WriteMode::Now);
        }
    }

    /// Goes on with a release as the nodes' answers say: once a majority of those that were asked has answered, the next waiter
    /// is let in. The others are asked again and again, until they have answered or the TTL is over.
    pub(crate) fn follow(&self, claim: &Arc<Claim>, turn: ReleaseProgress) {
        if turn.is_confirmed {
            self.let_next_in(claim);
        }
        if !turn.is_round_over {
            return;
        }
        let is_released = claim.is_released();
        if claim.nodes_to_release().is_empty() || clock::now() >= claim.max_expiry() {
            if !is_released {
                // Nobody has it any more.
                self.let_next_in(claim);
            }
            if !is_released && claim.was_held() {
                claim.warn_unreleased();
            }
            return self.end(claim);
        }
        let (tries, began) = claim.release_tries();
        let now = clock::now();
        if !is_released && now.saturating_duration_since(began) >= self.release_timeout {
            claim.warn_unreleased();
        }
        let pause = pause_after(tries);
        let mut books = lock(&self.books);
        books.retries.enter(now + pause + jitter(pause), claim.clone(), tries);
        if is_released {
            // Every node was asked. What a minority still owes is no reason for `close` to wait.
            books.claims.remove(claim);
        }
        drop(books);
        self.changed.notify_waiters();
    }

    /// Lets the next of those in who wait for a lock here.
    fn let_next_in(&self, claim: &Claim) {
        if !claim.is_kept()
            && let Some(release) = claim.release_id()
        {
            self.queues.released(claim.key(), release, || false);
        }
    }

    /// When the next release is to be asked for again.
    pub(crate) fn next_retry(&self) -> Option<Instant> {
        lock(&self.books).retries.next()
    }

    /// Asks again for the releases that are due.
    pub(crate) fn retry(&self) {
        let now = clock::now();
        for _ in 0..MOST_AT_A_TIME {
            let Some((claim, is_owed)) = lock(&self.books).retries.take(now) else { return };
            if is_owed {
                self.release(&claim);
            }
        }
    }

    /// Asks again for the releases that are due while something is waited for. The background task does so too, but its runtime
    /// may rest.
    pub(crate) async fn retrying<F: Future>(&self, event: F) -> F::Output {
        let mut event = pin!(event);
        loop {
            let changed = self.changed();
            let retry = self.next_retry();
            tokio::select! {
                biased;
                output = event.as_mut() => return output,
                () = sleep_until(retry.map_or_else(Instant::now, clock::wake_at)), if retry.is_some() => self.retry(),
                () = changed => {}
            }
        }
    }
}

/// The releases that are to be asked for again, and when.
#[derive(Debug, Default)]
pub(super) struct Retries {
    /// With how often each was asked for when it was entered: somebody else may have asked again since.
    by_time: BTreeMap<(Instant, u64), (Arc<Claim>, u32)>,
    /// The numbers of those that were asked for again, until it is known what that came to: one may have to be asked for once
    /// more.
    under_way: BTreeSet<u64>,
}

impl Retries {
    fn enter(&mut self, at: Instant, claim: Arc<Claim>, tries: u32) {
        self.under_way.remove(&claim.id);
        self.by_time.insert((at, claim.id), (claim, tries));
    }

    fn next(&self) -> Option<Instant> {
        self.by_time.first_key_value().map(|((at, _), _)| *at)
    }

    /// Takes the first that is due by now. `false`: somebody has asked for it again since it was entered.
    ///
    /// Such a claim is handed out too, since it owns the user's callback and must not be dropped under a mutex.
    fn take(&mut self, now: Instant) -> Option<(Arc<Claim>, bool)> {
        self.next().filter(|at| *at <= now)?;
        let (_, (claim, tries)) = self.by_time.pop_first()?;
        let is_owed = claim.release_tries().0 == tries;
        if is_owed {
            self.under_way.insert(claim.id);
        }
        Some((claim, is_owed))
    }

    /// Forgets a claim about which nothing more is asked.
    pub(super) fn end(&mut self, claim: &Claim) {
        self.under_way.remove(&claim.id);
    }

    pub(super) fn are_none(&self) -> bool {
        self.by_time.is_empty() && self.under_way.is_empty()
    }
}

/// The pause after so many tries in vain: doubling from 20 ms to 1 s.
fn pause_after(tries: u32) -> Duration {
    LONGEST_PAUSE.min(doubled(FIRST_PAUSE, tries.saturating_sub(1)))
}
