//! How soon a waiter gets a lock that has become free, and how many round trips that takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redlatch::deadpool_redis::redis::Client;
use redlatch::{OwnerToken, Retry};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::shared_process::uninterrupted;
use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, eventually, everywhere, millis, on_servers, poll_times,
    secs, with_timeout,
};

everywhere!(
    lock_all_does_not_overtake_local_waiter,
    blocked_lock_all_keeps_only_sorted_prefix,
    kept_key_does_not_consume_limited_retries,
);

on_servers!(
    local_waiter_sends_acquire_directly_behind_release,
    lock_all_sends_all_acquires_before_first_reply,
    waiter_polls_foreign_locks_by_retry_policy,
    group_waiter_polls_foreign_locks_by_retry_policy,
    waiter_does_not_poll_own_kinds_of_lock,
    release_with_min_hold_publishes_recheck,
);

async fn local_waiter_sends_acquire_directly_behind_release(fixture: Fixture) {
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.node_timeout(LONG_TTL).build().unwrap();
    manager.ping().await;
    // The second request queues behind the first, so it sends nothing until the release.
    let mut first = Box::pin(manager.lock("k").acquire());
    assert!(poll_times(1, &mut first).await.is_none());
    let mut second = Box::pin(manager.lock("k").holder("second").acquire());
    assert!(poll_times(1, &mut second).await.is_none());
    let guard = first.await.unwrap();
    assert!(poll_times(1, &mut second).await.is_none());

    proxies.iter().for_each(Proxy::hold_replies);
    drop(guard);
    assert!(poll_times(1, &mut second).await.is_none());
    eventually("all servers have granted the second request", async || {
        let is_second = |value: String| value.starts_with("second/");
        fixture.servers().iter().all(|server| server.get("k").is_some_and(is_second))
    })
    .await;
    proxies.iter().for_each(Proxy::resume_replies);
    with_timeout(second).await.unwrap().release().await.unwrap();
}

async fn lock_all_sends_all_acquires_before_first_reply(fixture: Fixture) {
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.node_timeout(LONG_TTL).build().unwrap();
    manager.ping().await;
    proxies.iter().for_each(Proxy::hold_replies);
    let set = tokio::spawn(manager.lock_all((0..20).map(|n| format!("k{n}"))).acquire());
    let expected = 20 * fixture.servers().len();
    eventually("all keys are set", async || fixture.lock_keys().len() == expected).await;
    proxies.iter().for_each(Proxy::resume_replies);
    with_timeout(set).await.unwrap().unwrap().release().await.unwrap();
}

async fn lock_all_does_not_overtake_local_waiter(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("b").await.unwrap();
    let mut waiter = Box::pin(manager.lock("b").acquire());
    assert!(poll_times(1, &mut waiter).await.is_none());
    guard.release().await.unwrap();
    // "b" is free, but its waiter is not being polled.
    let set = manager.lock_all(["a", "b"]).acquire();
    assert!(tokio::time::timeout(millis(300), set).await.is_err());
    with_timeout(waiter).await.unwrap().release().await.unwrap();
}

async fn blocked_lock_all_keeps_only_sorted_prefix(fixture: Fixture) {
    let guard = fixture.manager().lock("b").await.unwrap();
    fixture.wait_until_set("b").await;
    let set = tokio::spawn(fixture.manager().lock_all(["a", "b", "c"]).acquire());
    eventually("the set holds its first key", async || fixture.holder("a").await.is_some()).await;
    // This would deadlock if the set kept "c".
    let later = with_timeout(fixture.manager().lock("c").acquire()).await.unwrap();
    drop((guard, later));
    assert!(with_timeout(set).await.unwrap().unwrap().keys().eq(["a", "b", "c"]));
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn hand_over_between_managers_takes_one_attempt_on_all_nodes_in_memory() {
    let (nodes, faults): (Vec<_>, Vec<_>) =
        (0..3).map(|_| redlatch::Node::in_memory_with_faults()).unzip();
    faults.iter().for_each(|node| node.delay(millis(10)));
    let manager = || redlatch::LockManager::quorum(nodes.clone()).build().unwrap();
    // The first waiter has no known rival, and the second has the turn.
    for hold in [millis(60), millis(600)] {
        let guard = manager().lock("k").await.unwrap();
        let waiter = tokio::spawn(manager().lock("k").acquire());
        sleep(hold).await;
        drop(guard);
        let released = Instant::now();
        let guard = waiter.await.unwrap().unwrap();
        assert!(released.elapsed() < millis(15), "{:?}", released.elapsed());
        guard.release().await.unwrap();
    }
}

/// A policy with short delays, and the number of delays that it has been asked for.
fn counting_retry() -> (Retry, impl Fn() -> usize) {
    let delays = Arc::new(AtomicUsize::new(0));
    let counter = delays.clone();
    let retry = Retry::from_fn(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        millis(5)
    });
    (retry, move || delays.load(Ordering::Relaxed))
}

