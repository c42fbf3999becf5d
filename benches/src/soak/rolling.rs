//! The rolling restart: stops and restarts each node in turn while contended locks are renewed.
//!
//! It follows "Upgrading nodes one by one" in `docs/operations.md`. The servers lose their data, so the waits depend on
//! the longest TTL in use. The restart therefore runs before the workers, whose TTLs are longer.

use std::time::Duration;

use redlatch_bench::{Outcome, servers::Server};

use crate::{
    proxy::Proxy,
    survival::{Contest, Survival, TTL},
};

/// Restarts each server once. Poll this on the main thread, because it starts servers.
pub async fn restart_each(
    servers: &mut [Server],
    proxies: &mut [Proxy],
    survival: &mut Survival,
) -> Outcome<()> {
    for (index, (server, proxy)) in servers.iter_mut().zip(proxies).enumerate() {
        survival.acquire_before_fault().await;
        server.kill();
        proxy.refuse().await?;
        let fault = format!("node {index} was down");
        survival.acquire(&[Contest::Writers, Contest::ChosenOwners]).await;
        survival.contend().await;
        survival.hold(&fault, TTL + MARGIN).await;
        server.restart()?;
        proxy.listen()?;
        survival.wait_for_all_nodes().await;
        survival.contend().await;
        survival.hold(&format!("node {index} was back"), TTL).await;
    }
    survival.release();
    Ok(())
}

/// Covers the clients' clock drift allowance.
const MARGIN: Duration = Duration::from_millis(200);
