//! Runtimes that rest: a connection lives on one that nobody runs at this time, as between two calls of `block_on`. Whoever
//! asks elsewhere must not wait for it.

use std::thread;

use redlatch::LockManager;
use tokio::runtime::{Builder, Runtime};

use crate::support::{Fixture, millis, secs, with_timeout};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// A manager, and the runtime that its connection lives on.
fn at_rest(fixture: &Fixture) -> (LockManager, Runtime) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    let rests = runtime();
    rests.block_on(async { manager.lock("first").await.unwrap().release().await.unwrap() });
    (manager, rests)
}

#[test]
fn calls_that_begin_one_after_the_other_all_end() {
    let fixture = Fixture::with_servers(1);
    let (manager, _rests) = at_rest(&fixture);
    let call = |n: u64| {
        let manager = manager.clone();
        thread::spawn(move || {
            thread::sleep(millis(300 * n));
            runtime().block_on(with_timeout(async {
                // The first of them finds out that nobody reads the answers.
                let _status = manager.inspect("k").await;
                manager.lock(format!("k{n}")).await.unwrap().release().await.unwrap();
            }));
        })
    };
    let calls: Vec<_> = (0..5).map(call).collect();
    calls.into_iter().for_each(|call| call.join().unwrap());
}

#[test]
fn a_lock_taken_on_a_runtime_that_rests_is_released_on_a_plain_thread() {
    let fixture = Fixture::with_servers(1);
    let (manager, rests) = at_rest(&fixture);
    let guard = rests.block_on(manager.lock("k").acquire()).unwrap();
    thread::spawn(move || guard.blocking_release().unwrap()).join().unwrap();
    assert!(fixture.lock_keys().is_empty());
}

/// Nothing was heard for so long that the connection has to prove that it is alive, and there is no runtime to ask on.
#[test]
fn a_lock_dropped_on_a_plain_thread_after_an_idle_time_is_in_nobodys_way() {
    let fixture = Fixture::with_servers(1);
    let (manager, runtime) = (fixture.manager(), runtime());
    let guard = runtime.block_on(manager.lock("k").ttl(secs(600)).acquire()).unwrap();
    thread::sleep(millis(5_200));
    thread::spawn(move || drop(guard)).join().unwrap();
    runtime.block_on(async { drop(manager.lock("k").try_acquire().await.unwrap()) });
}
