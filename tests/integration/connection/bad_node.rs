//! One node of a quorum is slow or fails every command. The work that a manager keeps for it must stay bounded.

use futures_util::future::join_all;
use redlatch::deadpool_redis::{Config, Runtime};
use redlatch::{LockManager, Node};

use crate::support::{
    Events, LONG_TTL, MAX_WAIT, Proxy, Server, Trace, bulk_without_timers, eventually, millis,
};

/// How many requests a connection sends without waiting for replies.
const MAX_IN_FLIGHT: u64 = 1_024;

/// Three servers, the last of them behind a proxy.
struct Setup {
    servers: Vec<Server>,
    proxy: Proxy,
    manager: LockManager,
}

impl Setup {
    /// The node timeout is long, so that the proxied connection is never retired.
    async fn start(third_node: fn(String) -> Node) -> Self {
        let servers = Server::start_many(3);
        let proxy = Proxy::start_framed(&servers[2]);
        let nodes = [native(servers[0].url()), native(servers[1].url()), third_node(proxy.url())];
        let builder = LockManager::quorum(nodes).node_timeout(4 * MAX_WAIT).ttl(LONG_TTL);
        let setup = Self { servers, proxy, manager: builder.build().unwrap() };
        let guard = setup.manager.lock("warm").await.unwrap();
        eventually("all nodes have the key", async || setup.key_count() == 3).await;
        guard.release().await.unwrap();
        eventually("no key is left", async || setup.key_count() == 0).await;
        setup.manager.ping().await;
        setup.servers[2].reset_calls();
        setup
    }

    fn key_count(&self) -> usize {
        self.servers.iter().map(|server| server.lock_keys().len()).sum()
    }

    /// Acquires and releases `tasks * cycles` locks.
    async fn cycle(&self, tasks: u64, cycles: u64) {
        join_all((0..tasks).map(async |task| {
            for _ in 0..cycles {
                let guard = self.manager.lock(format!("k{task}")).await.unwrap();
                guard.release().await.unwrap();
            }
        }))
        .await;
    }
}

fn native(url: String) -> Node {
    Node::open(url).unwrap()
}

fn pool(url: String) -> Node {
    Config::from_url(url).create_pool(Some(Runtime::Tokio1)).unwrap().into()
}

#[tokio::test]
async fn locks_released_before_slow_node_has_room_are_never_sent_to_it() {
    for third_node in [native, pool] {
        let setup = Setup::start(third_node).await;
        // No timeout may elapse. After 5 s of silence, for example, the manager would replace the connection.
        let held = bulk_without_timers(async {
            setup.manager.ping().await;
            setup.proxy.hold_requests();
            setup.cycle(32, MAX_IN_FLIGHT / 16).await;
            let held = setup.manager.lock("held").await.unwrap();
            setup.proxy.heal();
            // The node receives its commands in order, so it has run all others when it replies to this one.
            setup.manager.ping().await;
            held
        })
        .await;

        let slow = &setup.servers[2];
        assert_eq!(slow.lock_keys(), ["held"]);
        // The acquires that were in flight, and their releases. Without shedding there would be twice as many.
        assert!(slow.script_calls() <= 2 * MAX_IN_FLIGHT + 1, "{}", slow.script_calls());
        held.release().await.unwrap();
    }
}

#[tokio::test]
async fn single_node_is_used_at_once_after_many_errors() {
    let server = Server::start();
    let proxy = Proxy::start_framed(&server);
    let manager = LockManager::single(proxy.url()).node_timeout(MAX_WAIT).build().unwrap();
    proxy.replace_replies("ERR Connection refused");
    for lock in 0..40 {
        let error = manager.lock(format!("k{lock}")).try_acquire().await.unwrap_err();
        assert!(!format!("{error:?}").contains("BackingOff"), "{error:?}");
    }
    proxy.heal();
    manager.lock("healthy").try_acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn node_that_fails_every_command_is_backed_off_with_one_warning() {
    const LOCKS: u64 = 400;
    let trace = Trace::start();
    let setup = Setup::start(native).await;
    let events = Events::default();
    let request = setup.manager.lock("renewed").auto_renew_every(millis(50));
    let renewed = request.on_renewal(events.callback()).await.unwrap();
    setup.proxy.replace_replies("ERR Connection refused");
    setup.cycle(1, 1).await;
    let is_warning = |level: &str| level == "WARN";
    let warnings = || trace.events().into_iter().filter(|event| is_warning(&event.level));
    eventually("the node is reported", async || {
        setup.cycle(1, 1).await;
        warnings().count() > 0
    })
    .await;

    // The proxy still forwards the commands, and each acquire that is sent creates a fencing counter.
    for lock in 0..LOCKS {
        let guard = setup.manager.lock(format!("later{lock}")).await.unwrap();
        guard.try_extend(LONG_TTL).await.unwrap();
        guard.release().await.unwrap();
    }
    let sent: Vec<String> = setup.servers[2].query(&["KEYS", "{later*"]);
    assert!(sent.len() < 100, "{} of {LOCKS} acquires were sent", sent.len());
    let warnings: Vec<_> = warnings().collect();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].fields["cause"].contains("Connection refused"), "{warnings:?}");
    assert!(renewed.is_valid() && events.losses().is_empty());
    renewed.release().await.unwrap();

    setup.proxy.heal();
    eventually("the node is used again", async || {
        let _guard = setup.manager.lock("again").await.unwrap();
        setup.manager.ping().await;
        setup.servers[2].get("again").is_some()
    })
    .await;
}
