//! Listing the locks that are held.

use redlatch::{LockManager, OwnerToken};

use crate::support::{Fixture, Server, eventually, everywhere, on_servers, secs, with_timeout};

everywhere!(
    list_returns_held_locks_with_holders,
    list_respects_limit,
    list_pattern_applies_after_key_prefix,
    semaphore_and_lock_any_inspect_return_held_keys,
);

on_servers!(
    list_omits_minority_locks_and_other_keys,
    list_sends_no_writing_or_blocking_commands,
    list_counts_waiting_managers,
    semaphore_inspect_reads_free_permits_with_one_mget,
);

async fn list_returns_held_locks_with_holders(fixture: Fixture) {
    let manager = fixture.manager();
    assert!(manager.list("*", 10).await.unwrap().is_empty());
    let ours = manager.lock("a").holder("db1").await.unwrap();
    let _unfenced = manager.lock("b").unfenced().await.unwrap();
    manager.lock("c").await.unwrap().complete(secs(600)).await.unwrap();
    manager.lock("d").await.unwrap().release().await.unwrap();
    let _chosen = manager.lock("e").owner(OwnerToken::new("worker-7").unwrap()).await.unwrap();
    let held = manager.list("*", 10).await.unwrap();
    assert_eq!(held.keys().collect::<Vec<_>>(), ["a", "b", "c", "e"]);
    assert_eq!(
        (held["a"].holder(), held["a"].owner_token()),
        (Some("db1"), Some(ours.owner_token()))
    );
    assert!(held["c"].is_done());
}

async fn list_respects_limit(fixture: Fixture) {
    let _all = fixture.manager().lock_all((0..9).map(|n| n.to_string())).await.unwrap();
    for (limit, length) in [(0, 0), (4, 4), (9, 9), (10, 9)] {
        assert_eq!(fixture.manager().list("*", limit).await.unwrap().len(), length);
    }
}

async fn list_pattern_applies_after_key_prefix(fixture: Fixture) {
    let manager = fixture.builder().key_prefix("a*[b]?:").build().unwrap();
    let (_one, _two) = (manager.lock("one").await.unwrap(), manager.lock("two").await.unwrap());
    let _other = fixture.manager().lock("axxb?:one").await.unwrap();
    let keys = async |pattern: &str| -> Vec<String> {
        manager.list(pattern, 10).await.unwrap().into_keys().collect()
    };
    assert_eq!(keys("*").await, ["one", "two"]);
    assert_eq!(keys("t[v-x]?").await, ["two"]);
    assert_eq!(keys("o").await, [""; 0]);
}

async fn semaphore_and_lock_any_inspect_return_held_keys(fixture: Fixture) {
    let manager = fixture.builder().key_prefix("app:").build().unwrap();
    let permits = manager.semaphore("s", 12);
    assert!(permits.inspect().await.unwrap().is_empty());
    let one = permits.clone().holder("db1").await.unwrap();
    let two = permits.clone().holder("db2").await.unwrap();
    let _other = manager.lock("s").await.unwrap();
    let taken = permits.inspect().await.unwrap();
    assert_eq!(taken.len(), 2);
    for (guard, holder) in [(&one, "db1"), (&two, "db2")] {
        let status = &taken[guard.key()];
        assert_eq!(
            (status.holder(), status.fencing_token()),
            (Some(holder), Some(guard.fencing_token()))
        );
    }
    two.release().await.unwrap();
    assert_eq!(permits.inspect().await.unwrap().into_keys().collect::<Vec<_>>(), [one.key()]);
    assert!(manager.semaphore("s", 0).inspect().await.unwrap_err().is_config());

    let _busy = manager.lock("gpu:1").await.unwrap();
    let taken = manager.lock_any(["gpu:0", "gpu:1"]).inspect().await.unwrap();
    assert_eq!(taken.into_keys().collect::<Vec<_>>(), ["gpu:1"]);
}

async fn list_omits_minority_locks_and_other_keys(fixture: Fixture) {
    let manager = fixture.manager();
    let _held = manager.lock("held").await.unwrap();
    let minority = fixture.servers().len() / 2;
    let orphan = "0123456789abcdef0123456789abcdef";
    for server in &fixture.servers()[..minority] {
        assert!(server.foreign_lock("orphan", orphan, secs(600)));
    }
    for server in fixture.servers() {
        server.command(&["SET", "cache", "a page"]);
        server.command(&["HSET", "hash", "a", "b"]);
    }
    assert_eq!(manager.list("*", 10).await.unwrap().into_keys().collect::<Vec<_>>(), ["held"]);
}

