//! Outages: servers that hang, crash, restart or reject writes. Calls must end in bounded time, errors must name the
//! failed nodes, and the manager must recover.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{assert_matches, sync::Arc};

use redlatch::{Error, LockGuard, LockManager, LockManagerBuilder, Node, Retry};
use tokio::time::Instant;

use crate::support::{
    Fixture, Server, error_messages, eventually, millis, on_servers, secs, wait_until_all_reply,
    with_timeout,
};

on_servers!(
    unsent_acquire_needs_no_release,
    acquire_returns_unavailable_while_servers_are_paused,
    acquire_returns_unavailable_while_servers_are_down,
    manager_recovers_when_paused_servers_resume,
    manager_recovers_when_killed_servers_restart,
    manager_built_while_servers_are_down_works_once_they_start,
    acquire_succeeds_when_servers_return_within_outage_patience,
    acquire_survives_broken_connections,
    wait_timeout_during_outage_reports_unavailable,
    retries_exhausted_during_outage_reports_unavailable,
    single_attempt_during_outage_reports_unavailable,
    reply_from_majority_resets_outage_timer,
    zero_outage_patience_makes_one_attempt,
    permanent_errors_fail_acquire_immediately,
    outage_deadline_is_shared_by_all_waiters,
    lock_survives_servers_turning_read_only,
    lock_survives_servers_running_out_of_memory,
    lock_survives_temporary_loss_of_script_permission,
    release_on_read_only_servers_reports_cause,
);

/// Longer than [`with_timeout`] allows, so that waiting for a paused server fails the test.
const VERY_LONG: Duration = secs(3600);

/// Starts five servers and pauses `paused` of them. The manager's timeouts are so long that it must not wait for those.
fn five_servers_with_paused(paused: usize) -> (Fixture, LockManager) {
    let fixture = Fixture::with_servers(5);
    fixture.servers()[..paused].iter().for_each(Server::pause);
    let builder = fixture.builder().node_timeout(VERY_LONG).release_timeout(VERY_LONG);
    (fixture, builder.build().unwrap())
}

#[tokio::test]
async fn quorum_of_five_does_not_wait_for_one_paused_server() {
    let (_fixture, manager) = five_servers_with_paused(1);
    assert_lock_lifecycle(&manager).await;
}

#[tokio::test]
async fn quorum_of_five_does_not_wait_for_two_paused_servers() {
    let (_fixture, manager) = five_servers_with_paused(2);
    assert_lock_lifecycle(&manager).await;
}

#[tokio::test]
async fn quorum_of_three_does_not_wait_for_one_paused_server() {
    let fixture = Fixture::with_servers(3);
    fixture.servers()[2].pause();
    let builder = fixture.builder().node_timeout(VERY_LONG).release_timeout(VERY_LONG);
    assert_lock_lifecycle(&builder.build().unwrap()).await;
}

#[tokio::test]
async fn held_lock_does_not_wait_for_minority_paused_after_acquire() {
    for paused in 1..=2 {
        let (fixture, manager) = five_servers_with_paused(0);
        let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
        fixture.servers()[..paused].iter().for_each(Server::pause);
        with_timeout(guard.extend(secs(600))).await.unwrap();
        with_timeout(guard.release()).await.unwrap();
        assert_lock_lifecycle(&manager).await;
    }
}

#[tokio::test]
async fn quorum_of_five_tolerates_two_killed_servers() {
    let (fixture, manager) = five_servers_with_paused(0);
    assert_lock_lifecycle(&manager).await;
    fixture.servers()[3..].iter().for_each(Server::kill);
    assert_lock_lifecycle(&manager).await;
}

