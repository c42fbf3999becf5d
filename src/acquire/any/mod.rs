//! Any of several: an attempt at whichever lock of a group is free.

mod scan;
mod search;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use self::search::SlotSearch;
use super::attempt::{AttemptError, Fanout, LockSpec};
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

/// The keys of a group, sorted. Each is a lock of its own, and any of them will do.
#[derive(Clone, Debug)]
pub(crate) struct AnyOf(Arc<[Arc<Key>]>);

/// How to make an attempt.
#[derive(Debug)]
pub(crate) struct AttemptParams<'a> {
    /// The attempt's number, for its span.
    pub(crate) number: u32,
    pub(crate) fanout: Fanout,
    pub(crate) deadline: Option<Instant>,
    /// Where it stands in the queue, if it does.
    pub(crate) queue_guard: Option<&'a QueueGuard>,
}

impl AnyOf {
    pub(crate) fn new(sorted: Vec<Arc<Key>>) -> Self {
        Self(sorted.into())
    }

    pub(crate) fn keys(&self) -> &[Arc<Key>] {
        &self.0
    }

    /// The key that an error is about.
    pub(crate) fn key_for_error(&self, error: &Error) -> Option<&Arc<Key>> {
        self.0.iter().find(|key| error.key() == Some(&*key.name))
    }

    /// Takes one of the locks that are free. If there is none, the refusal is that of the lock that ends first.
    pub(crate) async fn attempt(
        &self,
        engine: &Arc<Engine>,
        spec: &LockSpec,
        params: AttemptParams<'_>,
    ) -> Result<ClaimGuard, AttemptError> {
        let slots =
            params.queue_guard.and_then(QueueGuard::slots).unwrap_or_else(|| Slots::new(&self.0));
        SlotSearch::new(&self.0, engine, spec, params, slots).run().await
    }
}

/// Why none of the locks was to be had: the refusal of the one that ends first.
#[derive(Default)]
struct Failures {
    earliest: Option<AttemptError>,
    retry_soon: bool,
    /// What it says of the nodes that a majority answered for one of the locks, or that none did.
    health: Option<QuorumHealth>,
}

impl Failures {
    /// Forgets which was held: it is looked at once more.
    fn clear_contended(&mut self) {
        self.earliest = self.earliest.take().filter(|failure| !failure.error.is_contended());
    }

    fn add(&mut self, mut failure: AttemptError) {
        self.retry_soon |= failure.retry_soon;
        if failure.error.is_contended() {
            match std::mem::replace(&mut failure.health, QuorumHealth::Unknown) {
                QuorumHealth::Available => self.health = Some(QuorumHealth::Available),
                // One node's word that a lock is held does not hide that the others are silent.
                QuorumHealth::Outage(summary) if self.health.is_none() => {
                    self.health = Some(QuorumHealth::Outage(summary));
                }
                _ => {}
            }
        }
        if self
            .earliest
            .as_ref()
            .is_none_or(|earliest| expiry_order(&failure) < expiry_order(earliest))
        {
            self.earliest = Some(failure);
        }
    }

    #[expect(clippy::expect_used, reason = "a group has keys, and each was refused")]
    fn into_error(self) -> AttemptError {
        let failure = self.earliest.expect("some lock was refused");
        let is_contended = failure.error.is_contended();
        let health = self.health.filter(|_| is_contended).unwrap_or(failure.health);
        AttemptError { retry_soon: self.retry_soon, health, ..failure }
    }
}

/// What cannot be had for another reason than its holder counts last.
fn expiry_order(failure: &AttemptError) -> (bool, Duration) {
    match failure.error {
        Error::AlreadyHeld { retry_after, .. } => (false, retry_after.unwrap_or(Duration::MAX)),
        _ => (true, Duration::MAX),
    }
}

#[cfg(test)]
mod tests;
