//! The example "Renewing by key" in `docs/moving.md`.

use std::time::Duration;

use redlatch::{LockManager, OwnerToken};
use tokio::time::{Instant, sleep, timeout_at};

use crate::support::{Fixture, millis, on_servers, secs, test_node, with_timeout};

on_servers!(lock_is_kept_through_pause_of_servers);

const TTL: Duration = secs(6);

async fn renew_until_lost(
    manager: &LockManager,
    key: &str,
    owner: &OwnerToken,
    ttl: Duration,
    mut deadline: Instant,
) {
    let mut delay = ttl / 3;
    loop {
        let renewal = async {
            sleep(delay).await;
            (Instant::now(), manager.try_extend(key, owner, ttl).await)
        };
        match timeout_at(deadline, renewal).await {
            Ok((called_at, Ok(valid_for))) => (deadline, delay) = (called_at + valid_for, ttl / 3),
            Ok((_, Err(error))) if error.is_unavailable() => delay = Duration::from_millis(100),
            _ => return,
        }
    }
}

#[test]
fn tested_function_is_that_of_the_manual() {
    let function = |text: &'static str| {
        let (_, rest) = text.split_once("\nasync fn renew_until_lost(").unwrap();
        rest.split_once("\n}\n").unwrap().0
    };
    let page = include_str!("../../../docs/moving.md");
    assert_eq!(function(page), function(include_str!("renew_by_key.rs")));
}

/// Acquires `k` and forgets its guard. Returns the future that renews the lock.
async fn lock_and_renew(manager: &LockManager) -> impl Future<Output = ()> {
    let guard = with_timeout(manager.lock("k").ttl(TTL).acquire()).await.unwrap();
    let (owner, deadline) = (guard.owner_token().clone(), guard.valid_until());
    guard.forget();
    async move { renew_until_lost(manager, "k", &owner, TTL, deadline).await }
}

/// The first renewal is due during the pause, and fails at the default node timeout.
async fn lock_is_kept_through_pause_of_servers(fixture: Fixture) {
    let nodes = fixture.servers().iter().map(|server| test_node(server.url()));
    let manager = LockManager::quorum(nodes).build().unwrap();
    let renewal = lock_and_renew(&manager).await;
    let pause = async {
        sleep(TTL * 3 / 10).await;
        fixture.servers().iter().for_each(|server| server.pause());
        sleep(millis(1_500)).await;
        fixture.servers().iter().for_each(|server| server.resume());
        sleep(TTL).await;
        fixture.manager().lock("k").try_acquire().await
    };
    tokio::select! {
        () = renewal => panic!("the lock was lost"),
        rival = pause => assert!(rival.unwrap_err().is_contended()),
    }
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn renewal_ends_shortly_before_rival_gets_lock_in_long_outage() {
    use redlatch::{Faults, Node};

    for (node_count, fail) in
        [(1, Faults::hang as fn(&Faults)), (1, Faults::down), (3, Faults::hang)]
    {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..node_count).map(|_| Node::in_memory_with_faults()).unzip();
        let (own_nodes, own_faults): (Vec<_>, Vec<_>) =
            faults.iter().map(Faults::add_client).unzip();
        let manager = LockManager::quorum(own_nodes).build().unwrap();
        let rival = LockManager::quorum(nodes).build().unwrap();
        let renewal = lock_and_renew(&manager).await;
        let (stopped_at, taken_at) = tokio::join!(
            async {
                renewal.await;
                Instant::now()
            },
            async {
                sleep(10 * TTL).await;
                own_faults.iter().for_each(fail);
                let _guard = rival.lock("k").await.unwrap();
                Instant::now()
            }
        );
        assert!(stopped_at < taken_at && taken_at - stopped_at < millis(500));
    }
}
