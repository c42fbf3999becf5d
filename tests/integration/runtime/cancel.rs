//! Cancel safety: a future dropped at any await point or after any delay leaves no lock on any node.

use std::time::Duration;

use redlatch::{LockGuard, LockManager, OwnerToken, Result};

use crate::support::{
    Fixture, Proxy, Rng, Server, eventually, everywhere, millis, on_servers, poll_times, secs,
    spin, with_timeout,
};

everywhere!(
    acquire_dropped_at_every_await_leaves_nothing,
    try_acquire_dropped_at_every_await_leaves_nothing,
    acquire_or_extend_dropped_at_every_await_leaves_nothing,
    run_dropped_at_every_await_leaves_nothing,
    extend_dropped_at_every_await_leaves_nothing,
    release_dropped_at_every_await_leaves_nothing,
    waiting_acquire_dropped_at_every_await_leaves_nothing,
    dropped_waiter_does_not_affect_holder,
    dropped_waiter_lets_next_waiter_acquire,
    acquire_dropped_after_any_delay_leaves_nothing,
    acquire_cancelled_by_tokio_timeout_leaves_nothing,
);

on_servers!(
    acquire_dropped_while_server_is_paused_leaves_nothing,
    release_dropped_while_server_is_paused_leaves_nothing,
    run_dropped_while_server_is_paused_leaves_nothing,
    acquire_dropped_before_delayed_reply_leaves_nothing,
    acquire_with_lost_reply_leaves_nothing,
    acquire_interrupted_by_disconnect_leaves_nothing,
    acquire_failed_by_node_timeout_leaves_nothing,
);

/// Calls `start(key, polls)` with `polls` = 0, 1, 2, ... until the future has completed twice, and repeats that
/// [`ROUNDS`] times. `start` drops its future after `polls` polls, and gets a new key for every call.
async fn at_every_await<T>(mut start: impl AsyncFnMut(u32, usize) -> Option<T>) {
    let mut key = 0;
    for _ in 0..ROUNDS {
        let (mut polls, mut finished) = (0, 0);
        while finished < 2 {
            key += 1;
            let output = start(key, polls).await;
            finished += u32::from(output.is_some());
            polls += 1;
            assert!(polls < 1000, "the future never completes");
        }
    }
}

async fn acquire_dropped_at_every_await_leaves_nothing(fixture: Fixture) {
    let manager = fixture.manager();
    at_every_await(async |key, polls| poll_times(polls, request(&manager, key).acquire()).await)
        .await;
    assert_no_locks_left(&fixture).await;
}

async fn try_acquire_dropped_at_every_await_leaves_nothing(fixture: Fixture) {
    let manager = fixture.manager();
    at_every_await(async |key, polls| {
        poll_times(polls, request(&manager, key).try_acquire()).await
    })
    .await;
    assert_no_locks_left(&fixture).await;
}

async fn acquire_or_extend_dropped_at_every_await_leaves_nothing(fixture: Fixture) {
    let manager = fixture.manager();
    let owner = OwnerToken::new("worker-7").unwrap();
    at_every_await(async |key, polls| {
        let request = request(&manager, key).owner(owner.clone());
        poll_times(polls, request.acquire_or_extend()).await
    })
    .await;
    assert_no_locks_left(&fixture).await;
}

async fn run_dropped_at_every_await_leaves_nothing(fixture: Fixture) {
    let manager = fixture.manager();
    at_every_await(async |key, polls| {
        let work = async |_: &LockGuard| {
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        };
        poll_times(polls, request(&manager, key).run(work)).await
    })
    .await;
    assert_no_locks_left(&fixture).await;
}

async fn extend_dropped_at_every_await_leaves_nothing(fixture: Fixture) {
    let manager = fixture.manager();
    at_every_await(async |key, polls| {
        let guard = request(&manager, key).acquire().await.unwrap();
        let deadline = guard.valid_until();
        let output = poll_times(polls, guard.extend(secs(900))).await;
        assert!(guard.is_valid() && guard.valid_until() >= deadline);
        output
    })
    .await;
    assert_no_locks_left(&fixture).await;
}

async fn release_dropped_at_every_await_leaves_nothing(fixture: Fixture) {
    let manager = fixture.manager();
    at_every_await(async |key, polls| {
        let guard = request(&manager, key).auto_renew().await.unwrap();
        poll_times(polls, guard.release()).await
    })
    .await;
    assert_no_locks_left(&fixture).await;
}