#[tokio::test]
async fn three_paused_servers_of_five_return_unavailable() {
    let fixture = Fixture::with_servers(5);
    let manager = connected_manager(&fixture, secs(1)).await;
    fixture.servers()[..3].iter().for_each(Server::pause);
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    let Error::Unavailable { key, needed: 3, reached: 2, nodes, .. } = &error else {
        panic!("{error:?}");
    };
    let mut failed: Vec<_> = nodes.iter().map(|node| node.node().to_owned()).collect();
    let mut paused: Vec<_> = fixture.servers()[..3].iter().map(Server::name).collect();
    failed.sort();
    paused.sort();
    assert_eq!((key.as_str(), failed), ("k", paused));
    assert!(error.is_unavailable() && !error.is_contended() && !error.is_timeout());
}

#[tokio::test]
async fn failed_acquire_with_three_of_five_paused_leaves_no_keys() {
    let fixture = Fixture::with_servers(5);
    let manager = connected_manager(&fixture, millis(500)).await;
    fixture.servers()[..3].iter().for_each(Server::pause);
    with_timeout(manager.lock("k").ttl(secs(600)).try_acquire()).await.unwrap_err();
    eventually("the running servers delete the key", async || {
        fixture.servers()[3..].iter().all(|server| server.lock_keys().is_empty())
    })
    .await;
    fixture.servers()[..3].iter().for_each(Server::resume);
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn quorum_of_five_recovers_when_three_paused_servers_resume() {
    let fixture = Fixture::with_servers(5);
    let manager = connected_manager(&fixture, millis(500)).await;
    fixture.servers()[..3].iter().for_each(Server::pause);
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { .. });
    fixture.servers()[..3].iter().for_each(Server::resume);
    drop(acquire_eventually(&manager).await);
    fixture.wait_until_empty("k").await;
}

#[tokio::test]
async fn paused_server_error_reports_node_timeout() {
    let fixture = Fixture::with_servers(1);
    let manager = connected_manager(&fixture, millis(200)).await;
    fixture.servers()[0].pause();
    let error = with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    let causes = error_messages(&error.node_errors()[0]).split_off(1).join(": ");
    assert!(causes.contains("no answer within 200ms"), "{causes}");
}

async fn acquire_returns_unavailable_while_servers_are_paused(fixture: Fixture) {
    let manager = connected_manager(&fixture, millis(200)).await;
    fixture.servers().iter().for_each(Server::pause);
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_all_unavailable(&fixture, &error);
}

async fn acquire_returns_unavailable_while_servers_are_down(fixture: Fixture) {
    let manager = connected_manager(&fixture, secs(10)).await;
    fixture.servers().iter().for_each(Server::kill);
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_all_unavailable(&fixture, &error);
}

async fn manager_recovers_when_paused_servers_resume(fixture: Fixture) {
    let manager = connected_manager(&fixture, millis(200)).await;
    fixture.servers().iter().for_each(Server::pause);
    with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    fixture.servers().iter().for_each(Server::resume);
    drop(acquire_eventually(&manager).await);
    fixture.wait_until_empty("k").await;
}

async fn manager_recovers_when_killed_servers_restart(fixture: Fixture) {
    let manager = connected_manager(&fixture, secs(10)).await;
    fixture.servers().iter().for_each(Server::kill);
    with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    fixture.servers().iter().for_each(Server::restart);
    drop(acquire_eventually(&manager).await);
    fixture.wait_until_empty("k").await;
}

async fn manager_built_while_servers_are_down_works_once_they_start(fixture: Fixture) {
    fixture.servers().iter().for_each(Server::kill);
    let manager = fixture.manager();
    with_timeout(manager.lock("k").try_acquire()).await.unwrap_err();
    fixture.servers().iter().for_each(Server::restart);
    drop(acquire_eventually(&manager).await);
}

async fn acquire_succeeds_when_servers_return_within_outage_patience(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(secs(600)).build().unwrap();
    fixture.servers().iter().for_each(Server::kill);
    let (rounds, retry) = counting_retry(millis(10));
    let waiting = tokio::spawn(manager.lock("k").retry(retry).acquire());
    eventually("several attempts fail", async || rounds.load(Ordering::SeqCst) > 4).await;
    fixture.servers().iter().for_each(Server::restart);
    drop(with_timeout(waiting).await.unwrap().expect("the servers are back"));
}

