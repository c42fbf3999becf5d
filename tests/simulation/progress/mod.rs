//! Schedules that check progress: a held lock is kept ([`survival`]), a free lock is granted ([`winner`]), and an ended
//! lock is removed ([`cleanup`]).
//!
//! A library that lost or refused every lock would pass the safety checks. Progress is possible only under conditions,
//! so these schedules have no random faults: each module lists its conditions and injects only faults that meet them.
//! They run on three or five nodes, with each process at a different distance from each node, and use the public API.

mod cleanup;
mod deployment;
mod observations;
mod subject;
mod survival;
mod winner;
mod winner_rate;

use std::sync::Arc;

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
    /// Several processes request a free lock at once, without waiting.
    Race,
    /// Like `Race`, while a minority is down or hung.
    RaceWithFailedMinority,
    /// Locks with several guards, tickets or no guard end.
    Cleanup,
}

impl Scenario {
    pub(super) const ALL: [Self; 6] = [
        Self::FailedMinority,
        Self::RollingRestart,
        Self::ShortExtend,
        Self::Race,
        Self::RaceWithFailedMinority,
        Self::Cleanup,
    ];
}

pub(super) async fn run(scenario: Scenario, sim: Arc<Sim>) {
    match scenario {
        Scenario::FailedMinority => survival::fail_minority(sim).await,
        Scenario::RollingRestart => survival::restart_in_turn(sim).await,
        Scenario::ShortExtend => survival::fail_majority_after_short_extend(sim).await,
        Scenario::Race => winner::race_on_healthy_nodes(sim).await,
        Scenario::RaceWithFailedMinority => winner::race_with_failed_minority(sim).await,
        Scenario::Cleanup => cleanup::end_locks(sim).await,
    }
}
