//! Bursts above a connection's in-flight limit. Time spent queued in the client must not count against the server.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use redlatch::{IntoNode, LockManager, Result, deadpool_redis};
use tokio::task::JoinHandle;
use tokio::time::advance;

use crate::support::{Proxy, Server, bulk_without_timers, eventually, millis, secs, with_timeout};

/// More requests than a connection writes before it waits for replies.
const BURST: usize = 3_000;

/// Returns a connected manager whose server has cached the scripts.
async fn warm_manager(node: impl IntoNode, node_timeout: Duration) -> LockManager {
    let builder = LockManager::single(node).node_timeout(node_timeout);
    let manager = builder.release_timeout(secs(20)).ttl(secs(600)).build().unwrap();
    eventually("a lock is taken and released", async || {
        match manager.lock("warm").try_acquire().await {
            Ok(guard) => guard.release().await.is_ok(),
            Err(_) => false,
        }
    })
    .await;
    manager
}

/// Acquires and releases `count` locks concurrently, each in its own task.
fn spawn_lock_cycles(manager: &LockManager, count: usize) -> Vec<JoinHandle<Result<()>>> {
    let cycle = |n| {
        let request = manager.lock(format!("k{n}"));
        tokio::spawn(async move { request.try_acquire().await?.release().await })
    };
    (0..count).map(cycle).collect()
}

async fn assert_all_succeed(cycles: Vec<JoinHandle<Result<()>>>) {
    let results = with_timeout(join_all(cycles)).await;
    let failed: Vec<_> = results.into_iter().filter_map(|cycle| cycle.unwrap().err()).collect();
    assert!(failed.is_empty(), "{} failed, the first: {}", failed.len(), failed[0]);
}

/// The thread blocks after the requests are enqueued and before they are written. A jump of the frozen clock stands for
/// that, because on a real clock an overloaded machine can delay the replies beyond the node timeout.
#[tokio::test]
async fn blocked_thread_does_not_time_out_requests() {
    let server = Server::start();
    let manager = warm_manager(server.url(), secs(1)).await;
    bulk_without_timers(async {
        let cycles = spawn_lock_cycles(&manager, BURST);
        // This task runs after all the others have enqueued their requests, and before the driver writes them.
        tokio::spawn(advance(millis(2_500))).await.unwrap();
        assert_all_succeed(cycles).await;
    })
    .await;
}

/// Replies arrive in chunks. Each gap is below the node timeout, but all replies together take longer.
#[tokio::test]
async fn queued_requests_do_not_time_out_while_replies_arrive() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = warm_manager(proxy.url(), secs(1)).await;
    proxy.delay_replies(millis(100));
    let guards = bulk_without_timers(async {
        let acquire = |n| manager.lock(format!("k{n}")).try_acquire();
        let mut acquires: FuturesUnordered<_> = (0..2 * BURST).map(acquire).collect();
        let mut guards = Vec::new();
        while let Some(guard) = acquires.next().await {
            guards.push(guard.unwrap());
            // That is more than can be in flight, so a reply has arrived since the clock last advanced.
            if guards.len() % 1_100 == 0 {
                advance(millis(400)).await;
            }
        }
        guards
    });
    assert_eq!(guards.await.len(), 2 * BURST);
}

/// A pool's connection has a low in-flight limit.
#[tokio::test]
async fn requests_beyond_pool_in_flight_limit_do_not_time_out() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let pool = deadpool_redis::Config::from_url(proxy.url()).create_pool(None).unwrap();
    let manager = warm_manager(&pool, secs(1)).await;
    proxy.delay_replies(millis(200));
    assert_all_succeed(spawn_lock_cycles(&manager, 320)).await;
}

#[tokio::test]
async fn queued_requests_fail_when_server_is_unresponsive() {
    let server = Server::start();
    let manager = warm_manager(server.url(), millis(500)).await;
    server.pause();
    for cycle in with_timeout(join_all(spawn_lock_cycles(&manager, BURST))).await {
        let error = cycle.unwrap().unwrap_err();
        assert!(error.is_unavailable(), "{error}");
    }
    server.resume();
    eventually("no lock is left", async || server.lock_keys().is_empty()).await;
}

/// Polls each call once, so that it enqueues its request.
async fn poll_each_once<T: Future>(calls: impl Iterator<Item = T>) -> Vec<Pin<Box<T>>> {
    let mut calls: Vec<_> = calls.map(Box::pin).collect();
    poll_fn(|cx| {
        assert!(calls.iter_mut().all(|call| call.as_mut().poll(cx).is_pending()));
        Poll::Ready(())
    })
    .await;
    calls
}

#[tokio::test]
async fn cancelled_burst_is_undone_in_order() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = warm_manager(proxy.url(), secs(20)).await;
    proxy.hold_requests();
    let requests = (0..BURST).map(|n| manager.lock(format!("k{n}")).try_acquire());
    drop(poll_each_once(requests).await);
    let last = manager.lock(format!("k{}", BURST - 1)).try_acquire();
    proxy.heal();
    drop(with_timeout(last).await.expect("the cancelled acquire was undone first"));
    eventually("no lock is left", async || server.lock_keys().is_empty()).await;
}

/// The connection is retired with more requests queued than the in-flight limit. Acquires that arrive late are undone.
#[tokio::test]
async fn burst_in_flight_on_stalled_connection_is_undone() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = warm_manager(proxy.url(), millis(500)).await;
    proxy.stall();
    let cycles = with_timeout(join_all(spawn_lock_cycles(&manager, BURST))).await;
    assert!(cycles.into_iter().any(|cycle| cycle.unwrap().is_err()), "the stall caused no failure");
    proxy.unstall();
    eventually("the stalled connection is closed", async || {
        let clients: String = server.query(&["CLIENT", "LIST", "TYPE", "normal"]);
        // The new connection and the test's own remain.
        clients.lines().count() <= 2
    })
    .await;
    eventually("no lock is left", async || server.lock_keys().is_empty()).await;
}
