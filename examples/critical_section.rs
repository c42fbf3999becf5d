//! Ties work to a lock: `run` renews the lock while the work runs, and `while_held` stops the work if the lock is lost.
//!
//! ```text
//! cargo run --example critical_section
//! ./scripts/with-redis 5 cargo run --example critical_section
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

mod shared;

use std::time::Duration;

use redlatch::{Error, Result};
use shared::{Log, manager, nodes};
use tokio::time::sleep;

const TTL: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<()> {
    let nodes = nodes(1)?;
    let log = Log::start("Critical sections", &nodes);
    let manager = manager(nodes)?;
    let key = format!("critical_section:{}", std::process::id());

    // `run` acquires, renews and releases the lock, so the work may take longer than the TTL.
    let pages = manager
        .lock(&key)
        .ttl(TTL)
        .run(async |guard| {
            log.print("run", format!("works for 800 ms under a TTL of {:?}", guard.ttl()));
            sleep(Duration::from_millis(800)).await;
            42
        })
        .await?;
    log.print("run", format!("returned {pages}; the lock is released\n"));

    // Without renewal, the work is stopped when the lock expires.
    let guard = manager.lock(&key).ttl(TTL).acquire().await?;
    log.print(
        "while_held",
        format!("works under a lock that expires in {:.0?}", guard.remaining()),
    );
    match guard.while_held(print_pages(log)).await {
        Err(Error::Lost { reason, .. }) => log.print("while_held", format!("stopped: {reason}")),
        other => log.print("while_held", format!("unexpected result: {other:?}")),
    }
    // Dropping the guard deletes the key, which Redis keeps a little longer than the guard is valid.
    drop(guard);
    manager.close().await;
    Ok(())
}

/// Prints a page every 100 ms, which is too slow to finish before the lock expires.
async fn print_pages(log: Log) {
    let _log_on_drop = LogOnDrop(log);
    for page in 1..=42 {
        log.print("work", format!("page {page}"));
        sleep(Duration::from_millis(100)).await;
    }
}

/// Shows the moment at which the work is dropped. Real work would close a file or roll back here.
struct LogOnDrop(Log);

impl Drop for LogOnDrop {
    fn drop(&mut self) {
        self.0.print("work", "dropped at its last await");
    }
}
