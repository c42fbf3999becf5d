//! A pool of workers over several processes, of which at most three work at a time.
//!
//! ```text
//! cargo run --example pool
//! ./scripts/with-redis 5 cargo run --example pool
//! ```
//!
//! Two managers stand in for two processes. With your own server (`REDLATCH_NODES=redis://..`), start it in several
//! terminals at once: the limit of three applies across all of them.
#![allow(clippy::print_stdout, reason = "examples print their progress")]

mod shared;

use std::{
    error::Error,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use redlatch::Result;
use shared::{Log, manager, nodes};
use tokio::{task::JoinSet, time::sleep};

const PERMITS: usize = 3;

#[tokio::main]
async fn main() -> std::result::Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("At most three workers at a time", &nodes);
    let managers = [manager(nodes.clone())?, manager(nodes)?];

    let mut workers = JoinSet::new();
    for (manager, process) in managers.iter().zip(["process 1", "process 2"]) {
        for report in 1..=4 {
            let request = manager.semaphore("reports", PERMITS);
            workers.spawn(request.run(async move |permit| {
                log.print(process, format!("makes report {report} under {}", permit.key()));
                work().await;
            }));
        }
    }
    let done = workers.join_all().await.into_iter().collect::<Result<Vec<()>>>()?;

    let peak = PEAK.load(SeqCst);
    log.print("pool", format!("{} reports are done, at most {peak} at a time", done.len()));
    if peak > PERMITS {
        return Err("more workers than permits".into());
    }
    for manager in managers {
        manager.close().await;
    }
    Ok(())
}

/// Records the peak number of concurrent workers, to show that it never exceeds the permits.
async fn work() {
    PEAK.fetch_max(BUSY.fetch_add(1, SeqCst) + 1, SeqCst);
    sleep(Duration::from_millis(100)).await;
    BUSY.fetch_sub(1, SeqCst);
}

static BUSY: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);
