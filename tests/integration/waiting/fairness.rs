//! Bounded waiting: the oldest waiter gets the turn on each node, and younger requests yield to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use redlatch::deadpool_redis::redis::Value;
use redlatch::{LockManager, LockRequest, Node, OwnerToken, Retry};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::{
    Fixture, LONG_TTL, Server, Trace, assert_no_manager_starves, eventually, everywhere, millis,
    on_servers, secs, with_timeout,
};

const TURN: &str = "{k}:{next}:fence";
const FENCE: &str = "{k}:fence";

everywhere!(looping_managers_do_not_starve_each_other);

on_servers!(
    looping_managers_on_pools_do_not_starve_each_other,
    young_request_yields_to_turn_and_shortens_it,
    requests_that_cannot_wait_ignore_turn,
    oldest_waiter_gets_turn_and_its_grant_clears_it,
    renewal_keeps_turn_flag,
    cancelled_waiter_gives_up_turn,
    waiter_dropped_without_runtime_gives_up_turn,
    close_gives_up_turns_of_waiters,
    waiter_behind_foreign_lock_takes_no_turn,
    unusable_turn_key_does_not_block_lock,
);

async fn looping_managers_do_not_starve_each_other(fixture: Fixture) {
    assert_no_manager_starves("k", || fixture.manager()).await;
}

/// A pool delivers no release notices.
async fn looping_managers_on_pools_do_not_starve_each_other(fixture: Fixture) {
    let manager = || {
        let nodes = fixture.servers().iter().map(super::queue::pooled);
        LockManager::quorum(nodes).node_timeout(secs(10)).ttl(LONG_TTL).build().unwrap()
    };
    assert_no_manager_starves("k", manager).await;
}

#[tokio::test(start_paused = true)]
async fn four_looping_managers_wait_less_than_half_a_second_in_memory() {
    for nodes in [1, 3] {
        let fixture = Fixture::in_memory(nodes);
        let end = Instant::now() + secs(20);
        let mut tasks = JoinSet::new();
        for _ in 0..4 {
            let manager = fixture.manager();
            tasks.spawn(async move {
                let mut longest_wait = Duration::ZERO;
                while Instant::now() < end {
                    let started = Instant::now();
                    let _guard = manager.lock("k").await.unwrap();
                    longest_wait = longest_wait.max(started.elapsed());
                    sleep(millis(20)).await;
                }
                longest_wait
            });
        }
        let waits = with_timeout(tasks.join_all()).await;
        assert!(waits.iter().all(|wait| *wait < millis(500)), "{waits:?}");
    }
}

