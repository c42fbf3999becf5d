//! The runtime of the tasks that an `on_renewal` callback spawns.

use std::sync::mpsc;
use std::thread;

use redlatch::{LockManager, LockRequest, Node, RenewalEvent};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::runtimes::{runtime, threaded};
use crate::support::stall::renewed;
use crate::support::{Events, Fixture, MAX_WAIT, block_until, millis, test_node, with_timeout};

/// The task starts only after the manager has been closed and dropped, which ends the dedicated thread.
#[test]
fn task_spawned_at_loss_after_move_runs_on_runtime_of_program() {
    let (fixture, runtime) = (Fixture::with_servers(1), threaded());
    let server = &fixture.servers()[0];
    let manager = LockManager::single(test_node(server.url())).build().unwrap();
    let (lost_tx, lost_rx) = mpsc::channel();
    let callback = move |event: &RenewalEvent| {
        if let RenewalEvent::Lost { .. } = event {
            let (start_tx, start_rx) = oneshot::channel::<()>();
            let task = tokio::spawn(async { start_rx.await.map(|()| Handle::current().id()) });
            lost_tx.send((thread::current(), start_tx, task)).unwrap();
        }
    };
    let guard = runtime.block_on(async { renewed(&manager, "k").on_renewal(callback).await });
    let guard = guard.unwrap();
    server.pause();
    let (callback_thread, start_tx, task) = lost_rx.recv_timeout(MAX_WAIT).unwrap();
    assert_eq!(callback_thread.name(), Some("redlatch"), "the outage has moved the manager");
    server.resume();
    runtime.block_on(manager.close());
    drop((guard, manager));
    start_tx.send(()).expect("the task is not cancelled");
    let task_runtime = runtime.block_on(with_timeout(task)).expect("the task is not cancelled");
    assert_eq!(task_runtime, Ok(runtime.handle().id()));
}

fn request_on_dedicated_thread() -> LockRequest {
    let manager = LockManager::single(Node::in_memory()).dedicated_runtime().build().unwrap();
    manager.lock("k").auto_renew_every(millis(10))
}

#[test]
fn callback_of_ended_runtime_is_still_called_but_its_tasks_are_cancelled() {
    let ((tasks_tx, tasks_rx), events) = (mpsc::channel(), Events::default());
    let record = events.callback();
    let guard = threaded().block_on(async {
        let request = request_on_dedicated_thread().on_renewal(move |event| {
            let _sent = tasks_tx.send(tokio::spawn(std::future::pending::<()>()));
            record(event);
        });
        request.await.unwrap()
    });
    let renewals = events.renewals();
    block_until("the callback is called again", || events.renewals() > renewals + 1);
    let task = tasks_rx.try_iter().last().unwrap();
    assert!(runtime().block_on(with_timeout(task)).unwrap_err().is_cancelled());
    assert!(guard.is_valid());
}

#[test]
fn callback_registered_outside_runtime_spawns_on_runtime_of_manager() {
    let (threads_tx, threads_rx) = mpsc::channel();
    let request = request_on_dedicated_thread().on_renewal(move |_| {
        let threads_tx = threads_tx.clone();
        tokio::spawn(async move { threads_tx.send(thread::current()) });
    });
    let _guard = request.blocking_acquire().unwrap();
    assert_eq!(threads_rx.recv_timeout(MAX_WAIT).unwrap().name(), Some("redlatch"));
}
