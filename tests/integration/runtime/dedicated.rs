//! Programs that block their runtime, or only block on it, and what a manager with a runtime of its own does for them.

use std::{sync::Barrier, thread, time::Duration};

use redlatch::{LockGuard, LockManager, LockRequest, LossReason};
use tokio::time::Instant;

use super::runtimes::{runtime, threaded};
use crate::support::{
    Events, Fixture, MAX_WAIT, Server, block_on_without_runtime, everywhere_outside, millis, secs,
    with_timeout,
};

everywhere_outside!(
    a_lock_is_renewed_while_no_runtime_runs,
    a_guard_dropped_outside_of_a_runtime_is_released,
    a_lock_is_renewed_while_every_worker_is_blocked,
    without_a_runtime_of_its_own_one_free_worker_is_enough,
    run_keeps_the_lock_of_work_that_blocks,
    a_set_is_renewed_while_no_runtime_runs,
    a_manager_works_on_runtime_after_runtime,
    a_waiter_hears_of_a_release,
    a_guard_outlives_its_manager,
    what_is_dropped_last_is_released,
    acquiring_outside_of_a_runtime_is_refused,
    close_waits_for_what_was_dropped,
);

fn a_lock_is_renewed_while_no_runtime_runs(fixture: Fixture) {
    let (manager, runtime) = (dedicated(&fixture), runtime());
    let guard = runtime.block_on(renewed(&manager, "k").acquire()).unwrap();
    blocks_until_renewed(|| guard.valid_until());
    assert!(guard.is_valid());
    runtime.block_on(guard.release()).expect("it is ours");
}

fn a_guard_dropped_outside_of_a_runtime_is_released(fixture: Fixture) {
    let manager = dedicated(&fixture);
    let guard = runtime().block_on(locked(&manager));
    drop(guard);
    runtime().block_on(fixture.wait_until_empty("k"));
}

fn a_lock_is_renewed_while_every_worker_is_blocked(fixture: Fixture) {
    let (manager, runtime) = (dedicated(&fixture), threaded());
    let blocked = std::sync::Arc::new(Barrier::new(2));
    let held = (0..2).map(|n| {
        let (request, blocked) = (renewed(&manager, &format!("k{n}")), blocked.clone());
        runtime.spawn(async move {
            let guard = request.acquire().await.unwrap();
            blocked.wait();
            blocks_until_renewed(|| guard.valid_until());
            blocked.wait();
            guard.is_valid()
        })
    });
    for held in held.collect::<Vec<_>>() {
        assert!(runtime.block_on(with_timeout(held)).unwrap());
    }
}

/// Whatever was taken, its renewal does not wait for the worker that took it.
fn without_a_runtime_of_its_own_one_free_worker_is_enough(fixture: Fixture) {
    let (manager, runtime) = (fixture.manager(), threaded());
    let blocked = runtime.spawn(with_timeout(async move {
        let guard = renewed(&manager, "a").acquire().await.unwrap();
        blocks_until_renewed(|| guard.valid_until());
        let any = manager.lock_any(["b"]).ttl(TTL).auto_renew_every(INTERVAL);
        let any = any.acquire().await.unwrap();
        blocks_until_renewed(|| any.valid_until());
        let set = manager.lock_all(["c", "d"]).ttl(TTL).auto_renew_every(INTERVAL);
        let set = set.acquire().await.unwrap();
        blocks_until_renewed(|| set.valid_until());
    }));
    // Tokio lets an idle worker sleep even if the blocked one was the last to poll sockets and timers. No crate can help that,
    // and `auto_renew` warns of it. Any other task of the program wakes the idle worker, which then polls them.
    while !blocked.is_finished() {
        drop(runtime.spawn(async {}));
        thread::sleep(INTERVAL);
    }
    runtime.block_on(blocked).unwrap();
}

fn run_keeps_the_lock_of_work_that_blocks(fixture: Fixture) {
    let run = renewed(&dedicated(&fixture), "k").run(async |guard| {
        blocks_until_renewed(|| guard.valid_until());
        42
    });
    assert_eq!(runtime().block_on(run).unwrap(), 42);
}

fn a_set_is_renewed_while_no_runtime_runs(fixture: Fixture) {
    let (manager, runtime) = (dedicated(&fixture), runtime());
    let set = manager.lock_all(["a", "b"]).ttl(TTL).auto_renew_every(INTERVAL).acquire();
    let set = runtime.block_on(set).unwrap();
    blocks_until_renewed(|| set.valid_until());
    drop(set);
    runtime.block_on(async {
        fixture.wait_until_empty("a").await;
        fixture.wait_until_empty("b").await;
    });
}

fn a_manager_works_on_runtime_after_runtime(fixture: Fixture) {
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
    runtime().block_on(guard.release()).expect("it is ours");
}

fn a_waiter_hears_of_a_release(fixture: Fixture) {
    let (manager, holder) = (dedicated(&fixture), dedicated(&fixture));
    let guard = runtime().block_on(locked(&holder));
    let waiter = thread::spawn(move || runtime().block_on(locked(&manager)));
    thread::sleep(millis(20));
    drop(guard);
    drop(waiter.join().expect("it gets the lock"));
}

