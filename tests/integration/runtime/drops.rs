//! A dropped guard is released in the background, wherever it is dropped.

use redlatch::LockGuard;
use tokio::time::sleep_until;

use crate::support::{Fixture, Proxy, Server, eventually, everywhere, millis, on_servers, secs};

everywhere!(
    a_guard_dropped_in_a_task_is_released,
    a_guard_dropped_on_a_plain_thread_is_released,
    a_guard_dropped_by_a_panic_is_released,
    a_guard_dropped_by_an_aborted_task_is_released,
    a_guard_dropped_on_a_blocking_thread_is_released,
    a_guard_dropped_after_its_manager_is_released,
    many_guards_dropped_at_once_are_released,
    a_renewed_guard_dropped_is_released,
    a_guard_dropped_keeps_anothers_lock,
);

on_servers!(
    a_guard_dropped_while_the_servers_are_silent_is_released_later,
    a_guard_dropped_while_the_connection_is_broken_is_released,
    many_guards_dropped_during_an_outage_are_released_later,
    an_extended_guard_dropped_in_an_outage_is_released_however_long_that_lasts,
);

async fn locked(fixture: &Fixture) -> LockGuard {
    fixture.manager().lock("k").ttl(secs(600)).await.unwrap()
}

async fn a_guard_dropped_in_a_task_is_released(fixture: Fixture) {
    drop(locked(&fixture).await);
    fixture.wait_until_empty("k").await;
}

async fn a_guard_dropped_on_a_plain_thread_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    std::thread::spawn(move || drop(guard)).join().unwrap();
    fixture.wait_until_empty("k").await;
}

async fn a_guard_dropped_by_a_panic_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    let failing = tokio::spawn(async move {
        let _guard = guard;
        panic!("the holder fails");
    });
    assert!(failing.await.is_err_and(|error| error.is_panic()));
    fixture.wait_until_empty("k").await;
}

async fn a_guard_dropped_by_an_aborted_task_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    let task = tokio::spawn(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    tokio::task::yield_now().await;
    task.abort();
    assert!(task.await.is_err_and(|error| error.is_cancelled()));
    fixture.wait_until_empty("k").await;
}

async fn a_guard_dropped_on_a_blocking_thread_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    tokio::task::spawn_blocking(move || drop(guard)).await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn a_guard_dropped_after_its_manager_is_released(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    drop(manager);
    tokio::time::sleep(millis(20)).await;
    guard.extend(secs(700)).await.unwrap();
    drop(guard);
    fixture.wait_until_empty("k").await;
}

async fn many_guards_dropped_at_once_are_released(fixture: Fixture) {
    let manager = fixture.manager();
    let mut guards = Vec::new();
    for n in 0..300 {
        guards.push(manager.lock(format!("k{n}")).ttl(secs(600)).await.unwrap());
    }
    drop(guards);
    fixture.wait_until_empty("k299").await;
}

async fn a_renewed_guard_dropped_is_released(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(600));
    drop(request.auto_renew_every(millis(1)).await.unwrap());
    fixture.wait_until_empty("k").await;
}

async fn a_guard_dropped_keeps_anothers_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.steal("k", guard.owner_token()).await;
    drop(guard);
    manager.close().await;
    assert_eq!(fixture.holder("k").await.as_deref(), Some("another-owner"));
}

async fn a_guard_dropped_while_the_servers_are_silent_is_released_later(fixture: Fixture) {
    let builder = fixture.builder().node_timeout(millis(100));
    let manager = builder.release_timeout(millis(100)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    drop(guard);
    tokio::time::sleep(millis(500)).await;
    fixture.servers().iter().for_each(Server::resume);
    fixture.wait_until_empty("k").await;
}

async fn a_guard_dropped_while_the_connection_is_broken_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    for server in fixture.servers() {
        server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    }
    drop(guard);
    fixture.wait_until_empty("k").await;
}

async fn many_guards_dropped_during_an_outage_are_released_later(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    let mut guards = Vec::new();
    for n in 0..100 {
        guards.push(manager.lock(format!("k{n}")).ttl(secs(600)).await.unwrap());
    }
    fixture.servers()[0].pause();
    drop(guards);
    tokio::time::sleep(millis(500)).await;
    fixture.servers()[0].resume();
    fixture.wait_until_empty("k99").await;
}

/// It is tried until the end that the extend has set.
async fn an_extended_guard_dropped_in_an_outage_is_released_however_long_that_lasts(
    fixture: Fixture,
) {
    let (proxies, builder) = fixture.proxied();
    let manager = builder.node_timeout(millis(100)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(2)).await.unwrap();
    let first_end = guard.valid_until() + secs(1);
    guard.extend(secs(600)).await.unwrap();
    // A server that was not asked yet has nothing to release.
    fixture.wait_until_set("k").await;
    proxies.iter().for_each(Proxy::drop_requests);
    drop(guard);
    sleep_until(first_end).await;
    for proxy in &proxies {
        let tries = proxy.dropped_requests();
        eventually("it is tried again", async || proxy.dropped_requests() > tries + 1).await;
        proxy.heal();
        proxy.disconnect_all();
    }
    fixture.wait_until_empty("k").await;
}

#[test]
fn a_guard_dropped_after_its_runtime_does_no_harm() {
    let fixture = Fixture::with_servers(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let guard = runtime.block_on(locked(&fixture));
    drop(runtime);
    drop(guard);
}

#[test]
fn close_before_the_runtime_ends_releases_what_was_dropped() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.manager();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        drop(manager.lock("k").ttl(secs(600)).await.unwrap());
        assert_eq!(manager.close().await, 0);
    });
    assert!(fixture.lock_keys().is_empty());
}
