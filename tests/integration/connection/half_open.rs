//! Half-open connections, which a proxy or NAT has dropped silently. The first call after an idle period must succeed,
//! and commands must stay in order.

use std::{future::Future, time::Duration};

use redlatch::{LockManager, LockManagerBuilder};

use crate::support::{
    Events, Proxy, Server, advance_clock, eventually, millis, poll_times, secs, test_node,
    wait_until_all_reply, with_timeout,
};

/// Longer than the idle time after which a connection needs a health check.
const IDLE: Duration = secs(300);

/// Servers behind proxies that can drop connections silently.
struct ProxiedServers {
    servers: Vec<Server>,
    proxies: Vec<Proxy>,
}

impl ProxiedServers {
    fn start(nodes: usize) -> Self {
        let servers = Server::start_many(nodes);
        let proxies = servers.iter().map(Proxy::start).collect();
        Self { servers, proxies }
    }

    fn builder(&self) -> LockManagerBuilder {
        LockManager::quorum(self.proxies.iter().map(Proxy::url).map(test_node))
    }

    /// Returns a connected manager, with a node timeout long enough for a loaded machine.
    async fn manager(&self) -> LockManager {
        let manager = self.builder().node_timeout(secs(10)).build().unwrap();
        self.connect(&manager).await;
        manager
    }

    /// Waits until all nodes are connected and have cached the scripts, including the slowest, which no call waits for.
    async fn connect(&self, manager: &LockManager) {
        wait_until_all_reply(manager).await;
        eventually("all servers have cached the scripts", async || {
            let released = match manager.lock("k").try_acquire().await {
                Ok(guard) => {
                    // After the release, the script would not be resent to a server that replies `NOSCRIPT`.
                    wait_for_replies(manager).await;
                    guard.release().await
                }
                Err(error) => Err(error),
            };
            let has_counter = |server: &Server| server.counter("{k}:fence").is_some();
            released.is_ok() && self.servers.iter().all(has_counter)
        })
        .await;
    }

    /// Simulates an idle period during which all connections are dropped silently.
    async fn idle_and_drop_connections(&self, manager: &LockManager) {
        wait_for_replies(manager).await;
        self.proxies.iter().for_each(Proxy::blackhole);
        advance_clock(IDLE).await;
    }

    fn connections(&self) -> usize {
        self.proxies.iter().map(Proxy::accepted).sum()
    }

    /// Waits until all servers have the lock. An acquire returns as soon as a majority has it.
    async fn wait_until_all_locked(&self) {
        eventually("all servers have the lock", async || {
            self.servers.iter().all(|server| !server.lock_keys().is_empty())
        })
        .await;
    }

    async fn wait_until_empty(&self) {
        eventually("no lock is left", async || {
            self.servers.iter().all(|server| server.lock_keys().is_empty())
        })
        .await;
    }
}

/// Waits until even the slowest server has replied or timed out. A reply after the clock jump would make its connection
/// appear active, and a health check that spans the jump would fail.
async fn wait_for_replies(manager: &LockManager) {
    let _answers = manager.ping().await;
}

/// Runs each test on one server and on three.
macro_rules! behind_proxies {
    ($($fact:ident),+ $(,)?) => {$(
        mod $fact {
            #[tokio::test]
            async fn on_one_server() {
                super::$fact(super::ProxiedServers::start(1)).await;
            }

            #[tokio::test]
            async fn on_three_servers() {
                super::$fact(super::ProxiedServers::start(3)).await;
            }
        }
    )+};
}

behind_proxies!(
    try_acquire_succeeds_after_each_idle_period,
    acquire_needs_one_attempt_after_idle_period,
    extend_succeeds_after_idle_period,
    release_succeeds_after_idle_period,
    drop_releases_after_idle_period,
    lock_dropped_after_idle_period_can_be_reacquired_immediately,
    unpolled_release_does_not_block_other_commands,
    renewal_survives_half_open_connections,
    cancelled_acquire_with_lost_replies_is_released_over_new_connections,
    acquire_in_flight_on_half_open_connection_is_undone,
    idle_connection_that_passes_health_check_is_kept,
    concurrent_calls_replace_half_open_connection_once,
    unresponsive_server_is_unavailable_after_idle_period,
);

