//! Dropping a guard queues its release ahead of the manager's later commands, so the key can be acquired again without
//! waiting.

use futures_util::future::join_all;
use redlatch::{LockGuard, LockManager};

use crate::support::{
    Fixture, Server, eventually, everywhere, millis, on_servers, poll_times, secs,
};

everywhere!(
    try_acquire_succeeds_after_drop,
    try_acquire_succeeds_after_drop_on_blocking_thread,
    try_acquire_succeeds_after_drop_in_other_task,
    try_acquire_succeeds_after_dropping_hundred_guards,
    try_acquire_succeeds_after_dropping_lock_set,
    try_acquire_succeeds_after_drop_during_renewal,
    cancelled_acquire_does_not_block_next_acquire,
);

on_servers!(
    try_acquire_succeeds_after_first_drop_with_empty_script_cache,
    drop_sends_as_many_scripts_as_release,
    try_acquire_succeeds_after_drop_with_dedicated_runtime,
);

/// Repeats some of the tests on a multi-threaded runtime, where the background task runs in parallel with the caller.
mod on_many_threads {
    use super::Fixture;

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn try_acquire_succeeds_after_drop() {
        super::try_acquire_succeeds_after_drop(Fixture::with_servers(1)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn try_acquire_on_quorum_succeeds_after_drop() {
        super::try_acquire_succeeds_after_drop(Fixture::with_servers(3)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn try_acquire_succeeds_after_dropping_hundred_guards() {
        super::try_acquire_succeeds_after_dropping_hundred_guards(Fixture::with_servers(3)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn try_acquire_succeeds_after_drop_during_renewal() {
        super::try_acquire_succeeds_after_drop_during_renewal(Fixture::with_servers(3)).await;
    }
}

async fn acquire_without_waiting(manager: &LockManager, key: &str) -> LockGuard {
    manager.lock(key).ttl(secs(600)).try_acquire().await.unwrap()
}

async fn try_acquire_succeeds_after_drop(fixture: Fixture) {
    let manager = fixture.manager();
    for _ in 0..10_000 {
        drop(acquire_without_waiting(&manager, "k").await);
    }
}

async fn try_acquire_succeeds_after_drop_on_blocking_thread(fixture: Fixture) {
    let manager = fixture.manager();
    for _ in 0..1_000 {
        let guard = acquire_without_waiting(&manager, "k").await;
        tokio::task::spawn_blocking(move || drop(guard)).await.unwrap();
    }
}

async fn try_acquire_succeeds_after_drop_in_other_task(fixture: Fixture) {
    let manager = fixture.manager();
    for _ in 0..1_000 {
        let guard = acquire_without_waiting(&manager, "k").await;
        tokio::spawn(async move { drop(guard) }).await.unwrap();
    }
}

async fn try_acquire_succeeds_after_dropping_hundred_guards(fixture: Fixture) {
    let manager = fixture.manager();
    let keys: Vec<_> = (0..100).map(|number| format!("k{number}")).collect();
    for _ in 0..10 {
        drop(join_all(keys.iter().map(|key| acquire_without_waiting(&manager, key))).await);
    }
}

async fn try_acquire_succeeds_after_dropping_lock_set(fixture: Fixture) {
    let manager = fixture.manager();
    for _ in 0..100 {
        let set = manager.lock_all(["a", "b", "c"]).ttl(secs(600)).try_acquire().await.unwrap();
        drop(set);
        drop(acquire_without_waiting(&manager, "c").await);
    }
}

async fn try_acquire_succeeds_after_drop_during_renewal(fixture: Fixture) {
    let manager = fixture.manager();
    for hold in 0..100 {
        let lock = manager.lock("k").ttl(millis(60_000)).auto_renew_every(millis(2));
        let guard = lock.try_acquire().await.unwrap();
        tokio::time::sleep(millis(hold % 7)).await;
        drop(guard);
    }
}

/// Keys that the cancelled attempt set on a minority of nodes are released before the next acquire runs there.
async fn cancelled_acquire_does_not_block_next_acquire(fixture: Fixture) {
    let manager = fixture.manager();
    for polls in 1..20 {
        let acquire = manager.lock("k").ttl(secs(600)).try_acquire();
        poll_times(polls, acquire).await;
        drop(acquire_without_waiting(&manager, "k").await);
    }
}

async fn try_acquire_succeeds_after_first_drop_with_empty_script_cache(fixture: Fixture) {
    for _ in 0..20 {
        let manager = fixture.manager();
        let guard = acquire_without_waiting(&manager, "k").await;
        for server in fixture.servers() {
            server.command(&["SCRIPT", "FLUSH"]);
        }
        drop(guard);
        drop(acquire_without_waiting(&manager, "k").await);
    }
}

async fn drop_sends_as_many_scripts_as_release(fixture: Fixture) {
    let manager = fixture.manager();
    let first = acquire_without_waiting(&manager, "k").await;
    // A slow server may not have set the key yet, and would pass `wait_until_deleted` too early.
    fixture.wait_until_set("k").await;
    drop(first);
    fixture.wait_until_deleted("k").await;
    fixture.servers().iter().for_each(Server::reset_calls);
    for _ in 0..100 {
        drop(acquire_without_waiting(&manager, "k").await);
    }
    eventually("every server has run all scripts", async || {
        fixture.servers().iter().all(|server| server.script_calls() >= 200)
    })
    .await;
    fixture.wait_until_deleted("k").await;
    for server in fixture.servers() {
        assert_eq!(server.script_calls(), 200);
    }
}

async fn try_acquire_succeeds_after_drop_with_dedicated_runtime(fixture: Fixture) {
    let manager = fixture.builder().dedicated_runtime().build().unwrap();
    for _ in 0..1_000 {
        let guard = acquire_without_waiting(&manager, "k").await;
        std::thread::spawn(move || drop(guard)).join().unwrap();
        drop(acquire_without_waiting(&manager, "k").await);
    }
}
