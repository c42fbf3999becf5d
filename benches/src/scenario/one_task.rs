//! Latency of an uncontended lock, from one task or one blocking thread, on one node and on a quorum.

use std::time::Duration;

use super::{
    laps::{Lap, Runner},
    rotation::rotation,
};
use crate::{
    Outcome,
    contender::{Executor, Kind},
    table::{Bound, Row},
    testbed::{Group, Testbed},
};

/// The number of nodes and their transport.
#[derive(Clone, Copy)]
enum Nodes {
    One,
    Five,
    OneOverTls,
    FiveOverTls,
}

impl Nodes {
    fn name(self) -> &'static str {
        match self {
            Self::One => "one node",
            Self::Five => "quorum of five",
            Self::OneOverTls => "one node, TLS",
            Self::FiveOverTls => "quorum of five, TLS",
        }
    }
}

pub async fn one_node(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for executor in Executor::ALL {
        rows.extend(
            compare_with_bare(&testbed.one, Nodes::One, executor, Kind::ALL, Plan::new(testbed))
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
            compare_with_bare(&testbed.five, Nodes::Five, executor, Kind::QUORUM, plan).await?,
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
        rows.extend(compare_with_bare(&one, Nodes::OneOverTls, executor, Kind::ALL, plan).await?);
    }
    rows.extend(
        compare_with_bare(&five, Nodes::FiveOverTls, Executor::Task, Kind::QUORUM, plan).await?,
    );
    Ok(rows)
}

/// Compares `kinds` with the bare commands, and adds a second bare client to show the noise.
async fn compare_with_bare(
    group: &Group,
    nodes: Nodes,
    executor: Executor,
    kinds: &[Kind],
    plan: Plan,
) -> Outcome<Vec<Row>> {
    let runners = run_rounds(group, executor, &[kinds, &[Kind::BareAgain]].concat(), plan).await?;
    let scenario = format!("one task ({}), {}", executor.name(), nodes.name());
    let row = |runner: &Runner| {
        let row = runner.row(&scenario, &runners[0], "bare").cost(&runner.cost);
        match max_ratio(nodes, executor, runner.kind()) {
            Some(max_ratio) => {
                let p50 = runner.p50_to(&runners[0]).median();
                row.bound(Bound::at_most(max_ratio, "x bare p50", p50))
            }
            None => row,
        }
    };
    Ok(runners.iter().map(row).collect())
}

/// The target for the p50, as a multiple of the bare commands' p50.
fn max_ratio(nodes: Nodes, executor: Executor, kind: Kind) -> Option<f64> {
    match (nodes, executor, kind) {
        (Nodes::One, Executor::Task, Kind::Redlatch) => Some(1.1),
        (Nodes::One, Executor::Task, Kind::RedlatchUnfenced) => Some(0.95),
        (Nodes::One, Executor::Task, Kind::RedlatchDrop) => Some(0.85),
        (Nodes::One, Executor::Main, Kind::Redlatch) => Some(0.85),
        (Nodes::One, Executor::Main, Kind::RedlatchUnfenced) => Some(0.75),
        (Nodes::One, Executor::Main, Kind::RedlatchDrop) => Some(0.6),
        (Nodes::Five, _, Kind::Redlatch) => Some(1.0),
        (Nodes::Five, _, Kind::RedlatchUnfenced) => Some(0.88),
        (Nodes::Five, _, Kind::RedlatchDrop) => Some(0.82),
        (Nodes::OneOverTls, Executor::Task, Kind::Redlatch) => Some(1.15),
        (Nodes::OneOverTls, Executor::Main, Kind::Redlatch) => Some(0.9),
        (Nodes::FiveOverTls, _, Kind::Redlatch) => Some(0.95),
        _ => None,
    }
}

/// Compares the blocking API with the async one. The difference is small, so the laps are short enough for noise to
/// affect both alike.
pub async fn blocking(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let kinds = [Kind::Redlatch, Kind::RedlatchBlocking];
    let plan = Plan { rounds: testbed.pick(400, 100), operations: 50 };
    let runners = run_rounds(&testbed.one, Executor::Task, &kinds, plan).await?;
    let row = |runner: &Runner| {
        let row = runner.row("one caller, one node", &runners[0], "async").cost(&runner.cost);
        if runner.kind() != Kind::RedlatchBlocking {
            return row;
        }
        row.bound(Bound::at_most(1.2, "x async p50", runner.p50_to(&runners[0]).median()))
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
