//! Model checker for redlatch's safety properties under every message order: `cargo run -p model`.
//!
//! It explores every state that a few guards and nodes can reach when messages are late, lost or repeated and keys
//! expire early. It runs the crate's own claims and in-memory node, through `src/internals/model.rs` (feature `model`).
//! Unlike the simulation, it has no clocks. The search uses stateright, because its models are written in Rust and can
//! call the crate.
//!
//! A run prints what it checks, and `-- --deep` explores more states. `-- --without RULE` omits a rule and prints the
//! shortest trace that leads to a violation. If you add a rule to the crate, add a way to omit it in `shortcut.rs`.
//! `cargo test -p model --profile simulation` also checks that each omission leads to a violation.

mod guard;
mod memo;
mod past;
mod rules;
mod scenarios;
mod search;
mod shortcut;
mod steps;
#[cfg(test)]
mod tests;
mod trace;
mod world;

use std::{process::ExitCode, thread::available_parallelism};

use crate::{
    scenarios::counterexample_scenario,
    search::{search, shortest_counterexample},
    shortcut::OmittedRule,
};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        [] => check(scenarios::quick()),
        ["--deep"] => check(scenarios::deep()),
        ["--without", rule] => match OmittedRule::from_name(rule) {
            Some(omitted) => print_counterexample(omitted),
            None => {
                eprintln!("unknown rule '{rule}'; the rules that can be omitted are:");
                print_rules();
                ExitCode::from(2)
            }
        },
        _ => {
            println!("usage: cargo run -p model [-- --deep | --without RULE]\n\nRULE is one of:");
            print_rules();
            let is_help = matches!(arguments[..], ["--help" | "-h"]);
            if is_help { ExitCode::SUCCESS } else { ExitCode::from(2) }
        }
    }
}

/// Searches `scenarios` and prints whether all properties hold.
fn check(scenarios: Vec<world::Scenario>) -> ExitCode {
    println!("{EXPLANATION}");
    for rule in rules::ALL {
        println!("  - {rule}");
    }
    println!("\n{:>12} {:>6} {:>8}   scenario", "states", "depth", "seconds");
    let threads = available_parallelism().map_or(1, usize::from);
    let mut exit = ExitCode::SUCCESS;
    for scenario in scenarios {
        let (title, fresh) = (scenario.title, scenario.with_empty_memo());
        let report = search(scenario, threads);
        let seconds = report.elapsed.as_secs_f64();
        let suffix = if report.is_complete { "" } else { " (incomplete)" };
        println!("{:>12} {:>6} {seconds:>8.1}   {title}{suffix}", report.states, report.depth);
        for rule in &report.violated {
            println!("\nVIOLATED: {rule}");
            print_steps(&shortest_counterexample(rule, &fresh).unwrap_or_default());
            exit = ExitCode::FAILURE;
        }
        if report.violated.is_empty() && report.is_complete && !report.all_acquired {
            println!("\nThe scenario is vacuous: not every guard can acquire the lock.");
            exit = ExitCode::FAILURE;
        }
    }
    if exit == ExitCode::SUCCESS {
        println!("\n{EPILOGUE}\n");
        print_rules();
    }
    exit
}

/// Prints the shortest counterexample that results from omitting a rule.
fn print_counterexample(omitted: OmittedRule) -> ExitCode {
    let (scenario, property) = counterexample_scenario(omitted);
    println!("Omitted rule: {}.\n\n{}\n", omitted.rule(), scenario.describe_roles().join("\n"));
    let Some(steps) = shortest_counterexample(property, &scenario) else {
        println!("No counterexample found: the rule may no longer be needed.");
        return ExitCode::FAILURE;
    };
    print_steps(&steps);
    println!("\nViolated property: {property}.");
    ExitCode::SUCCESS
}

fn print_steps(steps: &[String]) {
    for (number, step) in steps.iter().enumerate() {
        println!("{:>4}. {step}", number + 1);
    }
}

fn print_rules() {
    for (_, name, rule) in OmittedRule::ALL {
        println!("  {name:<14} {rule}");
    }
}

const EXPLANATION: &str = "\
Several guards compete for one lock on three or four nodes. Each command may arrive arbitrarily late, even after its
guard has been dropped, or never. Some scenarios also delay or lose replies, run commands twice, or expire keys early.
The search visits every reachable state.

The model runs redlatch's own claim logic and in-memory node. It does not model time: the simulation
(cargo test --lib simulation) covers clocks and connections.

Properties checked in every state:";

const EPILOGUE: &str = "\
All properties hold. They depend on each of the rules below: `cargo run -p model -- --without RULE` omits one and prints
the shortest counterexample. `-- --deep` searches larger scenarios, and needs `--release` and several GB of memory.";
