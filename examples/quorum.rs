//! A lock on five independent nodes: three of them must agree, so two may be down.
//!
//! ```text
//! cargo run --example quorum
//! ./scripts/with-redis 5 cargo run --example quorum
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

#[expect(dead_code, reason = "this example builds its own manager")]
mod shared;

use std::{error::Error, time::Duration};

use redlatch::{ClockDrift, LockManager, Node, NodeError, Result, Retry};
use shared::{Log, nodes};

#[tokio::main]
async fn main() -> Result<()> {
    let mut nodes = nodes(5)?;
    let log = Log::start("One lock, a quorum of nodes", &nodes);
    let key = format!("quorum:{}", std::process::id());

    log.print("manager", "with all nodes:");
    lock(manager(nodes.clone())?, &key, log).await?;

    // Simulates the loss of a minority: nothing listens at these ports.
    let minority = (nodes.len() - 1) / 2;
    if minority == 0 {
        log.print("manager", "fewer than three nodes cannot tolerate a failure");
        return Ok(());
    }
    for (node, port) in nodes.iter_mut().zip(1..).take(minority) {
        *node = Node::open(format!("redis://127.0.0.1:{port}"))?;
    }
    log.print("manager", format!("with {minority} of {} nodes down:", nodes.len()));
    lock(manager(nodes)?, &key, log).await
}

fn manager(nodes: Vec<Node>) -> Result<LockManager> {
    LockManager::quorum(nodes)
        // `acquire` waits at most this long, unless its request has another limit.
        .wait_timeout(Duration::from_secs(5))
        // A waiter that gets no release notices tries again after 50 ms, plus a random time of up to 200 ms.
        .retry(Retry::jittered(Duration::from_millis(50), Duration::from_millis(200)))
        // Clocks run at different rates, so a guard ends 2 % of the TTL plus 5 ms before its keys expire.
        .clock_drift(ClockDrift::new(0.02, Duration::from_millis(5)))
        // `release` waits at most this long for a majority. After that, the release is retried in the background.
        .release_timeout(Duration::from_secs(2))
        .build()
}

/// Takes the lock, extends it, inspects it as another client would, and releases it.
async fn lock(manager: LockManager, key: &str, log: Log) -> Result<()> {
    for node in manager.ping().await {
        match node.round_trip() {
            Ok(time) => log.print("ping", format!("{:<16} answers in {time:.0?}", node.name())),
            Err(error) => log.print("ping", format!("{:<16} {}", node.name(), cause(error))),
        }
    }
    let guard = manager.lock(key).ttl(Duration::from_secs(10)).acquire().await?;
    let (token, left) = (guard.fencing_token(), guard.remaining());
    log.print("holder", format!("acquired, fencing token {token}, valid for {left:.2?}"));

    guard.extend(Duration::from_secs(30)).await?;
    log.print(
        "holder",
        format!("extended to {:?}, valid for {:.2?}", guard.ttl(), guard.remaining()),
    );

    let status = manager.inspect(key).await?;
    for vote in status.votes() {
        let state = match (vote.owner_token(), vote.expires_in(), vote.error()) {
            (Some(owner), Some(left), _) => format!("held by {owner} for {left:.2?}"),
            (_, _, Some(error)) => cause(error),
            _ => "not held".to_owned(),
        };
        log.print("inspect", format!("{:<16} {state}", vote.node()));
    }
    log.print("inspect", format!("held on a majority: {}", status.is_held()));

    guard.release().await?;
    let is_held = manager.inspect(key).await?.is_held();
    log.print("holder", format!("released; still held: {is_held}\n"));
    manager.close().await;
    Ok(())
}

/// Returns the message from the server or the operating system. The error itself only names the node.
fn cause(error: &NodeError) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}