async fn waiting_acquire_dropped_at_every_await_leaves_nothing(fixture: Fixture) {
    let (holder, waiter) = (fixture.manager(), fixture.manager());
    for polls in 0..40 {
        let guard = request(&holder, 1).acquire().await.unwrap();
        let wait = poll_times(polls, request(&waiter, 1).acquire());
        let release = async {
            tokio::task::yield_now().await;
            guard.release().await.unwrap();
        };
        with_timeout(futures_util::future::join(wait, release)).await;
    }
    assert_no_locks_left(&fixture).await;
}

async fn dropped_waiter_does_not_affect_holder(fixture: Fixture) {
    let guard = request(&fixture.manager(), 1).acquire().await.unwrap();
    let waiter = fixture.manager();
    for polls in 0..30 {
        let wait = poll_times(polls, request(&waiter, 1).acquire());
        let got = tokio::time::timeout(millis(3), wait).await.ok().flatten();
        assert!(got.is_none(), "the lock is held");
    }
    waiter.close().await;
    guard.extend(secs(600)).await.expect("the lock is still held on a majority");
    let holder = fixture.holder("1").await;
    assert_eq!(holder.as_deref(), Some(guard.owner_token().as_str()));
}

async fn dropped_waiter_lets_next_waiter_acquire(fixture: Fixture) {
    let (holder, waiters) = (fixture.manager(), fixture.manager());
    for polls in 0..10 {
        let guard = request(&holder, 1).acquire().await.unwrap();
        let mut first = Box::pin(request(&waiters, 1).acquire());
        let second = tokio::spawn(request(&waiters, 1).acquire());
        for _ in 0..polls {
            let waiting = tokio::time::timeout(Duration::from_micros(100), &mut first).await;
            assert!(waiting.is_err(), "the lock is held");
        }
        guard.release().await.unwrap();
        drop(first);
        with_timeout(second).await.unwrap().unwrap().release().await.unwrap();
    }
    assert_no_locks_left(&fixture).await;
}

async fn acquire_dropped_after_any_delay_leaves_nothing(fixture: Fixture) {
    let (manager, mut rng) = (fixture.manager(), Rng::new(5));
    let _warm = request(&manager, 0).acquire().await.unwrap();
    for key in 1..200 {
        let delay = rng.duration(millis(1));
        drop_after(delay, request(&manager, key).acquire()).await;
    }
    drop(_warm);
    assert_no_locks_left(&fixture).await;
}

async fn acquire_cancelled_by_tokio_timeout_leaves_nothing(fixture: Fixture) {
    let (manager, mut rng) = (fixture.manager(), Rng::new(6));
    for key in 1..50 {
        let timeout = rng.duration(millis(3));
        let acquire = tokio::time::timeout(timeout, request(&manager, key % 5).acquire());
        drop(acquire.await);
    }
    assert_no_locks_left(&fixture).await;
}

async fn acquire_dropped_while_server_is_paused_leaves_nothing(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    request(&manager, 0).acquire().await.unwrap().release().await.unwrap();
    fixture.servers()[0].pause();
    for key in 1..60_usize {
        let acquire = request(&manager, u32::try_from(key).unwrap()).acquire();
        drop(tokio::time::timeout(millis(1), poll_times(key % 6, acquire)).await);
    }
    fixture.servers()[0].resume();
    assert_no_locks_left(&fixture).await;
}

async fn release_dropped_while_server_is_paused_leaves_nothing(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    let mut guards = Vec::new();
    for key in 0..30 {
        guards.push(request(&manager, key).acquire().await.unwrap());
    }
    fixture.servers()[0].pause();
    for (polls, guard) in guards.into_iter().enumerate() {
        drop(tokio::time::timeout(millis(1), poll_times(polls % 5, guard.release())).await);
    }
    fixture.servers()[0].resume();
    assert_no_locks_left(&fixture).await;
}

async fn run_dropped_while_server_is_paused_leaves_nothing(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    for key in 0..5 {
        let run = request(&manager, key).run(async |_| {
            fixture.servers()[0].pause();
            std::future::pending::<()>().await;
        });
        drop(tokio::time::timeout(millis(50), run).await);
        fixture.servers()[0].resume();
    }
    assert_no_locks_left(&fixture).await;
}

