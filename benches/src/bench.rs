//! The benchmark of redlatch. It starts its own servers, runs every contender through every scenario, and prints
//! tables. `scripts/bench` builds and runs it.

mod alloc;
mod args;
mod busy;
mod calls;
mod chart;
mod contender;
mod cost;
mod delay;
mod machine;
mod measure;
mod ratio;
mod scenario;
mod table;
mod testbed;

use std::{process::ExitCode, time::Instant};

use redlatch_bench::{Outcome, servers};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    args::{Args, Task},
    scenario::{SCENARIOS, Scenario},
    table::{Row, Table},
    testbed::Testbed,
};

#[global_allocator]
static ALLOCATOR: alloc::Counting = alloc::Counting;

fn main() -> ExitCode {
    let result = match args::parse(std::env::args().skip(1)) {
        Ok(Task::Help) => {
            println!("{}", args::usage());
            return ExitCode::SUCCESS;
        }
        Ok(Task::Bench(args)) => bench(&args),
        Ok(Task::Herd(herd)) => scenario::herd_child(&herd),
        Err(message) => {
            eprintln!("bench: {message}\n{}", args::usage());
            return ExitCode::from(64);
        }
    };
    result.unwrap_or_else(|error| {
        eprintln!("bench: {error}");
        ExitCode::FAILURE
    })
}

/// Runs the benchmark. The servers are started on this thread, so they are killed however it exits.
fn bench(args: &Args) -> Outcome<ExitCode> {
    let runtime = tokio::runtime::Runtime::new()?;
    let mut testbed = Testbed::new(args.quick)?;
    runtime.block_on(async {
        let mut interrupted = signal(SignalKind::interrupt())?;
        let mut terminated = signal(SignalKind::terminate())?;
        tokio::select! {
            code = run_scenarios(args, &mut testbed) => code,
            _ = interrupted.recv() => Ok(ExitCode::from(130)),
            _ = terminated.recv() => Ok(ExitCode::from(143)),
        }
    })
}

async fn run_scenarios(args: &Args, testbed: &mut Testbed) -> Outcome<ExitCode> {
    testbed.connect().await?;
    let (started, mut table) = (Instant::now(), Table::default());
    let chosen = SCENARIOS.iter().filter(|scenario| args.wants(scenario.name));
    for scenario in chosen {
        eprintln!("{:4} s  {}", started.elapsed().as_secs(), scenario.name);
        testbed.clear().await?;
        table.warnings.extend(warn_if_busy(scenario).await);
        table.rows.extend(run_scenario(scenario, testbed).await?);
    }
    println!("{}\n", machine::describe(args));
    println!("{table}");
    if let Some(file) = &args.chart {
        std::fs::write(file, chart::draw(&table.rows))?;
    }
    Ok(if table.all_succeeded() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints a warning if other processes are loading the machine, and returns it for the table's footnotes.
async fn warn_if_busy(scenario: &Scenario) -> Option<String> {
    let warning = busy::warning(scenario.name).await?;
    eprintln!("bench: other work runs on the machine: {warning}");
    Some(warning)
}

/// Runs one scenario. A failure or timeout becomes a table row, so that the remaining scenarios still run.
async fn run_scenario(scenario: &Scenario, testbed: &Testbed) -> Outcome<Vec<Row>> {
    let limit = testbed.pick(scenario.limit, scenario.limit / 4);
    Ok(match tokio::time::timeout(limit, (scenario.run)(testbed)).await {
        Ok(Ok(rows)) => rows,
        Ok(Err(error)) => vec![Row::failed(scenario.name, &error.to_string())],
        Err(_elapsed) => vec![Row::failed(scenario.name, &format!("timed out after {limit:?}"))],
    })
}
