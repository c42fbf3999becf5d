//! Renewed locks whose runtime is blocked, idle or shut down, and the manager's move to its dedicated runtime.

use std::pin::pin;
use std::thread;

use redlatch::{LockGuard, LockManager, LockRequest};
use tokio::time::{Instant, pause, sleep};

use super::runtimes::{runtime, threaded};
use crate::support::stall::{
    RenewalThreads, STALL_TTL, assert_acquires_cancelled_during_stall_leave_no_keys,
    assert_lock_outlives_stall, block_past_deadline, block_until_next_renewal, renewed,
};
use crate::support::{
    Events, Fixture, LONG_TTL, Proxy, block_until, eventually, everywhere, everywhere_outside,
    millis, on_servers, poll_times, pool_node, secs, test_node, wait_until_all_reply,
    while_waiting, with_timeout,
};

everywhere!(lock_outlives_blocked_runtime, run_keeps_lock_while_work_blocks);

everywhere_outside!(
    set_outlives_idle_runtime,
    lock_outlives_its_runtime_and_is_released_on_drop,
    idle_worker_renews_lock_of_blocked_worker,
);

on_servers!(call_in_flight_gets_its_reply_after_move, waiter_in_flight_acquires_after_move);

async fn lock_outlives_blocked_runtime(fixture: Fixture) {
    assert_lock_outlives_stall(&fixture.manager(), &fixture.manager()).await;
}

#[tokio::test]
async fn lock_on_pool_outlives_blocked_runtime() {
    let fixture = Fixture::with_servers(1);
    let manager = LockManager::single(pool_node(&fixture.servers()[0].url())).build().unwrap();
    assert_lock_outlives_stall(&manager, &fixture.manager()).await;
}