async fn acquire_survives_broken_connections(fixture: Fixture) {
    let manager = fixture.manager();
    for _ in 0..20 {
        let guard = with_timeout(manager.lock("k").acquire()).await.unwrap();
        break_connections(&fixture);
        with_timeout(guard.release()).await.unwrap();
        break_connections(&fixture);
    }
}

async fn wait_timeout_during_outage_reports_unavailable(fixture: Fixture) {
    let manager = fixture.manager();
    fixture.servers().iter().for_each(Server::kill);
    let request = manager.lock("k").wait_timeout(millis(50));
    let error = with_timeout(request.acquire()).await.unwrap_err();
    assert_matches!(error, Error::WaitTimeout { .. });
    assert!(error.is_timeout() && error.is_unavailable() && !error.is_contended());
    assert_all_named(&fixture, &error);
}

async fn retries_exhausted_during_outage_reports_unavailable(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(secs(600)).build().unwrap();
    assert_exhausted(&fixture, &manager, 5).await;
}

async fn single_attempt_during_outage_reports_unavailable(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(Duration::ZERO).build().unwrap();
    assert_exhausted(&fixture, &manager, 1).await;
}

async fn reply_from_majority_resets_outage_timer(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(secs(2)).build().unwrap();
    let fixture = Arc::new(fixture);
    command(&fixture, &["SET", "k", "another"]);
    let toggled = Arc::clone(&fixture);
    // Two of every three attempts fail, for about twice `outage_patience` in total, but no single outage lasts long.
    let retry = Retry::from_fn(move |n| {
        let memory = if n % 3 == 2 { "0" } else { "1" };
        command(&toggled, &["CONFIG", "SET", "maxmemory", memory]);
        millis(20)
    });
    let request = manager.lock("k").retry(retry.max_retries(200));
    let error = with_timeout(request.acquire()).await.unwrap_err();
    assert_matches!(error, Error::RetriesExhausted { attempts: 201, .. });
}

async fn zero_outage_patience_makes_one_attempt(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(Duration::ZERO).build().unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    fixture.servers().iter().for_each(Server::kill);
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert_all_unavailable(&fixture, &error);
}

async fn permanent_errors_fail_acquire_immediately(fixture: Fixture) {
    // `outage_patience` exceeds the test timeout, so retrying these errors fails the test.
    let build = |builder: LockManagerBuilder| builder.outage_patience(VERY_LONG).build().unwrap();
    command(&fixture, &["RPUSH", "k", "a list"]);
    let error = with_timeout(build(fixture.builder()).lock("k").acquire()).await.unwrap_err();
    assert_all_unavailable(&fixture, &error);

    let users = fixture
        .servers()
        .iter()
        .map(|server| server.create_user("u", "p", &["~*", "+@all", "-set"]));
    let as_user = LockManager::quorum(users).node_timeout(secs(10));
    let error = with_timeout(build(as_user).lock("free").acquire()).await.unwrap_err();
    assert_all_unavailable(&fixture, &error);

    let urls = fixture.servers().iter().map(|server| format!("redis://u:wrong@{}", server.name()));
    let wrong_password = LockManager::quorum(urls).node_timeout(secs(10));
    let error = with_timeout(build(wrong_password).lock("free").acquire()).await.unwrap_err();
    assert_all_unavailable(&fixture, &error);
}

