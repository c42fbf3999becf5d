//! Connections that die without a word, as those do that a proxy or NAT has forgotten: what comes after an idle
//! time works in the same call, and in the same order as ever.

use std::{future::Future, time::Duration};

use redlatch::{LockManager, LockManagerBuilder};

use crate::support::{
    Events, Proxy, Server, advance_clock, eventually, millis, poll_times, secs, with_timeout,
};

/// Longer than a line is trusted without a sign.
const IDLE: Duration = secs(300);

/// Servers behind proxies that can forget.
struct Site {
    servers: Vec<Server>,
    proxies: Vec<Proxy>,
}

impl Site {
    fn of(nodes: usize) -> Self {
        let servers = Server::start_many(nodes);
        let proxies = servers.iter().map(Proxy::start).collect();
        Self { servers, proxies }
    }

    fn builder(&self) -> LockManagerBuilder {
        LockManager::quorum(self.proxies.iter().map(Proxy::url))
    }

    /// A manager whose connections stand, patient enough for a loaded machine.
    async fn manager(&self) -> LockManager {
        let manager = self.builder().node_timeout(secs(10)).build().unwrap();
        self.connect(&manager).await;
        manager
    }

    /// Waits until all connections stand and all servers know the scripts, also the one that is never waited for.
    async fn connect(&self, manager: &LockManager) {
        eventually("all connections stand", async || {
            manager.ping().await.iter().all(|node| node.round_trip().is_ok())
        })
        .await;
        eventually("all servers know the scripts", async || {
            let released = match manager.lock("k").try_acquire().await {
                Ok(guard) => guard.release().await,
                Err(error) => Err(error),
            };
            let has_lent = |server: &Server| server.counter("{k}:fence").is_some();
            released.is_ok() && self.servers.iter().all(has_lent)
        })
        .await;
    }

    /// An idle time goes by, in which all connections are forgotten.
    async fn is_forgotten(&self, manager: &LockManager) {
        comes_to_rest(manager).await;
        self.proxies.iter().for_each(Proxy::blackhole);
        advance_clock(IDLE).await;
    }

    fn connections(&self) -> usize {
        self.proxies.iter().map(Proxy::accepted).sum()
    }

    /// Waits until all have the lock: a round is over once its vote is certain.
    async fn all_have_it(&self) {
        eventually("all have the lock", async || {
            self.servers.iter().all(|server| !server.lock_keys().is_empty())
        })
        .await;
    }

    async fn empties(&self) {
        eventually("no lock is left", async || {
            self.servers.iter().all(|server| server.lock_keys().is_empty())
        })
        .await;
    }
}

/// Waits until the slowest server has answered too, or will not: what it says after the idle time would make its
/// line look alive, and a proof of life that the idle time cuts short fails.
async fn comes_to_rest(manager: &LockManager) {
    let _answers = manager.ping().await;
}

/// Tests each fact on one server and on three.
macro_rules! behind_proxies {
    ($($fact:ident),+ $(,)?) => {$(
        mod $fact {
            #[tokio::test]
            async fn on_one_server() {
                super::$fact(super::Site::of(1)).await;
            }

            #[tokio::test]
            async fn on_three_servers() {
                super::$fact(super::Site::of(3)).await;
            }
        }
    )+};
}

behind_proxies!(
    a_lock_tried_for_now_and_then_is_taken_each_time,
    acquire_needs_one_attempt_after_an_idle_time,
    an_extend_works_after_an_idle_time,
    a_release_works_after_an_idle_time,
    a_drop_works_after_an_idle_time,
    a_lock_dropped_after_an_idle_time_can_be_taken_at_once,
    a_release_that_nobody_polls_holds_nobody_up_for_long,
    renewals_go_on_over_forgotten_connections,
    what_was_under_way_on_a_forgotten_connection_is_undone,
    a_connection_that_answers_is_kept,
    many_calls_at_once_replace_a_forgotten_connection_once,
    a_silent_server_is_unavailable_after_an_idle_time,
);

async fn a_lock_tried_for_now_and_then_is_taken_each_time(fixture: Site) {
    let manager = fixture.manager().await;
    for _ in 0..3 {
        fixture.is_forgotten(&manager).await;
        let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
        with_timeout(guard.release()).await.unwrap();
        fixture.empties().await;
    }
}

async fn acquire_needs_one_attempt_after_an_idle_time(fixture: Site) {
    let manager = fixture.manager().await;
    fixture.is_forgotten(&manager).await;
    let retry = redlatch::Retry::never();
    with_timeout(manager.lock("k").retry(retry).acquire()).await.unwrap().release().await.unwrap();
}

