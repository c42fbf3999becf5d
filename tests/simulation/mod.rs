//! A deterministic simulation of managers, networks and nodes under faults, on a paused clock.
//!
//! It simulates at the level of the wire: servers that speak RESP, connections that delay, stall, swallow and
//! break, processes that pause and die, clocks that drift. What is tested is the crate's own code down to its
//! lanes. Chance is seeded: the same seed gives the same schedule, event by event. An oracle judges every step.
//!
//! `scripts/test --simulation` runs [`SEEDS`] and [`REGRESSION_SEEDS`] for each kind of schedule, in an optimised build.
//! `REDLATCH_SEEDS=100000` or `REDLATCH_SEEDS=40000..60000` selects other seeds. `REDLATCH_SEED=n` runs one seed and
//! prints its trace.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    reason = "a test fails by panicking, in its helpers too"
)]
#![allow(clippy::disallowed_methods, reason = "servers and clients spawn as callers do")]

mod chaos;
mod client;
mod dice;
mod elections;
mod holding;
mod network;
mod once;
mod oracle;
mod plan;
mod process;
mod resp;
mod rng;
mod server;
mod trace;
mod world;

use std::{ops::Range, time::Instant};

pub(crate) use self::{
    network::{IDLE_CHECK_AFTER, SimConnection},
    process::{in_this_process, proposal, suspended},
    server::Server,
};
use self::{plan::Kind, trace::Tracing, world::run};

/// The default seeds. They are fixed, so that a slow machine tests as much as a fast one.
const SEEDS: Range<u64> = 0..400;
/// Seeds that once failed. Every kind of schedule runs all of them.
const REGRESSION_SEEDS: [u64; 4] = [2081, 4548, 5625, 89067];

#[test]
fn nothing_goes_wrong_on_a_calm_day() {
    simulate(Kind::Calm);
}

#[test]
fn short_leases_exclude_each_other_whatever_breaks() {
    simulate(Kind::Leases);
}

#[test]
fn long_leases_leave_nothing_behind_whatever_breaks() {
    simulate(Kind::Leftovers);
}

#[test]
fn nodes_that_forget_do_no_other_harm() {
    simulate(Kind::Amnesia);
}

#[test]
fn nodes_that_forget_and_do_not_vote_for_a_while_do_no_harm() {
    simulate(Kind::Restarts);
}

#[test]
fn fencing_holds_whatever_the_nodes_clocks_do() {
    simulate(Kind::Drift);
}

#[test]
fn fencing_holds_whenever_the_nodes_clocks_jump() {
    simulate(Kind::Jumps);
}

#[test]
fn owners_that_share_locks_harm_none_of_each_other_whatever_breaks() {
    simulate(Kind::Sharing);
}

#[test]
fn no_more_guards_than_permits_are_valid_whatever_breaks() {
    simulate(Kind::Slots);
}

#[test]
fn what_is_done_is_nobodys_whatever_breaks() {
    simulate(Kind::Once);
}

#[test]
fn one_leads_at_a_time_and_observers_see_each_in_order_whatever_breaks() {
    simulate(Kind::Elections);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    use Kind::{
        Amnesia, Calm, Drift, Elections, Jumps, Leases, Leftovers, Once, Restarts, Sharing, Slots,
    };
    let faulty =
        [Leases, Leftovers, Amnesia, Restarts, Drift, Jumps, Sharing, Slots, Once, Elections];
    for kind in [Calm].into_iter().chain(faulty) {
        for seed in 0..8 {
            let (first, second) = (run_traced(kind, seed), run_traced(kind, seed));
            let mismatch = first.iter().zip(&second).position(|(a, b)| a != b);
            let index = mismatch.unwrap_or_else(|| first.len().min(second.len()));
            assert!(
                first == second,
                "{kind:?} {seed}: {:?} / {:?}",
                first.get(index),
                second.get(index)
            );
        }
    }
}

/// Runs one schedule of this kind for each seed that the environment selects, or else for each default seed.
fn simulate(kind: Kind) {
    let single_seed = env_var("REDLATCH_SEED").map(|seed| parse_number(&seed));
    let seeds: Box<dyn Iterator<Item = u64>> = match (single_seed, env_var("REDLATCH_SEEDS")) {
        (Some(seed), _) => Box::new(std::iter::once(seed)),
        (None, Some(text)) => Box::new(parse_range(&text)),
        (None, None) => Box::new(REGRESSION_SEEDS.into_iter().chain(SEEDS)),
    };
    let (started, mut count, mut checks) = (Instant::now(), 0, 0);
    for seed in seeds {
        let outcome = run(kind, seed, Tracing::Off);
        if let Some(failure) = &outcome.failure {
            // The seed gives the same schedule once more.
            let trace = run_traced(kind, seed).join("\n");
            panic!("{kind:?}, seed {seed}: {failure}\n{trace}\nREDLATCH_SEED={seed} replays it");
        }
        count += 1;
        checks += outcome.checks;
        if count % 10_000 == 0 {
            eprintln!("{kind:?}: {count} schedules so far, in {:.0?}", started.elapsed());
        }
    }
    assert!(count > 0, "REDLATCH_SEEDS selects no seed");
    if let Some(seed) = single_seed {
        eprintln!("{}", run_traced(kind, seed).join("\n"));
    }
    let elapsed = started.elapsed();
    eprintln!("{kind:?}: {count} schedules in {elapsed:.1?}, {checks} judgements");
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// So many from the first on, or those from one seed up to another.
fn parse_range(text: &str) -> Range<u64> {
    match text.split_once("..") {
        Some((first, end)) => parse_number(first)..parse_number(end),
        None => 0..parse_number(text),
    }
}

/// A number that is none would let a test pass that has run nothing.
fn parse_number(text: &str) -> u64 {
    text.parse()
        .unwrap_or_else(|_| panic!("REDLATCH_SEED or REDLATCH_SEEDS: `{text}` is no number"))
}

/// The trace of the schedule that a seed gives.
fn run_traced(kind: Kind, seed: u64) -> Vec<String> {
    run(kind, seed, Tracing::On).trace
}
