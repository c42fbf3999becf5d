//! `dedicated_runtime`: locks keep working in programs that block their runtime, or only run it inside `block_on`.

use std::{sync::Barrier, thread, time::Duration};

use redlatch::{LockGuard, LockManager, LockRequest, LossReason};
use tokio::time::Instant;

use super::runtimes::{runtime, threaded};
#[cfg(target_os = "linux")]
use crate::support::shared_process::{in_own_process, thread_count};
use crate::support::{
    Events, Fixture, Server, block_on_without_runtime, block_until, everywhere_outside, millis,
    secs, with_timeout,
};

everywhere_outside!(
    lock_is_renewed_while_caller_runtime_is_idle,
    guard_dropped_outside_runtime_is_released,
    lock_is_renewed_while_every_worker_is_blocked,
    renewal_without_dedicated_runtime_needs_only_one_free_worker,
    run_keeps_lock_while_work_blocks,
    lock_set_is_renewed_while_caller_runtime_is_idle,
    manager_works_on_successive_runtimes,
    waiter_acquires_after_release,
    guard_outlives_manager,
    guard_dropped_after_manager_and_runtime_is_released,
    acquire_outside_runtime_returns_config_error,
    close_waits_for_dropped_guards,
);

fn lock_is_renewed_while_caller_runtime_is_idle(fixture: Fixture) {
    let (manager, runtime) = (dedicated(&fixture), runtime());
    let guard = runtime.block_on(renewed(&manager, "k").acquire()).unwrap();
    block_until_renewed(|| guard.valid_until());
    assert!(guard.is_valid());
    runtime.block_on(guard.release()).expect("the lock is still held");
}

fn guard_dropped_outside_runtime_is_released(fixture: Fixture) {
    let manager = dedicated(&fixture);
    let guard = runtime().block_on(locked(&manager));
    drop(guard);
    runtime().block_on(fixture.wait_until_empty("k"));
}

fn lock_is_renewed_while_every_worker_is_blocked(fixture: Fixture) {
    let (manager, runtime) = (dedicated(&fixture), threaded());
    let blocked = std::sync::Arc::new(Barrier::new(2));
    let held = (0..2).map(|n| {
        let (request, blocked) = (renewed(&manager, &format!("k{n}")), blocked.clone());
        runtime.spawn(async move {
            let guard = request.acquire().await.unwrap();
            blocked.wait();
            block_until_renewed(|| guard.valid_until());
            blocked.wait();
            guard.is_valid()
        })
    });
    for held in held.collect::<Vec<_>>() {
        assert!(runtime.block_on(with_timeout(held)).unwrap());
    }
}

/// For every kind of lock, renewal does not depend on the worker thread that acquired it.
fn renewal_without_dedicated_runtime_needs_only_one_free_worker(fixture: Fixture) {
    let (manager, runtime) = (fixture.manager_without_stall_check(), threaded());
    let blocked = runtime.spawn(with_timeout(async move {
        let guard = renewed(&manager, "a").acquire().await.unwrap();
        block_until_renewed(|| guard.valid_until());
        let any = manager.lock_any(["b"]).ttl(TTL).auto_renew_every(INTERVAL);
        let any = any.acquire().await.unwrap();
        block_until_renewed(|| any.valid_until());
        let set = manager.lock_all(["c", "d"]).ttl(TTL).auto_renew_every(INTERVAL);
        let set = set.acquire().await.unwrap();
        block_until_renewed(|| set.valid_until());
    }));
    // Tokio leaves an idle worker parked even if the blocked worker was the last to poll sockets and timers. Any other task
    // wakes it. Unlike the stall check, these tasks cannot hide a background task that is stuck on the blocked worker.
    while !blocked.is_finished() {
        drop(runtime.spawn(async {}));
        thread::sleep(INTERVAL);
    }
    runtime.block_on(blocked).unwrap();
}

fn run_keeps_lock_while_work_blocks(fixture: Fixture) {
    let run = renewed(&dedicated(&fixture), "k").run(async |guard| {
        block_until_renewed(|| guard.valid_until());
        42
    });
    assert_eq!(runtime().block_on(run).unwrap(), 42);
}

fn lock_set_is_renewed_while_caller_runtime_is_idle(fixture: Fixture) {
    let (manager, runtime) = (dedicated(&fixture), runtime());
    let set = manager.lock_all(["a", "b"]).ttl(TTL).auto_renew_every(INTERVAL).acquire();
    let set = runtime.block_on(set).unwrap();
    block_until_renewed(|| set.valid_until());
    drop(set);
    runtime.block_on(async {
        fixture.wait_until_empty("a").await;
        fixture.wait_until_empty("b").await;
    });
}

fn manager_works_on_successive_runtimes(fixture: Fixture) {
    let manager = dedicated(&fixture);
    let guard = runtime().block_on(locked(&manager));
    for _ in 0..3 {
        runtime().block_on(async {
            let other = with_timeout(manager.lock("other").ttl(secs(600)).acquire()).await.unwrap();
            with_timeout(other.extend(secs(900))).await.unwrap();
            assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());
            with_timeout(other.release()).await.unwrap();
        });
    }
    runtime().block_on(guard.release()).expect("the lock is still held");
}

