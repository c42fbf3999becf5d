//! Prints the `tracing` spans and events of one lock: the wait, the acquire, a renewal, the work and the release.
//!
//! ```text
//! cargo run --example spans
//! ./scripts/with-redis 3 cargo run --example spans
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]
#![allow(clippy::disallowed_macros, reason = "an application logs with the macros of `tracing`")]

#[path = "../shared/mod.rs"]
mod shared;

use std::{sync::Arc, time::Duration};

use redlatch::Result;
use shared::{Log, manager, nodes};
use tokio::sync::Notify;
use tracing::Level;
use tracing_subscriber::{
    filter::Targets,
    fmt::{self, format::FmtSpan, time::uptime},
    prelude::*,
};

#[tokio::main]
async fn main() -> Result<()> {
    let nodes = nodes(3)?;
    let log = Log::start("The spans of one lock", &nodes);
    let manager = manager(nodes)?;
    let key = format!("invoice:{}", std::process::id());

    // A lock that is left to expire, so that the request below has to wait.
    manager.lock(&key).ttl(Duration::from_secs(1)).acquire().await?.forget();
    log.print("rival", "holds the lock for a second\n");

    // redlatch's spans have the level `debug`. This filter is the same as `RUST_LOG=info,redlatch=debug` with an `EnvFilter`.
    let filter = Targets::new().with_default(Level::INFO).with_target("redlatch", Level::DEBUG);
    // `CLOSE` adds a line at the end of each span, with its duration.
    let output = fmt::layer().with_timer(uptime()).with_span_events(FmtSpan::CLOSE);
    tracing_subscriber::registry().with(filter).with(output).init();

    let renewed = Arc::new(Notify::new());
    let listener = Arc::clone(&renewed);
    let request = manager.lock(&key).ttl(Duration::from_secs(3));
    let work = async |_: &_| {
        renewed.notified().await; // the work lasts until the first renewal
        tracing::info!("charging the card"); // inside `hold`, so this line has the key and the fencing token
    };
    request.on_renewal(move |_| listener.notify_one()).run(work).await?;

    manager.close().await;
    Ok(())
}
