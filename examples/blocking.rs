//! A synchronous program: it has no runtime, and its lock is renewed and released nevertheless.
//!
//! ```text
//! cargo run --example blocking
//! ./scripts/with-redis 5 cargo run --example blocking
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

mod shared;

use std::{error::Error, thread, time::Duration};

use redlatch::LockManager;
use shared::{Log, manager, nodes};

fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("A lock for synchronous work", &nodes);
    let manager = manager(nodes)?;

    let result = work(&manager, log);
    let unreleased = manager.blocking_close(); // waits for the release of a dropped guard
    log.print("holder", format!("exits, locks left unreleased: {unreleased}"));
    result
}

fn work(manager: &LockManager, log: Log) -> Result<(), Box<dyn Error>> {
    let key = format!("blocking:{}", std::process::id());
    let request = manager.lock(&key).ttl(Duration::from_millis(600)).auto_renew();
    let guard = request.blocking_acquire()?;
    log.print("holder", "has the lock for 600 ms");

    for step in 1..=3 {
        thread::sleep(Duration::from_millis(600)); // stands in for blocking work
        if !guard.is_valid() {
            return Err("the lock is lost".into());
        }
        log.print(
            "holder",
            format!("step {step} is done, the lock is valid for {:.0?}", guard.remaining()),
        );
    }
    Ok(guard.blocking_release()?) // unlike a drop, this reports a lock that was lost
}
