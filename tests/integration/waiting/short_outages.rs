//! Short outages: waiters survive them at any position in the queue.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redlatch::{Error, LockGuard, LockManager, LockRequest, OwnerToken, Result};
use tokio::task::JoinHandle;

use super::queue::pooled;
use crate::support::{
    Fixture, Proxy, Record, Server, Trace, eventually, millis, on_servers, secs, with_timeout,
};

on_servers!(
    waiters_survive_50_ms_outage,
    waiters_survive_200_ms_outage,
    waiters_survive_2_s_outage,
    waiters_survive_4_s_outage,
    waiter_survives_paused_servers,
    waiter_survives_masterdown_error,
    waiter_survives_oom_error,
    waiter_survives_loading_error,
    waiter_survives_clusterdown_error,
    lock_set_starts_over_when_outage_loses_one_lock,
    hundred_waiters_send_few_commands_during_outage,
    wait_timeout_bounds_first_attempt,
    zero_wait_timeout_allows_one_full_attempt,
);

async fn waiters_survive_50_ms_outage(fixture: Fixture) {
    assert_waiters_survive(fixture, millis(50)).await;
}

async fn waiters_survive_200_ms_outage(fixture: Fixture) {
    assert_waiters_survive(fixture, millis(200)).await;
}

async fn waiters_survive_2_s_outage(fixture: Fixture) {
    assert_waiters_survive(fixture, secs(2)).await;
}

async fn waiters_survive_4_s_outage(fixture: Fixture) {
    assert_waiters_survive(fixture, secs(4)).await;
}

/// Kills the servers for `length`, and checks that every kind of waiter is still served: queue heads, the waiters
/// behind them, lock sets, `acquire_or_extend`, and waiters on a pool. Each queue must keep its order.
async fn assert_waiters_survive(fixture: Fixture, length: Duration) {
    let (manager, served) = (fixture.manager(), Served::default());
    let pools = fixture.servers().iter().map(pooled);
    let pooled = LockManager::quorum(pools).node_timeout(secs(10)).build().unwrap();
    set_foreign_locks(&fixture, &["a", "b"]);
    let mut waiters = spawn_waiters(&manager, "a", 0..20, &served).await;
    waiters.extend(spawn_waiters(&manager, "b", 100..105, &served).await);
    waiters.extend(spawn_waiters(&pooled, "a", 200..205, &served).await);
    let set = manager.lock_all(["a", "b"]).wait_timeout(LONG_WAIT).acquire();
    waiters.push(tokio::spawn(async { set.await.unwrap().release().await.unwrap() }));
    let owner = OwnerToken::new("worker").unwrap();
    let owned = manager.lock("b").owner(owner).wait_timeout(LONG_WAIT).acquire_or_extend();
    waiters.push(tokio::spawn(async { owned.await.unwrap().release().await.unwrap() }));
    tokio::time::sleep(millis(100)).await;
    fixture.servers().iter().for_each(Server::kill);
    tokio::time::sleep(length).await;
    fixture.servers().iter().for_each(Server::restart);
    for waiter in waiters {
        with_timeout(waiter).await.unwrap();
    }
    let served = served.lock().unwrap();
    for first in [0, 100, 200] {
        let queue = served.iter().filter(|number| (first..first + 100).contains(*number));
        assert!(queue.is_sorted(), "out of order: {served:?}");
    }
}

#[tokio::test]
async fn waiters_survive_outage_of_two_of_three_servers() {
    let (fixture, served) = (Fixture::with_servers(3), Served::default());
    let manager = fixture.manager();
    set_foreign_locks(&fixture, &["k"]);
    let waiters = spawn_waiters(&manager, "k", 0..20, &served).await;
    tokio::time::sleep(millis(100)).await;
    fixture.servers()[1..].iter().for_each(Server::kill);
    tokio::time::sleep(secs(1)).await;
    fixture.servers()[1..].iter().for_each(Server::restart);
    for waiter in waiters {
        with_timeout(waiter).await.unwrap();
    }
    assert!(served.lock().unwrap().is_sorted());
}

