//! Thousands of locks that are due to be renewed at once. The clock stands while there is anything to do, so that nothing but
//! waiting costs them time.

use std::time::Duration;

use futures_util::future::join_all;
#[cfg(feature = "test-util")]
use redlatch::{Faults, Node};
use redlatch::{LockGuard, LockManager};
use tokio::time::{advance, sleep};

use crate::support::millis;

async fn take(manager: &LockManager, ttl: Duration) -> Vec<LockGuard> {
    let take = (0..8_000).map(|n| manager.lock(format!("k{n}")).ttl(ttl).auto_renew().acquire());
    join_all(take).await.into_iter().map(Result::unwrap).collect()
}

fn lost(guards: &[LockGuard]) -> usize {
    guards.iter().filter(|guard| !guard.is_valid()).count()
}

#[tokio::test(start_paused = true)]
async fn renewed_locks_outlive_a_runtime_that_was_blocked_for_a_third_of_their_ttl() {
    const TTL: Duration = millis(60);
    let guards = take(&LockManager::in_memory(), TTL).await;
    advance(TTL * 4 / 10).await;
    sleep(TTL).await;
    assert_eq!(lost(&guards), 0, "of {}", guards.len());
}

/// Those that were due meanwhile are renewed as soon as it answers.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn renewed_locks_outlive_a_server_that_was_away_for_a_third_of_their_ttl() {
    const TTL: Duration = millis(120);
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).node_timeout(millis(5)).build().unwrap();
    let guards = take(&manager, TTL).await;
    for fail in [Faults::hang, Faults::down] {
        sleep(TTL * 3 / 10).await;
        fail(&faults);
        sleep(TTL / 3).await;
        faults.up();
        sleep(TTL / 2).await;
        assert_eq!(lost(&guards), 0, "of {}", guards.len());
    }
}