async fn acquire_dropped_before_delayed_reply_leaves_nothing(fixture: Fixture) {
    let (proxies, manager) = proxied(&fixture, secs(10));
    proxies.iter().for_each(|proxy| proxy.delay_replies(millis(3)));
    let mut rng = Rng::new(7);
    for key in 0..100 {
        let delay = rng.duration(millis(12));
        drop_after(delay, request(&manager, key).acquire()).await;
    }
    proxies.iter().for_each(Proxy::heal);
    assert_no_locks_left(&fixture).await;
}

async fn acquire_with_lost_reply_leaves_nothing(fixture: Fixture) {
    let (proxies, manager) = proxied(&fixture, millis(100));
    request(&manager, 0).acquire().await.unwrap().release().await.unwrap();
    proxies.iter().for_each(Proxy::drop_replies);
    let error = with_timeout(request(&manager, 1).try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    proxies.iter().for_each(Proxy::heal);
    assert_no_locks_left(&fixture).await;
}

async fn acquire_interrupted_by_disconnect_leaves_nothing(fixture: Fixture) {
    let (proxies, manager) = proxied(&fixture, secs(1));
    proxies.iter().for_each(|proxy| proxy.delay_replies(millis(1)));
    let mut rng = Rng::new(8);
    for key in 0..40 {
        let delay = rng.duration(millis(8));
        let disconnect = async {
            spin(delay).await;
            let chosen = usize::try_from(rng.next() % 7).unwrap() % proxies.len();
            proxies[chosen].disconnect_all();
        };
        let (acquired, ()) =
            futures_util::future::join(request(&manager, key).try_acquire(), disconnect).await;
        drop(acquired);
    }
    proxies.iter().for_each(Proxy::heal);
    assert_no_locks_left(&fixture).await;
}

async fn acquire_failed_by_node_timeout_leaves_nothing(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    request(&manager, 0).acquire().await.unwrap().release().await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    for key in 1..4 {
        let error = with_timeout(request(&manager, key).try_acquire()).await.unwrap_err();
        assert!(error.is_unavailable(), "{error:?}");
    }
    fixture.servers().iter().for_each(Server::resume);
    assert_no_locks_left(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_dropped_on_another_thread_leaves_nothing() {
    let fixture = Fixture::with_servers(3);
    let (manager, mut rng) = (fixture.manager(), Rng::new(9));
    for key in 0..200 {
        let task = tokio::spawn(request(&manager, key % 20).acquire());
        spin(rng.duration(millis(2))).await;
        task.abort();
        drop(task.await);
    }
    assert_no_locks_left(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn futures_dropped_on_another_thread_leave_nothing_on_one_server() {
    let fixture = Fixture::with_servers(1);
    let (manager, mut rng) = (fixture.manager(), Rng::new(10));
    for key in 0..200 {
        let cycle = lock_lifecycle(manager.clone(), key % 20);
        let task = tokio::spawn(cycle);
        spin(rng.duration(millis(2))).await;
        task.abort();
        drop(task.await);
    }
    assert_no_locks_left(&fixture).await;
}

/// Acquires, extends and releases a lock in one future.
async fn lock_lifecycle(manager: LockManager, key: u32) -> Result<()> {
    let guard = request(&manager, key).auto_renew_every(millis(1)).await?;
    guard.extend(secs(700)).await?;
    guard.release().await
}

/// Returns a request with a TTL so long that only a release can free the key during the test.
fn request(manager: &LockManager, key: u32) -> redlatch::LockRequest {
    manager.lock(key.to_string()).ttl(secs(600))
}

async fn drop_after<F: Future>(delay: Duration, future: F) {
    tokio::select! {
        biased;
        _ = future => {}
        () = spin(delay) => {}
    }
}

/// Returns a manager that connects to each server through a fault-injecting proxy.
fn proxied(fixture: &Fixture, node_timeout: Duration) -> (Vec<Proxy>, LockManager) {
    let proxies: Vec<_> = fixture.servers().iter().map(Proxy::start).collect();
    let manager = LockManager::quorum(proxies.iter().map(Proxy::url));
    let manager = manager.node_timeout(node_timeout).build().unwrap();
    (proxies, manager)
}

async fn assert_no_locks_left(fixture: &Fixture) {
    eventually("no node holds a lock key", async || fixture.lock_keys().is_empty()).await;
    let inspector = fixture.manager();
    for key in 0..200 {
        let key = key.to_string();
        eventually("the key is free", async || !inspector.inspect(&key).await.unwrap().is_held())
            .await;
    }
}

/// How many times [`at_every_await`] repeats its sweep.
const ROUNDS: u32 = 10;
