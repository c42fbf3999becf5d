//! A worker in its own task, which stops when the lock is lost or released.
//!
//! ```text
//! cargo run --example worker
//! ./scripts/with-redis 5 cargo run --example worker
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]
#![allow(clippy::disallowed_methods, reason = "examples spawn tasks as user code does")]

mod shared;

use std::time::Duration;

use redlatch::{Loss, LossReason};
use shared::{Log, manager, nodes};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A worker task that stops when the lock is released", &nodes);
    let manager = manager(nodes)?;
    let key = format!("worker:{}", std::process::id());

    let guard = manager.lock(key).ttl(Duration::from_secs(2)).auto_renew().acquire().await?;
    // `guard.lost()` would borrow the guard, which could then not be released.
    let worker = tokio::spawn(work(log, guard.loss()));

    sleep(Duration::from_millis(250)).await;
    guard.release().await?;
    log.print("holder", "released the lock");
    assert_eq!(worker.await?, LossReason::Released);
    manager.close().await;
    Ok(())
}

/// Works page by page while the lock is held.
async fn work(log: Log, mut loss: Loss) -> LossReason {
    let mut page = 1;
    loop {
        log.print("worker", format!("works on page {page}"));
        tokio::select! {
            biased; // check for a loss first
            reason = &mut loss => {
                log.print("worker", format!("stops: {reason}"));
                return reason;
            }
            () = sleep(Duration::from_millis(100)) => page += 1,
        }
    }
}
