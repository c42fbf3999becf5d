//! When the thread that checks for a stalled runtime exists, what it logs, and what happens if a thread cannot be started.

use std::fs;

use redlatch::LockManager;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{pause, sleep};

use super::runtimes::{runtime, threaded};
use crate::support::shared_process::{in_own_process, thread_count};
use crate::support::stall::{STALL_TTL, block_until_next_renewal, move_causes, renewed};
use crate::support::{Fixture, LONG_TTL, Trace, block_until, eventually, millis, secs};

const CHECK_THREAD: &str = "redlatch-check";

fn wait_for_check_threads(count: usize) {
    block_until("the number of threads is right", || thread_count(CHECK_THREAD) == count);
}

/// Includes a new thread that has not set its name yet.
fn all_threads() -> usize {
    fs::read_dir("/proc/self/task").unwrap().count()
}

#[test]
fn thread_runs_only_while_manager_has_claims() {
    in_own_process(|| {
        let (manager, runtime) = (LockManager::in_memory(), runtime());
        for _ in 0..2 {
            let guards = ["a", "b"].map(|key| runtime.block_on(renewed(&manager, key).acquire()));
            wait_for_check_threads(1);
            drop(guards);
            wait_for_check_threads(0);
        }
    });
}

#[test]
fn fixed_lease_and_paused_clock_start_no_thread() {
    in_own_process(|| {
        runtime().block_on(async {
            let (manager, before) = (LockManager::in_memory(), all_threads());
            let _fixed = manager.lock("fixed").ttl(LONG_TTL).await.unwrap();
            pause();
            let guard = manager.lock("k").await.unwrap();
            sleep(secs(100)).await;
            assert!(guard.is_valid());
            assert_eq!(all_threads(), before);
        });
    });
}

/// tokio numbers the tasks of all runtimes in a process consecutively.
#[test]
fn short_holds_spawn_no_task_each() {
    in_own_process(|| {
        let (fixture, runtime) = (Fixture::with_servers(1), threaded());
        let manager = LockManager::single(fixture.servers()[0].url()).build().unwrap();
        let next_id = || runtime.spawn(async {}).id().to_string().parse::<u64>().unwrap();
        let first_id = next_id();
        let holds = runtime.spawn(async move {
            for _ in 0..1_000 {
                manager.lock("k").await.unwrap().release().await.unwrap();
            }
        });
        runtime.block_on(holds).unwrap();
        let task_count = next_id() - first_id;
        assert!(task_count < 500, "{task_count} tasks");
    });
}

#[test]
fn move_is_logged_once_and_leaves_only_dedicated_thread() {
    in_own_process(|| {
        let (trace, fixture, idle) = (Trace::start_global(), Fixture::with_servers(1), runtime());
        let manager = fixture.manager();
        let guard = idle.block_on(renewed(&manager, "k").acquire()).unwrap();
        // The move must not report this release as abandoned.
        drop(idle.block_on(manager.lock("dropped").acquire()).unwrap());
        block_until_next_renewal(&guard);
        wait_for_check_threads(0);
        let second = idle.block_on(renewed(&manager, "second").acquire()).unwrap();
        block_until_next_renewal(&second);
        assert_eq!((thread_count(CHECK_THREAD), thread_count("redlatch")), (0, 1));

        let mut events = trace.events();
        events.retain(|event| ["INFO", "WARN", "ERROR"].contains(&&*event.level));
        let [event] = &events[..] else { panic!("one event: {events:?}") };
        assert_eq!(event.level, "WARN");
        assert_eq!(move_causes(&trace), ["the runtime is blocked, busy, idle or shut down"]);

        drop((guard, second, manager));
        let has_ended = async || thread_count("redlatch") == 0;
        idle.block_on(eventually("the dedicated thread ends", has_ended));
        idle.block_on(eventually("the old tasks end", async || {
            idle.metrics().num_alive_tasks() == 0
        }));
    });
}

/// Runs `step` with a lower soft limit on `resource`.
fn with_limit<T>(resource: Resource, limit: u64, step: impl FnOnce() -> T) -> T {
    let original = getrlimit(resource);
    setrlimit(resource, Rlimit { current: Some(limit), ..original }).unwrap();
    let output = step();
    setrlimit(resource, original).unwrap();
    output
}

#[test]
fn lock_is_renewed_on_its_runtime_if_check_thread_cannot_start() {
    in_own_process(|| {
        let (manager, runtime, before) = (LockManager::in_memory(), runtime(), all_threads());
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let size = status.lines().find_map(|line| line.strip_prefix("VmSize:")).unwrap();
        let kibibytes: u64 = size.trim().trim_end_matches(" kB").parse().unwrap();
        // The stack of a new thread does not fit into the address space.
        let acquire = || runtime.block_on(renewed(&manager, "k").acquire()).unwrap();
        let guard = with_limit(Resource::As, (kibibytes + 512) * 1024, acquire);
        assert_eq!(all_threads(), before);
        let deadline = guard.valid_until();
        runtime
            .block_on(eventually("the lock is renewed", async || guard.valid_until() > deadline));

        let _second = runtime.block_on(renewed(&manager, "second").acquire()).unwrap();
        wait_for_check_threads(1);
    });
}

#[test]
fn lock_is_renewed_on_its_runtime_if_dedicated_runtime_cannot_start() {
    in_own_process(|| {
        let (manager, runtime) = (LockManager::in_memory(), runtime());
        let guard = runtime.block_on(renewed(&manager, "k").ttl(2 * STALL_TTL).acquire()).unwrap();
        // A runtime needs file descriptors. The move is first tried with 3.5 to 4 s left.
        with_limit(Resource::Nofile, 0, || {
            block_until("the move has failed", || guard.remaining() < millis(2_500));
            let is_renewed = async || guard.remaining() > STALL_TTL;
            runtime.block_on(eventually("the lock is renewed", is_renewed));
            drop(runtime.block_on(manager.lock("other").acquire()).unwrap());
        });
        block_until_next_renewal(&guard);
    });
}
