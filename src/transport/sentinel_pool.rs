//! Detects a failover behind a caller's Sentinel pool.
//!
//! The pool does not expose its Sentinels, so the only way to look up the current master is to open a new connection
//! through the pool. That is expensive, so lookups are frequent only when a failover is likely. The sign of that is a
//! change in the master's number of replicas, because a replica disconnects from its master when it is promoted.

use std::time::Duration;

use deadpool::managed::Manager;
use deadpool_redis::sentinel::Pool;
use redis::{InfoDict, aio::MultiplexedConnection, cmd};
use tokio::time::{Instant, sleep, timeout};

use super::{Connected, MIN_CONNECT_TIMEOUT, pool, redis_rs::RawConnection, trust_store};
use crate::protocol::error::Failure;

/// How often the connected master's number of replicas is read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between lookups while nothing suggests a failover. Also the delay after a failed poll.
const SLOW_INTERVAL: Duration = Duration::from_secs(5);
/// For this long after connecting, or after the number of replicas changes, every poll also looks up the master.
const FAILOVER_WINDOW: Duration = Duration::from_secs(15);

pub(super) async fn connect(pool: &Pool) -> Result<Connected, Failure> {
    // redis-rs reports the error of only one Sentinel, so a rejected certificate can go unnoticed.
    trust_store::invalidate();
    let master = pool::open_connection(pool.manager()).await?;
    let failover_watch = Box::pin(wait_for_failover(pool.clone(), master.clone()));
    Ok(Connected {
        connection: RawConnection::from_server(master),
        failover_watch: Some(failover_watch),
    })
}

/// Returns once new connections from `pool` lead to a promoted replica of `master`.
async fn wait_for_failover(pool: Pool, mut master: MultiplexedConnection) {
    let mut replica_count: Option<u32> = None;
    let mut count_changed_at = Instant::now();
    let mut last_lookup_at = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        // A failed poll is not a failover. If the master is unresponsive, lock commands time out and detect that.
        let Some(info) = replication_info(&mut master).await else {
            sleep(SLOW_INTERVAL).await;
            continue;
        };
        let new_count = info.get("connected_slaves");
        if new_count != replica_count {
            (replica_count, count_changed_at) = (new_count, Instant::now());
        }
        if count_changed_at.elapsed() < FAILOVER_WINDOW || last_lookup_at.elapsed() >= SLOW_INTERVAL
        {
            last_lookup_at = Instant::now();
            // Only a promoted replica of this master counts as a failover. A different server alone would not prove
            // one, because a stale Sentinel may direct the pool to an earlier master.
            if let Ok(Some(previous_id)) =
                timeout(MIN_CONNECT_TIMEOUT, previous_replication_id(&pool)).await
                && info.get("master_replid") == Some(previous_id)
            {
                return;
            }
        }
    }
}

/// The replication ID that the pool's current master had before its promotion.
async fn previous_replication_id(pool: &Pool) -> Option<String> {
    // The cause may be a rejected certificate, so the next lookup reads the trust store again.
    let mut master =
        pool.manager().create().await.inspect_err(|_| trust_store::invalidate()).ok()?;
    replication_info(&mut master).await?.get("master_replid2")
}

async fn replication_info(server: &mut MultiplexedConnection) -> Option<InfoDict> {
    cmd("INFO").arg("replication").query_async(server).await.ok()
}
