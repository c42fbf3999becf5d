//! `LockManager::release`: releasing a lock by its key and owner token alone.

use redlatch::{LockManager, LockRequest, OwnerToken};

use crate::support::{
    Fixture, Proxy, Server, eventually, everywhere, millis, on_servers, secs, with_timeout,
};

everywhere!(
    release_by_owner_frees_each_kind_of_lock,
    release_by_another_owner_is_not_held,
    release_by_owner_leaves_kept_key,
);

on_servers!(
    release_by_owner_spares_lock_acquired_after_its_read,
    release_by_owner_frees_foreign_lock
);

fn me() -> OwnerToken {
    OwnerToken::new("me").unwrap()
}

async fn release_by_owner_frees_each_kind_of_lock(fixture: Fixture) {
    let kinds: [fn(LockRequest) -> LockRequest; 4] =
        [|plain| plain, |request| request.owner(me()), LockRequest::unfenced, LockRequest::shared];
    let manager = fixture.manager();
    for (kind, releaser) in kinds.iter().flat_map(|kind| {
        [fixture.manager(), fixture.builder().unfenced().build().unwrap()].map(|one| (kind, one))
    }) {
        let guard = with_timeout(kind(manager.lock("k")).acquire()).await.unwrap();
        manager.inspect("k").await.unwrap();
        let waiter = tokio::spawn(manager.lock("k").acquire());
        releaser.release("k", guard.owner_token()).await.unwrap();
        let next = with_timeout(waiter).await.unwrap().unwrap();
        assert!(releaser.release("k", guard.owner_token()).await.unwrap_err().is_not_held());
        assert!(guard.release().await.unwrap_err().is_not_held());
        next.release().await.unwrap();
    }
}

async fn release_by_another_owner_is_not_held(fixture: Fixture) {
    let manager = fixture.manager();
    assert!(manager.release("k", &me()).await.unwrap_err().is_not_held());
    for request in [manager.lock("k"), manager.lock("k").shared()] {
        let guard = request.await.unwrap();
        assert!(manager.release("k", &me()).await.unwrap_err().is_not_held());
        guard.release().await.unwrap();
    }
}

async fn release_by_owner_leaves_kept_key(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("k").owner(me()).min_hold(secs(600)).await.unwrap().release().await.unwrap();
    assert!(manager.release("k", &me()).await.unwrap_err().is_not_held());
    assert!(manager.inspect("k").await.unwrap().is_kept());
}

async fn release_by_owner_spares_lock_acquired_after_its_read(fixture: Fixture) {
    fixture.preload_scripts().await;
    // A chosen owner token may look like a generated one.
    for (owner, is_unfenced) in [(me(), false), (OwnerToken::random(), true)] {
        let holder = fixture.manager();
        let request = || holder.lock("k").owner(owner.clone());
        let first = with_timeout(request().acquire()).await.unwrap();
        holder.inspect("k").await.unwrap();
        let (proxies, builder) = fixture.proxied();
        let releaser = if is_unfenced { builder.unfenced() } else { builder }.build().unwrap();
        releaser.ping().await;
        let scripts_run = || fixture.servers().iter().map(Server::script_calls).sum::<u64>();
        let all_have_read = scripts_run() + fixture.servers().len() as u64;

        proxies.iter().for_each(Proxy::hold_replies);
        let token = owner.clone();
        let release = tokio::spawn(async move { releaser.release("k", &token).await });
        eventually("the key has been read", async || scripts_run() >= all_have_read).await;
        first.release().await.unwrap();
        let second = request().await.unwrap();
        proxies.iter().for_each(Proxy::resume_replies);
        assert!(with_timeout(release).await.unwrap().unwrap_err().is_not_held());
        second.release().await.unwrap();
    }
}

#[tokio::test]
async fn unfenced_manager_releases_by_owner_without_access_to_fence() {
    let server = Server::start();
    let url = server.create_user("narrow", "secret", &["+@all", "&*", "~k"]);
    let manager = LockManager::single(url).unfenced().node_timeout(secs(10)).build().unwrap();
    let ticket = manager.lock("k").ttl(secs(600)).await.unwrap().into_ticket();
    manager.release("k", ticket.owner_token()).await.unwrap();
    assert_eq!(server.get("k"), None);
}

