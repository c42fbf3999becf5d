//! The share of races that must have a winner. It is checked over all schedules of a kind, and separately for each
//! subject, so that the others cannot make up for one.

use std::collections::BTreeMap;

use super::{Scenario, subject::Subject};
use crate::simulation::plan::Kind;

const MAX_REPORTED_SEEDS: usize = 10;

/// The races of one schedule: the subject of each, and whether it had a winner.
#[derive(Clone, Debug, Default)]
pub(in crate::simulation) struct Races(Vec<(Subject, bool)>);

impl Races {
    pub(super) fn record(&mut self, subject: Subject, has_winner: bool) {
        self.0.push((subject, has_winner));
    }
}

#[derive(Default)]
pub(in crate::simulation) struct WinnerRate(BTreeMap<Subject, Tally>);

#[derive(Default)]
struct Tally {
    total: u64,
    without_winner: u64,
    /// The seeds of the first races without a winner.
    seeds: Vec<u64>,
}

impl WinnerRate {
    pub(in crate::simulation) fn add(&mut self, seed: u64, races: &Races) {
        for &(subject, has_winner) in &races.0 {
            let tally = self.0.entry(subject).or_default();
            tally.total += 1;
            tally.without_winner += u64::from(!has_winner);
            if !has_winner && tally.seeds.len() < MAX_REPORTED_SEEDS {
                tally.seeds.push(seed);
            }
        }
    }

    /// Prints the rates, and panics if one is too low. The allowance is rounded up, so a short run may have one race
    /// without a winner.
    pub(in crate::simulation) fn check(&self, kind: Kind) {
        let mut too_low = Vec::new();
        for (subject, Tally { total, without_winner, seeds }) in &self.0 {
            eprintln!(
                "{kind:?}, {subject:?}: no winner in {without_winner} of {total} races, seeds {seeds:?}"
            );
            if *without_winner > (total * (1_000 - min_wins_per_thousand(kind))).div_ceil(1_000) {
                too_low.push(subject);
            }
        }
        assert!(
            too_low.is_empty(),
            "{kind:?}: too few winners for {too_low:?}; REDLATCH_SEED=n replays a seed"
        );
    }
}

/// How many of a thousand races must have a winner. Promise 11 covers neither a crowd nor a short wait.
const fn min_wins_per_thousand(kind: Kind) -> u64 {
    match kind {
        Kind::Progress(
            Scenario::RaceInCrowd | Scenario::RaceWithWait | Scenario::RaceWithWaitAndDeadNode,
        ) => 970,
        _ => 990,
    }
}