async fn waiter_survives_paused_servers(fixture: Fixture) {
    let manager = fixture.builder().node_timeout(millis(100)).build().unwrap();
    set_foreign_locks(&fixture, &["k"]);
    let waiter = tokio::spawn(long_wait_request(&manager, "k").acquire());
    tokio::time::sleep(millis(50)).await;
    fixture.servers().iter().for_each(|server| server.del("k"));
    fixture.servers().iter().for_each(Server::pause);
    tokio::time::sleep(secs(1)).await;
    fixture.servers().iter().for_each(Server::resume);
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

async fn waiter_survives_masterdown_error(fixture: Fixture) {
    command(&fixture, &["CONFIG", "SET", "replica-serve-stale-data", "no"]);
    command(&fixture, &["REPLICAOF", "127.0.0.1", "1"]);
    let manager = fixture.manager();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_unavailable());
    let waiter = tokio::spawn(long_wait_request(&manager, "k").acquire());
    tokio::time::sleep(secs(1)).await;
    command(&fixture, &["REPLICAOF", "NO", "ONE"]);
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

async fn waiter_survives_oom_error(fixture: Fixture) {
    command(&fixture, &["CONFIG", "SET", "maxmemory", "1"]);
    let manager = fixture.manager();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_unavailable());
    let waiter = tokio::spawn(long_wait_request(&manager, "k").acquire());
    tokio::time::sleep(secs(1)).await;
    command(&fixture, &["CONFIG", "SET", "maxmemory", "0"]);
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

async fn waiter_survives_loading_error(fixture: Fixture) {
    assert_waiter_survives_error(&fixture, "LOADING Redis is loading the dataset in memory").await;
}

async fn waiter_survives_clusterdown_error(fixture: Fixture) {
    assert_waiter_survives_error(&fixture, "CLUSTERDOWN The cluster is down").await;
}

async fn assert_waiter_survives_error(fixture: &Fixture, error: &'static str) {
    let (proxies, builder) = fixture.proxied();
    let manager = builder.build().unwrap();
    drop(manager.ping().await);
    proxies.iter().for_each(|proxy| proxy.reject_scripts(error));
    let waiter = spawn_waiter_in_outage(&manager).await;
    proxies.iter().for_each(Proxy::heal);
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn waiter_survives_failed_rdb_save() {
    let server = Server::start_with_failed_save();
    let manager = LockManager::single(server.url()).node_timeout(secs(10)).build().unwrap();
    let waiter = spawn_waiter_in_outage(&manager).await;
    server.command(&["CONFIG", "SET", "stop-writes-on-bgsave-error", "no"]);
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn waiter_survives_busy_script() {
    let server = Server::start();
    let manager = LockManager::single(server.url()).node_timeout(secs(10)).build().unwrap();
    drop(manager.ping().await);
    let _script = server.start_endless_script();
    let waiter = spawn_waiter_in_outage(&manager).await;
    server.command(&["SCRIPT", "KILL"]);
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

/// Spawns a waiter, and returns it once the outage has failed three of its attempts.
async fn spawn_waiter_in_outage(manager: &LockManager) -> JoinHandle<Result<LockGuard>> {
    let trace = Trace::start();
    let waiter = tokio::spawn(long_wait_request(manager, "k").acquire());
    let has_failed = |event: &Record| event.fields["message"] == "attempt failed";
    eventually("three attempts fail", async || {
        let events = trace.events().into_iter();
        let failed = events.filter(|event| event.name.starts_with("redlatch") && has_failed(event));
        waiter.is_finished() || failed.count() >= 3
    })
    .await;
    assert!(!waiter.is_finished(), "the waiter is still waiting for the nodes");
    waiter
}

async fn lock_set_starts_over_when_outage_loses_one_lock(fixture: Fixture) {
    let manager = fixture.manager();
    set_foreign_locks(&fixture, &["held"]);
    let set = manager.lock_all(["free", "held"]).ttl(secs(10)).wait_timeout(LONG_WAIT).acquire();
    let set = tokio::spawn(set);
    eventually("the set holds its first key", async || {
        fixture.servers().iter().all(|server| server.get("free").is_some())
    })
    .await;
    fixture.servers().iter().for_each(Server::kill);
    // Lets enough time pass that the set extends its first lock after acquiring the second, and so detects the loss.
    tokio::time::sleep(secs(1)).await;
    fixture.servers().iter().for_each(Server::restart);
    let set = with_timeout(set).await.unwrap().unwrap();
    for key in ["free", "held"] {
        assert!(manager.lock(key).try_acquire().await.unwrap_err().is_contended());
    }
    set.release().await.unwrap();
}

async fn hundred_waiters_send_few_commands_during_outage(fixture: Fixture) {
    let manager = fixture.manager();
    set_foreign_locks(&fixture, &["k"]);
    let waiters: Vec<_> =
        (0..100).map(|_| tokio::spawn(long_wait_request(&manager, "k").acquire())).collect();
    tokio::time::sleep(millis(100)).await;
    command(&fixture, &["CONFIG", "SET", "maxmemory", "1"]);
    fixture.servers().iter().for_each(|server| server.del("k"));
    fixture.servers().iter().for_each(Server::reset_calls);
    tokio::time::sleep(secs(2)).await;
    for server in fixture.servers() {
        let script_calls = server.script_calls();
        assert!(script_calls < 40, "{script_calls} script calls for 100 waiters in two seconds");
    }
    waiters.iter().for_each(JoinHandle::abort);
}

async fn wait_timeout_bounds_first_attempt(fixture: Fixture) {
    let manager = fixture.manager();
    manager.ping().await;
    fixture.servers().iter().for_each(Server::pause);
    let request = || manager.lock("k").ttl(secs(600)).wait_timeout(millis(150));
    let set = manager.lock_all(["k", "l"]).ttl(secs(600)).wait_timeout(millis(150));
    let owner = OwnerToken::new("worker").unwrap();
    // The second request queues behind the first. All must end well before the node timeout of ten seconds.
    let ended = tokio::time::timeout(secs(5), async {
        tokio::join!(
            request().acquire(),
            request().acquire(),
            request().owner(owner).acquire_or_extend(),
            set.acquire(),
        )
    });
    let (first, second, joined, set) =
        ended.await.expect("every request ends before the node timeout");
    for ended in [first.map(drop), second.map(drop), joined.map(drop), set.map(drop)] {
        let error = ended.unwrap_err();
        let Error::WaitTimeout { attempts: 1, source, .. } = &error else { panic!("{error:?}") };
        assert_matches!(**source, Error::Unavailable { reached: 0, .. });
        assert!(error.is_timeout() && error.is_unavailable());
    }
    fixture.servers().iter().for_each(Server::resume);
    fixture.wait_until_empty("k").await;
    fixture.wait_until_empty("l").await;
}

async fn zero_wait_timeout_allows_one_full_attempt(fixture: Fixture) {
    let manager = fixture.manager();
    manager.ping().await;
    fixture.servers().iter().for_each(Server::pause);
    let waiter = tokio::spawn(manager.lock("k").wait_timeout(Duration::ZERO).acquire());
    tokio::time::sleep(millis(300)).await;
    assert!(!waiter.is_finished(), "the attempt may take up to the node timeout");
    fixture.servers().iter().for_each(Server::resume);
    drop(with_timeout(waiter).await.unwrap().unwrap());
}

#[tokio::test]
async fn unavailable_error_counts_healthy_node_as_reached() {
    let fixture = Fixture::with_servers(3);
    let manager = fixture.manager();
    manager.ping().await;
    fixture.servers()[1..].iter().for_each(Server::kill);
    for _ in 0..5 {
        let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
        assert!(error.is_unavailable(), "{error:?}");
        assert!(!error.to_string().contains("0 gave a usable answer"), "{error}");
    }
}

#[tokio::test]
async fn held_key_on_one_of_two_nodes_does_not_hide_outage_of_other() {
    let fixture = Fixture::with_servers(2);
    let builder = fixture.builder().node_timeout(secs(1)).outage_patience(millis(200));
    let manager = builder.build().unwrap();
    set_foreign_locks(&fixture, &["k"]);
    fixture.servers()[1].pause();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { needed: 2, reached: 1, .. });
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());
    fixture.servers()[1].resume();
}

fn long_wait_request(manager: &LockManager, key: &str) -> LockRequest {
    manager.lock(key).ttl(secs(600)).wait_timeout(LONG_WAIT)
}

type Served = Arc<Mutex<Vec<usize>>>;

/// Spawns waiters in order. Each pushes its number to `served` when it acquires the lock.
async fn spawn_waiters(
    manager: &LockManager,
    key: &str,
    numbers: std::ops::Range<usize>,
    served: &Served,
) -> Vec<JoinHandle<()>> {
    let mut waiters = Vec::new();
    for number in numbers {
        let (request, served) = (long_wait_request(manager, key), Arc::clone(served));
        waiters.push(tokio::spawn(async move {
            let guard = request.acquire().await.unwrap();
            served.lock().unwrap().push(number);
            guard.release().await.unwrap();
        }));
        tokio::task::yield_now().await;
    }
    waiters
}

/// Sets foreign locks on `keys`, which last until a restart or the test removes them.
fn set_foreign_locks(fixture: &Fixture, keys: &[&str]) {
    for key in keys {
        fixture
            .servers()
            .iter()
            .for_each(|server| assert!(server.foreign_lock(key, "other", secs(600))));
    }
}

fn command(fixture: &Fixture, args: &[&str]) {
    fixture.servers().iter().for_each(|server| drop(server.command(args)));
}

/// A wait timeout that is longer than any outage in this file.
const LONG_WAIT: Duration = secs(25);
