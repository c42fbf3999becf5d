//! Connections whose runtime is idle, as a current-thread runtime is between two `block_on` calls. Callers on other
//! threads must not wait for that runtime.

use std::thread;

use redlatch::{LockGuard, LockManager};
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;
use tokio::time::sleep;

use super::runtimes::threaded;
use crate::support::{Fixture, eventually, millis, poll_times, secs, with_timeout};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Returns a manager, and the idle runtime that owns its connection.
fn manager_on_idle_runtime(fixture: &Fixture) -> (LockManager, Runtime) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    let idle = runtime();
    idle.block_on(async { manager.lock("first").await.unwrap().release().await.unwrap() });
    (manager, idle)
}

#[test]
fn staggered_calls_from_other_runtimes_all_complete() {
    let fixture = Fixture::with_servers(1);
    let (manager, _idle) = manager_on_idle_runtime(&fixture);
    let call = |n: u64| {
        let manager = manager.clone();
        thread::spawn(move || {
            thread::sleep(millis(300 * n));
            runtime().block_on(with_timeout(async {
                // The first call detects that no task is reading the replies, and may fail.
                let _status = manager.inspect("k").await;
                manager.lock(format!("k{n}")).await.unwrap().release().await.unwrap();
            }));
        })
    };
    let calls: Vec<_> = (0..5).map(call).collect();
    calls.into_iter().for_each(|call| call.join().unwrap());
}

#[test]
fn lock_acquired_on_idle_runtime_is_released_on_plain_thread() {
    let fixture = Fixture::with_servers(1);
    let (manager, idle) = manager_on_idle_runtime(&fixture);
    let guard = idle.block_on(manager.lock("k").acquire()).unwrap();
    thread::spawn(move || guard.blocking_release().unwrap()).join().unwrap();
    assert!(fixture.lock_keys().is_empty());
}

/// After 5 s without traffic the connection needs a PING before its next command, but the dropping thread has no
/// runtime to run that check on.
#[test]
fn drop_on_plain_thread_with_idle_connection_does_not_block_next_acquire() {
    let fixture = Fixture::with_servers(1);
    let (manager, runtime) = (fixture.manager(), runtime());
    let guard = runtime.block_on(manager.lock("k").ttl(secs(600)).acquire()).unwrap();
    thread::sleep(millis(5_200));
    thread::spawn(move || drop(guard)).join().unwrap();
    runtime.block_on(async { drop(manager.lock("k").try_acquire().await.unwrap()) });
}

/// Returns a manager whose background task runs on the returned multi-thread runtime, and a lock that it renews.
fn manager_on_running_runtime(fixture: &Fixture) -> (LockManager, Runtime, LockGuard) {
    let manager = fixture.builder().node_timeout(secs(1)).build().unwrap();
    let main = threaded();
    let guard = main.block_on(manager.lock("leader").auto_renew().acquire()).unwrap();
    (manager, main, guard)
}

/// A drop would not test the standby, because the copy of its release does not wait for the health check.
#[test]
fn release_behind_health_check_of_idle_runtime_is_sent() {
    let fixture = Fixture::with_servers(1);
    let (manager, main, leader) = manager_on_running_runtime(&fixture);
    let side = runtime();
    side.block_on(async {
        let guard = manager.lock("job").await.unwrap();
        sleep(millis(5_200)).await;
        assert!(poll_times(1, guard.release()).await.is_none());
    });
    let server = &fixture.servers()[0];
    main.block_on(eventually("the lock is released", async || server.get("job").is_none()));
    manager.lock("job").blocking_acquire().unwrap().blocking_release().unwrap();
    main.block_on(leader.release()).unwrap();
}

/// Returns a manager, and an idle runtime on which its first connect has been started but not finished.
fn manager_connecting_on_idle_runtime(fixture: &Fixture) -> (LockManager, Runtime) {
    let manager = fixture.builder().node_timeout(secs(2)).build().unwrap();
    let idle = runtime();
    assert!(idle.block_on(poll_times(1, manager.inspect("k"))).is_none());
    (manager, idle)
}

#[test]
fn blocking_call_takes_over_connect_of_idle_runtime() {
    let fixture = Fixture::with_servers(1);
    let (manager, _idle) = manager_connecting_on_idle_runtime(&fixture);
    manager.lock("k").blocking_acquire().unwrap().blocking_release().unwrap();
}

#[test]
fn superseded_connect_changes_nothing_when_its_runtime_resumes_or_shuts_down() {
    for resumes in [true, false] {
        let fixture = Fixture::with_servers(1);
        let (manager, idle) = manager_connecting_on_idle_runtime(&fixture);
        let main = threaded();
        let guard = main.block_on(manager.lock("k").acquire()).unwrap();
        let server = &fixture.servers()[0];
        let before = server.accepted();
        // Reading the counter may open a connection itself.
        let baseline = server.accepted();
        if resumes {
            idle.block_on(yield_now());
        }
        drop(idle);
        main.block_on(guard.release()).unwrap();
        assert_eq!(server.accepted() - baseline, baseline - before, "the connection is kept");
    }
}
