//! Shared locks: what one reader costs as the number of readers grows, and how long a writer waits behind readers.

use std::time::Duration;

use redlatch::{LockGuard, LockManager, LockRequest};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{laps::Lap, rotation::rotation};
use crate::{
    Outcome,
    alloc::Allocations,
    calls::Calls,
    contender::{Contender, Kind},
    cost::{Cost, Meter},
    measure::{Samples, median, on_worker, show},
    ratio::Ratio,
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let mut rows = cycle_costs(testbed).await?;
    rows.push(writer_waits(testbed).await?);
    Ok(rows)
}

async fn cycle_costs(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let group = &testbed.one;
    let (manager, others) = (connect(group).await?, connect(group).await?);
    let lap = Lap { operations: 500, time: Duration::from_millis(testbed.pick(100, 50)) };
    let mut all_series = ROLES.map(|(title, role)| Series::new(title, role, manager.clone()));
    let mut held = Vec::new();
    for series in &all_series {
        held.extend(series.role.acquire_other_readers(&others).await?);
        series.run(lap).await?; // warms up
    }
    for round in 0..testbed.pick(15, 5) {
        for index in rotation(round, all_series.len()) {
            all_series[index].measure(group, lap).await?;
        }
    }
    for series in &mut all_series {
        let allocations = Allocations::begin();
        let cycles = series.run(lap).await?.len();
        series.cost.record_allocations(&allocations, cycles as u64);
    }
    // A release fails if its reader has expired, in which case fewer readers were measured than the row claims.
    for guard in held {
        guard.release().await?;
    }
    Ok(all_series.iter().map(|series| series.row(&all_series[0])).collect())
}

/// How the measured client takes its lock. Each role has its own key.
#[derive(Clone, Copy)]
enum Role {
    Writer,
    /// One of this many readers.
    Reader(usize),
}

impl Role {
    fn request(self, manager: &LockManager) -> LockRequest {
        match self {
            Self::Writer => manager.lock("readers:0").ttl(TTL),
            Self::Reader(count) => manager.lock(format!("readers:{count}")).ttl(TTL).shared(),
        }
    }

    async fn acquire_other_readers(self, manager: &LockManager) -> Outcome<Vec<LockGuard>> {
        let mut guards = Vec::new();
        if let Self::Reader(count) = self {
            for _ in 1..count {
                guards.push(self.request(manager).try_acquire().await?);
            }
        }
        Ok(guards)
    }
}

/// The measurements of one role.
struct Series {
    title: &'static str,
    role: Role,
    manager: LockManager,
    /// The p50 of each round, in seconds.
    p50s: Vec<f64>,
    samples: Samples,
    calls: Calls,
    cost: Cost,
}

impl Series {
    fn new(title: &'static str, role: Role, manager: LockManager) -> Self {
        let (p50s, samples, calls, cost) = Default::default();
        Self { title, role, manager, p50s, samples, calls, cost }
    }

    async fn measure(&mut self, group: &Group, lap: Lap) -> Outcome<()> {
        let before = group.calls().await?;
        let meter = Meter::begin(group).await?;
        let samples = self.run(lap).await?;
        meter.end(group, samples.len() as u64, &mut self.cost).await?;
        self.calls.add(&group.calls().await?.since(&before));
        self.p50s.push(samples.p50().as_secs_f64());
        self.samples.extend(&samples);
        Ok(())
    }

    async fn run(&self, lap: Lap) -> Outcome<Samples> {
        let (role, manager) = (self.role, self.manager.clone());
        on_worker(async move {
            let (mut samples, begin) = (Samples::default(), Instant::now());
            for _ in 0..lap.operations {
                let start = Instant::now();
                role.request(&manager).acquire().await?.release().await?;
                samples.push(start.elapsed());
                if begin.elapsed() >= lap.time {
                    break;
                }
            }
            Ok(samples)
        })
        .await
    }

    fn row(&self, exclusive: &Self) -> Row {
        let p50 = Duration::from_secs_f64(median(self.p50s.iter().copied()));
        let figure = format!("p50 {}, p99 {}", show(p50), show(self.samples.p99()));
        Row::new(self.title, Kind::Redlatch, figure)
            .ratio(&Ratio::new(&self.p50s, &exclusive.p50s), "exclusive p50")
            .calls(&self.calls, self.samples.len() as u64, Kind::Redlatch)
            .cost(&self.cost)
    }
}

/// Times a writer's acquires of a key that looping readers would otherwise never leave free.
async fn writer_waits(testbed: &Testbed) -> Outcome<Row> {
    let writer = connect(&testbed.one).await?;
    let mut readers = JoinSet::new();
    for number in 0..LOOPING_READERS {
        readers.spawn(read_in_loop(connect(&testbed.one).await?, number));
    }
    let end = Instant::now() + Duration::from_secs(testbed.pick(4, 1));
    let waits = on_worker(async move {
        let mut waits = Samples::default();
        while Instant::now() < end {
            sleep(WRITER_DELAY).await;
            let begin = Instant::now();
            let guard = writer.lock(CONTENDED_KEY).acquire().await?;
            waits.push(begin.elapsed());
            guard.release().await?;
        }
        Ok(waits)
    })
    .await?;
    if let Some(failed) = readers.try_join_next() {
        failed??;
    }
    readers.shutdown().await;
    let (longest, p50) = (show(waits.worst()), show(waits.p50()));
    let figure = format!("longest wait {longest}, p50 {p50} of {}", waits.len());
    Ok(Row::new(
        "a writer behind four looping readers, 11 to 20 ms each, one node",
        Kind::Redlatch,
        figure,
    ))
}

/// Returns only on an error.
async fn read_in_loop(manager: LockManager, number: u32) -> Outcome<()> {
    // A writer's release wakes all readers at once. With equal holds, they would then all leave at once too.
    let hold = MIN_READER_HOLD + READER_HOLD_STEP * number;
    loop {
        let guard = manager.lock(CONTENDED_KEY).shared().acquire().await?;
        sleep(hold).await;
        guard.release().await?;
    }
}

pub async fn connect(group: &Group) -> Outcome<LockManager> {
    let contender = Contender::connect(Kind::Redlatch, &group.urls()).await?;
    Ok(contender.manager().ok_or("only redlatch has shared locks")?.clone())
}

/// The first is the reference for the ratios.
const ROLES: [(&str, Role); 4] = [
    ("readers: none, an exclusive lock, one node", Role::Writer),
    ("readers: 1, one node", Role::Reader(1)),
    ("readers: 100, one node", Role::Reader(100)),
    ("readers: 1,000, one node", Role::Reader(1_000)),
];
/// Long enough that the other readers outlive the scenario without renewal.
const TTL: Duration = Duration::from_secs(120);
const CONTENDED_KEY: &str = "readers:contended";
const LOOPING_READERS: u32 = 4;
const MIN_READER_HOLD: Duration = Duration::from_millis(11);
const READER_HOLD_STEP: Duration = Duration::from_millis(3);
/// Lets the readers take the key back between the writer's acquires.
const WRITER_DELAY: Duration = Duration::from_millis(50);
