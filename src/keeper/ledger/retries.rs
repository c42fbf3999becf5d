//! The releases that are to be asked for again, and when.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::time::Instant;

use crate::claim::Claim;

#[derive(Debug, Default)]
pub(super) struct Retries {
    /// With how often each was asked for when it was entered: somebody else may have asked again since.
    by_time: BTreeMap<(Instant, u64), (Arc<Claim>, u32)>,
    /// The numbers of those that were asked for again, until it is known what that came to: one may have to be asked for once
    /// more.
    under_way: BTreeSet<u64>,
}

impl Retries {
    pub(super) fn enter(&mut self, at: Instant, claim: Arc<Claim>, tries: u32) {
        self.under_way.remove(&claim.id);
        self.by_time.insert((at, claim.id), (claim, tries));
    }

    pub(super) fn next(&self) -> Option<Instant> {
        self.by_time.first_key_value().map(|((at, _), _)| *at)
    }

    /// Takes the first that is due by now. `false`: somebody has asked for it again since it was entered.
    ///
    /// Such a claim is handed out too, since it owns the user's callback and must not be dropped under a mutex.
    pub(super) fn take(&mut self, now: Instant) -> Option<(Arc<Claim>, bool)> {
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