/// All waiters share the outage deadline, whatever their key or queue position. If each started its own timer on
/// reaching the head, the last one would wait for the sum of all their `outage_patience` periods.
async fn outage_deadline_is_shared_by_all_waiters(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(secs(1)).build().unwrap();
    for key in 0..4 {
        command(&fixture, &["SET", &format!("k{key}"), "another"]);
    }
    let started = Instant::now();
    let request = |n: usize| manager.lock(format!("k{}", n % 4)).acquire();
    let waiters: Vec<_> = (0..200).map(|n| tokio::spawn(request(n))).collect();
    tokio::time::sleep(millis(100)).await;
    fixture.servers().iter().for_each(Server::kill);
    for waiter in waiters {
        let error = with_timeout(waiter).await.unwrap().unwrap_err();
        assert_matches!(error, Error::Unavailable { .. });
    }
    assert!(
        started.elapsed() < secs(15),
        "the waiters gave up one after another: {:?}",
        started.elapsed()
    );
}

async fn lock_survives_servers_turning_read_only(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    let until = guard.valid_until();
    command(&fixture, &["REPLICAOF", "127.0.0.1", "1"]);
    let error = with_timeout(guard.try_extend(secs(900))).await.unwrap_err();
    assert!(error.is_unavailable() && guard.is_valid(), "{error:?}");
    assert_eq!(guard.valid_until(), until);
    command(&fixture, &["REPLICAOF", "NO", "ONE"]);
    with_timeout(guard.extend(secs(900))).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
    fixture.wait_until_empty("k").await;
}

async fn lock_survives_servers_running_out_of_memory(fixture: Fixture) {
    let guard = fixture.manager().lock("k").ttl(secs(600)).await.unwrap();
    command(&fixture, &["CONFIG", "SET", "maxmemory", "1"]);
    assert!(with_timeout(fixture.manager().lock("other").try_acquire()).await.is_err());
    assert!(guard.is_valid());
    with_timeout(guard.release()).await.expect("a release needs no memory");
    command(&fixture, &["CONFIG", "SET", "maxmemory", "0"]);
    fixture.wait_until_empty("k").await;
}

