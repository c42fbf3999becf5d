//! Requests that do not wait, after a failover in which one address follows the master and the old master keeps its clients.

use redlatch::{LockManager, OwnerToken};

use crate::support::stepped_clock::with_stepped_clock;
use crate::support::{
    Fixture, LONG_TTL, Proxy, Server, error_messages, wait_until_all_reply, with_timeout,
};

/// A manager that is still connected to the old master.
struct Failover {
    manager: LockManager,
    new_master: Server,
    old_master: Fixture,
    address: Proxy,
}

impl Failover {
    async fn new() -> Self {
        let (old_master, new_master) = (Fixture::with_servers(1), Server::start());
        let (mut proxies, builder) = old_master.proxied();
        let (manager, address) = (builder.build().unwrap(), proxies.remove(0));
        wait_until_all_reply(&manager).await;
        old_master.servers()[0].command(&[
            "REPLICAOF",
            "127.0.0.1",
            &new_master.port().to_string(),
        ]);
        address.set_upstream(&new_master);
        Self { manager, new_master, old_master, address }
    }
}

#[tokio::test]
async fn first_try_acquire_locks_on_new_master_for_any_owner() {
    for owner in [None, Some(OwnerToken::random())] {
        let failover = Failover::new().await;
        let request = failover.manager.lock("k");
        let request = if let Some(owner) = owner { request.owner(owner) } else { request };
        let guard = with_stepped_clock(request.try_acquire()).await.unwrap();
        assert_eq!(failover.new_master.get("k").as_deref(), Some(guard.owner_token().as_str()));
    }
}

#[tokio::test]
async fn first_try_of_set_locks_on_new_master() {
    let failover = Failover::new().await;
    let _set =
        with_stepped_clock(failover.manager.lock_all(["a", "b"]).try_acquire()).await.unwrap();
    assert_eq!(failover.new_master.lock_keys().len(), 2);
}

#[tokio::test]
async fn first_job_runs_on_new_master() {
    let failover = Failover::new().await;
    let acquire = failover.manager.lock("k").acquire_once::<(), ()>(LONG_TTL);
    let _guard = with_stepped_clock(acquire).await.unwrap().unwrap();
    assert_eq!(failover.new_master.lock_keys(), ["k"]);
}

#[tokio::test]
async fn refusal_by_new_master_is_not_retried() {
    let failover = Failover::new().await;
    // The winner also loads the script, so that each later attempt is one call.
    let winner = LockManager::single(failover.new_master.url()).node_timeout(LONG_TTL);
    let winner = winner.ttl(LONG_TTL).build().unwrap();
    let _guard = with_timeout(winner.lock("k").acquire()).await.unwrap();
    failover.new_master.reset_calls();
    let error = with_stepped_clock(failover.manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    assert_eq!(failover.new_master.script_calls(), 1);
}

#[tokio::test]
async fn try_acquire_fails_and_names_cause_if_address_stays_on_replica() {
    let failover = Failover::new().await;
    failover.address.set_upstream(&failover.old_master.servers()[0]);
    let error = with_timeout(failover.manager.lock("k").try_acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    assert!(error_messages(&error).join(": ").contains("read only"), "{error:?}");
}
