//! More calls at one moment than a connection takes at once: what waits in the client is no fault of the server.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use redlatch::{IntoNode, LockManager, Result, deadpool_redis};
use tokio::task::JoinHandle;

use crate::support::{Proxy, Server, eventually, millis, secs, with_timeout};

/// More than are under way at a time.
const CROWD: usize = 3_000;

/// A manager whose connection stands, to a server that knows the scripts.
async fn warm(node: impl IntoNode, node_timeout: Duration) -> LockManager {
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

/// Takes and releases so many locks, each in a task and all at the same time.
fn whole_lives(manager: &LockManager, count: usize) -> Vec<JoinHandle<Result<()>>> {
    let life = |n| {
        let request = manager.lock(format!("k{n}"));
        tokio::spawn(async move { request.try_acquire().await?.release().await })
    };
    (0..count).map(life).collect()
}

async fn assert_all_succeed(lives: Vec<JoinHandle<Result<()>>>) {
    let ended = with_timeout(join_all(lives)).await;
    let failed: Vec<_> = ended.into_iter().filter_map(|life| life.unwrap().err()).collect();
    assert!(failed.is_empty(), "{} failed, the first: {}", failed.len(), failed[0]);
}

/// The thread is blocked between the moment when they ask and that when they are written.
#[tokio::test]
async fn a_blocked_thread_is_no_fault_of_the_server() {
    let server = Server::start();
    let manager = warm(server.url(), secs(1)).await;
    let lives = whole_lives(&manager, CROWD);
    // It runs once all have asked, and before what they ask is written.
    let blocking = tokio::spawn(async { std::thread::sleep(millis(2_500)) });
    assert_all_succeed(lives).await;
    blocking.await.unwrap();
}

/// Answers come in pieces, each a good while after the one before: long before the node timeout is over, but all of them
/// together take far longer.
#[tokio::test]
async fn those_who_wait_behind_others_have_their_own_time() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = warm(proxy.url(), secs(1)).await;
    proxy.delay_replies(millis(100));
    assert_all_succeed(whole_lives(&manager, CROWD)).await;
}

/// On the connection of a pool only a few are under way.
#[tokio::test]
async fn those_who_wait_for_room_have_their_own_time() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let pool = deadpool_redis::Config::from_url(proxy.url()).create_pool(None).unwrap();
    let manager = warm(pool, secs(1)).await;
    proxy.delay_replies(millis(200));
    assert_all_succeed(whole_lives(&manager, 320)).await;
}

#[tokio::test]
async fn whoever_waits_behind_a_silent_server_fails_too() {
    let server = Server::start();
    let manager = warm(server.url(), millis(500)).await;
    server.pause();
    for life in with_timeout(join_all(whole_lives(&manager, CROWD))).await {
        let error = life.unwrap().unwrap_err();
        assert!(error.is_unavailable(), "{error}");
    }
    server.resume();
    eventually("nothing is left", async || server.lock_keys().is_empty()).await;
}

/// Calls that have asked: each was polled once.
async fn asked<T: Future>(calls: impl Iterator<Item = T>) -> Vec<Pin<Box<T>>> {
    let mut calls: Vec<_> = calls.map(Box::pin).collect();
    poll_fn(|cx| {
        assert!(calls.iter_mut().all(|call| call.as_mut().poll(cx).is_pending()));
        Poll::Ready(())
    })
    .await;
    calls
}

#[tokio::test]
async fn what_was_given_up_in_a_crowd_is_undone_in_its_order() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = warm(proxy.url(), secs(20)).await;
    proxy.hold_requests();
    let requests = (0..CROWD).map(|n| manager.lock(format!("k{n}")).try_acquire());
    drop(asked(requests).await);
    let last = manager.lock(format!("k{}", CROWD - 1)).try_acquire();
    proxy.heal();
    drop(with_timeout(last).await.expect("it was given back before"));
    eventually("nothing is left", async || server.lock_keys().is_empty()).await;
}

/// The connection is given up while more wait on it than may be under way. What arrives late is undone.
#[tokio::test]
async fn what_a_crowd_has_under_way_on_a_silent_connection_is_undone() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let manager = warm(proxy.url(), millis(500)).await;
    proxy.stall();
    let lives = with_timeout(join_all(whole_lives(&manager, CROWD))).await;
    assert!(lives.into_iter().any(|life| life.unwrap().is_err()), "it was silent");
    proxy.unstall();
    eventually("the silent connection has ended", async || {
        let clients: String = server.query(&["CLIENT", "LIST", "TYPE", "normal"]);
        // Beside the next, and that which asks.
        clients.lines().count() <= 2
    })
    .await;
    eventually("nothing is left", async || server.lock_keys().is_empty()).await;
}
