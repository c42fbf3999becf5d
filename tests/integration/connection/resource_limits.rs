//! Resource use stays bounded however long an outage lasts: pending undos end with their TTL, and reconnects back off.
//!
//! Pending undos end with their TTL, so an outage is best measured in TTLs. Ten minutes are twenty TTLs of the usual
//! 30 s. With a shorter TTL, twenty pass in seconds, and a longer outage would show nothing new. The reconnect delay
//! reaches its maximum of one second within the first two seconds.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::spawn;
use std::time::{Duration, Instant};
use std::{assert_matches, os::unix::net::UnixListener};

use futures_util::future::{join_all, try_join_all};
use redlatch::{Error, LockManager, Retry};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::support::{
    Fixture, Proxy, Server, eventually, millis, on_servers, secs, wait_until_all_reply,
    with_timeout, without_timers,
};

on_servers!(tasks_stay_bounded_while_servers_hang, tasks_stay_bounded_while_servers_are_down);

/// Each outage here lasts twenty TTLs.
const TTL: Duration = millis(200);
const OUTAGE: Duration = secs(4);
/// Number of concurrent callers.
const CALLERS: usize = 100;

async fn tasks_stay_bounded_while_servers_hang(fixture: Fixture) {
    assert_tasks_stay_bounded(&fixture, Server::pause).await;
}

async fn tasks_stay_bounded_while_servers_are_down(fixture: Fixture) {
    assert_tasks_stay_bounded(&fixture, Server::kill).await;
}

/// Asserts that the number of tasks stays below a bound that depends on neither the number of calls nor the length of
/// the outage. The tasks must also end soon after the last TTL, although no server has recovered.
async fn assert_tasks_stay_bounded(fixture: &Fixture, start_outage: impl Fn(&Server)) {
    let before = tasks();
    let manager = fixture.builder().node_timeout(millis(50)).build().unwrap();
    let names = (0..CALLERS).map(|index| format!("held-{index}"));
    // A timeout here could leave locks on a bare majority, and each of those would start a healing task.
    let acquires = try_join_all(names.map(|name| manager.lock(name).ttl(secs(1)).acquire()));
    let held = without_timers(acquires).await.unwrap();
    fixture.servers().iter().for_each(start_outage);
    let (started, mut max_tasks, mut calls) = (Instant::now(), 0, 0);
    while started.elapsed() < OUTAGE {
        with_timeout(join_all((0..CALLERS).map(|index| call(&manager, index)))).await;
        drop(join_all(held.iter().map(|guard| guard.try_extend(secs(1)))).await);
        (max_tasks, calls) = (max_tasks.max(tasks()), calls + 2 * CALLERS);
    }
    // The background task, and for each node the current connection, retired connections and the subscriber.
    let bound = before + 1 + 6 * fixture.servers().len();
    assert!(max_tasks <= bound, "{max_tasks} tasks after {calls} calls, {before} before");
    drop(held);
    drop(manager);
    eventually("all tasks have ended", async || tasks() <= before).await;
}

/// Makes one of the calls that are typical during an outage: a single try, limited retries, or a cancelled acquire.
async fn call(manager: &LockManager, index: usize) {
    let request = manager.lock(format!("k-{index}")).ttl(TTL);
    match index % 3 {
        0 => drop(request.try_acquire().await),
        1 => {
            let retry = Retry::jittered(millis(1), millis(5)).max_retries(2);
            drop(request.retry(retry).acquire().await);
        }
        _ => drop(timeout(millis(5), request.acquire()).await),
    }
}

fn tasks() -> usize {
    Handle::current().metrics().num_alive_tasks()
}

#[tokio::test]
async fn undos_for_unresponsive_minority_end_with_ttl() {
    let fixture = Fixture::with_servers(3);
    let before = tasks();
    let manager = fixture.builder().node_timeout(millis(50)).build().unwrap();
    wait_until_all_reply(&manager).await;
    fixture.servers()[2].pause();
    for _ in 0..10 {
        let names = (0..CALLERS).map(|index| format!("k-{index}"));
        let taken =
            with_timeout(join_all(names.map(|name| manager.lock(name).ttl(TTL).acquire()))).await;
        drop(taken);
    }
    drop(manager);
    // The third server has not replied to any release, and is still paused.
    eventually("the release retries have ended", async || tasks() <= before).await;
}

#[tokio::test]
async fn connects_to_dead_node_are_rate_limited() {
    let directory = tempfile::tempdir().unwrap();
    let (url, connections) = start_closing_listener(&directory.path().join("socket"));
    let manager = LockManager::single(url).build().unwrap();
    let (started, mut calls) = (Instant::now(), 0);
    while started.elapsed() < OUTAGE {
        with_timeout(join_all((0..CALLERS).map(|index| call(&manager, index)))).await;
        calls += CALLERS;
    }
    let connects = connections.load(Ordering::SeqCst);
    assert!(connects > 0, "the manager connects to the listener");
    assert!(connects <= max_connections(started), "{connects} connections for {calls} calls");
}

/// Starts a listener that accepts connections and closes them. Returns its URL and the number accepted.
///
/// It uses a Unix socket, because another test's managers may still reconnect to a TCP port that has just become free.
fn start_closing_listener(path: &Path) -> (String, Arc<AtomicUsize>) {
    let listener = UnixListener::bind(path).expect("the socket is created");
    let url = format!("redis+unix://{}", path.display());
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            counter.fetch_add(1, Ordering::SeqCst);
            drop(client);
        }
    });
    (url, count)
}

/// Returns how many connections a manager may have opened to a dead node, with a back-off that doubles up to 1 s.
fn max_connections(started: Instant) -> usize {
    let seconds = usize::try_from(started.elapsed().as_secs()).expect("the seconds fit in usize");
    // One immediately with up to three diagnostic probes, five in the first 1.55 s, and then one per second.
    seconds + 8
}

#[tokio::test]
async fn handshake_timeout_is_outage_until_node_recovers() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.delay_handshakes(secs(3600));
    let builder = LockManager::single(proxy.url()).node_timeout(millis(100));
    let manager = builder.outage_patience(millis(100)).build().unwrap();
    let started = Instant::now();
    for _ in 0..10 {
        let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
        assert_matches!(error, Error::Unavailable { reached: 0, .. });
    }
    while started.elapsed() < OUTAGE {
        with_timeout(join_all((0..CALLERS).map(|index| call(&manager, index)))).await;
    }
    let connects = proxy.accepted();
    assert!(
        connects <= max_connections(started),
        "{connects} connections in {:?}",
        started.elapsed()
    );
    proxy.heal();
    eventually("the lock is acquired", async || {
        manager.lock("k").ttl(secs(600)).try_acquire().await.is_ok()
    })
    .await;
    let manager_connections = || {
        let clients: String = server.query(&["CLIENT", "LIST", "TYPE", "normal"]);
        clients.lines().count() - 1
    };
    eventually("one connection is left besides the test's own", async || {
        manager_connections() == 1
    })
    .await;
}

#[tokio::test]
async fn slow_handshake_within_node_timeout_succeeds() {
    let server = Server::start();
    let proxy = Proxy::start(&server);
    proxy.delay_handshakes(secs(1));
    let manager = LockManager::single(proxy.url()).node_timeout(secs(20)).build().unwrap();
    let names = (0..CALLERS).map(|index| format!("k-{index}"));
    let taken = join_all(names.map(|name| manager.lock(name).try_acquire())).await;
    assert!(taken.iter().all(Result::is_ok), "{taken:?}");
    assert_eq!(proxy.accepted(), 1, "all callers share one connect");
}
