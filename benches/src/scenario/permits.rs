//! Server commands per semaphore permit.

use std::time::Duration;

use redlatch::{LockGuard, LockManager};
use tokio::time::sleep;

use crate::{
    Outcome,
    calls::Calls,
    contender::{Contender, Executor, Kind},
    measure::all,
    table::Row,
    testbed::Testbed,
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    Ok(vec![at_once(testbed).await?, in_turns(testbed).await?])
}

/// Two managers acquire all permits concurrently, so the last requests must find a few free slots among many held ones.
async fn at_once(testbed: &Testbed) -> Outcome<Row> {
    const PERMITS: usize = 1_000;
    let managers = connect(testbed, 2).await?;
    let before = testbed.one.calls().await?;
    let requests = managers.iter().cycle().take(PERMITS);
    let permits = requests.map(|manager| take(manager.clone(), "permits:at-once", PERMITS));
    let held = all(permits).await?;
    let calls = testbed.one.calls().await?.since(&before);
    all(held.into_iter().map(release)).await?;
    Ok(row("1,000 permits taken at once by two managers", &calls, PERMITS))
}

/// Each worker has its own manager, and acquires and releases a permit repeatedly.
async fn in_turns(testbed: &Testbed) -> Outcome<Row> {
    const PERMITS: usize = 100;
    const WORKERS: usize = 32;
    let turns = testbed.pick(200, 50);
    let managers = connect(testbed, WORKERS).await?;
    let before = testbed.one.calls().await?;
    let work = managers.into_iter().map(|manager| async move {
        for _ in 0..turns {
            let permit = take(manager.clone(), "permits:in-turns", PERMITS).await?;
            sleep(HOLD).await;
            release(permit).await?;
        }
        Ok(())
    });
    all(work).await?;
    let calls = testbed.one.calls().await?.since(&before);
    Ok(row("32 workers take turns with 100 permits, 1 ms each", &calls, WORKERS * turns))
}

async fn connect(testbed: &Testbed, count: usize) -> Outcome<Vec<LockManager>> {
    let contenders =
        Contender::connect_all(Executor::Task, &vec![Kind::Redlatch; count], &testbed.one.urls())
            .await?;
    let managers = contenders.iter().map(|contender| contender.manager().cloned());
    managers.collect::<Option<_>>().ok_or_else(|| "only redlatch has permits".into())
}

async fn take(manager: LockManager, name: &str, permits: usize) -> Outcome<LockGuard> {
    Ok(manager.semaphore(name, permits).acquire().await?)
}

async fn release(permit: LockGuard) -> Outcome<()> {
    Ok(permit.release().await?)
}

fn row(title: &str, calls: &Calls, permits: usize) -> Row {
    let each = calls.all() as f64 / permits as f64;
    let figure = format!("{each:.1} commands a permit, those of scripts included");
    Row::new(title, Kind::Redlatch, figure).calls(calls, permits as u64, Kind::Redlatch)
}

const HOLD: Duration = Duration::from_millis(1);
