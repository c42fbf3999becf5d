//! Renewals that are overdue although their runtime passes both probes, and those that must not cause a move.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use redlatch::{LockManager, RenewalEvent};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, sleep_until};

use super::runtimes::{runtime, threaded};
use crate::support::shared_process::in_own_process;
use crate::support::stall::{RenewalThreads, STALL_TTL, block_past_deadline, move_causes, renewed};
use crate::support::{
    Fixture, MAX_WAIT, Proxy, Trace, block_until, eventually, millis, pool_node, secs, test_node,
};

const OVERDUE: &str = "a renewal is overdue";

/// The drop spawns a health check, behind which all later commands wait. The other worker never runs out of work, so it does
/// not steal that task.
#[test]
fn lock_outlives_health_check_in_queue_of_blocked_worker() {
    let (fixture, runtime) = (Fixture::with_servers(1), threaded());
    let manager = LockManager::single(test_node(fixture.servers()[0].url())).build().unwrap();
    let request = manager.lock("kept").ttl(3 * STALL_TTL).auto_renew_every(secs(9));
    let kept = runtime.block_on(request.acquire()).unwrap();
    let ((blocked_tx, blocked_rx), (busy_tx, busy_rx)) = (mpsc::channel(), mpsc::channel());
    let job = runtime.spawn(async move {
        let dropped = manager.lock("dropped").await.unwrap();
        sleep(secs(6)).await; // longer than the silence after which a connection is checked
        blocked_tx.send(()).unwrap();
        busy_rx.recv_timeout(MAX_WAIT).unwrap();
        drop(dropped);
        block_past_deadline(|| kept.valid_until());
    });
    blocked_rx.recv_timeout(MAX_WAIT).unwrap();
    let (items_tx, mut items_rx) = tokio::sync::mpsc::channel(1);
    runtime.spawn(async move {
        while items_tx.send(()).await.is_ok() {
            thread::sleep(millis(1));
        }
    });
    runtime.spawn(async move {
        while items_rx.recv().await.is_some() {
            let _sent = busy_tx.send(());
            thread::sleep(millis(1));
        }
    });
    runtime.block_on(job).unwrap();
}

/// A pool looks up the host name on tokio's blocking threads.
#[test]
fn lock_on_pool_outlives_reconnect_behind_full_blocking_pool() {
    in_own_process(|| {
        let (trace, fixture) = (Trace::start_global(), Fixture::with_servers(1));
        let proxy = Proxy::start(&fixture.servers()[0]);
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).max_blocking_threads(1).enable_all().build();
        let (runtime, url) = (runtime.unwrap(), proxy.url().replace("127.0.0.1", "localhost"));
        let manager = LockManager::single(pool_node(&url)).build().unwrap();
        let guard = runtime.block_on(renewed(&manager, "k").ttl(2 * STALL_TTL).acquire()).unwrap();
        let (_done_tx, done_rx) = mpsc::channel::<()>();
        runtime.spawn_blocking(move || done_rx.recv());
        proxy.disconnect_all();
        block_past_deadline(|| guard.valid_until());
        assert_eq!(move_causes(&trace), [OVERDUE]);
    });
}

/// Several checks find the timer probe late, the lock about to expire and its renewal overdue.
#[test]
fn manager_does_not_move_while_callback_blocks_background_task() {
    in_own_process(|| {
        let (trace, fixture) = (Trace::start_global(), Fixture::with_servers(1));
        let has_blocked = AtomicBool::new(false);
        let ((checked_tx, checked_rx), has_checked) =
            (mpsc::channel(), Arc::new(AtomicBool::new(false)));
        let may_return = has_checked.clone();
        let request =
            renewed(&fixture.manager(), "k").ttl(2 * STALL_TTL).on_renewal(move |event| {
                if let RenewalEvent::Renewed { valid_until, .. } = event
                    && !has_blocked.swap(true, Ordering::SeqCst)
                {
                    block_until("the lock will soon expire", || {
                        *valid_until < Instant::now() + secs(2)
                    });
                    checked_tx.send(()).unwrap();
                    block_until("the log is checked", || may_return.load(Ordering::SeqCst));
                }
            });
        let holder = thread::spawn(move || {
            runtime().block_on(async {
                let guard = request.await.unwrap();
                let end = guard.valid_until() + STALL_TTL;
                eventually("two renewals have succeeded", async || guard.valid_until() > end).await;
            });
        });
        checked_rx.recv_timeout(MAX_WAIT).unwrap();
        let causes = move_causes(&trace);
        has_checked.store(true, Ordering::SeqCst);
        holder.join().unwrap();
        assert_eq!(causes, [""; 0]);
    });
}

