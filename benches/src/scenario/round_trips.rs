//! The network round trips that an operation takes: its time behind a delaying proxy, divided by that of a `PING`.

use std::time::Duration;

use tokio::time::Instant;

use super::{hand_off::hand_off, rotation::rotation};
use crate::{
    Outcome,
    contender::{Contender, Held, Kind},
    measure::{median, on_worker, show},
    ratio::Ratio,
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let one = Group::with_delay(1, ONE_WAY_DELAY).await?;
    let three = Group::with_delay(3, ONE_WAY_DELAY).await?;
    // With these counts, the median discards the first round, which loads scripts and opens pub/sub connections.
    let rounds = testbed.pick(11, 3);
    // Both comparisons are idle nearly all of the time, so they can run concurrently.
    let (one, three) = tokio::try_join!(
        compare(&one, "one node", &KINDS, rounds),
        compare(&three, "quorum of three", &QUORUM_KINDS, rounds),
    )?;
    Ok(one.into_iter().chain(three).collect())
}

async fn compare(group: &Group, nodes: &str, kinds: &[Kind], rounds: u32) -> Outcome<Vec<Row>> {
    let urls = group.urls();
    let mut all_series = Vec::new();
    for &kind in kinds {
        let first = Contender::connect(kind, &urls).await?;
        let pair = [first, Contender::connect(kind, &urls).await?];
        let operations = Operation::ALL.into_iter().filter(|operation| operation.supports(kind));
        all_series.extend(operations.map(|operation| Series::new(operation, pair.clone())));
    }
    all_series.sort_by_key(|series| series.operation);
    let mut pings = Vec::new();
    for round in 0..rounds {
        pings.push(group.ping(3).await?.as_secs_f64());
        let release_delay = MIN_RELEASE_DELAY + RELEASE_DELAY_SPREAD * round / rounds;
        for index in rotation(round as usize, all_series.len()) {
            all_series[index].measure(release_delay).await?;
        }
    }
    Ok(all_series.iter().map(|series| series.row(nodes, &pings)).collect())
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Acquire,
    Permit,
    LockAll,
    LocalHandOver,
    RemoteHandOver,
}

impl Operation {
    const ALL: [Self; 5] =
        [Self::Acquire, Self::Permit, Self::LockAll, Self::LocalHandOver, Self::RemoteHandOver];

    fn name(self) -> &'static str {
        match self {
            Self::Acquire => "acquire",
            Self::Permit => "a semaphore permit",
            Self::LockAll => "`lock_all` of 20 free keys",
            Self::LocalHandOver => "hand-over within one manager",
            Self::RemoteHandOver => "hand-over between managers",
        }
    }

    /// The other libraries have neither semaphores nor sets of locks.
    fn supports(self, kind: Kind) -> bool {
        matches!(kind, Kind::Redlatch | Kind::RedlatchPool)
            || !matches!(self, Self::Permit | Self::LockAll)
    }

    async fn time(self, pair: [Contender; 2], release_delay: Duration) -> Outcome<Duration> {
        let [first, second] = &pair;
        let key = format!("{}:{}", first.kind.name(), self as usize);
        match self {
            Self::Acquire => time_acquire(first.acquire(&key)).await,
            Self::Permit => time_acquire(first.acquire_permit(&key, PERMITS)).await,
            Self::LockAll => {
                let keys = (0..SET_SIZE).map(|number| format!("{key}:{number}")).collect();
                time_acquire(first.acquire_set(keys)).await
            }
            Self::LocalHandOver => hand_off(first, first, release_delay).await,
            Self::RemoteHandOver => hand_off(first, second, release_delay).await,
        }
    }
}

/// Times an acquire, and then releases the lock.
async fn time_acquire(acquire: impl Future<Output = Outcome<Held>>) -> Outcome<Duration> {
    let begin = Instant::now();
    let held = acquire.await?;
    let elapsed = begin.elapsed();
    held.release().await?;
    Ok(elapsed)
}

/// The measurements of one operation of one contender.
struct Series {
    operation: Operation,
    /// Two clients of the same kind, with separate connections.
    pair: [Contender; 2],
    /// The time of each round, in seconds.
    rounds: Vec<f64>,
}

impl Series {
    fn new(operation: Operation, pair: [Contender; 2]) -> Self {
        Self { operation, pair, rounds: Vec::new() }
    }

    async fn measure(&mut self, release_delay: Duration) -> Outcome<()> {
        let time = on_worker(self.operation.time(self.pair.clone(), release_delay)).await?;
        self.rounds.push(time.as_secs_f64());
        Ok(())
    }

    fn row(&self, nodes: &str, pings: &[f64]) -> Row {
        let p50 = |times: &[f64]| show(Duration::from_secs_f64(median(times.iter().copied())));
        let (kind, ratio) = (self.pair[0].kind, Ratio::new(&self.rounds, pings));
        let title = format!("round trips: {}, {nodes}", self.operation.name());
        let figure = format!("p50 {}, PING {}", p50(&self.rounds), p50(pings));
        Row::new(&title, kind, figure).ratio(&ratio, "PING")
    }
}

const KINDS: [Kind; 4] = [Kind::Redlatch, Kind::RedlatchPool, Kind::Rslock, Kind::AsyncRedisLock];
const QUORUM_KINDS: [Kind; 3] = [Kind::Redlatch, Kind::RedlatchPool, Kind::Rslock];
/// Long enough that CPU time is a small part of a round trip.
const ONE_WAY_DELAY: Duration = Duration::from_millis(5);
/// Long enough that the waiter is already waiting when the holder releases.
const MIN_RELEASE_DELAY: Duration = Duration::from_millis(50);
/// The rounds spread their releases over this period, so that they fall evenly between a polling waiter's attempts.
const RELEASE_DELAY_SPREAD: Duration = Duration::from_millis(110);
const PERMITS: usize = 10;
const SET_SIZE: usize = 20;
