//! A job that `apalis` starts on every replica at the same time, and that runs on one of them.
//!
//! ```text
//! cd examples/services
//! cargo run --bin apalis_job
//! ../../scripts/with-redis 3 cargo run --bin apalis_job
//! ```
//!
//! Two replicas run in this process, until the job has run three times.

#[path = "../../../shared/mod.rs"]
mod shared;

use std::{str::FromStr, sync::Arc, time::Duration};

use apalis::prelude::{BoxDynError, Data, Event, EventListenerExt, WorkerBuilder, WorkerError};
use apalis_cron::{CronScheduler, Tick};
use cron::Schedule;
use redlatch::{LockManager, Once};
use shared::{Log, manager, nodes};
use tokio::sync::Semaphore;

/// A value for the demonstration. Set it above your job's longest run. It does not stop blocking or spawned work.
const MAX_HOLD: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<(), BoxDynError> {
    let nodes = nodes(1)?;
    let log = Log::start("A job of apalis on two replicas", &nodes);
    let runs = Arc::new(Semaphore::new(0));

    let replica = async |name| {
        let manager = manager(nodes.clone())?;
        let replica = Replica { name, log, manager: manager.clone(), runs: runs.clone() };
        let schedule = CronScheduler::new(Schedule::from_str("*/2 * * * * *")?);
        let worker = WorkerBuilder::new(name)
            .backend(schedule)
            .data(replica)
            .on_event(move |_, event| {
                // The report may never be made. A real service would raise an alert.
                if let Event::Error(error) = event {
                    log.print(name, format!("error: {error}"));
                }
            })
            .build(report);
        // A real service would stop on a signal.
        worker.run_until(wait_for_three_runs(runs.clone())).await?;
        manager.close().await;
        Ok::<_, BoxDynError>(())
    };
    tokio::try_join!(replica("replica 1"), replica("replica 2"))?;
    Ok(())
}

#[derive(Clone)]
struct Replica {
    name: &'static str,
    log: Log,
    manager: LockManager,
    /// Gains one permit per finished report.
    runs: Arc<Semaphore>,
}

/// Makes the report for this tick, unless another replica makes it. Errors are returned to apalis,
/// which retries if it is configured to.
async fn report(tick: Tick, replica: Data<Replica>) -> Result<(), BoxDynError> {
    // The key identifies the run. The scheduled time works for that, because it is the same on all replicas.
    let due = tick.get_timestamp();
    let request = replica.manager.lock(format!("report:{due}"));
    // The wait is longer than `max_hold`, which covers one takeover from a replica that fails, hangs or crashes.
    let request = request.max_hold(MAX_HOLD).wait_timeout(MAX_HOLD * 2);
    match request.run_once(Duration::from_mins(1), async |_| Ok(due)).await? {
        Once::Ran(due) => {
            replica.log.print(replica.name, format!("has made report {due}"));
            replica.runs.add_permits(1);
            Ok(())
        }
        Once::Done { .. } => {
            replica.log.print(replica.name, "skips the report: the other replica has made it");
            Ok(())
        }
        Once::Failed(error) => Err(error),
        running => Err(format!("the outcome of report {due} is unknown: {running:?}").into()),
    }
}

async fn wait_for_three_runs(runs: Arc<Semaphore>) -> Result<(), WorkerError> {
    let _counted = runs.acquire_many(3).await;
    Ok(())
}
