//! Alice and Bob compete for the same lock. It is renewed while Alice works, and Bob waits for it.
//!
//! ```text
//! cargo run --example quickstart
//! REDLATCH_NODES=redis://127.0.0.1:6379 cargo run --example quickstart
//! ./scripts/with-redis 5 cargo run --example quickstart
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

mod shared;

use std::time::Duration;

use redlatch::{Error, FencingToken, LockManager, RenewalEvent, Result};
use shared::{Log, manager, nodes};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<()> {
    let nodes = nodes(1)?;
    let log = Log::start("Two contenders, one lock", &nodes);
    let manager = manager(nodes)?;
    // A key for this run only, so that two runs on the same servers do not wait for each other.
    let key = format!("quickstart:{}", std::process::id());

    let (first, second) = tokio::try_join!(alice(&manager, &key, log), bob(&manager, &key, log))?;
    assert!(second > first, "fencing tokens grow from holder to holder");
    log.print("", format!("done: the second token is higher by {}", second.get() - first.get()));
    // Lets releases in the background finish before the runtime ends.
    manager.close().await;
    Ok(())
}

/// Works for longer than the lock's TTL, while the lock is renewed in the background.
async fn alice(manager: &LockManager, key: &str, log: Log) -> Result<FencingToken> {
    let guard = manager
        .lock(key)
        .ttl(Duration::from_secs(1))
        .auto_renew()
        .on_renewal(move |event| match event {
            RenewalEvent::Renewed { .. } => log.print("watchdog", "renewed Alice's lock"),
            event => log.print("watchdog", format!("{event:?}")),
        })
        .acquire()
        .await?;
    let token = guard.fencing_token();
    log.print("Alice", format!("has the lock for 1 s, fencing token {token}, and works for 2 s"));
    sleep(Duration::from_secs(2)).await;
    log.print("Alice", format!("is done; the lock is still valid for {:.0?}", guard.remaining()));
    guard.release().await?;
    log.print("Alice", "released the lock");
    Ok(token)
}

/// Arrives second: tries once, then waits.
async fn bob(manager: &LockManager, key: &str, log: Log) -> Result<FencingToken> {
    sleep(Duration::from_millis(200)).await;
    match manager.lock(key).try_acquire().await {
        Err(Error::AlreadyHeld { .. }) => log.print("Bob", "finds the lock held, and waits for it"),
        other => log.print("Bob", format!("unexpected result: {other:?}")),
    }
    let guard = manager.lock(key).acquire().await?;
    let token = guard.fencing_token();
    log.print("Bob", format!("has the lock, fencing token {token}"));
    guard.release().await?;
    log.print("Bob", "released the lock");
    Ok(token)
}
