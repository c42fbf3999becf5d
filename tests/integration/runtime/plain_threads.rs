//! Guards that are dropped on a thread without a runtime while the node is down.

use std::thread;

use redlatch::LockManager;

use super::runtimes::runtime;
use crate::support::{Fixture, millis};

#[test]
fn drop_on_plain_thread_leaves_reconnect_to_next_async_call() {
    let fixture = Fixture::with_servers(1);
    let (manager, runtime) = (fixture.manager(), runtime());
    let guard = runtime.block_on(manager.lock("k").acquire()).unwrap();
    fail_until_backoff(&fixture, &manager, &runtime);
    fixture.servers()[0].restart();
    // The longest back-off.
    thread::sleep(millis(1_000));
    drop(guard);
    runtime.block_on(manager.inspect("k")).unwrap();
}

/// Kills the server, and fails several connects so that the back-off grows.
fn fail_until_backoff(fixture: &Fixture, manager: &LockManager, runtime: &tokio::runtime::Runtime) {
    fixture.servers()[0].kill();
    for _ in 0..5 {
        runtime.block_on(manager.inspect("k")).unwrap_err();
        thread::sleep(millis(100));
    }
}
