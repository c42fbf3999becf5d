//! `LockManager::close`: new work is rejected, pending releases complete, and the keys of live guards stay in Redis.

use std::assert_matches;

use futures_util::FutureExt;
use futures_util::future::join;
use redlatch::{Error, LockGuard, LockManager, LossReason, OwnerToken, Result};

use crate::support::{
    Events, Fixture, MAX_WAIT, Proxy, Server, eventually, everywhere, manager_with_slow_node,
    millis, on_servers, secs, with_timeout,
};

everywhere!(
    close_of_idle_manager_leaves_nothing_unreleased,
    close_of_unused_manager_succeeds,
    close_is_idempotent,
    closed_manager_rejects_acquire,
    closed_manager_rejects_adopt,
    close_applies_to_clones,
    close_completes_releases_of_dropped_guards,
    close_keeps_key_of_live_guard,
    close_counts_live_guards,
    close_waits_until_live_guards_are_dropped,
    live_guard_can_be_released_after_close,
    live_guard_dropped_after_close_is_released,
    live_guard_cannot_be_extended_after_close,
    close_marks_live_guard_as_lost,
    close_stops_renewal,
    close_fails_waiters_with_closed,
    close_does_not_affect_other_manager,
);

on_servers!(
    close_returns_number_of_unreleased_locks,
    close_disconnects_subscriber_connections,
    subscriber_connections_close_when_last_manager_handle_drops,
    acquire_with_reply_after_close_returns_closed,
    adopt_with_reply_after_close_returns_closed,
    acquire_or_extend_with_reply_after_close_returns_closed,
);

/// Returns a manager with a short `release_timeout`, which limits how long `close` waits.
fn short_timeout_manager(fixture: &Fixture) -> LockManager {
    let builder = fixture.builder().release_timeout(millis(200));
    builder.build().unwrap()
}

async fn close_of_idle_manager_leaves_nothing_unreleased(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").await.unwrap().release().await.unwrap();
    assert_eq!(with_timeout(manager.close()).await, 0);
}

async fn close_of_unused_manager_succeeds(fixture: Fixture) {
    assert_eq!(with_timeout(fixture.manager().close()).await, 0);
}

async fn close_is_idempotent(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").await.unwrap().release().await.unwrap();
    assert_eq!(with_timeout(manager.close()).await, 0);
    assert_eq!(with_timeout(manager.close()).await, 0);
}

async fn closed_manager_rejects_acquire(fixture: Fixture) {
    let manager = fixture.manager();
    manager.close().await;
    let errors = [
        manager.lock("k").acquire().await.unwrap_err(),
        manager.lock("k").try_acquire().await.unwrap_err(),
        manager.lock("k").acquire_or_extend().await.unwrap_err(),
        manager.lock("k").run(async |_| ()).await.unwrap_err(),
    ];
    for error in errors {
        assert_matches!(error, Error::Closed);
    }
    assert_eq!(fixture.holder("k").await, None);
}

async fn closed_manager_rejects_adopt(fixture: Fixture) {
    let ticket = fixture.manager().lock("k").await.unwrap().into_ticket();
    let manager = fixture.manager();
    manager.close().await;
    let error = manager.adopt(ticket.clone()).await.unwrap_err();
    assert_matches!(error, Error::Closed);
    let _guard = fixture.manager().adopt(ticket).await.expect("the ticket is still valid");
}

async fn close_applies_to_clones(fixture: Fixture) {
    let manager = fixture.manager();
    let clone = manager.clone();
    manager.close().await;
    let error = clone.lock("k").acquire().await.unwrap_err();
    assert_matches!(error, Error::Closed);
}

async fn close_completes_releases_of_dropped_guards(fixture: Fixture) {
    let manager = fixture.manager();
    for n in 0..100 {
        drop(manager.lock(format!("k{n}")).ttl(secs(600)).await.unwrap());
    }
    assert_eq!(with_timeout(manager.close()).await, 0);
    for n in 0..100 {
        assert_eq!(fixture.holder(&format!("k{n}")).await, None);
    }
    fixture.wait_until_empty("k0").await;
}

async fn close_keeps_key_of_live_guard(fixture: Fixture) {
    let manager = short_timeout_manager(&fixture);
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    with_timeout(manager.close()).await;
    let holder = fixture.holder("k").await;
    assert_eq!(holder.as_deref(), Some(guard.owner_token().as_str()));
}

async fn close_counts_live_guards(fixture: Fixture) {
    let manager = short_timeout_manager(&fixture);
    let _a = manager.lock("a").ttl(secs(600)).await.unwrap();
    let _b = manager.lock("b").ttl(secs(600)).await.unwrap();
    assert_eq!(with_timeout(manager.close()).await, 2);
}

