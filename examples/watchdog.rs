//! Auto-renewal: a lock that is renewed until it is released, with a callback that reports each renewal.
//!
//! ```text
//! cargo run --example watchdog
//! ./scripts/with-redis 5 cargo run --example watchdog
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

mod shared;

use std::time::Duration;

use redlatch::{RenewalEvent, Result};
use shared::{Log, manager, nodes};
use tokio::time::{Instant, sleep};

#[tokio::main]
async fn main() -> Result<()> {
    let nodes = nodes(1)?;
    let log = Log::start("A lock that is renewed", &nodes);
    let manager = manager(nodes)?;
    let key = format!("watchdog:{}", std::process::id());

    let guard = manager
        .lock(&key)
        .ttl(Duration::from_millis(1200))
        .auto_renew_every(Duration::from_millis(400)) // the same as `.auto_renew()`: a third of the TTL
        .on_renewal(move |event| log_event(log, event))
        .acquire()
        .await?;
    log.print("holder", format!("has the lock, valid for {:.2?}", guard.remaining()));

    // Work that takes longer than the TTL, and stops by itself if the lock is lost.
    tokio::select! {
        reason = guard.lost() => log.print("holder", format!("stops working: {reason}")),
        () = sleep(Duration::from_millis(2500)) => log.print("holder", "is done after twice the TTL"),
    }

    // `release` stops the renewal first, so no renewal can restore the key.
    guard.release().await?;
    log.print("holder", "released the lock");
    sleep(Duration::from_millis(600)).await;
    let status = manager.inspect(&key).await?;
    log.print(
        "holder",
        format!("600 ms later: no more renewals, still held: {}", status.is_held()),
    );
    manager.close().await;
    Ok(())
}

/// Called in the background after each renewal. It must return quickly and must not block.
fn log_event(log: Log, event: &RenewalEvent) {
    match event {
        RenewalEvent::Renewed { valid_until, .. } => {
            let left = valid_until.saturating_duration_since(Instant::now());
            log.print("watchdog", format!("renewed, valid for {left:.2?}"));
        }
        RenewalEvent::Failed { error, remaining, .. } => {
            log.print("watchdog", format!("failed, retries for {remaining:.0?}: {error}"));
        }
        RenewalEvent::Lost { reason, .. } => log.print("watchdog", format!("lost: {reason}")),
        event => log.print("watchdog", format!("{event:?}")),
    }
}