async fn lock_survives_temporary_loss_of_script_permission(fixture: Fixture) {
    let urls =
        fixture.servers().iter().map(|server| server.create_user("u", "p", &["~*", "&*", "+@all"]));
    let manager = LockManager::quorum(urls).node_timeout(secs(10)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    command(&fixture, &["ACL", "SETUSER", "u", "-evalsha", "-eval"]);
    let error = with_timeout(guard.try_extend(secs(900))).await.unwrap_err();
    assert!(error.is_unavailable() && guard.is_valid(), "{error:?}");
    command(&fixture, &["ACL", "SETUSER", "u", "+evalsha", "+eval"]);
    with_timeout(guard.extend(secs(900))).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
}

async fn release_on_read_only_servers_reports_cause(fixture: Fixture) {
    let manager = fixture.builder().release_timeout(millis(500)).build().unwrap();
    let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
    eventually("every server has the key", async || {
        fixture.lock_keys().len() == fixture.servers().len()
    })
    .await;
    command(&fixture, &["REPLICAOF", "127.0.0.1", "1"]);
    let error = with_timeout(guard.release()).await.unwrap_err();
    assert_matches!(error, Error::Unavailable { reached: 0, .. });
    for node in error.node_errors() {
        let causes = error_messages(node).join(": ");
        assert!(causes.contains("read only"), "{causes}");
    }
    command(&fixture, &["REPLICAOF", "NO", "ONE"]);
    fixture.wait_until_empty("k").await;
}

/// Returns a manager that is already connected to every server.
async fn connected_manager(fixture: &Fixture, node_timeout: Duration) -> LockManager {
    let builder = fixture.builder().node_timeout(node_timeout);
    let manager = builder.outage_patience(millis(300)).build().unwrap();
    wait_until_all_reply(&manager).await;
    manager
}

/// Acquires, extends and releases a lock. No step may wait for a paused server.
async fn assert_lock_lifecycle(manager: &LockManager) {
    let guard = with_timeout(manager.lock("k").ttl(secs(60)).acquire()).await.unwrap();
    with_timeout(guard.extend(secs(600))).await.unwrap();
    with_timeout(guard.release()).await.unwrap();
}

/// Repeats `try_acquire` until it succeeds.
async fn acquire_eventually(manager: &LockManager) -> LockGuard {
    let mut taken = None;
    eventually("the lock can be taken again", async || {
        taken = manager.lock("k").ttl(secs(600)).try_acquire().await.ok();
        taken.is_some()
    })
    .await;
    taken.expect("the last attempt succeeded")
}

/// Kills the servers and lets the retries run out.
async fn assert_exhausted(fixture: &Fixture, manager: &LockManager, attempts: u32) {
    fixture.servers().iter().for_each(Server::kill);
    let retry = Retry::jittered(millis(1), millis(1)).max_retries(attempts - 1);
    let error = with_timeout(manager.lock("k").retry(retry).acquire()).await.unwrap_err();
    let Error::RetriesExhausted { key, attempts: made, source, .. } = &error else {
        panic!("{error:?}");
    };
    assert_eq!((key.as_str(), *made), ("k", attempts));
    assert_matches!(**source, Error::Unavailable { .. });
    assert!(error.is_unavailable() && !error.is_timeout() && !error.is_contended());
    assert_all_named(fixture, &error);
}

/// Asserts that `error` is `Unavailable`, with no node reached, and that it names the fixture's servers.
fn assert_all_unavailable(fixture: &Fixture, error: &Error) {
    assert_matches!(error, Error::Unavailable { reached: 0, .. });
    assert_all_named(fixture, error);
}

/// Asserts that `error` names enough of the fixture's servers to rule out a majority, and no other node.
fn assert_all_named(fixture: &Fixture, error: &Error) {
    let nodes = error.node_errors();
    assert!(nodes.len() > fixture.servers().len() / 2, "{nodes:?}");
    for node in nodes {
        assert!(fixture.servers().iter().any(|server| server.name() == node.node()), "{node:?}");
    }
}

/// Returns a counter of retries, and a policy that increments it and always waits for `delay`.
fn counting_retry(delay: Duration) -> (Arc<AtomicU32>, Retry) {
    let retries = Arc::new(AtomicU32::new(0));
    let counting = Arc::clone(&retries);
    let retry = Retry::from_fn(move |_| {
        counting.fetch_add(1, Ordering::SeqCst);
        delay
    });
    (retries, retry.max_retries(u32::MAX))
}

fn break_connections(fixture: &Fixture) {
    command(fixture, &["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]);
}

fn command(fixture: &Fixture, args: &[&str]) {
    fixture.servers().iter().for_each(|server| drop(server.command(args)));
}

/// The old connections were already closed and no new one could be opened, so the acquire was never written.
async fn unsent_acquire_needs_no_release(fixture: Fixture) {
    let manager = fixture.builder().release_timeout(millis(300)).build().unwrap();
    assert!(manager.ping().await.iter().all(|node| node.round_trip().is_ok()));
    fixture.servers().iter().for_each(Server::kill);
    // Lets the connection tasks run, so that they detect the closed sockets.
    tokio::time::sleep(millis(20)).await;
    assert!(with_timeout(manager.lock("k").try_acquire()).await.unwrap_err().is_unavailable());
    assert_eq!(with_timeout(manager.close()).await, 0);
}

#[tokio::test]
async fn acquire_reports_outage_when_only_reachable_node_is_held() {
    let node = Node::in_memory();
    let other = LockManager::single(node.clone()).build().unwrap();
    let _held = other.lock("k").ttl(secs(600)).await.unwrap();
    let down = |port| Node::open(format!("redis://127.0.0.1:{port}")).unwrap();
    let builder = LockManager::quorum([node, down(1), down(2)]).node_timeout(millis(50));
    let manager = builder.retry(Retry::jittered(millis(1), millis(5))).build().unwrap();
    let error = with_timeout(manager.lock("k").acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}
