//! A renewal interval that leaves no time for a late renewal.

use redlatch::LockManager;
use tokio::time::sleep;

use crate::support::shared_process::in_own_process;
use crate::support::{Trace, secs};

/// The warning is logged once per process.
#[test]
fn renewal_interval_near_ttl_is_capped_with_one_warning() {
    in_own_process(assert_capped_with_one_warning);
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn assert_capped_with_one_warning() {
    let (manager, trace) = (LockManager::in_memory(), Trace::start());
    for key in ["a", "b"] {
        let guard = manager.lock(key).auto_renew_every(secs(29)).await.unwrap();
        let mut min_remaining = guard.remaining();
        for _ in 0..600 {
            sleep(secs(1)).await;
            min_remaining = min_remaining.min(guard.remaining());
        }
        // The lock is renewed after four fifths of its 30 s TTL, which leaves a margin for a late renewal.
        assert!(min_remaining > secs(4) && min_remaining < secs(10), "{min_remaining:?}");
    }
    let warnings = trace.events();
    let warnings = warnings.iter().filter(|event| event.level == "WARN");
    let warnings: Vec<_> = warnings.map(|event| &event.fields["message"]).collect();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].starts_with("the renewal interval leaves no time"), "{warnings:?}");
}