#[tokio::test(start_paused = true)]
async fn release_by_owner_wakes_waiter_at_once_in_memory() {
    let fixture = Fixture::in_memory(3);
    let guard = fixture.manager().lock("k").await.unwrap();
    let waiter = tokio::spawn(fixture.manager().lock("k").acquire());
    tokio::time::sleep(millis(500)).await;
    fixture.manager().release("k", guard.owner_token()).await.unwrap();
    assert!(tokio::time::timeout(millis(1), waiter).await.unwrap().unwrap().is_ok());
}

async fn release_by_owner_frees_foreign_lock(fixture: Fixture) {
    assert!(fixture.servers().iter().all(|server| server.foreign_lock("k", "me", secs(600))));
    fixture.manager().release("k", &me()).await.unwrap();
    assert_eq!(fixture.lock_keys(), Vec::<String>::new());
}

#[tokio::test]
async fn release_by_owner_succeeds_if_failed_node_may_complete_majority() {
    let fixture = Fixture::with_servers(3);
    let servers = fixture.servers();
    assert!(servers[..2].iter().all(|server| server.foreign_lock("k", "me", secs(600))));
    servers[0].kill();
    fixture.manager().release("k", &me()).await.unwrap();
    assert_eq!(servers[1].get("k"), None);
    assert!(fixture.manager().release("k", &me()).await.unwrap_err().is_not_held());
    servers[1].kill();
    assert!(fixture.manager().release("k", &me()).await.unwrap_err().is_unavailable());
}

#[tokio::test]
async fn release_by_owner_frees_bare_majority_with_one_node_down() {
    let kinds: [fn(LockRequest) -> LockRequest; 4] =
        [|plain| plain, |request| request.owner(me()), LockRequest::unfenced, LockRequest::shared];
    for kind in kinds {
        let fixture = Fixture::with_servers(3);
        let servers = fixture.servers();
        assert!(servers[2].foreign_lock("k", "rival", secs(600)));
        let manager = fixture.manager();
        let ticket = kind(manager.lock("k")).await.unwrap().into_ticket();
        manager.inspect("k").await.unwrap();
        servers[2].del("k");
        servers[0].kill();
        manager.release("k", ticket.owner_token()).await.unwrap();
        drop(manager.lock("k").try_acquire().await.unwrap());
    }
}

#[tokio::test]
async fn release_by_owner_uses_attempt_id_of_each_node() {
    for ids in [["a1h", "b2x", "c3h"], ["a1h", "a1h", "b2h"]] {
        let fixture = Fixture::with_servers(3);
        for (server, id) in fixture.servers().iter().zip(ids) {
            assert!(server.foreign_lock("k", "me", secs(600)));
            server.command(&["SET", "{k}:fence", &format!("7 {id}")]);
        }
        fixture.manager().release("k", &me()).await.unwrap();
        assert_eq!(fixture.lock_keys(), Vec::<String>::new());
    }
}

/// The attempt may win with that vote once the lock is released.
#[tokio::test]
async fn release_by_owner_spares_vote_of_attempt_that_waits_for_lock() {
    let fixture = Fixture::with_servers(3);
    for (server, id) in fixture.servers().iter().zip(["a1h", "a1h", "b2"]) {
        assert!(server.foreign_lock("k", "me", secs(600)));
        server.command(&["SET", "{k}:fence", &format!("7 {id}")]);
    }
    fixture.manager().release("k", &me()).await.unwrap();
    let has_key: Vec<_> = fixture.servers().iter().map(|one| one.get("k").is_some()).collect();
    assert_eq!(has_key, [false, false, true]);
}

#[tokio::test]
async fn release_by_owner_spares_first_vote_of_attempt_on_free_key() {
    let fixture = Fixture::with_servers(3);
    let server = &fixture.servers()[0];
    assert!(server.foreign_lock("k", "me", secs(600)));
    server.command(&["SET", "{k}:fence", "7 a1"]);
    assert!(fixture.manager().release("k", &me()).await.unwrap_err().is_not_held());
    assert!(server.get("k").is_some());
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn release_by_owner_waits_for_hung_node_once_in_memory() {
    for kind in [|plain| plain, LockRequest::shared] {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..3).map(|_| redlatch::Node::in_memory_with_faults()).unzip();
        let manager = LockManager::quorum(nodes).node_timeout(secs(1)).build().unwrap();
        let guard = kind(manager.lock("k")).await.unwrap();
        faults[0].hang();
        let started = tokio::time::Instant::now();
        manager.release("k", guard.owner_token()).await.unwrap();
        assert!(started.elapsed() < millis(1_100), "{:?}", started.elapsed());
    }
}
