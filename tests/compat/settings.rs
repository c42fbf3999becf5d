//! Settings that earlier versions of the crate accepted, and that must keep working.

use redlatch::{LockManager, Node};
use tokio::time::Instant;

use crate::support::{millis, secs};

#[tokio::test(start_paused = true)]
async fn deprecated_outage_retries_still_limits_outage_wait() {
    let (node, faults) = Node::in_memory_with_faults();
    faults.down();
    let mut elapsed = Vec::new();
    for rounds in [0, 1, 10] {
        #[expect(deprecated, reason = "programs written for 958c975 call it")]
        let manager = LockManager::single(node.clone()).outage_retries(rounds).build().unwrap();
        let started = Instant::now();
        assert!(manager.lock("k").await.unwrap_err().is_unavailable());
        elapsed.push(started.elapsed());
    }
    assert!(elapsed[0] < millis(300) && elapsed[1] >= millis(300), "{elapsed:?}");
    assert!(elapsed[2] >= secs(3) && elapsed[2] < secs(5), "{elapsed:?}");
}