fn a_guard_outlives_its_manager(fixture: Fixture) {
    let runtime = runtime();
    let (events, manager) = (Events::default(), dedicated(&fixture));
    let request = manager.lock("k").ttl(secs(600)).on_renewal(events.callback());
    let guard = runtime.block_on(request.auto_renew_every(millis(5)).acquire()).unwrap();
    drop(manager);
    let renewals = events.renewals();
    blocks_until("it is renewed", || events.renewals() > renewals + 3);
    runtime.block_on(guard.release()).expect("it is ours");
}

fn what_is_dropped_last_is_released(fixture: Fixture) {
    for _ in 0..10 {
        let guard = runtime().block_on(async {
            let manager = dedicated(&fixture);
            locked(&manager).await
        });
        drop(guard);
        runtime().block_on(fixture.wait_until_empty("k"));
    }
}

fn acquiring_outside_of_a_runtime_is_refused(fixture: Fixture) {
    let manager = dedicated(&fixture);
    let error = block_on_without_runtime(manager.lock("k").acquire()).unwrap_err();
    assert!(error.is_config() && error.to_string().contains("runtime"), "{error:?}");
}

fn close_waits_for_what_was_dropped(fixture: Fixture) {
    let manager = dedicated(&fixture);
    let runtime = runtime();
    drop(runtime.block_on(locked(&manager)));
    assert_eq!(runtime.block_on(with_timeout(manager.close())), 0);
    assert!(fixture.servers().len() == 3 || fixture.lock_keys().is_empty());
}

/// What its caller left under way keeps no time that ends with the caller's runtime.
#[test]
fn a_release_goes_on_after_the_callers_runtime_has_ended() {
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
fn a_loss_is_noticed_while_the_servers_are_silent() {
    let fixture = Fixture::with_servers(1);
    let (manager, events) = (dedicated(&fixture), Events::default());
    let request = manager.lock("k").ttl(secs(1)).auto_renew().on_renewal(events.callback());
    let guard = runtime().block_on(request.acquire()).unwrap();
    fixture.servers()[0].pause();
    blocks_until("it is lost", || events.losses() == [LossReason::Expired]);
    assert!(!guard.is_valid());
    fixture.servers()[0].resume();
}

/// In a process of its own, since other tests have such threads too.
#[cfg(target_os = "linux")]
#[test]
fn one_thread_a_manager_comes_and_goes() {
    let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
    alone.args(["--exact", "runtime::dedicated::threads_are_counted", "--ignored"]);
    assert!(alone.status().unwrap().success());
}

/// The thread ends with all that may need it, however often it is made.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "the test above runs it"]
fn threads_are_counted() {
    let fixture = Fixture::with_servers(1);
    assert_eq!(threads(), 0);
    for _ in 0..5 {
        let builder = fixture.builder().dedicated_runtime();
        let manager = builder.build().unwrap();
        assert_eq!(threads(), 0, "none before the first use");
        let guards: Vec<_> = (0..3).map(|_| runtime().block_on(take_any(&manager))).collect();
        assert_eq!(threads(), 1);
        drop(manager);
        assert_eq!(threads(), 1, "guards need it");
        drop(guards);
        blocks_until("the thread ends", || threads() == 0);
        assert!(fixture.lock_keys().is_empty(), "but not before all is released");
    }
}

#[cfg(target_os = "linux")]
async fn take_any(manager: &LockManager) -> LockGuard {
    let key = redlatch::OwnerToken::random();
    with_timeout(manager.lock(key.as_str()).ttl(secs(600)).auto_renew().acquire()).await.unwrap()
}

/// The threads of this process that managers have started.
#[cfg(target_os = "linux")]
fn threads() -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").expect("this is Linux");
    let names = tasks.flatten().flat_map(|task| std::fs::read_to_string(task.path().join("comm")));
    names.filter(|name| name.trim() == "redlatch").count()
}

fn dedicated(fixture: &Fixture) -> LockManager {
    fixture.builder().dedicated_runtime().build().expect("the settings are valid")
}

/// A lock that is renewed often, and that no busy machine loses between two renewals.
fn renewed(manager: &LockManager, key: &str) -> LockRequest {
    manager.lock(key).ttl(TTL).auto_renew_every(INTERVAL)
}

/// Blocks the thread until the deadline has moved a few times.
fn blocks_until_renewed(valid_until: impl Fn() -> Instant) {
    let first = valid_until();
    blocks_until("it is renewed", || valid_until() > first + 3 * INTERVAL);
}

const TTL: Duration = secs(20);
const INTERVAL: Duration = millis(50);

async fn locked(manager: &LockManager) -> LockGuard {
    with_timeout(manager.lock("k").ttl(secs(600)).acquire()).await.unwrap()
}

/// Holds this thread until `condition` is true.
fn blocks_until(what: &str, condition: impl Fn() -> bool) {
    let start = std::time::Instant::now();
    while !condition() {
        assert!(start.elapsed() < MAX_WAIT, "never came true: {what}");
        thread::sleep(millis(5));
    }
}