/// A future that is no longer polled is like a process that was killed.
#[tokio::test(start_paused = true)]
async fn dead_waiter_idles_lock_for_300_ms_in_memory() {
    for nodes in [1, 3] {
        let fixture = Fixture::in_memory(nodes);
        let guard = fixture.manager().lock("k").await.unwrap();
        let mut dead = Box::pin(fixture.manager().lock("k").acquire());
        assert!(tokio::time::timeout(millis(200), &mut dead).await.is_err());
        drop(guard);
        let started = Instant::now();
        let _guard = fixture.manager().lock("k").await.unwrap();
        let waited = started.elapsed();
        assert!((millis(300)..millis(350)).contains(&waited), "{waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn grant_of_last_retry_gives_up_turn_in_memory() {
    let fixture = Fixture::in_memory(1);
    let guard = fixture.manager().lock("k").await.unwrap();
    // The second attempt takes the turn, and the third, which ignores turns, gets the lock.
    let retry = Retry::jittered(millis(200), Duration::ZERO).max_retries(2);
    let waiter = tokio::spawn(fixture.manager().lock("k").retry(retry).acquire());
    sleep(millis(300)).await;
    drop(guard);
    drop(waiter.await.unwrap().unwrap());
    let started = Instant::now();
    let _guard = fixture.manager().lock("k").await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn yielding_does_not_shorten_delay_of_limited_policy_in_memory() {
    let fixture = Fixture::in_memory(1);
    let guard = fixture.manager().lock("k").await.unwrap();
    let mut oldest = Box::pin(fixture.manager().lock("k").acquire());
    assert!(tokio::time::timeout(millis(200), &mut oldest).await.is_err());
    let retry = Retry::jittered(secs(10), Duration::ZERO).max_retries(2);
    let limited = tokio::spawn(fixture.manager().lock("k").retry(retry).acquire());
    sleep(millis(10)).await;
    drop(guard);
    sleep(millis(10)).await;
    let guard = oldest.await.unwrap();
    sleep(secs(1)).await;
    drop(guard);
    limited.await.unwrap().unwrap().release().await.unwrap();
}

/// Stores the turn of a waiter that is older than any other, as its attempt would have, but with a long lease.
fn store_oldest_turn(fixture: &Fixture) {
    for server in fixture.servers() {
        server.command(&["SET", TURN, "1w", "PX", "600000"]);
        server.command(&["SET", FENCE, "07", "PX", "600000"]);
    }
}

fn turns(fixture: &Fixture) -> Vec<Option<String>> {
    fixture.servers().iter().map(|server| server.get(TURN)).collect()
}

fn is_flagged(server: &Server) -> bool {
    server.get(FENCE).is_some_and(|fence| fence.starts_with('0'))
}

/// Waits until all servers have given the turn to the same waiter, and returns the stored value.
async fn wait_for_turn(fixture: &Fixture) -> String {
    let mut found = Vec::new();
    eventually("one waiter has the turn on all servers", async || {
        found = turns(fixture);
        found.iter().all(|turn| turn.is_some() && *turn == found[0])
    })
    .await;
    found.swap_remove(0).unwrap()
}

/// Makes the turn outlast the test, so that only a script can remove it.
fn persist_turn(fixture: &Fixture) {
    fixture.servers().iter().for_each(|server| drop(server.command(&["PERSIST", TURN])));
}

async fn wait_until_turn_is_gone(fixture: &Fixture) {
    eventually("no server has a turn", async || {
        turns(fixture).iter().all(Option::is_none) && !fixture.servers().iter().any(is_flagged)
    })
    .await;
}

async fn young_request_yields_to_turn_and_shortens_it(fixture: Fixture) {
    store_oldest_turn(&fixture);
    let started = std::time::Instant::now();
    let guard = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
    assert!(started.elapsed() >= millis(290), "the request did not yield");
    assert!(guard.fencing_token().get() > 7);
}

async fn requests_that_cannot_wait_ignore_turn(fixture: Fixture) {
    store_oldest_turn(&fixture);
    let manager = fixture.manager();
    let request = || manager.lock("k");
    request().try_acquire().await.unwrap().release().await.unwrap();
    request().wait_timeout(Duration::ZERO).await.unwrap().release().await.unwrap();
    request().retry(Retry::never()).await.unwrap().release().await.unwrap();
    request().unfenced().await.unwrap().release().await.unwrap();
    manager.lock_any(["k"]).try_acquire().await.unwrap().release().await.unwrap();
    for server in fixture.servers() {
        assert!(server.pttl(TURN) > Some(secs(300)) && is_flagged(server));
    }
}

async fn oldest_waiter_gets_turn_and_its_grant_clears_it(fixture: Fixture) {
    let guard = fixture.manager().lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    let oldest = tokio::spawn(fixture.manager().lock("k").acquire());
    let turn = wait_for_turn(&fixture).await;
    assert!(turn.strip_suffix('w').is_some_and(|since| since.parse::<u64>().is_ok()), "{turn}");
    for server in fixture.servers() {
        assert!(server.pttl(TURN) <= Some(secs(3)));
        assert_eq!(server.get(FENCE), Some(format!("0{}", guard.fencing_token())));
    }
    let younger = fixture.manager().lock("k").wait_timeout(millis(300)).await;
    assert!(younger.unwrap_err().is_timeout());
    assert_eq!(wait_for_turn(&fixture).await, turn);

    let token = guard.fencing_token();
    guard.release().await.unwrap();
    let guard = with_timeout(oldest).await.unwrap().unwrap();
    assert!(guard.fencing_token() > token);
    wait_until_turn_is_gone(&fixture).await;
}

async fn renewal_keeps_turn_flag(fixture: Fixture) {
    for owner in [None, Some(OwnerToken::new("me").unwrap())] {
        store_oldest_turn(&fixture);
        let request = owner.into_iter().fold(fixture.manager().lock("k"), LockRequest::owner);
        let guard = request.try_acquire().await.unwrap();
        guard.extend(2 * LONG_TTL).await.unwrap();
        eventually("all have extended", async || fixture.pttl_exceeds("k", LONG_TTL)).await;
        assert!(fixture.servers().iter().all(is_flagged));
        guard.release().await.unwrap();
        fixture.wait_until_deleted("k").await;
        assert!(fixture.servers().iter().all(is_flagged));
    }
}

async fn cancelled_waiter_gives_up_turn(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    let manager = fixture.manager();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    wait_for_turn(&fixture).await;
    persist_turn(&fixture);
    waiter.abort();
    wait_until_turn_is_gone(&fixture).await;
}

async fn waiter_dropped_without_runtime_gives_up_turn(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    let manager = fixture.manager();
    let mut waiter = Box::pin(manager.lock("k").acquire());
    tokio::select! {
        _ = &mut waiter => panic!("the lock is held"),
        _ = wait_for_turn(&fixture) => {}
    }
    persist_turn(&fixture);
    std::thread::spawn(move || drop(waiter)).join().unwrap();
    wait_until_turn_is_gone(&fixture).await;
}

/// The pool's connection sends nothing unless the runtime runs, so `close` has to wait for the replies.
async fn close_gives_up_turns_of_waiters(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").await.unwrap();
    fixture.wait_until_set("k").await;
    let nodes = fixture.servers().iter().map(super::queue::pooled);
    let builder = LockManager::quorum(nodes).node_timeout(secs(10)).release_timeout(secs(10));
    let manager = builder.build().unwrap();
    let mut waiter = Box::pin(manager.lock("k").acquire());
    tokio::select! {
        _ = &mut waiter => panic!("the lock is held"),
        _ = wait_for_turn(&fixture) => {}
    }
    manager.close().await;
    let remaining = turns(&fixture).into_iter().flatten().count();
    assert!(2 * remaining < fixture.servers().len(), "{remaining} servers still have the turn");
}

/// Nobody is notified of a foreign release, so a turn would only leave the lock to the foreign clients.
async fn waiter_behind_foreign_lock_takes_no_turn(fixture: Fixture) {
    for server in fixture.servers() {
        assert!(server.foreign_lock("k", "foreign", LONG_TTL));
    }
    let polls = Arc::new(AtomicUsize::new(0));
    let counter = polls.clone();
    let retry = Retry::from_fn(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        millis(50)
    });
    let _waiter = tokio::spawn(fixture.manager().lock("k").retry(retry).acquire());
    // At the interval of the fallback poll, this would take a minute.
    eventually("the waiter has polled often", async || {
        assert!(turns(&fixture).iter().all(Option::is_none));
        polls.load(Ordering::Relaxed) > 30
    })
    .await;
}

async fn unusable_turn_key_does_not_block_lock(fixture: Fixture) {
    for junk in [&["SET", TURN, "junk"][..], &["RPUSH", TURN, "junk"]] {
        store_oldest_turn(&fixture);
        for server in fixture.servers() {
            server.del(TURN);
            server.command(junk);
        }
        let guard = with_timeout(fixture.manager().lock("k").acquire()).await.unwrap();
        let waiter = fixture.manager().lock("k").wait_timeout(millis(300)).await;
        assert!(waiter.unwrap_err().is_timeout());
        guard.release().await.unwrap();
        fixture.wait_until_deleted("k").await;
        for server in fixture.servers() {
            assert_eq!(server.query::<i64>(&["PTTL", TURN]), -1, "the value was overwritten");
        }
    }
}

#[tokio::test]
async fn user_without_access_to_turn_key_locks_without_turns() {
    let fixture = Fixture::with_servers(1);
    let server = &fixture.servers()[0];
    let url = server.create_user("narrow", "secret", &["+@all", "&*", "~k", "~{k}:fence"]);
    let node = Node::open(url).unwrap();
    let manager = LockManager::single(node).node_timeout(secs(10)).ttl(LONG_TTL).build().unwrap();
    manager.lock("k").await.unwrap().release().await.unwrap();
    let denials = || server.query::<Vec<Value>>(&["ACL", "LOG"]).len();
    assert_eq!(denials(), 0, "an uncontended lock does not name the turn key");

    store_oldest_turn(&fixture);
    let trace = Trace::start();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    assert_eq!(denials(), 1);

    server.command(&["ACL", "LOG", "RESET"]);
    let guard = fixture.manager().lock("k").try_acquire().await.unwrap();
    let waiter = manager.lock("k").wait_timeout(millis(300)).await;
    assert!(waiter.unwrap_err().is_timeout());
    guard.release().await.unwrap();
    with_timeout(manager.lock("k").acquire()).await.unwrap().release().await.unwrap();
    assert_eq!(denials(), 0, "the connection remembers the denial");
    assert_eq!(trace.text().matches("no ACL permission for the turn key").count(), 1);
    assert!(server.pttl(TURN) > Some(secs(300)));
}

#[tokio::test]
async fn preflight_reports_denied_turn_key() {
    let server = Server::start();
    let patterns = ["~redlatch-preflight*", "~{redlatch-preflight}:fence"];
    let url = server.create_user("narrow", "secret", &["+@all", "&*", patterns[0], patterns[1]]);
    let manager = LockManager::single(url).node_timeout(secs(10)).build().unwrap();
    let preflight = manager.preflight().await;
    let finding = preflight.findings().iter().find(|finding| finding.check() == "turn-rights");
    assert!(finding.unwrap().advice().ends_with("~{*}:fence"), "{preflight:?}");
    assert!(preflight.findings().iter().all(|finding| finding.check() != "rights"));
}

#[tokio::test]
async fn full_server_refuses_lock_to_waiter_with_turn() {
    let fixture = Fixture::with_servers(1);
    let server = &fixture.servers()[0];
    let guard = fixture.manager().lock("k").await.unwrap();
    let manager = fixture.builder().outage_patience(millis(1)).build().unwrap();
    let waiter = tokio::spawn(manager.lock("k").acquire());
    wait_for_turn(&fixture).await;
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    guard.release().await.unwrap();
    assert!(with_timeout(waiter).await.unwrap().unwrap_err().is_unavailable());
    assert_eq!(server.get("k"), None);
}

/// Nothing changes for these readers until the writer gets the lock, so they only poll.
#[tokio::test(start_paused = true)]
async fn reader_behind_waiting_writer_makes_few_attempts_in_memory() {
    let (trace, fixture) = (Trace::start(), Fixture::in_memory(1));
    let _holder = fixture.manager().lock("k").shared().await.unwrap();
    let _writer = tokio::spawn(fixture.manager().lock("k").acquire());
    sleep(millis(250)).await;
    let reader = fixture.manager().lock("k").shared().label("reader").wait_timeout(secs(10));
    assert!(reader.await.unwrap_err().is_timeout());
    let attempts = trace.spans_named("acquire").into_iter();
    let count = attempts.filter(|span| span.fields.contains_key("label")).count();
    assert!((2..=9).contains(&count), "{count} attempts");
}

/// The older waiter is no longer polled, so it neither takes the lock nor gives up its turn.
#[tokio::test(start_paused = true)]
async fn waiter_behind_crashed_waiter_makes_few_attempts_in_memory() {
    let (trace, fixture) = (Trace::start(), Fixture::in_memory(1));
    let holder = fixture.manager().lock("k").await.unwrap();
    let mut crashed = Box::pin(fixture.manager().lock("k").acquire());
    tokio::time::timeout(millis(250), &mut crashed).await.unwrap_err();
    let waiter = tokio::spawn(fixture.manager().lock("k").acquire());
    sleep(millis(250)).await;
    let (released_at, attempts_before) = (Instant::now(), trace.spans_named("acquire").len());
    holder.release().await.unwrap();
    let _guard = waiter.await.unwrap().unwrap();
    let attempts = trace.spans_named("acquire").len() - attempts_before;
    assert!((millis(300)..millis(320)).contains(&released_at.elapsed()));
    assert!(attempts <= 20, "{attempts} attempts");
}
