//! Checks the rules of redlatch in every order of messages: `cargo run -p model`.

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
            Some(shortcut) => refute(shortcut),
            None => {
                eprintln!("there is no rule '{rule}'; these can be left out:");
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

/// Searches these, and tells whether all rules hold.
fn check(scenarios: Vec<world::Scenario>) -> ExitCode {
    println!("{EXPLANATION}");
    for rule in rules::ALL {
        println!("  - {rule}");
    }
    println!("\n{:>12} {:>6} {:>8}   searched", "states", "depth", "seconds");
    let threads = available_parallelism().map_or(1, usize::from);
    let mut exit = ExitCode::SUCCESS;
    for scenario in scenarios {
        let (title, fresh) = (scenario.title, scenario.with_empty_memo());
        let report = search(scenario, threads);
        let seconds = report.elapsed.as_secs_f64();
        let suffix = if report.is_complete { "" } else { " (not all of it)" };
        println!("{:>12} {:>6} {seconds:>8.1}   {title}{suffix}", report.states, report.depth);
        for rule in &report.violated {
            println!("\nBROKEN: {rule}");
            print_steps(&shortest_counterexample(rule, &fresh).unwrap_or_default());
            exit = ExitCode::FAILURE;
        }
        if report.violated.is_empty() && report.is_complete && !report.all_acquired {
            println!("\nThis shows nothing: not every guard can get the lock.");
            exit = ExitCode::FAILURE;
        }
    }
    if exit == ExitCode::SUCCESS {
        println!("\n{EPILOGUE}\n");
        print_rules();
    }
    exit
}

/// Prints what goes wrong without a rule.
fn refute(omitted: OmittedRule) -> ExitCode {
    let (scenario, property) = counterexample_scenario(omitted);
    println!("Left out: {}.\n\n{}\n", omitted.rule(), scenario.describe_roles().join("\n"));
    let Some(steps) = shortest_counterexample(property, &scenario) else {
        println!("Nothing goes wrong: the rule may not be needed any more.");
        return ExitCode::FAILURE;
    };
    print_steps(&steps);
    println!("\nSo this does not hold any more: {property}.");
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
A few guards want one lock on three or four nodes. Each of their commands may arrive at any later time, also after its
guard has gone, or never. Where it says so, answers are late or lost, too, commands run twice, and keys go before their
time. The search visits every state to which that can lead.

What decides is redlatch's own code: its claims with their ballots and judges, and its in-memory node. There is no time
here: the simulation (cargo test --lib simulation) has clocks, connections and the rest.

In every state:";

const EPILOGUE: &str = "\
All of that holds. The code needs each of these rules for it: `cargo run -p model -- --without RULE` leaves one out, and
prints the shortest way to the harm. `-- --deep` searches more, and wants `--release` and some gigabytes of memory.";
