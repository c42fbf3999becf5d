//! Chooses the master from the Sentinels' reports. No I/O.
//!
//! Sentinels disagree during a failover or a partition, and the old master may still accept writes. Every failover
//! raises the configuration epoch, so the highest epoch wins, as it does among the Sentinels themselves. Reports are
//! only counted where epochs do not help: an ACL may hide them, and they restart at 0 when a Sentinel is reconfigured.

use std::cmp::Reverse;

use crate::{protocol::error::Failure, transport::standalone::Address};

/// The master according to one Sentinel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Master {
    pub(super) address: Address,
    /// The configuration epoch, or 0 if it could not be read.
    pub(super) epoch: u64,
}

/// The result of the latest poll of each Sentinel; `None` while its first poll is in flight.
pub(super) struct Reports(Vec<Option<Result<Master, Failure>>>);

impl Reports {
    pub(super) fn new(sentinels: usize) -> Self {
        Self(vec![None; sentinels])
    }

    pub(super) fn record(&mut self, sentinel: usize, report: Result<Master, Failure>) {
        self.0[sentinel] = Some(report);
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.iter().all(Option::is_some)
    }

    /// The master with the highest epoch, then with the most reports, then of the first Sentinel.
    pub(super) fn best(&self) -> Option<&Master> {
        self.masters().min_by_key(|master| Reverse((master.epoch, self.count(&master.address))))
    }

    /// Whether a majority of all configured Sentinels reports the best master.
    pub(super) fn has_agreement(&self) -> bool {
        self.best().is_some_and(|best| self.has_majority(&best.address))
    }

    /// Whether a majority of all configured Sentinels reports this address.
    pub(super) fn has_majority(&self, address: &Address) -> bool {
        self.count(address) > self.0.len() / 2
    }

    /// Whether `other` replaces `current` by the number of its reports. A lower epoch needs all Sentinels: then the one
    /// that reported the higher epoch is among them, so it was reconfigured and is not merely stale.
    pub(super) fn outvotes(&self, other: &Master, current: &Master) -> bool {
        if other.epoch < current.epoch {
            self.count(&other.address) == self.0.len()
        } else {
            self.has_majority(&other.address)
        }
    }

    /// The masters that a new connection may use, best first, possibly with duplicates.
    ///
    /// `known` is the last master that was chosen. It outranks older reports. These remain a fallback if they have a
    /// majority, or else a deployment that was rebuilt from scratch could never be reached.
    pub(super) fn candidates(&self, known: Option<&Master>) -> Vec<Master> {
        let Some(best) = self.best() else { return Vec::new() };
        let newest = self.masters().filter(|master| master.epoch == best.epoch);
        let mut candidates: Vec<_> = newest.cloned().collect();
        candidates.sort_by_key(|master| Reverse(self.count(&master.address)));
        if let Some(known) =
            known.filter(|known| known.epoch >= best.epoch && !self.outvotes(best, known))
        {
            candidates
                .retain(|master| master.epoch == known.epoch || self.has_majority(&master.address));
            candidates.insert(0, known.clone());
        }
        candidates
    }

    /// Why no Sentinel reports a master. A permanent error of only a minority must not end a wait.
    pub(super) fn failure(&self) -> Failure {
        let mut failures: Vec<_> =
            self.0.iter().flatten().filter_map(|report| report.as_ref().err()).collect();
        failures.sort_by_key(|failure| failure.is_permanent());
        let median = failures.len().saturating_sub(1) / 2;
        failures.into_iter().nth(median).cloned().unwrap_or(Failure::NotConnected)
    }

    fn count(&self, address: &Address) -> usize {
        self.masters().filter(|master| master.address == *address).count()
    }

    fn masters(&self) -> impl Iterator<Item = &Master> {
        self.0.iter().flatten().flatten()
    }
}
