//! One task, on one node and on a quorum, and one thread: how long a lock takes that nobody else wants.

use std::time::Duration;

use super::{
    laps::{Lap, Runner},
    turns::turns,
};
use crate::{
    Outcome,
    contender::{Home, Kind},
    stage::{Group, Stage},
    table::{Bound, Row},
};

/// What is locked, and how it is reached.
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

pub async fn one_node(stage: &Stage) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for home in Home::ALL {
        rows.extend(race_all(&stage.one, Nodes::One, home, Kind::ALL, Race::new(stage)).await?);
    }
    Ok(rows)
}

pub async fn quorum(stage: &Stage) -> Outcome<Vec<Row>> {
    let mut rows = Vec::new();
    for home in [Home::Task, Home::Main] {
        let race = Race::new(stage);
        rows.extend(race_all(&stage.five, Nodes::Five, home, Kind::QUORUM, race).await?);
    }
    Ok(rows)
}

pub async fn tls(stage: &Stage) -> Outcome<Vec<Row>> {
    let race = Race { rounds: stage.pick(40, 10), operations: stage.pick(200, 60) };
    let one = Group::with_tls(1).await?;
    let five = Group::with_tls(5).await?;
    let mut rows = Vec::new();
    for home in [Home::Task, Home::Main] {
        rows.extend(race_all(&one, Nodes::OneOverTls, home, Kind::ALL, race).await?);
    }
    rows.extend(race_all(&five, Nodes::FiveOverTls, Home::Task, Kind::QUORUM, race).await?);
    Ok(rows)
}

/// Sets these beside the bare commands, and those beside themselves.
async fn race_all(
    group: &Group,
    nodes: Nodes,
    home: Home,
    kinds: &[Kind],
    race: Race,
) -> Outcome<Vec<Row>> {
    let runners = self::race(group, home, &[kinds, &[Kind::BareAgain]].concat(), race).await?;
    let scenario = format!("one task ({}), {}", home.name(), nodes.name());
    let row = |runner: &Runner| {
        let row = runner.row(&scenario, &runners[0], "bare").cost(&runner.cost);
        match most(nodes, home, runner.kind()) {
            Some(most) => {
                let p50 = runner.p50_to(&runners[0]).median();
                row.bound(Bound::at_most(most, "x bare p50", p50))
            }
            None => row,
        }
    };
    Ok(runners.iter().map(row).collect())
}

/// How long a lock may take, compared with the bare commands.
fn most(nodes: Nodes, home: Home, kind: Kind) -> Option<f64> {
    match (nodes, home, kind) {
        (Nodes::One, Home::Task, Kind::Redlatch) => Some(1.1),
        (Nodes::One, Home::Task, Kind::RedlatchUnfenced) => Some(0.95),
        (Nodes::One, Home::Task, Kind::RedlatchDrop) => Some(0.85),
        (Nodes::One, Home::Main, Kind::Redlatch) => Some(0.85),
        (Nodes::One, Home::Main, Kind::RedlatchUnfenced) => Some(0.75),
        (Nodes::One, Home::Main, Kind::RedlatchDrop) => Some(0.6),
        (Nodes::Five, _, Kind::Redlatch) => Some(1.0),
        (Nodes::Five, _, Kind::RedlatchUnfenced) => Some(0.88),
        (Nodes::Five, _, Kind::RedlatchDrop) => Some(0.82),
        (Nodes::OneOverTls, Home::Task, Kind::Redlatch) => Some(1.15),
        (Nodes::OneOverTls, Home::Main, Kind::Redlatch) => Some(0.9),
        (Nodes::FiveOverTls, _, Kind::Redlatch) => Some(0.95),
        _ => None,
    }
}

/// The blocking calls beside the async ones. The two are close, so the laps are short: what disturbs one, disturbs both.
pub async fn blocking(stage: &Stage) -> Outcome<Vec<Row>> {
    let kinds = [Kind::Redlatch, Kind::RedlatchBlocking];
    let race_of_two = Race { rounds: stage.pick(400, 100), operations: 50 };
    let runners = race(&stage.one, Home::Task, &kinds, race_of_two).await?;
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
struct Race {
    rounds: usize,
    /// How many there are in a lap.
    operations: usize,
}

impl Race {
    fn new(stage: &Stage) -> Self {
        Self { rounds: stage.pick(40, 20), operations: stage.pick(500, 120) }
    }
}

async fn race(group: &Group, home: Home, kinds: &[Kind], race: Race) -> Outcome<Vec<Runner>> {
    let lap = |operations| Lap { operations, time: Duration::from_secs(2) };
    let Race { rounds, operations } = race;
    let mut runners = Runner::connect_all(home, kinds, group).await?;
    for runner in &runners {
        runner.warm_up(group, lap(operations)).await?;
    }
    for round in 0..rounds {
        for place in turns(round, runners.len()) {
            runners[place].measure(group, lap(operations)).await?;
        }
    }
    for runner in &mut runners {
        runner.weigh(group, lap(WEIGHED)).await?;
    }
    Ok(runners)
}

/// So many that what surrounds a lap does not count among the allocations of a cycle.
const WEIGHED: usize = 1_000;
