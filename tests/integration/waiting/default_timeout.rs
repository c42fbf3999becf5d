//! The manager's `wait_timeout`, which is the default for its requests.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redlatch::{Error, LockManager, Node, Once, Result};
use tokio::time::{Instant, timeout};

use crate::support::{LONG_TTL, MAX_WAIT, millis, secs, with_timeout};

/// Longer than the time for which a request without a wait timeout tolerates an outage.
const WAIT: Duration = secs(8);

fn manager(node: Node) -> LockManager {
    LockManager::single(node).ttl(LONG_TTL).wait_timeout(WAIT).build().unwrap()
}

async fn assert_times_out<T>(after: Duration, request: impl Future<Output = Result<T>>) {
    let started = Instant::now();
    let error = with_timeout(request).await.err();
    assert_matches!(error, Some(Error::WaitTimeout { .. }));
    assert_eq!(started.elapsed(), after);
}

#[tokio::test(start_paused = true)]
async fn default_limits_every_kind_of_request_in_memory() {
    let manager = manager(Node::in_memory());
    let _held = manager.lock_all(["k", "l"]).await.unwrap();
    let _permit = manager.semaphore("s", 1).await.unwrap();
    join_all((0..40).map(|_| assert_times_out(WAIT, manager.lock("k").acquire()))).await;
    assert_times_out(WAIT, manager.lock("k").shared().acquire()).await;
    assert_times_out(WAIT, manager.lock("k").run(async |_| ())).await;
    assert_times_out(WAIT, manager.lock_all(["a", "k"]).acquire()).await;
    assert_times_out(WAIT, manager.lock_any(["k", "l"]).acquire()).await;
    assert_times_out(WAIT, manager.semaphore("s", 1).acquire()).await;
}

#[test]
fn default_limits_blocking_request_in_memory() {
    let manager = LockManager::single(Node::in_memory()).wait_timeout(millis(50)).build().unwrap();
    let _held = manager.lock("k").wait_timeout(MAX_WAIT).blocking_acquire().unwrap();
    assert!(manager.lock("k").blocking_acquire().unwrap_err().is_timeout());
}

#[tokio::test(start_paused = true)]
async fn timeout_of_request_overrides_default_in_memory() {
    let manager = manager(Node::in_memory());
    let _held = manager.lock("k").await.unwrap();
    for own in [Duration::ZERO, WAIT / 2, 2 * WAIT] {
        assert_times_out(own, manager.lock("k").wait_timeout(own).acquire()).await;
    }
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn default_applies_during_outage_in_memory() {
    let (node, faults) = Node::in_memory_with_faults();
    faults.down();
    assert_times_out(WAIT, manager(node).lock("k").acquire()).await;
}

#[tokio::test(start_paused = true)]
async fn run_once_and_elections_ignore_default_in_memory() {
    let manager = manager(Node::in_memory());
    let (_held, started) = (manager.lock("k").await.unwrap(), Instant::now());
    let once = manager.lock("k").run_once(LONG_TTL, async |_| Ok::<_, !>(())).await;
    assert!(matches!(once, Ok(Once::Running { .. })) && started.elapsed().is_zero(), "{once:?}");
    let _leader = manager.election("e").campaign().await.unwrap();
    assert!(timeout(2 * WAIT, manager.election("e").campaign()).await.is_err());
}
