//! Requests that wait for the health check of an idle connection. These tests choose the kind of connection themselves.

use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use redlatch::{LockGuard, LockManager, OwnerToken};

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, Server, Trace, advance_clock, eventually, millis,
    on_servers, pool_node, secs, wait_until_all_reply, with_timeout, without_timers,
};

/// Longer than the idle time after which a connection needs a health check.
const IDLE: Duration = secs(6);
const NODE_TIMEOUT: Duration = secs(10);

on_servers!(drop_after_idle_period_releases_while_thread_blocks);

fn native_manager(urls: impl IntoIterator<Item = String>) -> LockManager {
    LockManager::quorum(urls).node_timeout(NODE_TIMEOUT).ttl(LONG_TTL).build().unwrap()
}

async fn stay_idle(manager: &LockManager) {
    wait_until_all_reply(manager).await;
    advance_clock(IDLE).await;
}

async fn acquire_each_kind(manager: &LockManager) -> Vec<LockGuard> {
    let requests = [
        manager.lock("plain"),
        manager.lock("reader").shared(),
        manager.lock("unfenced").unfenced(),
        manager.lock("chosen").owner(OwnerToken::new("me").unwrap()),
    ];
    with_timeout(try_join_all(requests.map(|request| request.try_acquire()))).await.unwrap()
}

async fn drop_after_idle_period_releases_while_thread_blocks(fixture: Fixture) {
    let manager = native_manager(fixture.servers().iter().map(Server::url));
    let guards = acquire_each_kind(&manager).await;
    for guard in &guards {
        fixture.wait_until_set(guard.key()).await;
    }
    stay_idle(&manager).await;
    drop(guards);
    let started = Instant::now();
    while !fixture.lock_keys().is_empty() {
        assert!(started.elapsed() < MAX_WAIT, "not released: {:?}", fixture.lock_keys());
        thread::sleep(millis(5));
    }
}

#[tokio::test]
async fn drop_after_idle_period_does_not_overtake_complete() {
    let server = Server::start();
    let manager = native_manager([server.url()]);
    let request = || manager.lock("job").owner(OwnerToken::new("me").unwrap());
    let expired = request().ttl(secs(60)).await.unwrap();
    let current = request().acquire_or_extend().await.unwrap();
    wait_until_all_reply(&manager).await;
    advance_clock(secs(60)).await;
    let (completed, ()) = tokio::join!(biased; current.complete(LONG_TTL), async { drop(expired) });
    completed.unwrap();
    assert!(manager.inspect("job").await.unwrap().is_done());
}

/// What happens to the copies of releases after their connection has been replaced.
enum Copies {
    Late,
    Lost,
}

/// Drops guards on a connection that has gone silent. Asserts that their keys can be locked again, that the new locks are
/// kept, and that no warning is logged.
async fn assert_copies_are_harmless(copies: Copies) {
    let (server, trace) = (Server::start(), Trace::start());
    let proxy = Proxy::start(&server);
    let manager = native_manager([proxy.url()]);
    let guards = acquire_each_kind(&manager).await;
    stay_idle(&manager).await;
    match copies {
        Copies::Late => proxy.stall(),
        Copies::Lost => proxy.blackhole(),
    }
    drop(guards);
    let guards = acquire_each_kind(&manager).await;
    wait_until_all_reply(&manager).await;
    match copies {
        Copies::Late => {
            server.reset_calls();
            proxy.unstall();
            eventually("the copies have run", async || server.calls("eval") == guards.len() as u64)
                .await;
        }
        Copies::Lost => {
            advance_clock(NODE_TIMEOUT).await;
            eventually("the copies have timed out", async || {
                trace.text().contains("connection abandoned")
            })
            .await;
        }
    }
    try_join_all(guards.into_iter().map(LockGuard::release)).await.unwrap();
    assert_eq!(manager.close().await, 0);
    assert!(trace.events().iter().all(|event| event.level != "WARN"), "{}", trace.text());
}

#[tokio::test]
async fn late_copies_of_releases_end_no_later_lock_and_cause_no_warning() {
    assert_copies_are_harmless(Copies::Late).await;
}

#[tokio::test]
async fn lost_copies_of_releases_cause_no_warning() {
    assert_copies_are_harmless(Copies::Lost).await;
}

#[tokio::test]
async fn pool_connection_closed_while_idle_is_replaced_without_timeout() {
    let server = Server::start();
    let manager = LockManager::single(pool_node(&server.url())).build().unwrap();
    wait_until_all_reply(&manager).await;
    assert!(server.query::<u32>(&["CLIENT", "KILL", "TYPE", "normal"]) > 0);
    // During these round trips, redis-rs reads the end of the closed connection.
    wait_until_all_reply(&native_manager([server.url()])).await;
    advance_clock(IDLE).await;
    drop(without_timers(manager.lock("k").try_acquire()).await.unwrap());
}
