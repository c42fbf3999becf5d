//! Chooses the master from the Sentinels' reports, without I/O. A report is the result of polling one Sentinel.
//!
//! Sentinels disagree during a failover or a partition, and the old master may still accept writes. Every failover
//! raises the configuration epoch, so the highest epoch wins, as it does among the Sentinels themselves. The number of
//! agreeing Sentinels only decides where epochs cannot: an ACL may hide the epoch, and it restarts at 0 when a Sentinel
//! is reconfigured. So a lower epoch wins only if all Sentinels report it, as they do after `SENTINEL REMOVE` and `MONITOR`.
//! A majority is enough if the newer master is unreachable and no longer reported.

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
pub(super) struct SentinelReports(Vec<Option<Result<Master, Failure>>>);

impl SentinelReports {
    pub(super) fn new(sentinel_count: usize) -> Self {
        Self(vec![None; sentinel_count])
    }

    pub(super) fn record(&mut self, sentinel: usize, report: Result<Master, Failure>) {
        self.0[sentinel] = Some(report);
    }

    /// Whether every Sentinel has been polled at least once, successfully or not.
    pub(super) fn is_complete(&self) -> bool {
        self.0.iter().all(Option::is_some)
    }

    /// The master with the highest epoch. Ties go to the one that most Sentinels report, then to the first in the list.
    pub(super) fn best_master(&self) -> Option<&Master> {
        self.masters()
            .min_by_key(|master| Reverse((master.epoch, self.report_count(&master.address))))
    }

    /// Whether a majority of all configured Sentinels reports the best master.
    pub(super) fn has_agreement(&self) -> bool {
        self.best_master().is_some_and(|best| self.has_majority(&best.address))
    }

    /// Whether a majority of all configured Sentinels reports this address.
    pub(super) fn has_majority(&self, address: &Address) -> bool {
        self.report_count(address) > self.0.len() / 2
    }

    /// Whether enough Sentinels report `other` for it to replace `current`. A majority is enough, unless `other` has a
    /// lower epoch. Then all Sentinels must report it: that includes the Sentinel that once reported the higher epoch,
    /// which proves that the Sentinels were reconfigured and are not merely out of date.
    pub(super) fn outvotes(&self, other: &Master, current: &Master) -> bool {
        if other.epoch < current.epoch {
            self.report_count(&other.address) == self.0.len()
        } else {
            self.has_majority(&other.address)
        }
    }

    /// The masters that a new connection may use, best first, possibly with duplicates.
    ///
    /// `last_master` is the master that was last chosen. It comes first, unless the reports have a higher epoch or
    /// outvote it. A master with a lower epoch then remains as a fallback only if a majority reports it. Without that
    /// fallback, a deployment that was rebuilt from scratch could never be reached.
    pub(super) fn candidates(&self, last_master: Option<&Master>) -> Vec<Master> {
        let Some(best) = self.best_master() else { return Vec::new() };
        let newest = self.masters().filter(|master| master.epoch == best.epoch);
        let mut candidates: Vec<_> = newest.cloned().collect();
        candidates.sort_by_key(|master| Reverse(self.report_count(&master.address)));
        if let Some(last_master) = last_master.filter(|last_master| {
            last_master.epoch >= best.epoch && !self.outvotes(best, last_master)
        }) {
            candidates.retain(|master| {
                master.epoch == last_master.epoch || self.has_majority(&master.address)
            });
            candidates.insert(0, last_master.clone());
        }
        candidates
    }

    /// Picks the failure to return when no Sentinel reports a master. It is permanent only if most of the failures are,
    /// because a permanent failure makes the caller stop retrying.
    pub(super) fn failure(&self) -> Failure {
        let mut failures: Vec<_> =
            self.0.iter().flatten().filter_map(|report| report.as_ref().err()).collect();
        failures.sort_by_key(|failure| failure.is_permanent());
        let median = failures.len().saturating_sub(1) / 2;
        failures.into_iter().nth(median).cloned().unwrap_or(Failure::NotConnected)
    }

    /// The number of Sentinels that report `address` as the master.
    fn report_count(&self, address: &Address) -> usize {
        self.masters().filter(|master| master.address == *address).count()
    }

    fn masters(&self) -> impl Iterator<Item = &Master> {
        self.0.iter().flatten().flatten()
    }
}
