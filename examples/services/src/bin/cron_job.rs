//! A job that `tokio-cron-scheduler` starts on every replica at the same time, and that runs on one of them.
//!
//! ```text
//! cd examples/services
//! cargo run --bin cron_job
//! ../../scripts/with-redis 3 cargo run --bin cron_job
//! ```
//!
//! Two replicas run in this process, until the job has run three times.

#[path = "../../../shared/mod.rs"]
mod shared;

use std::{
    error::Error,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use redlatch::{LockManager, Once, Result};
use shared::{Log, manager, nodes};
use tokio::sync::Semaphore;
use tokio_cron_scheduler::{Job, JobScheduler};

const EVERY: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A scheduled job on two replicas", &nodes);
    let runs = Arc::new(Semaphore::new(0)); // gains one permit per finished report

    let mut replicas = Vec::new();
    for name in ["replica 1", "replica 2"] {
        let manager = manager(nodes.clone())?;
        let (job_manager, runs) = (manager.clone(), runs.clone());
        let job = Job::new_async("*/2 * * * * *", move |_, _| {
            let (manager, runs) = (job_manager.clone(), runs.clone());
            Box::pin(async move {
                let outcome = report(&manager).await;
                log.print(name, describe(&outcome));
                if matches!(outcome, Ok(Once::Ran(_))) {
                    runs.add_permits(1);
                }
            })
        })?;
        let scheduler = JobScheduler::new().await?;
        scheduler.add(job).await?;
        scheduler.start().await?;
        replicas.push((scheduler, manager));
    }

    // A real service would wait for a signal.
    let _three = runs.acquire_many(3).await?;
    for (mut scheduler, manager) in replicas {
        scheduler.shutdown().await?;
        manager.close().await;
    }
    Ok(())
}

/// Makes the report for this period, unless another replica is making it or has made it.
async fn report(manager: &LockManager) -> Result<Once<u64, String>> {
    // The key identifies the run. A nightly job would use the date.
    let period = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / EVERY.as_secs();
    // Wait for longer than the work takes but less than a period, to take over if the other replica fails.
    let request = manager.lock(format!("report:{period}")).wait_timeout(EVERY / 2);
    request.run_once(EVERY * 30, async |_| Ok(period)).await
}

fn describe(outcome: &Result<Once<u64, String>>) -> String {
    match outcome {
        Ok(Once::Ran(period)) => format!("has made report {period}"),
        // The key is free again, so another replica may try.
        Ok(Once::Failed(error)) => format!("has failed: {error}"),
        Ok(_) => "skips the report: the other replica makes it".to_owned(),
        // The report may not have been made at all. A real service would raise an alert here.
        Err(error) => format!("lock error: {error}"),
    }
}
