//! Memory per waiter, beyond that of the task itself, with 10,000 tasks waiting for one lock.

use std::{future::Future, sync::Arc, time::Duration};

use redlatch::LockManager;
use tokio::{sync::Notify, task::JoinSet, time::sleep};

use crate::{
    Outcome,
    alloc::LiveBytes,
    contender::{Contender, Held, Kind},
    measure::{median, on_worker},
    table::Row,
    testbed::Testbed,
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let (kind, urls) = (Kind::Redlatch, testbed.one.urls());
    let holder = Contender::connect(kind, &urls).await?.with_ttl(HOLD);
    let waiter = Contender::connect(kind, &urls).await?;
    let manager = waiter.manager().ok_or("this scenario measures only redlatch")?;
    let key = "waiting";
    let held = acquire(holder, key).await?;
    // The first waiter allocates shared state, which must not count towards the memory per waiter.
    let mut first = JoinSet::new();
    first.spawn(wait(manager.clone(), key));
    sleep(SETTLE).await;

    let notify = Arc::new(Notify::new());
    let task = measure_memory(|| await_notify(notify.clone())).await?;
    let before = testbed.one.calls().await?;
    let waiting = measure_memory(|| wait(manager.clone(), key)).await?;
    let calls = testbed.one.calls().await?.since(&before);
    first.shutdown().await;
    held.release().await?;

    let overhead = waiting.each - task.each;
    let figure = format!(
        "{overhead:.0} bytes a waiter ({:.0}, the future's {} included, less {:.0} of a task awaiting a `Notify`; \
         {:.0} once it has left)",
        waiting.each,
        size_of_val(&wait(manager.clone(), key)),
        task.each,
        waiting.left
    );
    let row = Row::new("10,000 tasks waiting for one key", kind, figure);
    Ok(vec![row.calls(&calls, TASKS as u64, kind)])
}

/// Live bytes per task.
struct Footprint {
    each: f64,
    /// Bytes still live after the tasks have been aborted.
    left: f64,
}

/// Spawns `TASKS` waiting tasks, measures their memory, and aborts them.
async fn measure_memory<F>(task: impl Fn() -> F) -> Outcome<Footprint>
where
    F: Future<Output = Outcome<()>> + Send + 'static,
{
    let count = LiveBytes::begin();
    let mut tasks: JoinSet<_> = (0..TASKS).map(|_| task()).collect();
    sleep(SETTLE).await;
    let mut live = Vec::new();
    for _ in 0..20 {
        sleep(Duration::from_millis(20)).await;
        live.push(count.live() as f64 / TASKS as f64);
    }
    if let Some(early) = tasks.try_join_next() {
        early??;
        return Err("a waiter got a lock that was held".into());
    }
    tasks.shutdown().await;
    sleep(Duration::from_millis(200)).await;
    Ok(Footprint { each: median(live), left: (count.live() as f64 / TASKS as f64).max(0.0) })
}

async fn acquire(holder: Contender, key: &'static str) -> Outcome<Held> {
    on_worker(async move { holder.acquire(key).await }).await
}

/// Calls redlatch directly, because the future of `Contender::acquire` is as large as the largest contender's.
async fn wait(manager: LockManager, key: &'static str) -> Outcome<()> {
    Ok(manager.lock(key).acquire().await?.release().await?)
}

async fn await_notify(notify: Arc<Notify>) -> Outcome<()> {
    notify.notified().await;
    Ok(())
}

const TASKS: usize = 10_000;
const SETTLE: Duration = Duration::from_secs(1);
/// Long enough that the lock outlives the scenario without renewal.
const HOLD: Duration = Duration::from_secs(60);
