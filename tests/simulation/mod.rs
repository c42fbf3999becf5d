//! A deterministic simulation of managers, networks and nodes under faults, on a paused clock.
//!
//! The simulation works at the wire level: servers speak RESP, connections delay, stall, drop data and break, processes
//! pause and die, and clocks drift. The crate's real code runs on top, including its connection layer. One run is
//! called a schedule. All randomness is seeded, so a seed reproduces its schedule event by event. An oracle checks the
//! safety properties after every step. The schedules of [`progress`] also check that locks are granted, kept and removed.
//!
//! `scripts/test --simulation` runs [`SEEDS`] for each kind of schedule, in an optimised build.
//! It sets `REDLATCH_SEEDS=full` for that. Without the variable, as under plain `cargo test`, only [`FEW_SEEDS`] run.
//! `REDLATCH_SEEDS=8000` or `REDLATCH_SEEDS=40000..60000` selects other seeds, and any number of them runs in constant
//! memory. `REDLATCH_SEED=n` runs one seed and prints its trace (add `-- --nocapture`). The nightly workflow is set up to
//! run new seeds each time. `plan.rs` describes the kinds.
//!
//! A seed that shows a fault in the library becomes a direct test. Recording the seed is not enough, because a change of
//! timing gives it another schedule.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    reason = "tests and their helpers fail by panicking"
)]
#![allow(clippy::disallowed_methods, reason = "simulated servers and clients use `tokio::spawn`")]

mod chaos;
mod client;
mod cluster;
mod dice;
mod elections;
mod errors;
mod fairness;
mod holding;
mod late_grants;
mod links;
mod network;
mod once;
mod oracle;
mod plan;
mod process;
mod progress;
mod readers;
mod resp;
mod rng;
mod server;
mod trace;
mod world;

use std::{ops::Range, time::Instant};

pub(crate) use self::{
    cluster::SimClusterConnection,
    network::{IDLE_CHECK_AFTER, SimConnection},
    process::{in_this_process, proposal, suspended, wall_micros},
    rng::Rng,
    server::Server,
};
use self::{
    plan::Kind,
    progress::{Scenario, WinnerRate},
    trace::Tracing,
    world::run,
};

/// The seeds of plain `cargo test`, whose build is not optimised.
const FEW_SEEDS: Range<u64> = 0..2;
/// The seeds of `scripts/test`. They are fixed, so that a slow machine tests as much as a fast one.
const SEEDS: Range<u64> = 0..400;

#[test]
fn invariants_hold_without_faults() {
    simulate(Kind::Calm);
}

#[test]
fn waits_are_bounded_when_all_workers_lock_in_loop() {
    simulate(Kind::Busy);
}

#[test]
fn oracle_detects_starvation_without_turns() {
    let mut failures =
        (0..20).filter_map(|seed| run(Kind::BusyWithoutTurns, seed, Tracing::Off).failure);
    assert!(failures.any(|failure| failure.contains("starved")));
}

#[test]
fn short_ttl_locks_are_exclusive_under_faults() {
    simulate(Kind::Leases);
}

#[test]
fn long_ttl_locks_leave_no_keys_under_faults() {
    simulate(Kind::Leftovers);
}

#[test]
fn remaining_invariants_hold_when_nodes_lose_data() {
    simulate(Kind::Amnesia);
}

#[test]
fn restart_quarantine_preserves_exclusion_when_nodes_lose_data() {
    simulate(Kind::Restarts);
}

#[test]
fn fencing_holds_when_node_clocks_drift() {
    simulate(Kind::Drift);
}

#[test]
fn fencing_holds_when_node_clocks_jump() {
    simulate(Kind::Jumps);
}

#[test]
fn attempts_of_common_owner_do_not_interfere_under_faults() {
    simulate(Kind::Joining);
}

#[test]
fn invariants_hold_when_cluster_connections_resend_commands() {
    simulate(Kind::Cluster);
}

#[test]
fn readers_exclude_writers_under_faults() {
    simulate(Kind::Readers);
}

#[test]
fn readers_overlap_in_every_kind_that_has_them() {
    use Kind::{Amnesia, Busy, Calm, Leftovers, Readers, Restarts};
    for kind in [Readers, Calm, Busy, Leftovers, Restarts, Amnesia] {
        let overlap = |seed| run(kind, seed, Tracing::Off).have_readers_overlapped;
        assert!((0..100).any(overlap), "{kind:?}");
    }
}

#[test]
fn semaphore_never_exceeds_permits_under_faults() {
    simulate(Kind::Slots);
}

#[test]
fn done_key_is_never_acquired_under_faults() {
    simulate(Kind::Once);
}

#[test]
fn election_has_one_leader_and_observers_see_terms_in_order_under_faults() {
    simulate(Kind::Elections);
}

#[test]
fn progress_lock_survives_failed_minority() {
    simulate(Kind::Progress(Scenario::FailedMinority));
}

#[test]
fn progress_lock_survives_rolling_restart() {
    simulate(Kind::Progress(Scenario::RollingRestart));
}

#[test]
fn progress_renewed_lock_survives_outage_after_short_extend() {
    simulate(Kind::Progress(Scenario::ShortExtend));
}

#[test]
fn progress_lock_is_kept_while_reporting_and_gone_after_hang() {
    simulate(Kind::Progress(Scenario::HungHolder));
}

