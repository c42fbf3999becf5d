//! Latency of an uncontended lock, from one task or one blocking thread, on one node and on a quorum.

use std::time::Duration;

use super::{
    laps::{Lap, Runner},
    rotation::rotation,
};
use crate::{
    Outcome,
    contender::{Executor, Kind},
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn one_node(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for executor in Executor::ALL {
        rows.extend(
            compare_with_bare(&testbed.one, "one node", executor, Kind::ALL, Plan::new(testbed))
                .await?,
        );
    }
    Ok(rows)
}

pub async fn quorum(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for executor in [Executor::Task, Executor::Main] {
        let plan = Plan::new(testbed);
        rows.extend(
            compare_with_bare(&testbed.five, "quorum of five", executor, Kind::QUORUM, plan)
                .await?,
        );
    }
    Ok(rows)
}

pub async fn tls(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let plan = Plan { rounds: testbed.pick(40, 10), operations: testbed.pick(200, 60) };
    let one = Group::with_tls(1).await?;
    let five = Group::with_tls(5).await?;
    let mut rows = Vec::new();
    for executor in [Executor::Task, Executor::Main] {
        rows.extend(compare_with_bare(&one, "one node, TLS", executor, Kind::ALL, plan).await?);
    }
    rows.extend(
        compare_with_bare(&five, "quorum of five, TLS", Executor::Task, Kind::QUORUM, plan).await?,
    );
    Ok(rows)
}

/// Compares `kinds` with the bare commands, and adds a second bare client to show the noise.
async fn compare_with_bare(
    group: &Group,
    nodes: &str,
    executor: Executor,
    kinds: &[Kind],
    plan: Plan,
) -> Outcome<Vec<Row>> {
    let runners = run_rounds(group, executor, &[kinds, &[Kind::BareAgain]].concat(), plan).await?;
    let scenario = format!("one task ({}), {nodes}", executor.name());
    let row = |runner: &Runner| runner.row(&scenario, &runners[0], "bare").cost(&runner.cost);
    Ok(runners.iter().map(row).collect())
}

/// Compares the blocking API with the async one. The difference is small, so the laps are short enough for noise to
/// affect both alike.
pub async fn blocking(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let kinds = [Kind::Redlatch, Kind::RedlatchBlocking];
    let plan = Plan { rounds: testbed.pick(400, 100), operations: 50 };
    let runners = run_rounds(&testbed.one, Executor::Task, &kinds, plan).await?;
    let row = |runner: &Runner| {
        runner.row("one caller, one node", &runners[0], "async").cost(&runner.cost)
    };
    Ok(runners.iter().map(row).collect())
}

#[derive(Clone, Copy)]
struct Plan {
    rounds: usize,
    /// Operations per lap.
    operations: usize,
}

impl Plan {
    fn new(testbed: &Testbed) -> Self {
        Self { rounds: testbed.pick(40, 20), operations: testbed.pick(500, 120) }
    }
}

async fn run_rounds(
    group: &Group,
    executor: Executor,
    kinds: &[Kind],
    plan: Plan,
) -> Outcome<Vec<Runner>> {
    let lap = |operations| Lap { operations, time: Duration::from_secs(2) };
    let Plan { rounds, operations } = plan;
    let mut runners = Runner::connect_all(executor, kinds, group).await?;
    for runner in &runners {
        runner.warm_up(group, lap(operations)).await?;
    }
    for round in 0..rounds {
        for index in rotation(round, runners.len()) {
            runners[index].measure(group, lap(operations)).await?;
        }
    }
    for runner in &mut runners {
        runner.count_allocations(group, lap(ALLOCATION_CYCLES)).await?;
    }
    Ok(runners)
}

/// Large enough that a lap's fixed overhead is negligible in the allocations per cycle.
const ALLOCATION_CYCLES: usize = 1_000;