async fn list_sends_no_writing_or_blocking_commands(fixture: Fixture) {
    let manager = fixture.manager();
    let _held = manager.lock("k").await.unwrap();
    manager.inspect("k").await.unwrap();
    fixture.servers().iter().for_each(Server::reset_calls);
    assert_eq!(manager.list("*", 10).await.unwrap().len(), 1);
    for server in fixture.servers() {
        let calls: Vec<_> = server.all_calls().into_keys().collect();
        // `config` comes from the test's own `reset_calls`. Subcommands are ignored, because Redis 6 does not report
        // them.
        let known = ["config", "evalsha", "get", "getrange", "info", "pttl", "pubsub", "scan"];
        let name = |call: &str| call.split('|').next().unwrap_or_default().to_owned();
        assert!(calls.iter().all(|call| known.contains(&&*name(call))), "{calls:?}");
    }
}

async fn list_counts_waiting_managers(fixture: Fixture) {
    let _held = fixture.manager().lock("k").await.unwrap();
    let _uncontended = fixture.manager().lock("other").await.unwrap();
    let waiters = [fixture.manager(), fixture.manager()]
        .map(|manager| tokio::spawn(async move { manager.lock("k").await.map(drop) }));
    let inspector = fixture.manager();
    eventually("both waiters are counted", async || {
        let held = inspector.list("*", 10).await.unwrap();
        assert_eq!(held["other"].waiting(), Some(0));
        held["k"].waiting() == Some(2)
    })
    .await;
    assert_eq!(inspector.inspect("k").await.unwrap().waiting(), None);
    waiters.iter().for_each(tokio::task::JoinHandle::abort);
}

async fn semaphore_inspect_reads_free_permits_with_one_mget(fixture: Fixture) {
    let manager = fixture.manager();
    let permits = manager.semaphore("s", 1_024);
    let held = permits.clone().await.unwrap();
    fixture.wait_until_set(held.key()).await;
    fixture.servers().iter().for_each(Server::reset_calls);
    assert_eq!(permits.inspect().await.unwrap().len(), 1);
    for server in fixture.servers() {
        let calls = server.all_calls();
        assert_eq!((calls.get("mget"), calls.get("evalsha")), (Some(&1), Some(&1)), "{calls:?}");
    }
}

#[tokio::test]
async fn list_returns_only_keys_allowed_by_acl() {
    let server = Server::start();
    let rules =
        ["~app:*", "~{app:*}:fence", "&*", "+eval", "+evalsha", "+get", "+pttl", "+getrange"];
    let manager_with = |rules: &[&str]| {
        LockManager::single(&*server.create_user("locks", "pw", rules))
            .node_timeout(secs(10))
            .build()
            .unwrap()
    };
    for key in ["app:k", "other"] {
        assert!(server.foreign_lock(key, &"0".repeat(32), secs(600)));
    }
    let error = with_timeout(manager_with(&rules).list("*", 10)).await.unwrap_err();
    assert!(error.to_string().contains("scan"), "{error}");
    for (more, waiting) in [(&["+scan"][..], None), (&["+scan", "+pubsub"], Some(0))] {
        let held =
            with_timeout(manager_with(&[&rules[..], more].concat()).list("*", 10)).await.unwrap();
        assert_eq!((held.len(), held["app:k"].waiting()), (1, waiting));
    }
}

#[tokio::test]
async fn list_returns_unavailable_when_majority_is_down() {
    let servers = Server::start_many(3);
    let manager = LockManager::quorum(servers.iter().map(Server::url))
        .node_timeout(secs(10))
        .build()
        .unwrap();
    let _held = manager.lock("k").await.unwrap();
    servers[0].kill();
    assert_eq!(with_timeout(manager.list("*", 10)).await.unwrap().len(), 1);
    servers[1].kill();
    assert!(with_timeout(manager.list("*", 10)).await.unwrap_err().is_unavailable());
    assert!(with_timeout(manager.semaphore("s", 3).inspect()).await.unwrap_err().is_unavailable());
}