async fn try_acquire_succeeds_after_each_idle_period(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    for _ in 0..3 {
        fixture.idle_and_drop_connections(&manager).await;
        let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
        with_timeout(guard.release()).await.unwrap();
        fixture.wait_until_empty().await;
    }
}

async fn acquire_needs_one_attempt_after_idle_period(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    fixture.idle_and_drop_connections(&manager).await;
    let retry = redlatch::Retry::never();
    with_timeout(manager.lock("k").retry(retry).acquire()).await.unwrap().release().await.unwrap();
}

async fn extend_succeeds_after_idle_period(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    let guard = manager.lock("k").ttl(secs(3600)).await.unwrap();
    fixture.wait_until_all_locked().await;
    fixture.idle_and_drop_connections(&manager).await;
    with_timeout(guard.try_extend(secs(7200))).await.unwrap();
    eventually("the lock is extended on all servers", async || {
        fixture.servers.iter().all(|server| server.pttl("k") > Some(secs(7000)))
    })
    .await;
    guard.release().await.unwrap();
    fixture.wait_until_empty().await;
}

async fn release_succeeds_after_idle_period(fixture: ProxiedServers) {
    let manager =
        fixture.builder().node_timeout(secs(10)).release_timeout(secs(20)).build().unwrap();
    fixture.connect(&manager).await;
    let guard = manager.lock("k").ttl(secs(3600)).await.unwrap();
    fixture.idle_and_drop_connections(&manager).await;
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty().await;
}

async fn drop_releases_after_idle_period(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    let guard = manager.lock("k").ttl(secs(3600)).await.unwrap();
    fixture.idle_and_drop_connections(&manager).await;
    drop(guard);
    fixture.wait_until_empty().await;
}

/// The release waits for the health check, and an acquire that is sent meanwhile must not overtake it. The copy of a
/// drop's release would hide that, so every other round cancels an explicit release instead.
async fn lock_dropped_after_idle_period_can_be_reacquired_immediately(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    for round in 0..20 {
        let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
        wait_for_replies(&manager).await;
        advance_clock(IDLE).await;
        if round % 2 == 0 {
            drop(guard);
        } else {
            assert!(poll_times(1, guard.release()).await.is_none());
        }
        drop(with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap());
    }
}

/// A release is ordered before later commands, but its future may never be polled again.
async fn unpolled_release_does_not_block_other_commands(fixture: ProxiedServers) {
    let manager = fixture.builder().node_timeout(secs(4)).build().unwrap();
    fixture.connect(&manager).await;
    let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
    wait_for_replies(&manager).await;
    advance_clock(IDLE).await;
    let mut release = std::pin::pin!(guard.release());
    let once = std::future::poll_fn(|cx| std::task::Poll::Ready(release.as_mut().poll(cx))).await;
    assert!(once.is_pending());
    let other = with_timeout(manager.lock("other").ttl(secs(3600)).try_acquire()).await.unwrap();
    with_timeout(other.extend(secs(7200))).await.unwrap();
    with_timeout(release).await.unwrap();
}

async fn renewal_survives_half_open_connections(fixture: ProxiedServers) {
    let (manager, events) = (fixture.manager().await, Events::default());
    let request = manager.lock("k").ttl(secs(600)).auto_renew_every(secs(20));
    let guard = request.on_renewal(events.callback()).await.unwrap();
    for _ in 0..3 {
        // The clock jump would time out requests still in flight to the slowest server.
        wait_for_replies(&manager).await;
        let renewals = events.renewals();
        fixture.proxies.iter().for_each(Proxy::blackhole);
        advance_clock(secs(20)).await;
        eventually("the lock is renewed", async || events.renewals() > renewals).await;
    }
    assert_eq!(events.failures(), 0);
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty().await;
}