async fn an_extend_works_after_an_idle_time(fixture: Site) {
    let manager = fixture.manager().await;
    let guard = manager.lock("k").ttl(secs(3600)).await.unwrap();
    fixture.all_have_it().await;
    fixture.is_forgotten(&manager).await;
    with_timeout(guard.try_extend(secs(7200))).await.unwrap();
    eventually("all have it extended", async || {
        fixture.servers.iter().all(|server| server.pttl("k") > Some(secs(7000)))
    })
    .await;
    guard.release().await.unwrap();
    fixture.empties().await;
}

async fn a_release_works_after_an_idle_time(fixture: Site) {
    let manager =
        fixture.builder().node_timeout(secs(10)).release_timeout(secs(20)).build().unwrap();
    fixture.connect(&manager).await;
    let guard = manager.lock("k").ttl(secs(3600)).await.unwrap();
    fixture.is_forgotten(&manager).await;
    with_timeout(guard.release()).await.unwrap();
    fixture.empties().await;
}

async fn a_drop_works_after_an_idle_time(fixture: Site) {
    let manager = fixture.manager().await;
    let guard = manager.lock("k").ttl(secs(3600)).await.unwrap();
    fixture.is_forgotten(&manager).await;
    drop(guard);
    fixture.empties().await;
}

/// Its release waits for the proof that the connection is alive, and what is asked meanwhile does not overtake it.
async fn a_lock_dropped_after_an_idle_time_can_be_taken_at_once(fixture: Site) {
    let manager = fixture.manager().await;
    for _ in 0..20 {
        let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
        comes_to_rest(&manager).await;
        advance_clock(IDLE).await;
        drop(guard);
        drop(with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap());
    }
}

/// It takes its place before others that come after it, but it may be left unpolled.
async fn a_release_that_nobody_polls_holds_nobody_up_for_long(fixture: Site) {
    let manager = fixture.builder().node_timeout(secs(4)).build().unwrap();
    fixture.connect(&manager).await;
    let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
    comes_to_rest(&manager).await;
    advance_clock(IDLE).await;
    let mut release = std::pin::pin!(guard.release());
    let once = std::future::poll_fn(|cx| std::task::Poll::Ready(release.as_mut().poll(cx))).await;
    assert!(once.is_pending());
    let other = with_timeout(manager.lock("other").ttl(secs(3600)).try_acquire()).await.unwrap();
    with_timeout(other.extend(secs(7200))).await.unwrap();
    with_timeout(release).await.unwrap();
}

async fn renewals_go_on_over_forgotten_connections(fixture: Site) {
    let (manager, events) = (fixture.manager().await, Events::default());
    let request = manager.lock("k").ttl(secs(600)).auto_renew_every(secs(20));
    let guard = request.on_renewal(events.callback()).await.unwrap();
    for _ in 0..3 {
        // What is under way at the slowest server would be cut short by the time that passes.
        comes_to_rest(&manager).await;
        let renewals = events.renewals();
        fixture.proxies.iter().for_each(Proxy::blackhole);
        advance_clock(secs(20)).await;
        eventually("it is renewed", async || events.renewals() > renewals).await;
    }
    assert_eq!(events.failures(), 0);
    with_timeout(guard.release()).await.unwrap();
    fixture.empties().await;
}

/// An acquire whose answer was forgotten on the way is given up; the locks that it took are released by way of
/// new connections.
async fn what_was_under_way_on_a_forgotten_connection_is_undone(fixture: Site) {
    let manager = fixture.manager().await;
    fixture.proxies.iter().for_each(Proxy::hold_replies);
    let acquire = manager.lock("k").ttl(secs(3600)).acquire();
    poll_times(1, async {
        tokio::pin!(acquire);
        tokio::select! {
            biased;
            _ = &mut acquire => unreachable!("no answer came"),
            () = fixture.all_have_it() => {}
        }
    })
    .await;
    fixture.proxies.iter().for_each(Proxy::blackhole);
    advance_clock(IDLE).await;
    fixture.proxies.iter().for_each(Proxy::heal);
    fixture.empties().await;
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
}

/// The release has a majority long before the slow server can be asked on a new connection; what waits on the old one is
/// undone all the same.
#[tokio::test]
async fn what_a_minority_has_under_way_is_undone_after_the_release_is_settled() {
    let fixture = Site::of(3);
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
    eventually("a new connection has told it to release", async || server.script_calls() > scripts)
        .await;
    slow.unstall();
    eventually("the acquire has arrived", async || server.counter("{late}:fence").is_some()).await;
    fixture.empties().await;
}

async fn a_connection_that_answers_is_kept(fixture: Site) {
    let manager = fixture.manager().await;
    let connections = fixture.connections();
    for _ in 0..3 {
        comes_to_rest(&manager).await;
        advance_clock(IDLE).await;
        with_timeout(manager.lock("k").try_acquire()).await.unwrap().release().await.unwrap();
    }
    assert_eq!(fixture.connections(), connections);
}

