//! Holds 10,000 auto-renewed locks, and measures losses, CPU time and memory.

use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::time::sleep;

use crate::{
    Outcome,
    alloc::LiveBytes,
    contender::{Contender, Held, Kind},
    measure::{cpu_time, median, on_worker},
    table::Row,
    testbed::{Group, Testbed},
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let kinds = testbed.pick(&[Kind::Redlatch, Kind::AsyncRedisLock][..], &[Kind::Redlatch][..]);
    let mut rows = Vec::new();
    for &kind in kinds {
        rows.push(hold(&testbed.one, kind, testbed.pick(20, 5)).await?);
    }
    Ok(rows)
}

async fn hold(group: &Group, kind: Kind, seconds: u64) -> Outcome<Row> {
    let contender = Contender::connect(kind, &group.urls()).await?.with_ttl(TTL);
    // The first renewed lock allocates shared state, which must not count towards the memory per guard.
    let first = acquire_all(contender.clone(), FIRST).await?;
    let count = LiveBytes::begin();
    let guards = acquire_all(contender.clone(), FIRST.end..FIRST.end + GUARDS).await?;
    sleep(SETTLE).await;
    let (before, cpu) = (group.calls().await?, cpu_time());
    let bytes = median_live_bytes(&count, seconds).await;
    let (cpu, calls) = (cpu_time() - cpu, group.calls().await?.since(&before));
    let wrapper = size_of::<Held>() - guards.first().map_or(0, Held::guard_size);
    let lost = guards.iter().chain(&first).filter(|guard| guard.is_lost()).count();
    let lost = lost.max(release_all(guards.into_iter().chain(first).collect()).await?);
    sleep(SETTLE / 2).await;
    let left = (count.live() as f64 / GUARDS as f64).max(0.0);
    let cpu = cpu.as_secs_f64() * 10.0 / seconds as f64;
    let each = bytes / GUARDS as f64 - wrapper as f64;
    let figure = format!(
        "{lost} lost, {cpu:.2} CPU s per 10 s, {each:.0} bytes a guard ({left:.0} after its release)"
    );
    let title = format!("10,000 renewed guards, TTL 3 s, {seconds} s");
    // One operation is one guard held for one second.
    Ok(Row::new(&title, kind, figure).calls(&calls, GUARDS as u64 * seconds, kind))
}

async fn acquire_all(contender: Contender, numbers: std::ops::Range<usize>) -> Outcome<Vec<Held>> {
    on_worker(async move {
        let acquire = |number: usize| {
            let contender = contender.clone();
            async move { contender.acquire_renewed(&format!("renewed:{number:05}")).await }
        };
        let mut guards = Vec::with_capacity(numbers.len());
        let mut acquires = stream::iter(numbers).map(acquire).buffer_unordered(CONCURRENCY);
        while let Some(guard) = acquires.try_next().await? {
            guards.push(guard);
        }
        Ok(guards)
    })
    .await
}

/// Samples the live bytes for `seconds`, and returns the median.
async fn median_live_bytes(count: &LiveBytes, seconds: u64) -> f64 {
    let mut live = Vec::new();
    for _ in 0..seconds * 10 {
        sleep(Duration::from_millis(100)).await;
        live.push(count.live() as f64);
    }
    median(live)
}

/// Releases all guards. Returns the number of releases that failed.
async fn release_all(guards: Vec<Held>) -> Outcome<usize> {
    on_worker(async move {
        let releases = stream::iter(guards).map(Held::release).buffer_unordered(CONCURRENCY);
        Ok(releases.filter(|released| std::future::ready(released.is_err())).count().await)
    })
    .await
}

const GUARDS: usize = 10_000;
const FIRST: std::ops::Range<usize> = 0..1;
const CONCURRENCY: usize = 64;
const TTL: Duration = Duration::from_secs(3);
const SETTLE: Duration = Duration::from_secs(1);
