//! A program forgets its lock, closes the manager and exits. Its owner must be able to join that lock afterwards.

use redlatch::{LockManager, OwnerToken, Retry};
use tokio::runtime::{Builder, Runtime};

use crate::support::{Fixture, millis, with_timeout};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn owner() -> OwnerToken {
    OwnerToken::new("deploy").unwrap()
}

/// New servers have not cached the script that marks the lock as held.
#[test]
fn owner_joins_lock_after_forget_close_and_runtime_shutdown() {
    for server_count in [1, 3] {
        let fixture = Fixture::with_servers(server_count);
        let manager = fixture.manager();
        runtime().block_on(async {
            manager.lock("k").owner(owner()).await.unwrap().forget();
            assert_eq!(with_timeout(manager.close()).await, 0);
        });
        assert_owner_joins(&fixture.manager());
    }
}

#[test]
fn owner_joins_lock_after_forget_and_blocking_close() {
    let fixture = Fixture::with_servers(1);
    let (proxies, builder) = fixture.proxied();
    proxies[0].delay_replies(millis(200));
    let manager = builder.build().unwrap();
    manager.lock("k").owner(owner()).blocking_acquire().unwrap().forget();
    assert_eq!(manager.blocking_close(), 0);
    proxies[0].drop_requests();
    assert_owner_joins(&fixture.manager());
}

fn assert_owner_joins(manager: &LockManager) {
    let request = manager.lock("k").owner(owner()).retry(Retry::never());
    runtime().block_on(async { with_timeout(request.acquire_or_extend()).await.unwrap().forget() });
}
