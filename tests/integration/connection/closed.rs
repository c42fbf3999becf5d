//! Requests that do not wait, when their connection closes under the attempt.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join;
use redlatch::{LockManager, Once, OwnerToken, Retry};

use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, Server, eventually, pool_node, with_timeout, without_timers,
};

/// Awaits `request`, and closes all connections once the servers have granted it, before their replies arrive.
async fn interrupt<F: Future>(fixture: &Fixture, proxies: &[Proxy], request: F) -> F::Output {
    proxies.iter().for_each(Proxy::hold_replies);
    let close = async {
        let is_granted = async || fixture.servers().iter().all(|it| !it.lock_keys().is_empty());
        eventually("every server has granted a lock", is_granted).await;
        proxies.iter().for_each(Proxy::disconnect_all);
        proxies.iter().for_each(Proxy::heal);
    };
    with_timeout(join(request, close)).await.0
}

async fn assert_survives_closed_connection(request: impl AsyncFn(&LockManager)) {
    for (node_count, uses_pool) in [(1, false), (3, false), (1, true)] {
        let fixture = Fixture::with_servers(node_count);
        fixture.preload_scripts().await;
        let (proxies, builder) = fixture.proxied();
        let builder =
            if uses_pool { LockManager::single(pool_node(&proxies[0].url())) } else { builder };
        let manager = builder.node_timeout(MAX_WAIT).build().unwrap();
        drop(manager.ping().await);
        interrupt(&fixture, &proxies, request(&manager)).await;
    }
}

#[tokio::test]
async fn lock_is_retried_when_connection_closes() {
    assert_survives_closed_connection(async |manager| {
        drop(manager.lock("k").try_acquire().await.unwrap());
    })
    .await;
    assert_survives_closed_connection(async |manager| {
        drop(manager.lock("k").wait_timeout(Duration::ZERO).await.unwrap());
    })
    .await;
    assert_survives_closed_connection(async |manager| {
        drop(manager.lock("k").retry(Retry::never()).await.unwrap());
    })
    .await;
}

#[tokio::test]
async fn set_is_retried_when_connection_closes() {
    assert_survives_closed_connection(async |manager| {
        drop(manager.lock_all(["a", "b"]).try_acquire().await.unwrap());
    })
    .await;
}

#[tokio::test]
async fn semaphore_is_retried_when_connection_closes() {
    assert_survives_closed_connection(async |manager| {
        drop(manager.semaphore("s", 2).try_acquire().await.unwrap());
    })
    .await;
}

#[tokio::test]
async fn run_once_is_retried_when_connection_closes() {
    assert_survives_closed_connection(async |manager| {
        let once = manager.lock("k").run_once(LONG_TTL, async |_| Ok::<_, !>(())).await;
        assert_matches!(once, Ok(Once::Ran(())));
    })
    .await;
}

/// A node records only the last attempt that has ended, and refuses only that one if it arrives late.
#[tokio::test]
async fn chosen_owner_is_not_retried_when_connection_closes() {
    assert_survives_closed_connection(async |manager| {
        let request = manager.lock("k").owner(OwnerToken::new("me").unwrap());
        assert!(request.try_acquire().await.unwrap_err().is_unavailable());
    })
    .await;
}

#[tokio::test]
async fn set_with_chosen_owner_is_not_retried_when_connection_closes() {
    assert_survives_closed_connection(async |manager| {
        let request = manager.lock_all(["a", "b"]).owner(OwnerToken::new("me").unwrap());
        assert!(request.try_acquire().await.unwrap_err().is_unavailable());
    })
    .await;
}

/// The foreign lock stands for the key of the interrupted attempt, whose release is late.
#[tokio::test]
async fn refusal_after_closed_connection_is_retried() {
    let fixture = Fixture::with_servers(1);
    fixture.preload_scripts().await;
    let (proxies, builder) = fixture.proxied();
    let (manager, server, proxy) = (builder.build().unwrap(), &fixture.servers()[0], &proxies[0]);
    drop(manager.ping().await);
    proxy.drop_requests();
    let release_late = async {
        eventually("the acquire is lost", async || proxy.dropped_requests() > 0).await;
        assert!(server.foreign_lock("k", "earlier", LONG_TTL));
        server.reset_calls();
        proxy.heal();
        proxy.disconnect_all();
        eventually("a refusal is retried", async || server.calls("evalsha") > 2).await;
        server.del("k");
    };
    drop(with_timeout(join(manager.lock("k").try_acquire(), release_late)).await.0.unwrap());
}

/// A retry would never be due, because the clock stands still.
#[tokio::test]
async fn failed_connect_is_not_retried() {
    let (dead, alive) = (Server::start(), Server::start());
    dead.kill();
    let closes_in_handshake = Proxy::start(&alive);
    closes_in_handshake.disconnect_on("CLIENT");
    for url in [dead.url(), closes_in_handshake.url()] {
        let manager = LockManager::single(url).build().unwrap();
        let attempt = manager.lock("k").try_acquire();
        assert!(without_timers(attempt).await.unwrap_err().is_unavailable());
    }
}
