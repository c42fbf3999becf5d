//! Bounded waiting on a shared lock with many readers, under the conditions of [`waiting`](super::waiting).
//!
//! Readers that waited together enter together, so they count as one waiter in every bound, however many they are.
//!
//! A schedule fails if 200 to 300 queued readers do not all hold the lock within eight round trips of a release, if a
//! periodic writer or a steady stream of readers exceeds the bound, or if a writer with limited retries fails or exceeds
//! it behind overlapping readers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{
    deployment::{Host, MAX_DISTANCE_MS},
    subject::{Subject, Wait},
    waiting::{Ending, Waiting},
};
use crate::simulation::{plan::Role, process::now, world::Sim};

/// The index of a host that reads, and of one that writes.
const READER: usize = 0;
const WRITER: usize = 1;
/// The waiters that a bound allows for: one writer and one group of readers.
const WAITERS: usize = 2;
/// How many round trips after a release all queued readers must hold the lock.
const MAX_ROUND_TRIPS_TO_ENTER: u32 = 8;

/// A few hundred readers queue behind one write.
pub(super) async fn release_to_queue(sim: Arc<Sim>) {
    let rng = &sim.rng;
    let waiting = start(&sim, *rng.pick(&[1, 3, MAX_DISTANCE_MS])).await;
    let (writer, readers) = (&waiting.deployment.hosts[WRITER], reading_hosts(&waiting));
    let guards = waiting.take_free(writer).await;
    // Some readers have waited for long enough to request the turn, and in some schedules none has.
    let (count, hold) = (rng.range(200..301), rng.millis(60..400));
    let (released_at, entered) = (now() + hold, AtomicUsize::new(0));
    let bound = MAX_ROUND_TRIPS_TO_ENTER * 2 * waiting.latency;
    sim.trace.log("plan", format_args!("{count} readers queue behind a hold of {hold:?}"));
    let read = async |_| {
        sleep(rng.millis(0..50)).await;
        let host = *rng.pick(&readers);
        // The oracle's check of exclusion takes quadratic time in the number of guards.
        let result = host.process.run(waiting.request.acquire(host, Wait::Forever)).await;
        sim.oracle.check(result.is_ok(), || format!("a queued reader failed: {result:?}"));
        sim.oracle.check(now() >= released_at, || "a reader entered during the write".into());
        entered.fetch_add(1, Ordering::Relaxed);
        (host, result)
    };
    let (_, results) = tokio::join!(
        biased;
        waiting.hold(writer, guards, hold, Ending::draw(&sim)),
        timeout(hold + bound, join_all((0..count).map(read))),
    );
    sim.oracle.check(results.is_ok(), || {
        format!(
            "only {} of {count} queued readers entered within {bound:?}",
            entered.load(Ordering::Relaxed)
        )
    });
    for (host, guards) in results.into_iter().flatten() {
        host.process.enter(|| drop(guards));
    }
}

/// Readers arrive more often than once per round trip, and a writer interrupts them periodically.
pub(super) async fn write_periodically(sim: Arc<Sim>) {
    const WRITES: u32 = 2;
    const READ: Duration = Duration::from_millis(30);
    let rng = &sim.rng;
    let waiting = start(&sim, *rng.pick(&[5, MAX_DISTANCE_MS])).await;
    let (interval, write, delay) = (rng.millis(5..9), rng.millis(100..201), rng.millis(50..150));
    sim.trace.log("plan", format_args!("a reader every {interval:?}, writes of {write:?}"));
    let (writer, bound) = (&waiting.deployment.hosts[WRITER], waiting.max_wait(WAITERS, READ));
    let write_all = async {
        for _ in 0..WRITES {
            sleep(delay).await;
            let guards = waiting.take(writer, Wait::Forever, bound).await;
            waiting.hold(writer, guards, write, Ending::draw(&sim)).await;
        }
    };
    // Readers keep arriving during the writer's waits, which take a little over 100 ms each.
    let duration = (delay + Duration::from_millis(150) + write) * WRITES;
    let read_all = read_at_fixed_rate(&waiting, interval, duration, READ, write + bound);
    tokio::join!(biased; write_all, read_all);
}

/// The readers' holds and the writer's retry delay are both longer than the turn's lease of 3 s.
pub(super) async fn write_with_limited_retries(sim: Arc<Sim>) {
    let rng = &sim.rng;
    let waiting = start(&sim, *rng.pick(&[1, 3, MAX_DISTANCE_MS])).await;
    let (interval, read) = (rng.millis(500..1_500), rng.millis(4_500..7_000));
    // The retries last for longer than the bound.
    let wait = Wait::Retries { count: 5, delay: rng.millis(3_100..4_400) };
    sim.trace.log("plan", format_args!("a reader every {interval:?}, reads of {read:?}"));
    // No reader is waiting when the writer arrives.
    let (writer, bound) = (&waiting.deployment.hosts[WRITER], waiting.max_wait(1, read));
    let write = async {
        sleep(rng.millis(100..2_000)).await;
        let guards = waiting.take(writer, wait, bound).await;
        waiting.hold(writer, guards, rng.millis(5..200), Ending::draw(&sim)).await;
    };
    let read_all = read_at_fixed_rate(&waiting, interval, bound, read, bound);
    tokio::join!(biased; write, read_all);
}

async fn start(sim: &Arc<Sim>, distance_ms: u64) -> Waiting {
    Waiting::new(sim.clone(), Subject::ReadersAndWriters, READER, distance_ms).await
}

/// Either one host, so that all readers share a queue, or all hosts that read.
fn reading_hosts(waiting: &Waiting) -> Vec<&Host> {
    let deployment = &waiting.deployment;
    if deployment.sim.rng.chance(50) {
        return vec![&deployment.hosts[READER]];
    }
    let is_reader = |host: &&Host| waiting.request.subject.role(host) == Role::Reader;
    deployment.hosts.iter().filter(is_reader).collect()
}

/// Starts a reader every `interval` for `duration`. Each must enter within `bound`, and then holds the lock for `hold`.
async fn read_at_fixed_rate(
    waiting: &Waiting,
    interval: Duration,
    duration: Duration,
    hold: Duration,
    bound: Duration,
) {
    let (sim, readers) = (&waiting.deployment.sim, reading_hosts(waiting));
    let read = async |arrival| {
        sleep(arrival).await;
        let host = *sim.rng.pick(&readers);
        let guards = waiting.take(host, Wait::Forever, bound).await;
        waiting.hold(host, guards, hold, Ending::draw(sim)).await;
    };
    let arrivals = (0..).map(|number| interval * number).take_while(|at| *at < duration);
    join_all(arrivals.map(read)).await;
}
