//! Interoperability with rslock: both crates store a lock in the same format, so their locks exclude each other.

use std::time::Duration;

use redlatch_bench::servers::Server;
use rslock::LockError;

/// Servers, with a redlatch manager and an rslock manager that both use all of them.
struct Fixture {
    redlatch: redlatch::LockManager,
    rslock: rslock::LockManager,
    /// Killed when the fixture is dropped.
    _servers: Vec<Server>,
}

impl Fixture {
    fn new(count: usize) -> Self {
        let servers: Vec<_> = (0..count).map(|_| Server::start().unwrap()).collect();
        let urls: Vec<_> = servers.iter().map(Server::url).collect();
        let redlatch = match &urls[..] {
            [url] => redlatch::LockManager::single(url).build(),
            urls => redlatch::LockManager::quorum(urls).build(),
        };
        let mut rslock = rslock::LockManager::new(urls);
        rslock.set_retry(0, Duration::from_millis(1));
        Self { redlatch: redlatch.unwrap(), rslock, _servers: servers }
    }

    async fn rslock_is_refused(&self, key: &str) -> bool {
        matches!(self.rslock.lock(key, TTL).await, Err(LockError::Unavailable))
    }

    async fn redlatch_is_refused(&self, key: &str) -> bool {
        self.redlatch.lock(key).try_acquire().await.is_err_and(|error| error.is_contended())
    }
}

async fn redlatch_lock_excludes_rslock_until_released(fixture: Fixture) {
    let redlatch_guard = fixture.redlatch.lock("k").ttl(TTL).acquire().await.unwrap();
    assert!(fixture.rslock_is_refused("k").await);
    redlatch_guard.extend(TTL).await.expect("rslock's failed attempt leaves the lock intact");
    redlatch_guard.release().await.unwrap();
    fixture.rslock.lock("k", TTL).await.unwrap();
}

async fn rslock_lock_excludes_redlatch_until_released(fixture: Fixture) {
    let rslock_guard = fixture.rslock.lock("k", TTL).await.unwrap();
    assert!(fixture.redlatch_is_refused("k").await);
    fixture
        .rslock
        .extend(&rslock_guard, TTL)
        .await
        .expect("redlatch's failed attempt leaves the lock intact");
    rslock_guard.release().await;
    fixture.redlatch.lock("k").acquire().await.unwrap().release().await.unwrap();
}

async fn redlatch_waiter_acquires_after_rslock_release(fixture: Fixture) {
    let rslock_guard = fixture.rslock.lock("k", TTL).await.unwrap();
    let request = fixture.redlatch.lock("k").wait_timeout(TTL);
    let (guard, ()) = tokio::join!(request.acquire(), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        rslock_guard.release().await;
    });
    assert!(guard.unwrap().is_valid());
}

async fn rslock_waiter_acquires_after_redlatch_guard_drop(fixture: Fixture) {
    let redlatch_guard = fixture.redlatch.lock("k").ttl(TTL).acquire().await.unwrap();
    let (rslock_guard, ()) = tokio::join!(fixture.rslock.acquire("k", TTL), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(redlatch_guard);
    });
    rslock_guard.unwrap().release().await;
}

async fn inspect_reports_lock_held_by_rslock(fixture: Fixture) {
    let rslock_guard = fixture.rslock.lock("k", TTL).await.unwrap();
    let status = fixture.redlatch.inspect("k").await.unwrap();
    assert!(status.is_held() && status.expires_in().is_some_and(|left| left <= TTL));
    assert_eq!(status.fencing_token(), None);
    rslock_guard.release().await;
    assert!(!fixture.redlatch.inspect("k").await.unwrap().is_held());
}

/// Runs each test on one server and on a quorum of three. The servers are tied to the test's thread.
macro_rules! on_one_and_on_three {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            use super::Fixture;

            #[tokio::test]
            async fn on_one_server() {
                super::$test(Fixture::new(1)).await;
            }

            #[tokio::test]
            async fn on_three_servers() {
                super::$test(Fixture::new(3)).await;
            }
        }
    )+};
}

on_one_and_on_three!(
    redlatch_lock_excludes_rslock_until_released,
    rslock_lock_excludes_redlatch_until_released,
    redlatch_waiter_acquires_after_rslock_release,
    rslock_waiter_acquires_after_redlatch_guard_drop,
    inspect_reports_lock_held_by_rslock,
);

const TTL: Duration = Duration::from_secs(30);
