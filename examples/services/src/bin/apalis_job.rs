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

use apalis::prelude::{BoxDynError, Data, WorkerBuilder, WorkerError};
use apalis_cron::{CronScheduler, Tick};
use cron::Schedule;
use redlatch::{LockManager, Once};
use shared::{Log, manager, nodes};
use tokio::sync::Semaphore;

#[tokio::main]
async fn main() -> Result<(), BoxDynError> {
    let nodes = nodes(1)?;
    let log = Log::start("A job of apalis on two replicas", &nodes);
    let runs = Arc::new(Semaphore::new(0));

    let replica = async |name| {
        let manager = manager(nodes.clone())?;
        let replica = Replica { name, log, manager: manager.clone(), runs: runs.clone() };
        let schedule = CronScheduler::new(Schedule::from_str("*/2 * * * * *")?);
        let worker = WorkerBuilder::new(name).backend(schedule).data(replica).build(report);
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

/// Makes the report for this tick, unless another replica is making it or has made it. Errors are returned to apalis,
/// which retries if it is configured to.
async fn report(tick: Tick, replica: Data<Replica>) -> Result<(), BoxDynError> {
    // The key identifies the run. The scheduled time works for that, because it is the same on all replicas.
    let due = tick.get_timestamp();
    // Wait for longer than the work takes, so that this replica takes over if the other one fails.
    let request =
        replica.manager.lock(format!("report:{due}")).wait_timeout(Duration::from_secs(1));
    match request.run_once(Duration::from_secs(60), async |_| Ok(due)).await? {
        Once::Ran(due) => {
            replica.log.print(replica.name, format!("has made report {due}"));
            replica.runs.add_permits(1);
            Ok(())
        }
        Once::Failed(error) => Err(error),
        _ => {
            replica.log.print(replica.name, "skips the report: the other replica makes it");
            Ok(())
        }
    }
}

async fn wait_for_three_runs(runs: Arc<Semaphore>) -> Result<(), WorkerError> {
    let _counted = runs.acquire_many(3).await;
    Ok(())
}