#[tokio::test]
async fn lock_with_default_settings_is_renewed_on_dedicated_thread() {
    let (fixture, threads) = (Fixture::with_servers(1), RenewalThreads::default());
    let manager = LockManager::single(fixture.servers()[0].url()).build().unwrap();
    let guard = threads.record(manager.lock("k")).await.unwrap();
    block_until_next_renewal(&guard);
    assert!(threads.includes_dedicated());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn lock_outlives_blocked_runtime_beside_dead_and_slow_node() {
    let fixture = Fixture::with_servers(3);
    let (proxies, builder) = fixture.proxied();
    fixture.servers()[0].kill();
    proxies[1].delay_replies(millis(50));
    assert_lock_outlives_stall(&builder.build().unwrap(), &fixture.manager()).await;
}

async fn run_keeps_lock_while_work_blocks(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(STALL_TTL);
    request.run(async |guard| block_past_deadline(|| guard.valid_until())).await.unwrap();
}

fn set_outlives_idle_runtime(fixture: Fixture) {
    let idle = runtime();
    let request = fixture.manager().lock_all(["a", "b"]).ttl(STALL_TTL).auto_renew();
    let set = idle.block_on(request.acquire()).unwrap();
    block_past_deadline(|| set.valid_until());
    idle.block_on(set.release()).unwrap();
}

fn lock_outlives_its_runtime_and_is_released_on_drop(fixture: Fixture) {
    let guard = runtime().block_on(renewed(&fixture.manager(), "k").acquire()).unwrap();
    block_past_deadline(|| guard.valid_until());
    guard.blocking_extend(LONG_TTL).unwrap();
    drop(guard);
    runtime().block_on(fixture.wait_until_empty("k"));
}

/// The worker that last polled tokio's timers is blocked, and the other is parked until a task is woken.
fn idle_worker_renews_lock_of_blocked_worker(fixture: Fixture) {
    let (runtime, threads) = (threaded(), RenewalThreads::default());
    let request = threads.record(fixture.manager().lock("k").ttl(2 * STALL_TTL).auto_renew());
    let job = runtime.spawn(async move {
        let guard = request.await.unwrap();
        sleep(millis(200)).await;
        block_until_next_renewal(&guard);
        guard
    });
    let _guard = runtime.block_on(job).unwrap();
    assert!(!threads.includes_dedicated());
}

#[tokio::test]
async fn stall_of_half_the_ttl_keeps_runtime_and_connection() {
    let (fixture, threads) = (Fixture::with_servers(1), RenewalThreads::default());
    let (proxies, builder) = fixture.proxied();
    let ttl = 3 * STALL_TTL;
    let guard = threads.record(builder.build().unwrap().lock("k").ttl(ttl).auto_renew()).await;
    let (guard, connections) = (guard.unwrap(), proxies[0].accepted());
    block_until("half of the TTL is left", || guard.remaining() < ttl / 2);
    eventually("the lock is renewed", async || guard.remaining() > ttl / 2).await;
    assert!(!threads.includes_dedicated());
    assert_eq!(proxies[0].accepted(), connections);
}

#[tokio::test]
async fn stall_does_not_move_manager_for_locks_whose_renewal_has_ended() {
    let (manager, threads) = (LockManager::in_memory(), RenewalThreads::default());
    let request = manager.lock("long").ttl(LONG_TTL).auto_renew_every(millis(10));
    let _long = threads.record(request).await.unwrap();
    let stopped = renewed(&manager, "stopped").await.unwrap();
    stopped.stop_renewal();
    let limited = renewed(&manager, "limited").max_hold(STALL_TTL).await.unwrap();
    // The background task runs until it has found that `max_hold` allows no renewal.
    eventually("the first renewal is over", async || limited.remaining() < STALL_TTL / 2).await;
    threads.clear();
    block_until("the locks expire", || !stopped.is_valid() && !limited.is_valid());
    eventually("a renewal is reported", async || !threads.is_empty()).await;
    assert!(!threads.includes_dedicated());
}

#[tokio::test]
async fn stall_does_not_move_manager_whose_clock_was_paused_after_acquire() {
    let (manager, threads) = (LockManager::in_memory(), RenewalThreads::default());
    let guard = threads.record(renewed(&manager, "k")).await.unwrap();
    pause();
    thread::sleep(STALL_TTL);
    sleep(10 * STALL_TTL).await;
    assert!(guard.is_valid() && !threads.includes_dedicated());
}

/// Each of the other locks shortens the interval between the checks.
#[test]
fn locks_with_ever_shorter_ttls_do_not_postpone_move() {
    let (manager, idle, main) = (LockManager::in_memory(), runtime(), runtime());
    let guard = idle.block_on(renewed(&manager, "k").acquire()).unwrap();
    let (deadline, started) = (guard.valid_until(), Instant::now());
    block_until("the deadline has passed", || {
        let ttl = secs(4).saturating_sub(started.elapsed() / 100);
        drop(main.block_on(renewed(&manager, "other").ttl(ttl).acquire()).unwrap());
        Instant::now() > deadline
    });
    assert!(guard.is_valid());
}

/// Fewer than two tenths of the TTL are left.
#[test]
fn lock_outlives_idle_runtime_after_late_start_renewal() {
    let (manager, idle) = (LockManager::in_memory(), runtime());
    let guard = idle.block_on(manager.lock("k").ttl(secs(20)).acquire()).unwrap();
    block_until("the lock will soon expire", || guard.remaining() < millis(3_500));
    guard.start_renewal().unwrap();
    block_until_next_renewal(&guard);
}

/// A fixture of one server, and a lock whose renewal the server has answered, but the manager has not read that reply.
async fn lock_with_unread_renewal(
    kind: fn(LockRequest) -> LockRequest,
) -> (Fixture, Vec<Proxy>, LockGuard) {
    let fixture = Fixture::with_servers(1);
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let guard = kind(renewed(&builder.build().unwrap(), "k")).await.unwrap();
    let server = &fixture.servers()[0];
    proxies[0].hold_replies();
    server.reset_calls();
    eventually("the server runs a renewal", async || server.calls("pexpire") > 0).await;
    proxies[0].resume_replies();
    (fixture, proxies, guard)
}

/// The release is also sent on the old connection, where it can delete the key first.
async fn assert_release_succeeds_after_its_undo(kind: fn(LockRequest) -> LockRequest) {
    let (fixture, proxies, guard) = lock_with_unread_renewal(kind).await;
    block_until_next_renewal(&guard);
    proxies[0].stall_newest();
    let mut release = pin!(guard.release());
    while_waiting(&mut release, fixture.wait_until_deleted("k")).await;
    proxies[0].unstall();
    with_timeout(release).await.unwrap();
}

#[tokio::test]
async fn release_succeeds_after_stall_between_renewal_and_reply() {
    assert_release_succeeds_after_its_undo(|request| request).await;
}

#[tokio::test]
async fn unfenced_release_succeeds_after_stall_between_renewal_and_reply() {
    assert_release_succeeds_after_its_undo(LockRequest::unfenced).await;
}

#[tokio::test]
async fn complete_succeeds_after_stall_between_renewal_and_reply() {
    let (fixture, proxies, guard) = lock_with_unread_renewal(|request| request).await;
    let (server, value) = (&fixture.servers()[0], fixture.servers()[0].get("k"));
    block_until_next_renewal(&guard);
    proxies[0].stall_newest();
    let mut complete = pin!(guard.complete(LONG_TTL));
    while_waiting(
        &mut complete,
        eventually("the undo sets the mark", async || server.get("k") != value),
    )
    .await;
    proxies[0].unstall();
    with_timeout(complete).await.unwrap();
}

#[tokio::test]
async fn acquires_on_pool_cancelled_during_stall_leave_no_keys() {
    let fixture = Fixture::with_servers(1);
    let (_proxies, builder) = fixture.proxied_with(|url| pool_node(&url));
    let manager = builder.build().unwrap();
    assert_acquires_cancelled_during_stall_leave_no_keys(&manager, || fixture.lock_keys()).await;
}

async fn call_in_flight_gets_its_reply_after_move(fixture: Fixture) {
    fixture.preload_scripts().await;
    let manager = fixture.manager();
    let guard = renewed(&manager, "k").await.unwrap();
    wait_until_all_reply(&manager).await;
    let mut inspect = pin!(manager.inspect("k"));
    assert!(poll_times(1, &mut inspect).await.is_none());
    block_until_next_renewal(&guard);
    assert!(with_timeout(inspect).await.unwrap().is_held());
}

/// The stall is longer than the outage patience. The attempt's votes are discarded, because their connections are retired.
async fn waiter_in_flight_acquires_after_move(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(secs(3)).build().unwrap();
    let guard = renewed(&manager, "held").await.unwrap();
    wait_until_all_reply(&manager).await;
    let mut acquire = pin!(manager.lock("k").acquire());
    assert!(poll_times(1, &mut acquire).await.is_none());
    block_until_next_renewal(&guard);
    drop(with_timeout(acquire).await.unwrap());
}

/// The first renewal after the move waits for longer than the node timeout, and so times out the waiter's attempt too.
#[tokio::test]
async fn waiter_in_flight_acquires_after_move_with_slow_renewal() {
    let fixture = Fixture::with_servers(1);
    let (proxy, events) = (Proxy::start(&fixture.servers()[0]), Events::default());
    let builder = LockManager::single(test_node(proxy.url())).outage_patience(secs(5));
    let manager = builder.build().unwrap();
    let request = renewed(&manager, "held").ttl(2 * STALL_TTL).on_renewal(events.callback());
    let guard = request.await.unwrap();
    let mut acquire = pin!(manager.lock("k").acquire());
    assert!(poll_times(1, &mut acquire).await.is_none());
    proxy.hold_replies();
    block_until("a renewal fails", || events.failures() > 0);
    proxy.heal();
    block_until_next_renewal(&guard);
    drop(with_timeout(acquire).await.unwrap());
}

#[test]
fn subscriber_of_idle_runtime_restarts_after_move() {
    let (fixture, idle, main) = (Fixture::with_servers(1), runtime(), threaded());
    let (manager, other) = (fixture.manager(), fixture.manager());
    let _held = main.block_on(other.lock_all(["a", "b"]).acquire()).unwrap();
    let guard = idle.block_on(async {
        let guard = renewed(&manager, "k").await.unwrap();
        while_waiting(manager.lock("a").acquire(), fixture.wait_for_subscriber("a")).await;
        guard
    });
    block_until_next_renewal(&guard);
    main.block_on(while_waiting(manager.lock("b").acquire(), fixture.wait_for_subscriber("b")));
}

#[test]
fn healing_of_idle_runtime_restarts_after_move() {
    let (fixture, idle) = (Fixture::with_servers(3), runtime());
    let (proxies, builder) = fixture.proxied();
    let server = &fixture.servers()[0];
    server.query::<()>(&["SET", "k", "rival"]);
    // The refusal arrives first, so that healing starts before `block_on` returns.
    proxies[1].delay_replies(millis(100));
    let guard = idle.block_on(renewed(&builder.build().unwrap(), "k").acquire()).unwrap();
    server.del("k");
    block_until("the lock is healed", || server.get("k").is_some());
    fixture.servers()[2].kill();
    block_past_deadline(|| guard.valid_until());
}