#[test]
fn progress_race_has_winner_on_healthy_nodes() {
    simulate(Kind::Progress(Scenario::Race));
}

#[test]
fn progress_race_has_winner_with_failed_minority() {
    simulate(Kind::Progress(Scenario::RaceWithFailedMinority));
}

#[test]
fn progress_race_has_winner_at_rival_limit() {
    simulate(Kind::Progress(Scenario::RaceAtRivalLimit));
}

#[test]
fn progress_race_has_winner_in_crowd() {
    simulate(Kind::Progress(Scenario::RaceInCrowd));
}

#[test]
fn progress_race_has_winner_with_short_wait() {
    simulate(Kind::Progress(Scenario::RaceWithWait));
}

#[test]
fn progress_race_has_winner_with_short_wait_beside_dead_node() {
    simulate(Kind::Progress(Scenario::RaceWithWaitAndDeadNode));
}

#[test]
fn progress_no_false_outage_on_healthy_nodes() {
    simulate(Kind::Progress(Scenario::Calls));
}

#[test]
fn progress_no_false_outage_with_failed_minority() {
    simulate(Kind::Progress(Scenario::CallsWithFailedMinority));
}

#[test]
fn progress_manager_recovers_from_outage() {
    simulate(Kind::Progress(Scenario::Recovery));
}

#[test]
fn progress_no_key_remains_after_last_guard() {
    simulate(Kind::Progress(Scenario::Cleanup));
}

#[test]
fn progress_waits_are_bounded_in_closed_loops() {
    simulate(Kind::Progress(Scenario::ClosedLoop));
}

#[test]
fn progress_waits_are_bounded_at_fixed_arrival_rate() {
    simulate(Kind::Progress(Scenario::FixedRate));
}

#[test]
fn progress_waits_are_bounded_with_many_readers() {
    simulate(Kind::Progress(Scenario::ManyReaders));
}

#[test]
fn progress_waits_are_bounded_for_writer_with_limited_retries() {
    simulate(Kind::Progress(Scenario::LimitedRetries));
}

#[test]
fn progress_waits_end_in_order_of_arrival() {
    simulate(Kind::Progress(Scenario::Order));
}

#[test]
fn same_seed_gives_same_trace() {
    use Kind::{
        Amnesia, Busy, Calm, Cluster, Drift, Elections, Joining, Jumps, Leases, Leftovers, Once,
        Readers, Restarts, Slots,
    };
    let faulty = [
        Leases, Leftovers, Amnesia, Restarts, Drift, Jumps, Joining, Readers, Slots, Once,
        Elections, Cluster,
    ];
    let seeds = if env_var("REDLATCH_SEEDS").is_some() { 0..8 } else { FEW_SEEDS };
    for kind in [Calm, Busy].into_iter().chain(faulty).chain(Scenario::ALL.map(Kind::Progress)) {
        for seed in seeds.clone() {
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

/// Runs one schedule of this kind for each seed that the environment selects, or else for [`FEW_SEEDS`].
fn simulate(kind: Kind) {
    let single_seed = env_var("REDLATCH_SEED").map(|seed| parse_number(&seed));
    let seeds: Box<dyn Iterator<Item = u64>> = match (single_seed, env_var("REDLATCH_SEEDS")) {
        (Some(seed), _) => Box::new(std::iter::once(seed)),
        (None, Some(text)) if text == "full" => Box::new(SEEDS),
        (None, Some(text)) => Box::new(parse_range(&text)),
        (None, None) => Box::new(FEW_SEEDS),
    };
    let (started, mut count, mut checks, mut overlaps) = (Instant::now(), 0, 0, 0);
    let mut winner_rate = WinnerRate::default();
    for seed in seeds {
        let outcome = run(kind, seed, Tracing::Off);
        if let Some(failure) = &outcome.failure {
            // Replay the seed with tracing enabled.
            let trace = run_traced(kind, seed).join("\n");
            panic!("{kind:?}, seed {seed}: {failure}\n{trace}\nREDLATCH_SEED={seed} replays it");
        }
        count += 1;
        checks += outcome.checks;
        winner_rate.add(seed, &outcome.races);
        overlaps += u64::from(outcome.have_readers_overlapped);
        if count % 1_000 == 0 {
            eprintln!("{kind:?}: {count} schedules so far, in {:.0?}", started.elapsed());
        }
    }
    assert!(count > 0, "REDLATCH_SEEDS selects no seed");
    if let Some(seed) = single_seed {
        eprintln!("{}", run_traced(kind, seed).join("\n"));
    }
    let elapsed = started.elapsed();
    eprintln!(
        "{kind:?}: {count} schedules in {elapsed:.1?}, {checks} checks, {overlaps} with overlapping readers"
    );
    winner_rate.check(kind);
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Parses `FIRST..END`, or `N` as `0..N`.
fn parse_range(text: &str) -> Range<u64> {
    match text.split_once("..") {
        Some((first, end)) => parse_number(first)..parse_number(end),
        None => 0..parse_number(text),
    }
}

/// Panics on invalid input, so that a typo cannot make a test pass without running anything.
fn parse_number(text: &str) -> u64 {
    text.parse()
        .unwrap_or_else(|_| panic!("REDLATCH_SEED or REDLATCH_SEEDS: `{text}` is not a number"))
}

/// Runs one schedule and returns its trace.
fn run_traced(kind: Kind, seed: u64) -> Vec<String> {
    run(kind, seed, Tracing::On).trace
}
