//! Renewal of thousands of locks that are due at once. The clock is paused, so only waiting uses up their validity and
//! CPU time does not.

use std::time::Duration;

use futures_util::future::join_all;
#[cfg(feature = "test-util")]
use redlatch::{Faults, Node};
use redlatch::{LockGuard, LockManager};
use tokio::time::{advance, sleep};

use crate::support::millis;

async fn acquire_many(manager: &LockManager, ttl: Duration) -> Vec<LockGuard> {
    let acquires =
        (0..8_000).map(|n| manager.lock(format!("k{n}")).ttl(ttl).auto_renew().acquire());
    join_all(acquires).await.into_iter().map(Result::unwrap).collect()
}

fn count_lost(guards: &[LockGuard]) -> usize {
    guards.iter().filter(|guard| !guard.is_valid()).count()
}

#[tokio::test(start_paused = true)]
async fn renewed_locks_survive_runtime_blocked_for_40_percent_of_ttl() {
    const TTL: Duration = millis(60);
    let guards = acquire_many(&LockManager::in_memory(), TTL).await;
    advance(TTL * 4 / 10).await;
    sleep(TTL).await;
    assert_eq!(count_lost(&guards), 0, "of {}", guards.len());
}

/// Locks that became due during the outage are renewed as soon as the server replies again.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn renewed_locks_survive_outage_of_one_third_of_ttl() {
    const TTL: Duration = millis(120);
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).node_timeout(millis(5)).build().unwrap();
    let guards = acquire_many(&manager, TTL).await;
    for fail in [Faults::hang, Faults::down] {
        sleep(TTL * 3 / 10).await;
        fail(&faults);
        sleep(TTL / 3).await;
        faults.up();
        sleep(TTL / 2).await;
        assert_eq!(count_lost(&guards), 0, "of {}", guards.len());
    }
}
