//! Schedules that check progress: a held lock is kept ([`survival`]), a free lock is granted ([`winner`]), a waiter is
//! served in time ([`waiting`], [`waiting_readers`]) and in [`order`], an ended lock is removed ([`cleanup`]), no call
//! reports a false outage ([`availability`]), a real one leaves nothing behind ([`recovery`]), and a holder that hangs loses its
//! lock ([`hung_holder`]).
//!
//! A library that lost or refused every lock would pass the safety checks. Progress is possible only under conditions,
//! so these schedules have no random faults: each module lists its conditions and injects only faults that meet them.
//! They run on three or five nodes, and those for waiters and recovery also on one. Each process is beside one node and
//! farther from the others, and uses the public API.
//!
//! `scripts/test --simulation progress_` runs them all, and `progress_waits` those for waiters.

mod availability;
mod cleanup;
mod deployment;
mod hung_holder;
mod observations;
mod order;
mod recovery;
mod subject;
mod survival;
mod waiting;
mod waiting_readers;
mod winner;
mod winner_rate;

use std::sync::Arc;

use self::availability::Nodes;
pub(super) use self::{
    observations::Observations,
    subject::all_keys,
    winner_rate::{Races, WinnerRate},
};
use super::world::Sim;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// One minority fails while contended locks are held.
    FailedMinority,
    /// One minority after another fails and returns while contended locks are held.
    RollingRestart,
    /// A renewed lock is extended by less than its TTL, and later a majority fails briefly.
    ShortExtend,
    /// A holder with a `progress_timeout` reports, sometimes late, and then hangs.
    HungHolder,
    /// Several processes request a free lock at once, without waiting.
    Race,
    /// Like `Race`, while a minority is down or hung.
    RaceWithFailedMinority,
    /// Like `Race`, with as many hosts as promise 11 allows, and usually with a failed minority.
    RaceAtRivalLimit,
    /// Like `Race`, with 50 hosts.
    RaceInCrowd,
    /// Five hosts request a free lock at once, with the same short wait timeout.
    RaceWithWait,
    /// Like `RaceWithWait`, with two hosts and three nodes, of which one is down.
    RaceWithWaitAndDeadNode,
    /// Hosts extend, inspect, join, adopt and release locks that were won on a bare majority.
    Calls,
    /// Like `Calls`, while a minority is down or hung.
    CallsWithFailedMinority,
    /// Locks with several guards, tickets or no guard end.
    Cleanup,
    /// Workers request a lock again as soon as they have released it.
    ClosedLoop,
    /// Requests arrive at a fixed rate, at first behind a long hold.
    FixedRate,
    /// Many readers queue behind a writer, once or periodically.
    ManyReaders,
    /// A writer with few retries and long delays waits behind overlapping readers.
    LimitedRetries,
    /// Hosts begin to wait one after another, behind a long hold.
    Order,
    /// Hosts make calls during an outage, and a burst of calls after it.
    Recovery,
}

impl Scenario {
    pub(super) const ALL: [Self; 19] = [
        Self::FailedMinority,
        Self::RollingRestart,
        Self::ShortExtend,
        Self::HungHolder,
        Self::Race,
        Self::RaceWithFailedMinority,
        Self::RaceAtRivalLimit,
        Self::RaceInCrowd,
        Self::RaceWithWait,
        Self::RaceWithWaitAndDeadNode,
        Self::Calls,
        Self::CallsWithFailedMinority,
        Self::Cleanup,
        Self::ClosedLoop,
        Self::FixedRate,
        Self::ManyReaders,
        Self::LimitedRetries,
        Self::Order,
        Self::Recovery,
    ];

    pub(super) const fn checks_waits(self) -> bool {
        matches!(
            self,
            Self::ClosedLoop
                | Self::FixedRate
                | Self::ManyReaders
                | Self::LimitedRetries
                | Self::Order
        )
    }
}

pub(super) async fn run(scenario: Scenario, sim: Arc<Sim>) {
    match scenario {
        Scenario::FailedMinority => survival::fail_minority(sim).await,
        Scenario::RollingRestart => survival::restart_in_turn(sim).await,
        Scenario::ShortExtend => survival::fail_majority_after_short_extend(sim).await,
        Scenario::HungHolder => hung_holder::report_and_hang(sim).await,
        Scenario::Race => winner::race_on_healthy_nodes(sim).await,
        Scenario::RaceWithFailedMinority => winner::race_with_failed_minority(sim).await,
        Scenario::RaceAtRivalLimit => winner::race_at_rival_limit(sim).await,
        Scenario::RaceInCrowd => winner::race_in_crowd(sim).await,
        Scenario::RaceWithWait => winner::race_with_wait_on_healthy_nodes(sim).await,
        Scenario::RaceWithWaitAndDeadNode => winner::race_with_wait_beside_dead_node(sim).await,
        Scenario::Calls => availability::use_locks(sim, Nodes::AllHealthy).await,
        Scenario::CallsWithFailedMinority => {
            availability::use_locks(sim, Nodes::FailedMinority).await;
        }
        Scenario::Cleanup => cleanup::end_locks(sim).await,
        Scenario::ClosedLoop => waiting::request_in_loops(sim).await,
        Scenario::FixedRate => waiting::request_at_fixed_rate(sim).await,
        Scenario::ManyReaders if sim.rng.chance(10) => waiting_readers::release_to_queue(sim).await,
        Scenario::ManyReaders => waiting_readers::write_periodically(sim).await,
        Scenario::LimitedRetries => waiting_readers::write_with_limited_retries(sim).await,
        Scenario::Order => order::queue_behind_holder(sim).await,
        Scenario::Recovery => recovery::call_after_outage(sim).await,
    }
}
