//! Detects a failover behind a caller's Sentinel pool.
//!
//! The pool does not expose its Sentinels, so the master can only be found by opening a connection through it. That is
//! expensive, so it is only done often when a failover is likely: a promoted replica disconnects from its master.

use std::time::Duration;

use deadpool::managed::Manager;
use deadpool_redis::sentinel::Pool;
use redis::{InfoDict, aio::MultiplexedConnection, cmd};
use tokio::time::{Instant, sleep, timeout};

use super::{Connected, DISCOVERY_TIMEOUT, pool, redis_rs::RawConnection};
use crate::protocol::error::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of lookups while nothing suggests a failover, and the delay after an error.
const SLOW_INTERVAL: Duration = Duration::from_secs(5);
/// How long the master is looked up at every poll after connecting, and after the number of replicas has changed.
const FAILOVER_WINDOW: Duration = Duration::from_secs(15);

pub(super) async fn connect(pool: &Pool) -> Result<Connected, Failure> {
    let master = pool::create(pool.manager()).await?;
    let failover = Box::pin(wait_for_failover(pool.clone(), master.clone()));
    Ok(Connected { opened: RawConnection::server(master), failover: Some(failover) })
}

async fn wait_for_failover(pool: Pool, mut master: MultiplexedConnection) {
    let mut replicas: Option<u32> = None;
    let mut replicas_changed = Instant::now();
    let mut last_lookup = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        // An unresponsive master is handled by the request timeouts of the connection.
        let Some(info) = replication_info(&mut master).await else {
            sleep(SLOW_INTERVAL).await;
            continue;
        };
        let connected = info.get("connected_slaves");
        if connected != replicas {
            (replicas, replicas_changed) = (connected, Instant::now());
        }
        if replicas_changed.elapsed() < FAILOVER_WINDOW || last_lookup.elapsed() >= SLOW_INTERVAL {
            last_lookup = Instant::now();
            // Only a promoted replica of this master counts. A stale Sentinel may lead to an earlier master.
            if let Ok(Some(previous)) =
                timeout(DISCOVERY_TIMEOUT, previous_replication_id(&pool)).await
                && info.get("master_replid") == Some(previous)
            {
                return;
            }
        }
    }
}

/// The replication ID that the pool's current master had before its promotion.
async fn previous_replication_id(pool: &Pool) -> Option<String> {
    let mut master = pool.manager().create().await.ok()?;
    replication_info(&mut master).await?.get("master_replid2")
}

async fn replication_info(server: &mut MultiplexedConnection) -> Option<InfoDict> {
    cmd("INFO").arg("replication").query_async(server).await.ok()
}
