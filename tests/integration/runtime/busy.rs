//! Renewed locks whose runtime runs the background task, but is late with its timers, sockets or other tasks.

use std::sync::Arc;
use std::thread;

use redlatch::{LockManager, LockRequest, Node};
use tokio::runtime::Builder;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use super::runtimes::threaded;
use crate::support::stall::{
    RenewalThreads, STALL_TTL, block_past_deadline, block_until_next_renewal, renewed,
};
use crate::support::{Fixture, millis, pool_node, secs, test_node};

/// Has the default node timeout, which a late runtime exceeds.
fn manager(node: Node) -> LockManager {
    LockManager::single(node).build().unwrap()
}

/// This lock would expire before its renewal counts as overdue.
fn kept_only_by_probes(manager: &LockManager) -> LockRequest {
    manager.lock("k").ttl(STALL_TTL).auto_renew_every(STALL_TTL * 3 / 4)
}

/// The workers soon run a woken task. But they poll timers and sockets only every 61 tasks, which takes longer than the TTL.
#[test]
fn lock_outlives_workers_that_always_have_another_task() {
    let (fixture, mut builder) = (Fixture::with_servers(1), Builder::new_multi_thread());
    // tokio tunes itself to this interval once it has measured slow tasks.
    let runtime = builder.worker_threads(2).global_queue_interval(2).enable_all().build().unwrap();
    let manager = manager(test_node(fixture.servers()[0].url()));
    let guard = runtime.block_on(renewed(&manager, "k").acquire()).unwrap();
    let job = runtime.spawn(async {
        let permits = Arc::new(Semaphore::new(4));
        while let Ok(permit) = permits.clone().acquire_owned().await {
            tokio::spawn(async move {
                thread::sleep(millis(200));
                drop(permit);
            });
        }
    });
    block_past_deadline(|| guard.valid_until());
    job.abort();
}

/// Only the timer probe fails: the runtime runs every woken task within milliseconds, but never polls its timers.
#[test]
fn lock_outlives_runtime_that_never_polls_timers() {
    let runtime =
        Builder::new_current_thread().event_interval(u32::MAX).enable_all().build().unwrap();
    let guard = runtime.block_on(kept_only_by_probes(&LockManager::in_memory()).acquire()).unwrap();
    let (deadline, (items_tx, mut items_rx)) = (guard.valid_until(), mpsc::channel(1));
    runtime.spawn(async move {
        while Instant::now() <= deadline && items_tx.send(()).await.is_ok() {
            thread::sleep(millis(1));
        }
    });
    let consumer = runtime.spawn(async move { while items_rx.recv().await.is_some() {} });
    runtime.block_on(consumer).unwrap();
    assert!(guard.is_valid());
}

/// The drop spawns a health check, behind which all later commands wait.
#[test]
fn drop_on_idle_connection_before_worker_blocks_does_not_delay_renewal() {
    let (fixture, runtime) = (Fixture::with_servers(1), threaded());
    let (manager, threads) =
        (manager(test_node(fixture.servers()[0].url())), RenewalThreads::default());
    let kept = runtime.block_on(threads.record(manager.lock("kept")).acquire()).unwrap();
    let job = runtime.spawn(async move {
        let dropped = manager.lock("dropped").await.unwrap();
        sleep(secs(6)).await; // longer than the silence after which a connection is checked
        drop(dropped);
        block_until_next_renewal(&kept);
        kept
    });
    let pings = fixture.servers()[0].calls("ping");
    let _kept = runtime.block_on(job).unwrap();
    assert!(!threads.includes_dedicated());
    assert!(fixture.servers()[0].calls("ping") > pings, "no health check was sent");
}

/// The background task runs after each step. But a command through a pool passes several tasks, and times out meanwhile.
#[tokio::test]
async fn lock_on_pool_outlives_blocking_steps_between_yields() {
    let (fixture, ttl) = (Fixture::with_servers(1), secs(15));
    let request = renewed(&manager(pool_node(&fixture.servers()[0].url())), "k").ttl(ttl);
    let job = tokio::spawn(async move {
        let (guard, started) = (request.await.unwrap(), Instant::now());
        while started.elapsed() < ttl * 3 / 2 {
            thread::sleep(secs(1));
            yield_now().await;
            assert!(guard.is_valid());
        }
    });
    job.await.unwrap();
}

/// A release that fails at once wakes the background task into the LIFO slot of a worker that then blocks. The timer probe runs
/// on the other worker.
#[cfg(feature = "test-util")]
#[test]
fn lock_outlives_background_task_in_lifo_slot_of_blocked_worker() {
    let (runtime, (node, faults)) = (threaded(), Node::in_memory_with_faults());
    let manager =
        LockManager::quorum([node, Node::in_memory(), Node::in_memory()]).build().unwrap();
    let job = runtime.spawn(async move {
        let kept = kept_only_by_probes(&manager).await.unwrap();
        let dropped = manager.lock("dropped").ttl(secs(600)).await.unwrap();
        sleep(millis(200)).await; // until the background task is idle
        faults.down();
        drop(dropped);
        block_past_deadline(|| kept.valid_until());
    });
    runtime.block_on(job).unwrap();
}
