//! Measures laps. In a lap, one task or thread acquires and releases the same lock repeatedly.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    Outcome,
    alloc::Allocations,
    calls::Calls,
    contender::{Contender, Executor, Kind},
    cost::{Cost, Meter},
    measure::{Samples, median, show},
    ratio::Ratio,
    table::Row,
    testbed::Group,
};

/// A contender and its measurements.
pub struct Runner {
    contender: Contender,
    /// The p50 of each round, in seconds.
    p50s: Vec<f64>,
    /// The mean cycle time of each round, in seconds, including the wait for background releases.
    cycles: Vec<f64>,
    samples: Samples,
    calls: Calls,
    pub cost: Cost,
    /// Keys that stayed locked after a round.
    pub left_behind: usize,
}

/// A lap ends at whichever limit is reached first, but runs at least one operation.
#[derive(Clone, Copy)]
pub struct Lap {
    pub operations: usize,
    pub time: Duration,
}

impl Runner {
    pub fn new(contender: Contender) -> Self {
        let (p50s, cycles, samples, calls, cost) = Default::default();
        Self { contender, p50s, cycles, samples, calls, cost, left_behind: 0 }
    }

    pub async fn connect_all(
        executor: Executor,
        kinds: &[Kind],
        group: &Group,
    ) -> Outcome<Vec<Self>> {
        let contenders = Contender::connect_all(executor, kinds, &group.urls()).await?;
        Ok(contenders.into_iter().map(Self::new).collect())
    }

    pub fn kind(&self) -> Kind {
        self.contender.kind
    }

    /// Returns a runner for the same contender, with no measurements.
    pub fn fresh(&self) -> Self {
        Self::new(self.contender.clone())
    }

    /// Runs a lap and records its measurements.
    pub async fn measure(&mut self, group: &Group, lap: Lap) -> Outcome<()> {
        let before = group.calls().await?;
        let (meter, begin) = (Meter::begin(group).await?, Instant::now());
        let samples = self.run(lap).await?;
        self.left_behind += group.settle(self.kind().name()).await?;
        let wall = begin.elapsed();
        meter.end(group, samples.len() as u64, &mut self.cost).await?;
        self.calls.add(&group.calls().await?.since(&before));
        self.p50s.push(samples.p50().as_secs_f64());
        self.cycles.push(wall.as_secs_f64() / samples.len() as f64);
        self.samples.extend(&samples);
        Ok(())
    }

    /// Runs a lap without recording anything.
    pub async fn warm_up(&self, group: &Group, lap: Lap) -> Outcome<()> {
        self.run(lap).await?;
        group.settle(self.kind().name()).await?;
        Ok(())
    }

    /// Runs a lap and records only its allocations.
    pub async fn count_allocations(&mut self, group: &Group, lap: Lap) -> Outcome<()> {
        let allocations = Allocations::begin();
        let samples = self.run(lap).await?;
        group.settle(self.kind().name()).await?;
        self.cost.record_allocations(&allocations, samples.len() as u64);
        Ok(())
    }

    /// This runner's p50 relative to that of `other`.
    pub fn p50_to(&self, other: &Self) -> Ratio {
        Ratio::new(&self.p50s, &other.p50s)
    }

    /// This runner's cycle time relative to that of `other`.
    pub fn cycle_to(&self, other: &Self) -> Ratio {
        Ratio::new(&self.cycles, &other.cycles)
    }

    /// A row with the timings, their ratios to `other` (labelled `name`), and the number of keys left locked.
    pub fn row(&self, scenario: &str, other: &Self, name: &str) -> Row {
        let (p50, cycle) = (show(self.p50()), show(median_duration(&self.cycles)));
        let mut figure = format!("p50 {p50}, cycle {cycle}, p99 {}", show(self.samples.p99()));
        if self.left_behind > 0 {
            figure = format!("{figure}, {} keys stayed locked", self.left_behind);
        }
        Row::new(scenario, self.kind(), figure)
            .ratio(&self.p50_to(other), &format!("{name} p50"))
            .ratio(&self.cycle_to(other), &format!("{name} cycle"))
            .calls(&self.calls, self.samples.len() as u64, self.kind())
    }

    /// The median over all rounds.
    pub fn p50(&self) -> Duration {
        median_duration(&self.p50s)
    }

    async fn run(&self, lap: Lap) -> Outcome<Samples> {
        let contender = self.contender.clone();
        let cycles = async move {
            let key = format!("{}:lap", contender.kind.name());
            let (mut samples, begin) = (Samples::default(), Instant::now());
            for _ in 0..lap.operations {
                let start = Instant::now();
                contender.acquire(&key).await?.release().await?;
                samples.push(start.elapsed());
                if begin.elapsed() >= lap.time {
                    break;
                }
            }
            Ok(samples)
        };
        self.contender.run(cycles).await
    }
}

fn median_duration(rounds: &[f64]) -> Duration {
    Duration::from_secs_f64(median(rounds.iter().copied()))
}
