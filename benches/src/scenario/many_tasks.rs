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
    measure::{all, median, on_worker, show},
    ratio::Ratio,
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let (group, cycles) = (&testbed.one, testbed.pick(30, 20));
    let kinds = [Kind::ALL, &[Kind::BareAgain]].concat();
    let mut workloads = compare(testbed, group, &kinds, TASKS, cycles).await?;
    for workload in &mut workloads {
        workload.count_allocations(group, cycles).await?;
    }
    Ok(rows(&workloads))
}

/// A few tasks at the round trip of a data centre, as in a typical service.
pub async fn over_network(testbed: &Testbed) -> Outcome<Vec<Row>> {
    const KINDS: [Kind; 3] = [Kind::Redlatch, Kind::Rslock, Kind::RslockNagle];
    let group = Group::with_round_trip(NETWORK_ROUND_TRIP).await?;
    let mut rows = Vec::new();
    for tasks in [8, 32] {
        let workloads = compare(testbed, &group, &KINDS, tasks, 60).await?;
        let ping = show(group.ping(201).await?);
        let title = format!("{tasks} tasks, a key each, one node, PING {ping}");
        for workload in &workloads {
            let kind = workload.contender.kind;
            let references = if kind.is_redlatch() { &KINDS[1..] } else { &[] };
            rows.push(references.iter().fold(workload.rate_row(&title), |row, &to| {
                row.ratio(&Ratio::new(&workload.rounds, rounds_of(&workloads, to)), to.name())
            }));
        }
    }
    Ok(rows)
}

async fn compare(
    testbed: &Testbed,
    group: &Group,
    kinds: &[Kind],
    tasks: usize,
    cycles: usize,
) -> Outcome<Vec<Workload>> {
    let contenders = Contender::connect_all(Executor::Task, kinds, &group.urls()).await?;
    let mut workloads: Vec<_> =
        contenders.into_iter().map(|contender| Workload::new(contender, tasks)).collect();
    for workload in &workloads {
        workload.work(group, cycles / 2).await?;
    }
    for round in 0..testbed.pick(21, 5) {
        for index in rotation(round, workloads.len()) {
            workloads[index].measure(group, cycles).await?;
        }
    }
    Ok(workloads)
}

struct Workload {
    contender: Contender,
    tasks: usize,
    /// Operations per second, one entry per round.
    rounds: Vec<f64>,
    operations: u64,
    calls: Calls,
    cost: Cost,
}

impl Workload {
    fn new(contender: Contender, tasks: usize) -> Self {
        let (rounds, calls, cost) = Default::default();
        Self { contender, tasks, rounds, operations: 0, calls, cost }
    }

    async fn measure(&mut self, group: &Group, cycles: usize) -> Outcome<()> {
        let before = group.calls().await?;
        let meter = Meter::begin(group).await?;
        let wall = self.work(group, cycles).await?;
        let operations = (self.tasks * cycles) as u64;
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
        self.cost.record_allocations(&allocations, (self.tasks * cycles) as u64);
        Ok(())
    }

    /// Runs one round. Returns its duration, including the wait for background releases.
    async fn work(&self, group: &Group, cycles: usize) -> Outcome<Duration> {
        let begin = Instant::now();
        let tasks = (0..self.tasks).map(|task| cycle(self.contender.clone(), task, cycles));
        on_worker(all(tasks.collect::<Vec<_>>())).await?;
        group.settle(self.contender.kind.name()).await?;
        Ok(begin.elapsed())
    }

    fn rate_row(&self, title: &str) -> Row {
        let kind = self.contender.kind;
        let figure = format!("{:.1}k locks/s", median(self.rounds.iter().copied()) / 1e3);
        Row::new(title, kind, figure).calls(&self.calls, self.operations, kind)
    }

    fn row(&self, bare: &[f64], rslock: &[f64]) -> Row {
        let kind = self.contender.kind;
        let (to_bare, to_rslock) =
            (Ratio::new(&self.rounds, bare), Ratio::new(&self.rounds, rslock));
        let row = self.rate_row("256 tasks, a key each, one node").ratio(&to_bare, "bare");
        let row = row.cost(&self.cost);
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

fn rounds_of(workloads: &[Workload], kind: Kind) -> &[f64] {
    let workload = workloads.iter().find(|workload| workload.contender.kind == kind);
    workload.map_or(&[], |workload| &workload.rounds)
}

fn rows(workloads: &[Workload]) -> Vec<Row> {
    let (bare, rslock) = (rounds_of(workloads, Kind::Bare), rounds_of(workloads, Kind::Rslock));
    workloads.iter().map(|workload| workload.row(bare, rslock)).collect()
}

const TASKS: usize = 256;
const NETWORK_ROUND_TRIP: Duration = Duration::from_micros(500);
