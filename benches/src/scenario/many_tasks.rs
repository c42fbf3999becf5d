//! Throughput of many concurrent tasks, each of which acquires and releases its own key repeatedly.

use std::time::Duration;

use tokio::time::Instant;

use super::rotation::rotation;
use crate::{
    Outcome,
    alloc::Allocations,
    calls::Calls,
    chart::Bar,
    contender::{Contender, Executor, Kind},
    cost::{Cost, Meter},
    measure::{all, median, on_worker},
    ratio::Ratio,
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let (group, cycles) = (&testbed.one, testbed.pick(30, 20));
    let kinds = [Kind::ALL, &[Kind::BareAgain]].concat();
    let contenders = Contender::connect_all(Executor::Task, &kinds, &group.urls()).await?;
    let mut workloads: Vec<_> = contenders.into_iter().map(Workload::new).collect();
    for workload in &workloads {
        workload.work(group, cycles / 2).await?;
    }
    for round in 0..testbed.pick(21, 5) {
        for index in rotation(round, workloads.len()) {
            workloads[index].measure(group, cycles).await?;
        }
    }
    for workload in &mut workloads {
        workload.count_allocations(group, cycles).await?;
    }
    Ok(rows(&workloads))
}

struct Workload {
    contender: Contender,
    /// Operations per second, one entry per round.
    rounds: Vec<f64>,
    operations: u64,
    calls: Calls,
    cost: Cost,
}

impl Workload {
    fn new(contender: Contender) -> Self {
        let (rounds, calls, cost) = Default::default();
        Self { contender, rounds, operations: 0, calls, cost }
    }

    async fn measure(&mut self, group: &Group, cycles: usize) -> Outcome<()> {
        let before = group.calls().await?;
        let meter = Meter::begin(group).await?;
        let wall = self.work(group, cycles).await?;
        let operations = (TASKS * cycles) as u64;
        meter.end(group, operations, &mut self.cost).await?;
        self.calls.add(&group.calls().await?.since(&before));
        self.rounds.push(operations as f64 / wall.as_secs_f64());
        self.operations += operations;
        Ok(())
    }

    /// Runs an untimed round and records its allocations.
    async fn count_allocations(&mut self, group: &Group, cycles: usize) -> Outcome<()> {
        let allocations = Allocations::begin();
        self.work(group, cycles).await?;
        self.cost.record_allocations(&allocations, (TASKS * cycles) as u64);
        Ok(())
    }

    /// Runs one round. Returns its duration, including the wait for background releases.
    async fn work(&self, group: &Group, cycles: usize) -> Outcome<Duration> {
        let begin = Instant::now();
        let tasks = (0..TASKS).map(|task| cycle(self.contender.clone(), task, cycles));
        on_worker(all(tasks.collect::<Vec<_>>())).await?;
        group.settle(self.contender.kind.name()).await?;
        Ok(begin.elapsed())
    }

    fn row(&self, bare: &[f64], rslock: &[f64]) -> Row {
        let kind = self.contender.kind;
        let figure = format!("{:.1}k locks/s", median(self.rounds.iter().copied()) / 1e3);
        let (to_bare, to_rslock) =
            (Ratio::new(&self.rounds, bare), Ratio::new(&self.rounds, rslock));
        let row = Row::new("256 tasks, a key each, one node", kind, figure).ratio(&to_bare, "bare");
        let row = row.calls(&self.calls, self.operations, kind).cost(&self.cost);
        if kind == Kind::BareAgain {
            return row;
        }
        let speed = to_bare.median();
        let row = row.bar(Bar::new(
            "Throughput of 256 tasks, compared with bare commands (more is better)",
            speed,
            format!("{speed:.2} x"),
        ));
        if kind.is_redlatch() { row.ratio(&to_rslock, "rslock") } else { row }
    }
}

async fn cycle(contender: Contender, task: usize, cycles: usize) -> Outcome<()> {
    let key = format!("{}:{task}", contender.kind.name());
    for _ in 0..cycles {
        contender.acquire(&key).await?.release().await?;
    }
    Ok(())
}

fn rows(workloads: &[Workload]) -> Vec<Row> {
    let rounds_of = |kind| {
        let workload = workloads.iter().find(|workload| workload.contender.kind == kind);
        workload.map_or(&[][..], |workload| &workload.rounds)
    };
    let (bare, rslock) = (rounds_of(Kind::Bare), rounds_of(Kind::Rslock));
    workloads.iter().map(|workload| workload.row(bare, rslock)).collect()
}

const TASKS: usize = 256;
