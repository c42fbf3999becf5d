//! Jobs that run together, but none during a migration.
//!
//! ```text
//! cargo run --example shared_lock
//! ./scripts/with-redis 5 cargo run --example shared_lock
//! ```
//!
//! Each job takes the lock as a reader, with `shared()`. The migration takes the same key as an ordinary lock, so it
//! waits for the running jobs, and later jobs wait for it. Two managers stand in for two processes.
#![allow(clippy::print_stdout, reason = "examples print their progress")]

mod shared;

use std::{
    error::Error,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use redlatch::{LockGuard, LockManager, Result};
use shared::{Log, manager, nodes};
use tokio::{task::JoinSet, time::sleep};

const KEY: &str = "schema";

#[tokio::main]
async fn main() -> std::result::Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("Jobs run together, but none during a migration", &nodes);
    let (workers, deployment) = (manager(nodes.clone())?, manager(nodes)?);

    let mut readers = Vec::new();
    for _ in 0..3 {
        readers.push(lock_for_job(&workers).await?);
    }
    log.print("workers", format!("{} jobs hold the lock together", readers.len()));
    let mut jobs = JoinSet::new();
    for (reader, number) in readers.into_iter().zip(1..) {
        jobs.spawn(run_job(number, reader, log));
    }

    log.print("migration", "waits for the running jobs");
    let writer = deployment.lock(KEY).auto_renew().acquire().await?;
    let late = workers.clone();
    jobs.spawn(async move {
        log.print("job 4", "waits for the migration");
        run_job(4, lock_for_job(&late).await?, log).await
    });
    log.print("migration", "migrates to schema 2");
    sleep(Duration::from_millis(200)).await;
    SCHEMA.store(2, SeqCst);
    writer.release().await?;

    jobs.join_all().await.into_iter().collect::<Result<()>>()?;
    workers.close().await;
    deployment.close().await;
    Ok(())
}

async fn lock_for_job(manager: &LockManager) -> Result<LockGuard> {
    manager.lock(KEY).shared().auto_renew().acquire().await
}

async fn run_job(number: u32, reader: LockGuard, log: Log) -> Result<()> {
    let job = format!("job {number}");
    log.print(&job, format!("works with schema {}", SCHEMA.load(SeqCst)));
    sleep(Duration::from_millis(100) * number).await;
    log.print(&job, format!("is done, still with schema {}", SCHEMA.load(SeqCst)));
    reader.release().await
}

/// Stands in for the version of a database's schema.
static SCHEMA: AtomicUsize = AtomicUsize::new(1);
