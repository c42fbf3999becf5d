//! The recipe "Locking and unlocking by key" in `docs/moving.md`.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use redlatch::{LockGuard, LockManager};

use crate::support::{Fixture, LONG_TTL, advance_clock, eventually, everywhere, on_servers};

everywhere!(renewed_lock_excludes_rival_after_its_first_ttl, renew_returns_false_after_expiry);
on_servers!(unlock_during_renew_frees_lock_before_it_returns);

struct Locks {
    manager: LockManager,
    guards: Mutex<HashMap<String, Arc<LockGuard>>>,
}

impl Locks {
    async fn lock(&self, key: &str, ttl: Duration) -> redlatch::Result<bool> {
        let guard = match self.manager.lock(key).ttl(ttl).try_acquire().await {
            Err(error) if error.is_contended() => return Ok(false),
            result => result?,
        };
        let mut guards = self.guards.lock().unwrap();
        guards.retain(|_, guard| guard.is_valid()); // removes the locks that expired without an `unlock`
        guards.insert(key.to_owned(), Arc::new(guard));
        Ok(true)
    }

    /// Returns `false` if the lock was no longer held.
    async fn renew(&self, key: &str, ttl: Duration) -> redlatch::Result<bool> {
        let Some(guard) = self.guards.lock().unwrap().get(key).cloned() else { return Ok(false) };
        match guard.extend(ttl).await {
            Err(error) if error.is_not_held() => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Returns `false` if the lock was no longer held.
    async fn unlock(&self, key: &str) -> redlatch::Result<bool> {
        let Some(guard) = self.guards.lock().unwrap().remove(key) else { return Ok(false) };
        let released = match Arc::try_unwrap(guard) {
            Ok(guard) => guard.release().await,
            Err(guard) => self.manager.release(key, guard.owner_token()).await, // during a `renew`
        };
        match released {
            Err(error) if error.is_not_held() => Ok(false),
            result => result.map(|()| true),
        }
    }
}

#[test]
fn tested_table_is_that_of_the_manual() {
    let table = |text: &'static str| {
        let (_, rest) = text.split_once("\nstruct Locks {").unwrap();
        rest.split_once("\n#[").unwrap().0
    };
    let page = include_str!("../../../docs/moving.md");
    assert_eq!(table(page), table(include_str!("guard_table.rs")));
}

fn table(fixture: &Fixture) -> Arc<Locks> {
    Arc::new(Locks { manager: fixture.manager(), guards: Mutex::default() })
}

async fn renewed_lock_excludes_rival_after_its_first_ttl(fixture: Fixture) {
    let (locks, rival) = (table(&fixture), table(&fixture));
    assert!(locks.lock("k", LONG_TTL).await.unwrap());
    fixture.wait_until_set("k").await;
    let in_task = locks.clone();
    let renewal = tokio::spawn(async move { in_task.renew("k", 3 * LONG_TTL).await });
    assert!(renewal.await.unwrap().unwrap());
    eventually("the key is extended", async || fixture.pttl_exceeds("k", 2 * LONG_TTL)).await;
    advance_clock(2 * LONG_TTL).await;
    // This drops the guards that are past their deadline.
    assert!(locks.lock("other", LONG_TTL).await.unwrap());
    assert!(!rival.lock("k", LONG_TTL).await.unwrap());
    assert!(locks.unlock("k").await.unwrap());
    fixture.wait_until_deleted("k").await;
}

async fn renew_returns_false_after_expiry(fixture: Fixture) {
    let locks = table(&fixture);
    assert!(locks.lock("k", LONG_TTL).await.unwrap());
    advance_clock(LONG_TTL).await;
    assert!(!locks.renew("k", LONG_TTL).await.unwrap());
}

async fn unlock_during_renew_frees_lock_before_it_returns(fixture: Fixture) {
    let (locks, rival) = (table(&fixture), table(&fixture));
    assert!(locks.lock("k", LONG_TTL).await.unwrap());
    fixture.wait_until_set("k").await;
    let mut renewal = pin!(locks.renew("k", LONG_TTL));
    assert!(renewal.as_mut().now_or_never().is_none());
    assert!(locks.unlock("k").await.unwrap());
    assert!(rival.lock("k", LONG_TTL).await.unwrap());
    assert!(!renewal.await.unwrap());
    assert!(rival.unlock("k").await.unwrap());
}
