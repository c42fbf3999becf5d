//! Any of several: an attempt at whichever lock of a group is free.

mod scan;
mod search;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use self::search::SlotSearch;
use super::attempt::{AskOrder, LockSpec, Refusal};
use crate::{
    engine::{
        Keeper,
        claim_guard::ClaimGuard,
        outage::Health,
        queue::{Place, slots::Slots},
    },
    error::Error,
    types::key::Key,
};

/// The keys of a group, sorted. Each is a lock of its own, and any of them will do.
#[derive(Clone, Debug)]
pub(crate) struct AnyOf(Arc<[Arc<Key>]>);

/// How to make an attempt.
#[derive(Debug)]
pub(crate) struct Tactics<'a> {
    /// The attempt's number, for its span.
    pub(crate) number: u32,
    pub(crate) ask_order: AskOrder,
    pub(crate) until: Option<Instant>,
    /// Where it stands in the queue, if it does.
    pub(crate) place: Option<&'a Place>,
}

impl AnyOf {
    pub(crate) fn new(sorted: Vec<Arc<Key>>) -> Self {
        Self(sorted.into())
    }

    pub(crate) fn keys(&self) -> &[Arc<Key>] {
        &self.0
    }

    /// The key that an error is about.
    pub(crate) fn named_by(&self, error: &Error) -> Option<&Arc<Key>> {
        self.0.iter().find(|key| error.key() == Some(&*key.name))
    }

    /// Takes one of the locks that are free. If there is none, the refusal is that of the lock that ends first.
    pub(crate) async fn attempt(
        &self,
        keeper: &Arc<Keeper>,
        spec: &LockSpec,
        tactics: Tactics<'_>,
    ) -> Result<ClaimGuard, Refusal> {
        let slots = tactics.place.and_then(Place::slots).unwrap_or_else(|| Slots::new(&self.0));
        SlotSearch::new(&self.0, keeper, spec, tactics, slots).run().await
    }
}

/// Why none of the locks was to be had: the refusal of the one that ends first.
#[derive(Default)]
struct Missed {
    soonest: Option<Refusal>,
    is_brief: bool,
    /// What it says of the nodes that a majority answered for one of the locks, or that none did.
    health: Option<Health>,
}

impl Missed {
    /// Forgets which was held: it is looked at once more.
    fn look_again(&mut self) {
        self.soonest = self.soonest.take().filter(|refusal| !refusal.error.is_contended());
    }

    fn add(&mut self, mut refusal: Refusal) {
        self.is_brief |= refusal.is_brief;
        if refusal.error.is_contended() {
            match std::mem::replace(&mut refusal.health, Health::Unknown) {
                Health::Answering => self.health = Some(Health::Answering),
                // One node's word that a lock is held does not hide that the others are silent.
                Health::Out(shortage) if self.health.is_none() => {
                    self.health = Some(Health::Out(shortage));
                }
                _ => {}
            }
        }
        if self.soonest.as_ref().is_none_or(|soonest| ends_in(&refusal) < ends_in(soonest)) {
            self.soonest = Some(refusal);
        }
    }

    #[expect(clippy::expect_used, reason = "a group has keys, and each was refused")]
    fn into_refusal(self) -> Refusal {
        let refusal = self.soonest.expect("some lock was refused");
        let is_contended = refusal.error.is_contended();
        let health = self.health.filter(|_| is_contended).unwrap_or(refusal.health);
        Refusal { is_brief: self.is_brief, health, ..refusal }
    }
}

/// What cannot be had for another reason than its holder counts last.
fn ends_in(refusal: &Refusal) -> (bool, Duration) {
    match refusal.error {
        Error::AlreadyHeld { retry_after, .. } => (false, retry_after.unwrap_or(Duration::MAX)),
        _ => (true, Duration::MAX),
    }
}

#[cfg(test)]
mod tests;