async fn close_waits_until_live_guards_are_dropped(fixture: Fixture) {
    let manager = fixture.builder().release_timeout(secs(25)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    let closing = tokio::spawn({
        let manager = manager.clone();
        async move { manager.close().await }
    });
    with_timeout(guard.lost()).await;
    tokio::time::sleep(millis(20)).await;
    assert!(!closing.is_finished(), "a guard is alive");
    drop(guard);
    assert_eq!(with_timeout(closing).await.unwrap(), 0);
    assert_eq!(fixture.holder("k").await, None);
}

async fn live_guard_can_be_released_after_close(fixture: Fixture) {
    let manager = short_timeout_manager(&fixture);
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    with_timeout(manager.close()).await;
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn live_guard_dropped_after_close_is_released(fixture: Fixture) {
    let manager = short_timeout_manager(&fixture);
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    with_timeout(manager.close()).await;
    drop(guard);
    fixture.wait_until_empty("k").await;
}

async fn live_guard_cannot_be_extended_after_close(fixture: Fixture) {
    let manager = short_timeout_manager(&fixture);
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    with_timeout(manager.close()).await;
    for error in
        [guard.extend(secs(60)).await.unwrap_err(), guard.try_extend(secs(60)).await.unwrap_err()]
    {
        assert_matches!(error, Error::Closed);
    }
}

async fn close_marks_live_guard_as_lost(fixture: Fixture) {
    let manager = short_timeout_manager(&fixture);
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    let (work, _) =
        with_timeout(join(guard.while_held(std::future::pending::<()>()), manager.close())).await;
    let closed = matches!(work, Err(Error::Lost { reason: LossReason::Closed, .. }));
    assert!(closed, "{work:?}");
    assert_eq!(guard.lost().now_or_never(), Some(LossReason::Closed));
}

async fn close_stops_renewal(fixture: Fixture) {
    let (events, ticks) = (Events::default(), Events::default());
    let (manager, other) = (short_timeout_manager(&fixture), fixture.manager());
    let request = manager.lock("k").ttl(secs(600)).on_renewal(events.callback());
    let _guard = request.auto_renew_every(millis(20)).await.unwrap();
    events.wait_for_renewals(1).await;
    with_timeout(manager.close()).await;
    let renewals = events.renewals();
    let request = other.lock("clock").on_renewal(ticks.callback());
    let _clock = request.auto_renew_every(millis(20)).await.unwrap();
    ticks.wait_for_renewals(5).await;
    assert_eq!(events.renewals(), renewals);
}

async fn close_fails_waiters_with_closed(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let manager = fixture.manager();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    tokio::time::sleep(millis(50)).await;
    assert_eq!(with_timeout(manager.close()).await, 0);
    let error = with_timeout(waiter).await.unwrap().unwrap_err();
    assert_matches!(error, Error::Closed);
}

async fn close_does_not_affect_other_manager(fixture: Fixture) {
    let (one, other) = (fixture.manager(), fixture.manager());
    let owner = OwnerToken::random();
    let guard = other.lock("k").owner(owner).ttl(secs(600)).await.unwrap();
    with_timeout(one.close()).await;
    guard.extend(secs(700)).await.unwrap();
    guard.release().await.unwrap();
}

async fn close_returns_number_of_unreleased_locks(fixture: Fixture) {
    let builder = fixture.builder().node_timeout(millis(100));
    let manager = builder.release_timeout(millis(300)).build().unwrap();
    let a = manager.lock("a").ttl(secs(600)).await.unwrap();
    let b = manager.lock("b").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    drop((a, b));
    let unreleased = with_timeout(manager.close()).await;
    fixture.servers().iter().for_each(Server::resume);
    assert_eq!(unreleased, 2);
}

async fn close_disconnects_subscriber_connections(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let _guard = holder.lock("k").ttl(secs(600)).await.unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("the waiter subscribes", async || {
        subscriber_count(&fixture) == fixture.servers().len()
    })
    .await;
    assert_eq!(with_timeout(manager.close()).await, 0);
    assert_matches!(with_timeout(waiter).await.unwrap(), Err(Error::Closed));
    eventually_without_timers("the connections are closed", || subscriber_count(&fixture) == 0)
        .await;
}

async fn subscriber_connections_close_when_last_manager_handle_drops(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let _guard = holder.lock("k").ttl(secs(600)).await.unwrap();
    let other = manager.lock("other").ttl(secs(600)).await.unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    eventually("the waiter subscribes", async || {
        subscriber_count(&fixture) == fixture.servers().len()
    })
    .await;
    drop(manager);
    other.release().await.unwrap();
    assert_eq!(
        subscriber_count(&fixture),
        fixture.servers().len(),
        "the waiter is still subscribed"
    );
    waiter.abort();
    assert!(with_timeout(waiter).await.unwrap_err().is_cancelled());
    eventually_without_timers("the connections are closed", || subscriber_count(&fixture) == 0)
        .await;
}

/// Counts the pub/sub connections on all servers.
fn subscriber_count(fixture: &Fixture) -> usize {
    let list = |server: &Server| server.query::<String>(&["CLIENT", "LIST", "TYPE", "pubsub"]);
    fixture.servers().iter().map(|server| list(server).lines().count()).sum()
}

/// Waits for `condition` with tokio's clock paused, which proves that no timer is needed to satisfy it.
async fn eventually_without_timers(what: &str, mut condition: impl FnMut() -> bool) {
    tokio::time::pause();
    let start = std::time::Instant::now();
    // A paused clock auto-advances only when the runtime is idle, and this loop keeps the runtime busy.
    while !condition() {
        assert!(start.elapsed() < MAX_WAIT, "did not happen without a timer: {what}");
        tokio::task::yield_now().await;
    }
    tokio::time::resume();
}

async fn acquire_with_reply_after_close_returns_closed(fixture: Fixture) {
    let (proxies, manager) = connected_manager(&fixture).await;
    let acquire = manager.lock("k").acquire();
    let is_taken = async || fixture.lock_keys().len() == fixture.servers().len();
    assert_closed(&close_before_reply(&proxies, &manager, acquire, is_taken).await);
    fixture.wait_until_empty("k").await;
}

/// The ticket remains valid.
async fn adopt_with_reply_after_close_returns_closed(fixture: Fixture) {
    let (proxies, manager) = connected_manager(&fixture).await;
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    fixture.wait_until_set("k").await;
    let ticket = guard.into_ticket();
    for server in fixture.servers() {
        server.command(&["PEXPIRE", "k", "60000"]);
    }
    let is_extended = async || fixture.pttl_exceeds("k", secs(60));
    let adopt = manager.adopt(ticket.clone());
    assert_closed(&close_before_reply(&proxies, &manager, adopt, is_extended).await);
    let _guard = fixture.manager().adopt(ticket).await.expect("the lock is still held");
}

/// The existing guard keeps the lock.
async fn acquire_or_extend_with_reply_after_close_returns_closed(fixture: Fixture) {
    let owner = OwnerToken::new("us").unwrap();
    let (proxies, manager) = connected_manager(&fixture).await;
    let guard = hold_for_one_minute(&fixture, &owner).await;
    let (request, has_executed) =
        (manager.lock("k").owner(owner), async || all_ran_script(&fixture));
    fixture.servers().iter().for_each(Server::reset_calls);
    let join = request.acquire_or_extend();
    assert_closed(&close_before_reply(&proxies, &manager, join, has_executed).await);
    guard.extend(secs(700)).await.expect("the lock is still held");
}

/// Returns a manager that is already connected to every server, each through a proxy.
async fn connected_manager(fixture: &Fixture) -> (Vec<Proxy>, LockManager) {
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let manager = builder.build().unwrap();
    assert!(manager.ping().await.iter().all(|node| node.round_trip().is_ok()));
    (proxies, manager)
}

async fn hold_for_one_minute(fixture: &Fixture, owner: &OwnerToken) -> LockGuard {
    let request = fixture.manager().lock("k").owner(owner.clone());
    let guard = request.ttl(secs(60)).await.unwrap();
    fixture.wait_until_set("k").await;
    guard
}

fn all_ran_script(fixture: &Fixture) -> bool {
    fixture.servers().iter().all(|server| server.script_calls() > 0)
}

/// Closes the manager while the proxies hold back the replies that `work` is waiting for. `has_executed` must return
/// true once the servers have run the commands of `work`.
async fn close_before_reply(
    proxies: &[Proxy],
    manager: &LockManager,
    work: impl Future<Output = Result<LockGuard>>,
    has_executed: impl AsyncFnMut() -> bool,
) -> Result<LockGuard> {
    proxies.iter().for_each(Proxy::hold_replies);
    let close = async {
        eventually("the servers run the command", has_executed).await;
        // `join` polls `close` first, so the manager is closed before the proxies forward the replies.
        let heal = async { proxies.iter().for_each(Proxy::heal) };
        join(manager.close(), heal).await.0
    };
    let (result, unreleased) = with_timeout(join(work, close)).await;
    assert_eq!(unreleased, 0);
    result
}

fn assert_closed(result: &Result<LockGuard>) {
    assert_matches!(result, Err(Error::Closed));
}

#[tokio::test]
async fn close_does_not_wait_for_key_of_wrong_type() {
    let fixture = Fixture::with_servers(3);
    for server in fixture.servers() {
        server.command(&["RPUSH", "k", "a list"]);
    }
    let (manager, _slow) = manager_with_slow_node(&fixture, millis(200)).await;
    with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    assert_eq!(with_timeout(manager.close()).await, 0);
}
