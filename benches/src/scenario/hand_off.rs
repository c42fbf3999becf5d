//! Hand-off latency between two clients with separate connections: the time from one's release to the other's acquire.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::rotation::rotation;
use crate::{
    Outcome,
    calls::Calls,
    chart::Bar,
    contender::{Contender, Held, Kind},
    measure::{Samples, median, on_worker, show},
    ratio::Ratio,
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let mut pairs = Vec::new();
    for kind in KINDS {
        pairs.push(Pair::connect(kind, &testbed.one).await?);
    }
    for round in 0..ROUNDS {
        for index in rotation(round, pairs.len()) {
            let pair = &mut pairs[index];
            let is_quick = matches!(pair.kind(), Kind::Bare | Kind::Redlatch);
            let count = if is_quick { testbed.pick(100, 50) } else { testbed.pick(20, 2) };
            pair.measure(&testbed.one, count, settled_delay).await?;
        }
    }
    let mut rows = rows(&pairs);
    let mut pair = Pair::connect(Kind::Redlatch, &testbed.one).await?;
    pair.measure(&testbed.one, testbed.pick(2_000, 1_000), racing_delay).await?;
    rows.push(missed_wakeups_row(&pair));
    Ok(rows)
}

/// A holder and a waiter of the same kind, with their measurements.
struct Pair {
    holder: Contender,
    waiter: Contender,
    /// The p50 of each round, in seconds.
    rounds: Vec<f64>,
    samples: Samples,
    calls: Calls,
}

impl Pair {
    async fn connect(kind: Kind, group: &Group) -> Outcome<Self> {
        let holder = Contender::connect(kind, &group.urls()).await?;
        let waiter = Contender::connect(kind, &group.urls()).await?;
        let (rounds, samples, calls) = Default::default();
        Ok(Self { holder, waiter, rounds, samples, calls })
    }

    fn kind(&self) -> Kind {
        self.holder.kind
    }

    async fn measure(
        &mut self,
        group: &Group,
        count: usize,
        delay: fn(usize) -> Duration,
    ) -> Outcome<()> {
        let before = group.calls().await?;
        let (holder, waiter) = (self.holder.clone(), self.waiter.clone());
        let samples = on_worker(async move {
            let mut samples = Samples::default();
            for number in 0..count {
                samples.push(hand_off(&holder, &waiter, delay(number)).await?);
            }
            Ok(samples)
        });
        let samples = samples.await?;
        self.calls.add(&group.calls().await?.since(&before));
        self.rounds.push(samples.p50().as_secs_f64());
        self.samples.extend(&samples);
        Ok(())
    }
}

/// The time from the beginning of the release until the waiter holds the lock.
pub async fn hand_off(
    holder: &Contender,
    waiter: &Contender,
    delay: Duration,
) -> Outcome<Duration> {
    let key = format!("hand-off:{}", holder.kind.name());
    let held = holder.acquire(&key).await?;
    let waits = on_worker(wait(waiter.clone(), key));
    let releases = async {
        sleep(delay).await;
        let begin = Instant::now();
        held.release().await?;
        Ok(begin)
    };
    let handed_over = async { tokio::try_join!(waits, releases) };
    let ((waiter_lock, end), begin) =
        timeout(HAND_OFF_TIMEOUT, handed_over).await.map_err(|_elapsed| {
            format!("{}: hand-off timed out after {HAND_OFF_TIMEOUT:?}", holder.kind.name())
        })??;
    waiter_lock.release().await?;
    Ok(end.saturating_duration_since(begin))
}

async fn wait(waiter: Contender, key: String) -> Outcome<(Held, Instant)> {
    let held = waiter.acquire(&key).await?;
    Ok((held, Instant::now()))
}

/// A release delay long enough that the waiter is already waiting.
fn settled_delay(number: usize) -> Duration {
    Duration::from_micros(2_500) + jitter(number, 1_000)
}

/// A release delay that may be short enough to race with the start of the wait.
fn racing_delay(number: usize) -> Duration {
    if number.is_multiple_of(2) { Duration::ZERO } else { jitter(number, 2_000) }
}

/// A deterministic pseudo-random delay of less than `max_micros` microseconds.
pub fn jitter(number: usize, max_micros: u64) -> Duration {
    Duration::from_micros(number as u64 * 7_919 % max_micros)
}

fn rows(pairs: &[Pair]) -> Vec<Row> {
    let row = |pair: &Pair| {
        let (kind, ratio) = (pair.kind(), Ratio::new(&pair.rounds, &pairs[0].rounds));
        let p50 = Duration::from_secs_f64(median(pair.rounds.iter().copied()));
        let (p99, count) = (pair.samples.p99(), pair.samples.len());
        let figure = format!("p50 {}, p99 {} of {count}", show(p50), show(p99));
        let row = Row::new("hand-off, two clients, one node", kind, figure);
        let row = row.ratio(&ratio, "bare").calls(&pair.calls, count as u64, kind);
        row.bar(Bar::new(
            "Time to hand a lock over to a waiting client, median (less is better)",
            p50.as_secs_f64(),
            show(p50),
        ))
    };
    pairs.iter().map(row).collect()
}

fn missed_wakeups_row(pair: &Pair) -> Row {
    let (asleep, late) = (pair.samples.above(ASLEEP_THRESHOLD), pair.samples.above(LATE_THRESHOLD));
    let (count, worst) = (pair.samples.len(), show(pair.samples.worst()));
    let figure = format!("{asleep} asleep, {late} over {LATE_THRESHOLD:?}, worst {worst}");
    Row::new(&format!("hand-off at any moment, {count} rounds"), pair.kind(), figure).calls(
        &pair.calls,
        count as u64,
        pair.kind(),
    )
}

const KINDS: [Kind; 4] = [Kind::Bare, Kind::Redlatch, Kind::Rslock, Kind::AsyncRedisLock];
const ROUNDS: usize = 5;
/// A hand-off slower than this means that the waiter was not woken.
const ASLEEP_THRESHOLD: Duration = Duration::from_secs(5);
/// A hand-off slower than this means that the waiter missed the notification and fell back to polling.
const LATE_THRESHOLD: Duration = Duration::from_millis(500);
const HAND_OFF_TIMEOUT: Duration = Duration::from_secs(20);
