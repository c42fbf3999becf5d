//! A waiter, a connection or a runtime ends after the server has run a `SUBSCRIBE`, and before its reply arrives.

use redlatch::{LockGuard, LockManager};
use tokio::task::JoinHandle;

use crate::runtime::runtimes::threaded;
use crate::support::{Fixture, LONG_TTL, MAX_WAIT, Proxy, eventually, pool_node};

const CHANNEL: &str = "{k}:released";

/// Another client holds the keys `k` and `other`. Only the manager's pub/sub connection goes through the proxy.
struct Setup {
    fixture: Fixture,
    proxy: Proxy,
    manager: LockManager,
}

impl Setup {
    fn new() -> Self {
        let fixture = Fixture::with_servers(1);
        let server = &fixture.servers()[0];
        assert!(["k", "other"].iter().all(|key| server.foreign_lock(key, "theirs", LONG_TTL)));
        let proxy = Proxy::start(server);
        let node = pool_node(&server.url()).with_notices(proxy.url()).unwrap();
        let manager = LockManager::single(node).node_timeout(2 * MAX_WAIT).build().unwrap();
        Self { fixture, proxy, manager }
    }

    /// Returns a waiter for `k`, once the proxy holds back the reply to its `SUBSCRIBE`.
    async fn spawn_waiter(&self) -> JoinHandle<redlatch::Result<LockGuard>> {
        self.proxy.hold_replies_from(CHANNEL);
        let waiter = tokio::spawn(self.manager.lock("k").wait_timeout(LONG_TTL).acquire());
        self.fixture.wait_for_subscriber("k").await;
        waiter
    }

    async fn assert_subscribes_again(&self) {
        eventually("the old connection is closed", async || {
            self.fixture.servers()[0].subscriber_count(CHANNEL) == 0
        })
        .await;
        self.proxy.resume_replies();
        self.fixture.wait_for_subscriber("k").await;
    }
}

#[tokio::test]
async fn channel_is_unsubscribed_after_waiter_is_cancelled() {
    let setup = Setup::new();
    let waiter = setup.spawn_waiter().await;
    waiter.abort();
    assert!(waiter.await.unwrap_err().is_cancelled());
    setup.proxy.resume_replies();
    eventually("the channel is unsubscribed", async || {
        setup.fixture.servers()[0].calls("unsubscribe") == 1
    })
    .await;
}

#[tokio::test]
async fn channel_is_subscribed_again_after_connection_breaks() {
    let setup = Setup::new();
    let _waiter = setup.spawn_waiter().await;
    setup.proxy.disconnect_all();
    setup.assert_subscribes_again().await;
}

#[test]
fn channel_is_subscribed_again_after_runtime_of_subscriber_shuts_down() {
    let setup = Setup::new();
    let (first, second) = (threaded(), threaded());
    first.spawn(setup.manager.lock("other").wait_timeout(LONG_TTL).acquire());
    second.block_on(async {
        setup.fixture.wait_for_subscriber("other").await;
        let _waiter = setup.spawn_waiter().await;
        first.shutdown_background();
        setup.assert_subscribes_again().await;
    });
}
