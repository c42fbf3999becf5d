//! Locks on the server of an existing `deadpool_redis` pool, and uses the pool for the work. This needs a server:
//!
//! ```text
//! REDLATCH_NODES=redis://127.0.0.1:6379 cargo run --example deadpool
//! ./scripts/with-redis 1 cargo run --example deadpool
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

use std::{env, error::Error};

// These are deadpool-redis 0.23 and redis 1.8. Your own dependencies on them work too.
use redlatch::{
    LockManager,
    deadpool_redis::{Config, Pool, Runtime},
    redis::cmd,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = env::var("REDLATCH_NODES").map_err(|_| "set REDLATCH_NODES to one server's URL")?;
    let pool = Config::from_url(url).create_pool(Some(Runtime::Tokio1))?;
    // The manager opens one connection with the pool's settings, and borrows none from the pool.
    let manager = LockManager::single(pool.clone()).key_prefix("example:").build()?;

    let result = print_time(&manager, &pool).await;
    // Also after an error, or the release of the dropped guard can be lost at the exit.
    manager.close().await;
    result
}

async fn print_time(manager: &LockManager, pool: &Pool) -> Result<(), Box<dyn Error>> {
    let guard = manager.lock("server-time").acquire().await?;
    let (seconds, _micros): (u64, u64) = cmd("TIME").query_async(&mut pool.get().await?).await?;
    println!("the server's time is {seconds}, read under fencing token {}", guard.fencing_token());
    guard.release().await?;
    Ok(())
}