/// Longer than two intervals between checks.
const BRIEF_DELAY: Duration = millis(1_200);

/// Runs `test`, which returns the time for which a renewal was due. On a loaded machine, the runtime can stall, and that time
/// can approach the 2 s after which a move is correct.
fn assert_renewal_is_not_overdue(test: impl AsyncFnOnce(&LockManager, &Proxy) -> Duration) {
    in_own_process(|| {
        let (trace, fixture) = (Trace::start_global(), Fixture::with_servers(1));
        let (proxies, builder) = fixture.proxied();
        let due_for = runtime().block_on(async {
            fixture.preload_scripts().await;
            test(&builder.build().unwrap(), &proxies[0]).await
        });
        let is_overdue = move_causes(&trace) == [OVERDUE];
        assert!(!is_overdue || due_for > millis(1_600), "moved within {due_for:?}");
    });
}

/// The other lock causes a scan of the claims while the renewal is in flight.
#[test]
fn late_start_renewal_does_not_move_manager() {
    assert_renewal_is_not_overdue(async |manager, proxy| {
        let guard = manager.lock("k").ttl(3 * STALL_TTL).await.unwrap();
        eventually("most of the TTL has passed", async || guard.remaining() < secs(7)).await;
        let other = manager.lock("other").ttl(secs(4)).auto_renew().await.unwrap();
        let scan_at = other.valid_until() - secs(4) / 3;
        other.forget();
        sleep_until(scan_at - millis(100)).await;
        proxy.delay_replies(BRIEF_DELAY);
        let started = Instant::now();
        guard.start_renewal().unwrap();
        eventually("the lock is renewed", async || guard.remaining() > 2 * STALL_TTL).await;
        started.elapsed()
    });
}

/// The lock is already about to expire when its renewal is due.
#[test]
fn brief_outage_does_not_move_manager() {
    assert_renewal_is_not_overdue(async |manager, proxy| {
        let guard = manager.lock("k").ttl(3 * STALL_TTL).auto_renew_every(secs(14)).await.unwrap();
        proxy.hold_requests();
        let mut not_due_at = Instant::now();
        eventually("the renewal has begun", async || {
            let has_begun = proxy.held_requests() > 0;
            if !has_begun {
                not_due_at = Instant::now();
            }
            has_begun
        })
        .await;
        sleep(BRIEF_DELAY).await;
        proxy.heal();
        eventually("the lock is renewed", async || guard.remaining() > 2 * STALL_TTL).await;
        not_due_at.elapsed()
    });
}

#[tokio::test]
async fn long_outage_moves_manager_and_keeps_lock() {
    let (fixture, threads) = (Fixture::with_servers(1), RenewalThreads::default());
    let (server, ttl) = (&fixture.servers()[0], 3 * STALL_TTL);
    let manager = LockManager::single(test_node(server.url())).build().unwrap();
    let guard = threads.record(renewed(&manager, "k").ttl(ttl)).await.unwrap();
    server.pause();
    eventually("checks have found the lock about to expire", async || guard.remaining() < ttl / 5)
        .await;
    server.resume();
    eventually("the lock is renewed", async || guard.remaining() > ttl / 2).await;
    eventually("a renewal is reported after the move", async || threads.includes_dedicated()).await;
    guard.release().await.unwrap();
}
