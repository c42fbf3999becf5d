//! A check that managers which lock one key in a loop all make progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redlatch::LockManager;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::wait::{millis, with_timeout};

const MANAGERS: usize = 4;
const MIN_HOLDS: usize = 5;

/// Lets several managers lock `key` in a loop until each has held it a few times.
///
/// Each acquire follows the previous release without an await. On a current-thread runtime, no other manager can react
/// in between, so the first holder keeps the lock for ever unless the nodes make it yield.
pub(crate) async fn assert_no_manager_starves(key: &str, manager: impl Fn() -> LockManager) {
    let satisfied = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for _ in 0..MANAGERS {
        let (request, satisfied) = (manager().lock(key), satisfied.clone());
        tasks.spawn(async move {
            let mut holds = 0;
            while satisfied.load(Ordering::SeqCst) < MANAGERS {
                let _guard = request.clone().await.expect("the nodes are healthy");
                holds += 1;
                satisfied.fetch_add(usize::from(holds == MIN_HOLDS), Ordering::SeqCst);
                sleep(millis(5)).await;
            }
        });
    }
    with_timeout(tasks.join_all()).await;
}
