//! Requests that wait for the health check of an idle connection. These tests choose the kind of connection themselves.

use std::pin::pin;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use redlatch::{LockGuard, LockManager, Node, OwnerToken};

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, Server, Trace, advance_clock, eventually, millis,
    on_servers, poll_times, pool_node, secs, wait_until_all_reply, with_timeout, without_timers,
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

/// Waits until a connect has failed, and asserts that this was logged at debug level with its cause.
async fn wait_for_failed_connect(trace: &Trace) {
    let find = || {
        let mut events = trace.events().into_iter();
        events.find(|event| event.fields["message"].starts_with("connecting failed"))
    };
    eventually("a connect has failed", async || find().is_some()).await;
    let event = find().unwrap();
    assert!(event.level == "DEBUG" && event.fields.contains_key("cause"), "{event:?}");
}

/// Starts a renewal whose health check is answered only after a connect has failed. No later connect succeeds either.
async fn assert_renewal_survives_failed_connect(node: impl FnOnce(&str) -> Node) {
    let (server, trace) = (Server::start(), Trace::start());
    let proxy = Proxy::start(&server);
    let builder = LockManager::single(node(&proxy.url())).node_timeout(NODE_TIMEOUT);
    let manager = builder.without_stall_check().build().unwrap();
    let guard = with_timeout(manager.lock("k").ttl(LONG_TTL).auto_renew().acquire()).await.unwrap();
    wait_until_all_reply(&manager).await;
    proxy.stall();
    proxy.reject_connections(0, usize::MAX);
    advance_clock(LONG_TTL / 2).await;
    wait_for_failed_connect(&trace).await;
    proxy.unstall();
    eventually("the lock is renewed", async || guard.remaining() > LONG_TTL / 2).await;
    guard.release().await.unwrap();
    assert!(trace.events().iter().all(|event| event.level != "WARN"), "{}", trace.text());
}

#[tokio::test]
async fn slow_native_connection_is_kept_after_failed_connect() {
    assert_renewal_survives_failed_connect(|url| Node::open(url).unwrap()).await;
}

#[tokio::test]
async fn slow_pool_connection_is_kept_after_failed_connect() {
    assert_renewal_survives_failed_connect(pool_node).await;
}

/// The node timeout is so long that the connect timeout cannot end the health check within the test.
#[tokio::test]
async fn silent_connection_and_failed_connect_fail_call_and_next_connect_follows() {
    let (server, trace) = (Server::start(), Trace::start());
    let proxy = Proxy::start(&server);
    let node_timeout = 2 * MAX_WAIT;
    let manager = LockManager::single(proxy.url()).node_timeout(node_timeout).build().unwrap();
    stay_idle(&manager).await;
    proxy.blackhole();
    proxy.reject_connections(0, usize::MAX);
    let mut ping = pin!(manager.ping());
    assert!(poll_times(1, &mut ping).await.is_none());
    wait_for_failed_connect(&trace).await;
    advance_clock(node_timeout).await;
    assert!(with_timeout(ping).await[0].round_trip().is_err());
    proxy.reject_connections(0, 0);
    wait_until_all_reply(&manager).await;
}

/// The node timeout is longer than the test may wait, so the call cannot have waited for the end of the health check.
#[tokio::test]
async fn new_connection_is_used_without_waiting_for_slow_health_check() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    let builder = LockManager::single(proxy.url()).node_timeout(2 * MAX_WAIT);
    let manager = builder.ttl(LONG_TTL).build().unwrap();
    stay_idle(&manager).await;
    proxy.stall();
    let guard = with_timeout(manager.lock("k").try_acquire()).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
}
