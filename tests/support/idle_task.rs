//! Checks of a manager whose background task is on a runtime that never runs again, for every kind of node.

use std::sync::Arc;

use redlatch::{LockManager, LockRequest};
use tokio::runtime::{Builder, Runtime};

use super::wait::{LONG_TTL, block_until, wait_until_all_reply};

/// Counts the locks that are still in memory, through the `on_renewal` callback that each of them owns.
#[derive(Default)]
pub(crate) struct LiveLocks(Arc<()>);

impl LiveLocks {
    pub(crate) fn track(&self, request: LockRequest) -> LockRequest {
        let reference = self.0.clone();
        request.on_renewal(move |_| {
            let _owned = &reference;
        })
    }

    pub(crate) fn wait_until_freed(&self) {
        block_until("every lock is freed", || Arc::strong_count(&self.0) == 1);
    }
}

/// Starts the background task of `manager` on a current-thread runtime, and returns that runtime and one that keeps running. The
/// manager's connections are on the latter.
pub(crate) fn idle_and_running_runtime(manager: &LockManager) -> (Runtime, Runtime) {
    let idle = Builder::new_current_thread().enable_all().build().unwrap();
    let running = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    running.block_on(wait_until_all_reply(manager));
    idle.block_on(manager.lock("first").run(async |_| ())).unwrap();
    (idle, running)
}

/// Takes and releases locks in each way that turns renewal on. None of them may stay in memory.
pub(crate) fn assert_released_locks_are_freed(manager: &LockManager) {
    let ((_idle, running), live) = (idle_and_running_runtime(manager), LiveLocks::default());
    let request = |key: &str| live.track(manager.lock(key).ttl(LONG_TTL));
    request("blocking_run").blocking_run(|_| ()).unwrap();
    running.block_on(async {
        request("run").run(async |_| ()).await.unwrap();
        request("max_hold").max_hold(LONG_TTL).await.unwrap().release().await.unwrap();
        drop(request("progress_timeout").progress_timeout(LONG_TTL).await.unwrap());
        request("auto_renew").auto_renew().await.unwrap().forget();
        request("start_renewal").await.unwrap().start_renewal().unwrap();
    });
    live.wait_until_freed();
}