/// More polls than the fallback poll makes before a test times out.
const MANY_POLLS: usize = 40;

async fn waiter_polls_foreign_locks_by_retry_policy(fixture: Fixture) {
    let manager = fixture.manager();
    // The fence is that of an earlier lock.
    manager.lock("k").owner(OwnerToken::new("me").unwrap()).run(async |_| ()).await.unwrap();
    fixture.wait_until_deleted("k").await;
    // A UUID with hyphens, and redis-py's UUID of version 1 without them.
    for owner in ["3f2b8c1e-aaaa-4bbb-8ccc-dddddddddddd", "3f2b8c1e9d0a11ef8c3b0242ac120002"] {
        for server in fixture.servers() {
            assert!(server.foreign_lock("k", owner, LONG_TTL));
        }
        let (retry, polls) = counting_retry();
        let waiter = tokio::spawn(manager.lock("k").retry(retry).acquire());
        eventually("the waiter polls", async || polls() > MANY_POLLS).await;
        fixture.servers().iter().for_each(|server| server.del("k"));
        with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
        fixture.wait_until_deleted("k").await;
    }
}

async fn group_waiter_polls_foreign_locks_by_retry_policy(fixture: Fixture) {
    let _ours = fixture.manager().lock("a").await.unwrap();
    for server in fixture.servers() {
        assert!(server.foreign_lock("b", "foreign", 2 * LONG_TTL));
    }
    let (retry, polls) = counting_retry();
    let waiter = tokio::spawn(fixture.manager().lock_any(["a", "b"]).retry(retry).acquire());
    eventually("the waiter polls", async || polls() > MANY_POLLS).await;
    fixture.servers().iter().for_each(|server| server.del("b"));
    assert_eq!(with_timeout(waiter).await.unwrap().unwrap().key(), "b");
}

async fn waiter_does_not_poll_own_kinds_of_lock(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    // The observer keeps the channel subscribed.
    let first = holder.lock("k").await.unwrap();
    let mut watch = manager.election("k").observe();
    with_timeout(watch.changed()).await.unwrap();
    fixture.wait_for_subscriber("k").await;
    first.release().await.unwrap();
    fixture.wait_until_deleted("k").await;
    let plain = || holder.lock("k");
    let owner = OwnerToken::new("me").unwrap();
    for request in [plain(), plain().holder("db1"), plain().unfenced(), plain().owner(owner)] {
        let guard = with_timeout(request.acquire()).await.unwrap();
        fixture.wait_until_set("k").await;
        let (retry, polls) = counting_retry();
        let waiter = manager.lock("k").retry(retry).wait_timeout(millis(400));
        assert!(waiter.await.unwrap_err().is_timeout());
        assert!(polls() < 10, "{} polls", polls());
        guard.release().await.unwrap();
        fixture.wait_until_deleted("k").await;
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_get_key_when_min_hold_ends_in_memory() {
    for (nodes, is_local) in [(1, true), (1, false), (3, true), (3, false)] {
        let fixture = Fixture::in_memory(nodes);
        let (shared, started) = (fixture.manager(), Instant::now());
        let mut tasks = JoinSet::new();
        for _ in 0..8 {
            let manager = if is_local { shared.clone() } else { fixture.manager() };
            tasks.spawn(async move {
                let _guard = manager.lock("k").min_hold(millis(100)).await.unwrap();
                sleep(millis(10)).await;
            });
        }
        with_timeout(tasks.join_all()).await;
        let elapsed = started.elapsed();
        assert!((millis(700)..millis(800)).contains(&elapsed), "{nodes} {is_local} {elapsed:?}");
    }
}

async fn release_with_min_hold_publishes_recheck(fixture: Fixture) {
    let guard = fixture.manager().lock("k").min_hold(secs(60)).await.unwrap();
    fixture.wait_until_set("k").await;
    let client = Client::open(fixture.servers()[0].url()).unwrap();
    let mut connection = client.get_connection().unwrap();
    let mut subscriber = connection.as_pubsub();
    subscriber.subscribe("{k}:released").unwrap();
    subscriber.set_read_timeout(Some(MAX_WAIT)).unwrap();
    guard.release().await.unwrap();
    assert_eq!(uninterrupted(|| subscriber.get_message()).unwrap().get_payload_bytes(), b"recheck");
}

async fn kept_key_does_not_consume_limited_retries(fixture: Fixture) {
    let guard = fixture.manager().lock("k").min_hold(LONG_TTL).await.unwrap();
    fixture.wait_until_set("k").await;
    let retry = Retry::jittered(LONG_TTL, millis(0)).max_retries(1);
    let mut waiter = Box::pin(fixture.manager().lock("k").retry(retry).acquire());
    assert!(tokio::time::timeout(millis(200), &mut waiter).await.is_err());
    guard.release().await.unwrap();
    assert!(tokio::time::timeout(millis(200), &mut waiter).await.is_err());
}