async fn cancelled_acquire_with_lost_replies_is_released_over_new_connections(
    fixture: ProxiedServers,
) {
    let manager = fixture.manager().await;
    wait_for_replies(&manager).await;
    fixture.proxies.iter().for_each(Proxy::drop_replies);
    let mut acquire = Box::pin(manager.lock("k").ttl(secs(3600)).acquire());
    assert!(poll_times(1, &mut acquire).await.is_none());
    fixture.wait_until_all_locked().await;
    fixture.proxies.iter().for_each(Proxy::blackhole);
    fixture.proxies.iter().for_each(Proxy::heal);
    advance_clock(IDLE).await;
    drop(acquire);
    fixture.wait_until_empty().await;
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

/// The acquire arrives after its release, so only an undo on the old connection can delete the key.
async fn acquire_in_flight_on_half_open_connection_is_undone(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    wait_for_replies(&manager).await;
    fixture.proxies.iter().for_each(Proxy::stall);
    let mut acquire = Box::pin(manager.lock("late").ttl(secs(3600)).acquire());
    assert!(poll_times(1, &mut acquire).await.is_none());
    let is_stalled = |proxy: &Proxy| proxy.held_requests() > 0;
    eventually("the acquire is sent", async || fixture.proxies.iter().all(is_stalled)).await;
    // Replace the connections first, or the drop would write its release to the old ones.
    advance_clock(IDLE).await;
    wait_until_all_reply(&manager).await;
    drop(acquire);
    wait_until_all_reply(&manager).await;
    fixture.proxies.iter().for_each(Proxy::unstall);
    let has_granted = |server: &Server| server.counter("{late}:fence").is_some();
    eventually("the acquire has arrived", async || fixture.servers.iter().all(has_granted)).await;
    fixture.wait_until_empty().await;
}

/// The release reaches a majority long before the slow server accepts a new connection. The acquire that is stalled on
/// the old connection must still be undone.
#[tokio::test]
async fn acquire_in_flight_on_minority_is_undone_after_release_completes() {
    let fixture = ProxiedServers::start(3);
    let manager = fixture.builder().node_timeout(secs(2)).build().unwrap();
    fixture.connect(&manager).await;
    let (slow, server) = (&fixture.proxies[2], &fixture.servers[2]);
    slow.stall();
    let guard = with_timeout(manager.lock("late").ttl(secs(3600)).acquire()).await.unwrap();
    advance_clock(IDLE).await;
    slow.delay_handshakes(secs(3600));
    with_timeout(guard.release()).await.unwrap();
    eventually("the release is settled", async || manager.close().await == 0).await;
    let scripts = server.script_calls();
    slow.heal();
    eventually("a new connection has sent the release", async || server.script_calls() > scripts)
        .await;
    slow.unstall();
    eventually("the acquire has arrived", async || server.counter("{late}:fence").is_some()).await;
    fixture.wait_until_empty().await;
}

async fn idle_connection_that_passes_health_check_is_kept(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    let connections = fixture.connections();
    for _ in 0..3 {
        wait_for_replies(&manager).await;
        advance_clock(IDLE).await;
        with_timeout(manager.lock("k").try_acquire()).await.unwrap().release().await.unwrap();
    }
    assert_eq!(fixture.connections(), connections);
}

async fn concurrent_calls_replace_half_open_connection_once(fixture: ProxiedServers) {
    let manager = fixture.manager().await;
    let connections = fixture.connections();
    fixture.idle_and_drop_connections(&manager).await;
    let attempts: Vec<_> = (0..50)
        .map(|n| tokio::spawn(manager.lock(format!("k{n}")).ttl(secs(600)).try_acquire()))
        .collect();
    for result in attempts {
        with_timeout(result).await.unwrap().unwrap().release().await.unwrap();
    }
    fixture.wait_until_empty().await;
    let replaced = connections + fixture.proxies.len();
    // Calls do not wait for the slowest of three servers.
    eventually("each connection is replaced once", async || fixture.connections() == replaced)
        .await;
}

async fn unresponsive_server_is_unavailable_after_idle_period(fixture: ProxiedServers) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    fixture.connect(&manager).await;
    wait_for_replies(&manager).await;
    advance_clock(IDLE).await;
    let connections = fixture.connections();
    fixture.servers.iter().for_each(Server::pause);
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    fixture.servers.iter().for_each(Server::resume);
    assert!(error.is_unavailable(), "{error}");
    assert!(fixture.connections() <= connections + fixture.proxies.len(), "one connect per node");
    eventually("acquiring succeeds", async || manager.lock("k").try_acquire().await.is_ok()).await;
}

