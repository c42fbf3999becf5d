//! A dropped guard is released in the background, wherever it is dropped.

use redlatch::{LockGuard, LockManager};
use tokio::{
    task::coop::{consume_budget, has_budget_remaining},
    time::sleep_until,
};

use crate::support::{
    Fixture, Proxy, Server, block_until, eventually, everywhere, millis, on_servers, secs,
};

everywhere!(
    guard_dropped_in_task_is_released,
    guard_dropped_on_plain_thread_is_released,
    guard_dropped_by_panic_is_released,
    guard_dropped_by_task_abort_is_released,
    guard_dropped_on_blocking_thread_is_released,
    guard_dropped_after_manager_is_released,
    many_guards_dropped_at_once_are_released,
    dropped_auto_renewed_guard_is_released,
    dropped_guard_does_not_delete_lock_of_other_owner,
);

on_servers!(
    guard_dropped_without_tokio_budget_is_released_while_thread_blocks,
    guard_dropped_while_servers_are_paused_is_released_later,
    guard_dropped_while_disconnected_is_released,
    many_guards_dropped_during_outage_are_released_later,
    extended_guard_dropped_during_outage_is_released_after_original_ttl,
);

async fn locked(fixture: &Fixture) -> LockGuard {
    fixture.manager().lock("k").ttl(secs(600)).await.unwrap()
}

async fn guard_dropped_in_task_is_released(fixture: Fixture) {
    drop(locked(&fixture).await);
    fixture.wait_until_empty("k").await;
}

async fn guard_dropped_on_plain_thread_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    std::thread::spawn(move || drop(guard)).join().unwrap();
    fixture.wait_until_empty("k").await;
}

async fn guard_dropped_by_panic_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    let failing = tokio::spawn(async move {
        let _guard = guard;
        panic!("the holder fails");
    });
    assert!(failing.await.is_err_and(|error| error.is_panic()));
    fixture.wait_until_empty("k").await;
}

async fn guard_dropped_by_task_abort_is_released(fixture: Fixture) {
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

async fn guard_dropped_on_blocking_thread_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    tokio::task::spawn_blocking(move || drop(guard)).await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn guard_dropped_after_manager_is_released(fixture: Fixture) {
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
    for n in 0..300 {
        fixture.wait_until_empty(&format!("k{n}")).await;
    }
}

async fn dropped_auto_renewed_guard_is_released(fixture: Fixture) {
    let request = fixture.manager().lock("k").ttl(secs(600));
    drop(request.auto_renew_every(millis(1)).await.unwrap());
    fixture.wait_until_empty("k").await;
}

async fn dropped_guard_does_not_delete_lock_of_other_owner(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.steal("k", guard.owner_token()).await;
    drop(guard);
    manager.close().await;
    assert_eq!(fixture.holder("k").await.as_deref(), Some("another-owner"));
}

/// The runtime never runs after the drop, as at an exit, so only the drop itself can write the release. That needs a URL.
async fn guard_dropped_without_tokio_budget_is_released_while_thread_blocks(fixture: Fixture) {
    let builder = LockManager::quorum(fixture.servers().iter().map(Server::url));
    let manager = builder.node_timeout(secs(10)).without_stall_check().build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.wait_until_set("k").await;
    while has_budget_remaining() {
        consume_budget().await;
    }
    drop(guard);
    block_until("no server has the key", || fixture.lock_keys().is_empty());
}

async fn guard_dropped_while_servers_are_paused_is_released_later(fixture: Fixture) {
    let builder = fixture.builder().node_timeout(millis(100));
    let manager = builder.release_timeout(millis(100)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    fixture.servers().iter().for_each(Server::pause);
    drop(guard);
    tokio::time::sleep(millis(500)).await;
    fixture.servers().iter().for_each(Server::resume);
    fixture.wait_until_empty("k").await;
}

async fn guard_dropped_while_disconnected_is_released(fixture: Fixture) {
    let guard = locked(&fixture).await;
    for server in fixture.servers() {
        server.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
    }
    drop(guard);
    fixture.wait_until_empty("k").await;
}

async fn many_guards_dropped_during_outage_are_released_later(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    let mut guards = Vec::new();
    for n in 0..100 {
        guards.push(manager.lock(format!("k{n}")).ttl(secs(600)).await.unwrap());
    }
    fixture.servers()[0].pause();
    drop(guards);
    tokio::time::sleep(millis(500)).await;
    fixture.servers()[0].resume();
    for n in 0..100 {
        fixture.wait_until_empty(&format!("k{n}")).await;
    }
}

/// The release is retried until the expiry set by the extend, not just until the original one.
async fn extended_guard_dropped_during_outage_is_released_after_original_ttl(fixture: Fixture) {
    let (proxies, builder) = fixture.proxied();
    let manager = builder.node_timeout(millis(100)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(2)).await.unwrap();
    let original_expiry = guard.valid_until() + secs(1);
    guard.extend(secs(600)).await.unwrap();
    // A server that has not been sent the acquire yet would get no release.
    fixture.wait_until_set("k").await;
    proxies.iter().for_each(Proxy::drop_requests);
    drop(guard);
    sleep_until(original_expiry).await;
    for proxy in &proxies {
        let tries = proxy.dropped_requests();
        eventually("the release is retried", async || proxy.dropped_requests() > tries + 1).await;
        proxy.heal();
        proxy.disconnect_all();
    }
    fixture.wait_until_empty("k").await;
}

#[test]
fn guard_dropped_after_runtime_shutdown_does_not_panic() {
    let fixture = Fixture::with_servers(1);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let guard = runtime.block_on(locked(&fixture));
    drop(runtime);
    drop(guard);
}

#[test]
fn close_before_runtime_shutdown_releases_dropped_guards() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.manager();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        drop(manager.lock("k").ttl(secs(600)).await.unwrap());
        assert_eq!(manager.close().await, 0);
    });
    assert!(fixture.lock_keys().is_empty());
}