fn waiter_acquires_after_release(fixture: Fixture) {
    let (manager, holder) = (dedicated(&fixture), dedicated(&fixture));
    let guard = runtime().block_on(locked(&holder));
    let waiter = thread::spawn(move || runtime().block_on(locked(&manager)));
    thread::sleep(millis(20));
    drop(guard);
    drop(waiter.join().expect("the waiter acquires the lock"));
}

fn guard_outlives_manager(fixture: Fixture) {
    let runtime = runtime();
    let (events, manager) = (Events::default(), dedicated(&fixture));
    let request = manager.lock("k").ttl(secs(600)).on_renewal(events.callback());
    let guard = runtime.block_on(request.auto_renew_every(millis(5)).acquire()).unwrap();
    drop(manager);
    let renewals = events.renewals();
    block_until("the lock is renewed", || events.renewals() > renewals + 3);
    runtime.block_on(guard.release()).expect("the lock is still held");
}

fn guard_dropped_after_manager_and_runtime_is_released(fixture: Fixture) {
    for _ in 0..10 {
        let guard = runtime().block_on(async {
            let manager = dedicated(&fixture);
            locked(&manager).await
        });
        drop(guard);
        runtime().block_on(fixture.wait_until_empty("k"));
    }
}

fn acquire_outside_runtime_returns_config_error(fixture: Fixture) {
    let manager = dedicated(&fixture);
    let error = block_on_without_runtime(manager.lock("k").acquire()).unwrap_err();
    assert!(error.is_config() && error.to_string().contains("runtime"), "{error:?}");
}

fn close_waits_for_dropped_guards(fixture: Fixture) {
    let manager = dedicated(&fixture);
    let runtime = runtime();
    drop(runtime.block_on(locked(&manager)));
    assert_eq!(runtime.block_on(with_timeout(manager.close())), 0);
    assert!(fixture.servers().len() == 3 || fixture.lock_keys().is_empty());
}

/// An unfinished release must not depend on timers of the caller's runtime, which stop when that runtime shuts down.
#[test]
fn release_continues_after_caller_runtime_shuts_down() {
    let fixture = Fixture::with_servers(1);
    let builder = fixture.builder().node_timeout(millis(200)).release_timeout(millis(100));
    let manager = builder.dedicated_runtime().build().unwrap();
    for _ in 0..3 {
        let runtime = runtime();
        let guard = runtime.block_on(locked(&manager));
        fixture.servers().iter().for_each(Server::pause);
        runtime.block_on(guard.release()).unwrap_err();
        drop(runtime);
        thread::sleep(millis(500));
        fixture.servers().iter().for_each(Server::resume);
        self::runtime().block_on(fixture.wait_until_empty("k"));
    }
}

#[test]
fn loss_is_reported_while_server_is_paused() {
    let fixture = Fixture::with_servers(1);
    let (manager, events) = (dedicated(&fixture), Events::default());
    let request = manager.lock("k").ttl(secs(1)).auto_renew().on_renewal(events.callback());
    let guard = runtime().block_on(request.acquire()).unwrap();
    fixture.servers()[0].pause();
    block_until("the loss is reported", || events.losses() == [LossReason::Expired]);
    assert!(!guard.is_valid());
    fixture.servers()[0].resume();
}

/// Each new manager starts one thread, which exits once the manager and all its guards are dropped.
#[cfg(target_os = "linux")]
#[test]
fn each_manager_starts_one_thread_and_stops_it() {
    in_own_process(|| {
        let fixture = Fixture::with_servers(1);
        assert_eq!(thread_count("redlatch"), 0);
        for _ in 0..5 {
            let builder = fixture.builder().dedicated_runtime();
            let manager = builder.build().unwrap();
            assert_eq!(thread_count("redlatch"), 0, "no thread starts before the first use");
            let guards: Vec<_> = (0..3).map(|_| runtime().block_on(take_any(&manager))).collect();
            assert_eq!(thread_count("redlatch"), 1);
            drop(manager);
            assert_eq!(thread_count("redlatch"), 1, "live guards keep the thread running");
            drop(guards);
            block_until("the thread ends", || thread_count("redlatch") == 0);
            assert!(
                fixture.lock_keys().is_empty(),
                "the thread releases every lock before it exits"
            );
        }
    });
}

#[cfg(target_os = "linux")]
async fn take_any(manager: &LockManager) -> LockGuard {
    let key = redlatch::OwnerToken::random();
    with_timeout(manager.lock(key.as_str()).ttl(secs(600)).auto_renew().acquire()).await.unwrap()
}

/// A move would hide a failure of `dedicated_runtime`.
fn dedicated(fixture: &Fixture) -> LockManager {
    fixture
        .builder()
        .dedicated_runtime()
        .without_stall_check()
        .build()
        .expect("the settings are valid")
}

/// Returns a request with frequent renewal, and a TTL long enough that a loaded machine does not lose the lock.
fn renewed(manager: &LockManager, key: &str) -> LockRequest {
    manager.lock(key).ttl(TTL).auto_renew_every(INTERVAL)
}

/// Blocks the thread until renewals have advanced the deadline by more than three intervals.
fn block_until_renewed(valid_until: impl Fn() -> Instant) {
    let first = valid_until();
    block_until("the lock is renewed", || valid_until() > first + 3 * INTERVAL);
}

const TTL: Duration = secs(20);
const INTERVAL: Duration = millis(50);

async fn locked(manager: &LockManager) -> LockGuard {
    with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap()
}