async fn many_calls_at_once_replace_a_forgotten_connection_once(fixture: Site) {
    let manager = fixture.manager().await;
    let connections = fixture.connections();
    fixture.is_forgotten(&manager).await;
    let tries: Vec<_> = (0..50)
        .map(|n| tokio::spawn(manager.lock(format!("k{n}")).ttl(secs(600)).try_acquire()))
        .collect();
    for tried in tries {
        with_timeout(tried).await.unwrap().unwrap().release().await.unwrap();
    }
    fixture.empties().await;
    let replaced = connections + fixture.proxies.len();
    // Nobody waits for the slowest of three servers.
    eventually("each is replaced, and once", async || fixture.connections() == replaced).await;
}

async fn a_silent_server_is_unavailable_after_an_idle_time(fixture: Site) {
    let manager = fixture.builder().node_timeout(millis(200)).build().unwrap();
    fixture.connect(&manager).await;
    comes_to_rest(&manager).await;
    advance_clock(IDLE).await;
    let connections = fixture.connections();
    fixture.servers.iter().for_each(Server::pause);
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    fixture.servers.iter().for_each(Server::resume);
    assert!(error.is_unavailable(), "{error}");
    assert!(fixture.connections() <= connections + fixture.proxies.len(), "one each is tried");
    eventually("it works again", async || manager.lock("k").try_acquire().await.is_ok()).await;
}

#[tokio::test]
async fn a_short_node_timeout_is_time_enough() {
    assert_replaced_within(millis(50), millis(0)).await;
}

#[tokio::test]
async fn a_distant_server_is_reached_within_the_node_timeout() {
    assert_replaced_within(millis(500), millis(100)).await;
}

/// A forgotten connection is replaced within the node timeout, from a server so far away. On a busy machine no
/// timeout is time enough each time, so that it is tried until it has succeeded three times in a row: now and then a
/// connection is replaced because calls have timed out.
async fn assert_replaced_within(node_timeout: Duration, distance: Duration) {
    let fixture = Site::of(1);
    let manager = fixture.builder().node_timeout(node_timeout).build().unwrap();
    fixture.connect(&manager).await;
    fixture.proxies[0].delay_replies(distance);
    let mut in_a_row = 0;
    for _ in 0..200 {
        fixture.is_forgotten(&manager).await;
        let tried = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await;
        in_a_row = if tried.is_ok() { in_a_row + 1 } else { 0 };
        drop(tried);
        fixture.empties().await;
        if in_a_row == 3 {
            return;
        }
    }
    panic!("never three in a row in time");
}

/// A server that takes longer over its answers than a line is given to prove alive keeps its line.
#[tokio::test]
async fn a_slow_server_keeps_its_connection() {
    let fixture = Site::of(1);
    let manager = fixture.builder().node_timeout(secs(20)).build().unwrap();
    fixture.connect(&manager).await;
    comes_to_rest(&manager).await;
    let line = who_sent_last(&fixture.servers[0], "ping");
    assert_eq!(line.len(), 1, "{line:?}");
    fixture.proxies[0].delay_replies(millis(1500));
    advance_clock(IDLE).await;
    let guard = with_timeout(manager.lock("k").ttl(secs(3600)).try_acquire()).await.unwrap();
    assert_eq!(who_sent_last(&fixture.servers[0], "evalsha"), line);
    drop(guard);
}

/// A lock may be held for years.
#[tokio::test]
async fn a_lock_that_is_held_through_many_stalls_keeps_no_connection_for_each() {
    let (fixture, events) = (Site::of(1), Events::default());
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    fixture.connect(&manager).await;
    let request = manager.lock("k").ttl(secs(3600)).auto_renew_every(millis(50));
    let guard = with_timeout(request.on_renewal(events.callback()).acquire()).await.unwrap();
    for _ in 0..3 {
        let before = fixture.connections();
        fixture.proxies[0].stall();
        eventually("another is opened", async || fixture.connections() > before).await;
        fixture.proxies[0].unstall();
        events.wait_for_renewals(2).await;
    }
    eventually("one is left", async || {
        let clients: String = fixture.servers[0].query(&["CLIENT", "LIST", "TYPE", "normal"]);
        // Beside that which asks.
        clients.lines().count() <= 2
    })
    .await;
    assert!(guard.is_valid());
}

/// The connections whose last command was this.
fn who_sent_last(server: &Server, command: &str) -> Vec<String> {
    let clients: String = server.query(&["CLIENT", "LIST", "TYPE", "normal"]);
    let sent = format!(" cmd={command} ");
    let ids = clients.lines().filter(|client| client.contains(&sent));
    ids.filter_map(|client| client.split(' ').next()).map(str::to_owned).collect()
}
