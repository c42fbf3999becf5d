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

use redlatch::{LockManager, LockRequest, Once, Result};
use shared::{Log, manager, nodes};
use tokio::sync::{RwLock, Semaphore};
use tokio_cron_scheduler::{Job, JobScheduler, JobSchedulerError};

const EVERY: Duration = Duration::from_secs(2);
/// A value for the demonstration. Set it above your job's longest run. It does not stop blocking or spawned work.
const MAX_HOLD: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A scheduled job on two replicas", &nodes);
    let runs = Arc::new(Semaphore::new(0)); // gains one permit per finished report
    let is_stopped = Arc::new(RwLock::new(false)); // each running job holds a read lock

    let mut replicas = Vec::new();
    for name in ["replica 1", "replica 2"] {
        let manager = manager(nodes.clone())?;
        let (job_manager, runs, is_stopped) = (manager.clone(), runs.clone(), is_stopped.clone());
        let job = Job::new_async("*/2 * * * * *", move |_, _| {
            let (manager, runs, is_stopped) =
                (job_manager.clone(), runs.clone(), is_stopped.clone());
            Box::pin(async move {
                let is_stopped = is_stopped.read().await;
                if *is_stopped {
                    return;
                }
                let period = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / EVERY.as_secs();
                let outcome = report(&manager, period).await;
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
    Ok(shut_down(replicas, &is_stopped).await?)
}

async fn shut_down(
    mut replicas: Vec<(JobScheduler, LockManager)>,
    is_stopped: &RwLock<bool>,
) -> Result<(), JobSchedulerError> {
    for (scheduler, _) in &mut replicas {
        scheduler.shutdown().await?;
    }
    // `shutdown` does not wait for running jobs, which `close` would cancel, and a job that was due can still start after it.
    *is_stopped.write().await = true;
    for (_, manager) in replicas {
        manager.close().await;
    }
    Ok(())
}

/// Makes the report for this period, unless another replica makes it.
async fn report(manager: &LockManager, period: u64) -> Result<Once<u64, String>> {
    request(manager, period).run_once(EVERY * 30, async |_| Ok(period)).await
}

fn request(manager: &LockManager, period: u64) -> LockRequest {
    // The key identifies the run. A nightly job would use the date.
    let request = manager.lock(format!("report:{period}"));
    // The wait is longer than `max_hold`, which covers one takeover from a replica that fails, hangs or crashes.
    request.max_hold(MAX_HOLD).wait_timeout(MAX_HOLD * 2)
}

fn describe(outcome: &Result<Once<u64, String>>) -> String {
    match outcome {
        Ok(Once::Ran(period)) => format!("has made report {period}"),
        Ok(Once::Done { .. }) => "skips the report: the other replica has made it".to_owned(),
        // In the remaining cases, the report may never be made. A real service would raise an alert.
        Ok(Once::Failed(error)) => format!("has failed: {error}"),
        Ok(running) => format!("the outcome is unknown: {running:?}"),
        Err(error) => format!("lock error: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn shutdown_closes_manager_only_after_running_job() {
        let (manager, is_stopped) = (LockManager::in_memory(), RwLock::new(false));
        let replicas = vec![(JobScheduler::new().await.unwrap(), manager.clone())];
        let running = is_stopped.read().await;
        let job = async {
            let _running = running;
            tokio::time::sleep(EVERY).await;
            report(&manager, 7).await
        };
        let (stopped, outcome) = tokio::join!(shut_down(replicas, &is_stopped), job);
        stopped.unwrap();
        assert_eq!(outcome.unwrap(), Once::Ran(7));
        assert!(*is_stopped.read().await);
        assert_matches!(report(&manager, 8).await, Err(redlatch::Error::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn standby_makes_report_after_holder_crashes() {
        let manager = LockManager::in_memory();
        request(&manager, 7).await.unwrap().forget();
        assert_eq!(report(&manager, 7).await.unwrap(), Once::Ran(7));
    }

    #[tokio::test(start_paused = true)]
    async fn standby_makes_report_while_holder_hangs() {
        let manager = LockManager::in_memory();
        let _hung = request(&manager, 7).await.unwrap();
        assert_eq!(report(&manager, 7).await.unwrap(), Once::Ran(7));
    }
}