#[tokio::test]
async fn half_open_connection_is_replaced_within_short_node_timeout() {
    assert_replaced_within(millis(50), millis(0)).await;
}

#[tokio::test]
async fn half_open_connection_to_distant_server_is_replaced_within_node_timeout() {
    assert_replaced_within(millis(500), millis(100)).await;
}

/// Asserts that a half-open connection is replaced within `node_timeout`, with replies delayed by `distance`.
///
/// On a busy machine any timeout is missed occasionally, so this retries until three consecutive tries succeed. One
/// success would prove little, because timeouts also cause a connection to be replaced now and then.
async fn assert_replaced_within(node_timeout: Duration, distance: Duration) {
    let fixture = ProxiedServers::start(1);
    let manager = fixture.builder().node_timeout(node_timeout).build().unwrap();
    fixture.connect(&manager).await;
    fixture.proxies[0].delay_replies(distance);
    let mut consecutive = 0;
    for _ in 0..200 {
        fixture.idle_and_drop_connections(&manager).await;
        let result = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await;
        consecutive = if result.is_ok() { consecutive + 1 } else { 0 };
        drop(result);
        fixture.wait_until_empty().await;
        if consecutive == 3 {
            return;
        }
    }
    panic!("no three consecutive acquires succeeded within the node timeout");
}

/// The server's replies take longer than the health check's timeout, but arrive before a new connection is ready.
#[tokio::test]
async fn slow_health_check_keeps_connection() {
    let fixture = ProxiedServers::start(1);
    let manager = fixture.builder().node_timeout(secs(20)).build().unwrap();
    fixture.connect(&manager).await;
    wait_for_replies(&manager).await;
    let client_ids = clients_with_last_command(&fixture.servers[0], "ping");
    assert_eq!(client_ids.len(), 1, "{client_ids:?}");
    fixture.proxies[0].delay_replies(millis(1500));
    advance_clock(IDLE).await;
    let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
    assert_eq!(clients_with_last_command(&fixture.servers[0], "evalsha"), client_ids);
    drop(guard);
}

/// A lock may be held for years, so retired connections must not accumulate.
#[tokio::test]
async fn lock_held_through_many_stalls_does_not_leak_connections() {
    let (fixture, events) = (ProxiedServers::start(1), Events::default());
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    fixture.connect(&manager).await;
    let request = manager.lock("k").ttl(secs(3600)).auto_renew_every(millis(50));
    let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
    for _ in 0..3 {
        let before = fixture.connections();
        fixture.proxies[0].stall();
        eventually("a new connection is opened", async || fixture.connections() > before).await;
        fixture.proxies[0].unstall();
        events.wait_for_renewals(2).await;
    }
    eventually("one connection is left", async || {
        let clients: String = fixture.servers[0].query(&["CLIENT", "LIST", "TYPE", "normal"]);
        // The test's own connection is listed too.
        clients.lines().count() <= 2
    })
    .await;
    assert!(guard.is_valid());
}

/// Returns the IDs of the clients whose last command was `command`.
fn clients_with_last_command(server: &Server, command: &str) -> Vec<String> {
    let clients: String = server.query(&["CLIENT", "LIST", "TYPE", "normal"]);
    let sent = format!(" cmd={command} ");
    let ids = clients.lines().filter(|client| client.contains(&sent));
    ids.filter_map(|client| client.split(' ').next()).map(str::to_owned).collect()
}
