//! The background task is on a runtime that never runs again. Work that is queued for it must not keep ended locks in memory.

use std::sync::mpsc::channel;

use redlatch::{LockManager, LossReason};
use tokio::runtime::Builder;
use tokio::task;
use tokio::time::sleep;

use crate::support::idle_task::{
    LiveLocks, assert_released_locks_are_freed, idle_and_running_runtime,
};
use crate::support::{
    Events, Fixture, MAX_WAIT, block_until, everywhere_outside, millis, pool_node,
};

everywhere_outside!(released_locks_are_freed, loss_found_by_release_is_reported_and_freed);

fn released_locks_are_freed(fixture: Fixture) {
    assert_released_locks_are_freed(&fixture.manager());
}

#[test]
fn released_locks_of_pool_are_freed() {
    let fixture = Fixture::with_servers(1);
    let builder = LockManager::single(pool_node(&fixture.servers()[0].url()));
    assert_released_locks_are_freed(&builder.node_timeout(MAX_WAIT).build().unwrap());
}

#[cfg(feature = "test-util")]
#[test]
fn later_acquires_resend_failed_release_and_free_its_lock() {
    let (node, faults) = redlatch::Node::in_memory_with_faults();
    let (manager, live) = (LockManager::single(node).build().unwrap(), LiveLocks::default());
    let (_idle, running) = idle_and_running_runtime(&manager);
    running.block_on(async {
        let guard = live.track(manager.lock("k").ttl(crate::support::LONG_TTL)).await.unwrap();
        faults.down();
        drop(guard);
        faults.up();
        crate::support::eventually("the release is resent", async || {
            drop(manager.lock("other").await.unwrap());
            !manager.inspect("k").await.unwrap().is_held()
        })
        .await;
    });
    live.wait_until_freed();
}

fn loss_found_by_release_is_reported_and_freed(fixture: Fixture) {
    let (manager, live, events) = (fixture.manager(), LiveLocks::default(), Events::default());
    let (_idle, running) = idle_and_running_runtime(&manager);
    for request in [live.track(manager.lock("a")), manager.lock("b").on_renewal(events.callback())]
    {
        running.block_on(async {
            let guard = request.auto_renew().await.unwrap();
            manager.release(guard.key(), guard.owner_token()).await.unwrap();
            assert!(guard.release().await.unwrap_err().is_not_held());
        });
    }
    block_until("a later acquire has the loss reported", || {
        manager.lock("other").blocking_run(|_| ()).unwrap();
        events.losses() == [LossReason::Taken]
    });
    live.wait_until_freed();
}

#[test]
fn loss_is_reported_in_standby_task_only_after_one_second() {
    let manager = Fixture::in_memory(1).manager_without_stall_check();
    let (_idle, _) = idle_and_running_runtime(&manager);
    let paused = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    // The future of `block_on` is not a task, so a callback inside the acquire has no task ID.
    paused.block_on(async {
        let (task_id_tx, task_id_rx) = channel();
        let request =
            manager.lock("k").on_renewal(move |_| task_id_tx.send(task::try_id()).unwrap());
        let guard = request.auto_renew().await.unwrap();
        manager.release("k", guard.owner_token()).await.unwrap();
        assert!(guard.release().await.unwrap_err().is_not_held());
        let acquire_and_run_tasks = async || {
            drop(manager.lock("other").await.unwrap());
            sleep(millis(1)).await;
        };

        sleep(millis(999)).await;
        acquire_and_run_tasks().await;
        assert!(task_id_rx.try_recv().is_err(), "the loss was reported after 999 ms");
        acquire_and_run_tasks().await;
        let task_id = task_id_rx.try_recv().expect("the loss is reported after 1 s");
        assert!(task_id.is_some(), "the callback ran inside the acquire");
    });
}
