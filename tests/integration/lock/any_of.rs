//! `lock_any` and `semaphore`: acquiring whichever of several keys is free.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{assert_matches, collections::BTreeSet};

use futures_util::{StreamExt, stream::FuturesUnordered};
use redlatch::{Error, LockGuard, LockManager, Node, Retry};
use tokio::task::{JoinSet, yield_now};

use crate::support::{
    Fixture, LONG_TTL, Server, eventually, everywhere, millis, on_servers, poll_times,
    release_on_all_nodes, secs, with_timeout, woken_by_release,
};

everywhere!(
    lock_any_acquires_only_free_key,
    permits_from_one_manager_use_distinct_slots,
    lock_any_error_names_key_that_expires_first,
    semaphore_permit_excludes_lock_on_same_slot,
    semaphore_holders_never_exceed_permits,
    release_of_any_slot_wakes_waiter,
    semaphore_waiters_are_served_in_fifo_order,
    cancelled_semaphore_acquire_leaves_no_keys,
    lock_any_wait_timeout_names_key_that_expires_first,
    lock_any_error_reports_done_key,
    lock_any_retries_exhausted_names_key_that_expires_first,
    semaphore_run_renews_and_releases_permit,
    released_permit_is_kept_for_min_hold,
    unfenced_permit_has_no_fencing_token,
    slot_fencing_tokens_increase,
    closed_manager_grants_no_permits,
    invalid_semaphore_or_lock_any_request_is_config_error,
    lock_any_deduplicates_keys,
);

on_servers!(
    permit_takes_one_round_trip_when_same_manager_holds_other_slots,
    semaphore_waiters_send_few_commands,
    semaphore_skips_slot_of_wrong_type,
    semaphore_waits_for_slots_without_expiry,
    semaphore_is_unavailable_during_outage,
);

/// Locks each key through a separate manager, with the given TTL in seconds.
async fn hold(fixture: &Fixture, keys: &[(&str, u64)]) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for (key, ttl) in keys {
        guards.push(fixture.manager().lock(*key).ttl(secs(*ttl)).await.unwrap());
        fixture.wait_until_set(key).await;
    }
    guards
}

async fn lock_any_acquires_only_free_key(fixture: Fixture) {
    let _held = hold(&fixture, &[("a", 600), ("b", 600), ("d", 600)]).await;
    let guard = fixture.manager().lock_any(["a", "b", "c", "d"]).try_acquire().await.unwrap();
    assert_eq!(guard.key(), "c");
    guard.release().await.unwrap();
    let guard =
        with_timeout(fixture.manager().lock_any(["a", "b", "c", "d"]).acquire()).await.unwrap();
    assert_eq!(guard.key(), "c");
}

async fn permits_from_one_manager_use_distinct_slots(fixture: Fixture) {
    let manager = fixture.manager();
    let mut slots = BTreeSet::new();
    let mut guards = Vec::new();
    for _ in 0..8 {
        let guard = with_timeout(manager.semaphore("s", 8).acquire()).await.unwrap();
        slots.insert(guard.key().to_owned());
        guards.push(guard);
    }
    assert_eq!(slots, (0..8).map(|slot| format!("s#{slot}")).collect());
    assert!(manager.semaphore("s", 8).try_acquire().await.unwrap_err().is_contended());
}

async fn lock_any_error_names_key_that_expires_first(fixture: Fixture) {
    let _held = hold(&fixture, &[("a", 900), ("b", 300), ("c", 600)]).await;
    for manager in [fixture.manager(), fixture.manager()] {
        let error = manager.lock_any(["c", "b", "a"]).try_acquire().await.unwrap_err();
        let Error::AlreadyHeld { key, retry_after, .. } = error else { panic!("{error:?}") };
        assert_eq!(key, "b");
        assert!(retry_after.is_some_and(|end| end > secs(200) && end <= secs(300)));
    }
}

async fn semaphore_permit_excludes_lock_on_same_slot(fixture: Fixture) {
    let guard = fixture.manager().semaphore("s", 1).try_acquire().await.unwrap();
    assert_eq!(guard.key(), "s#0");
    assert!(fixture.manager().lock("s#0").try_acquire().await.unwrap_err().is_contended());
}

async fn semaphore_holders_never_exceed_permits(fixture: Fixture) {
    const PERMITS: usize = 3;
    let (active, peak) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut tasks = JoinSet::new();
    for manager in [fixture.manager(), fixture.manager()] {
        for _ in 0..20 {
            let (manager, active, peak) = (manager.clone(), active.clone(), peak.clone());
            tasks.spawn(async move {
                let permit = with_timeout(manager.semaphore("s", PERMITS).acquire()).await.unwrap();
                let holders = active.fetch_add(1, Ordering::SeqCst) + 1;
                peak.fetch_max(holders, Ordering::SeqCst);
                for _ in 0..20 {
                    yield_now().await;
                }
                active.fetch_sub(1, Ordering::SeqCst);
                permit.release().await.unwrap();
            });
        }
    }
    with_timeout(tasks.join_all()).await;
    assert!(peak.load(Ordering::SeqCst) <= PERMITS);
}

const SLOTS: [&str; 3] = ["s#0", "s#1", "s#2"];

/// Locks all of [`SLOTS`] on all nodes.
async fn hold_slots(fixture: &Fixture, holder: &LockManager) -> Vec<LockGuard> {
    let held = holder.lock_all(SLOTS).await.unwrap().into_guards();
    for slot in SLOTS {
        fixture.wait_until_set(slot).await;
    }
    held
}

async fn wait_for_slot_subscribers(fixture: &Fixture) {
    for slot in SLOTS {
        fixture.wait_for_subscriber(slot).await;
    }
}

async fn release_of_any_slot_wakes_waiter(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let (mut held, mut acquired) = (hold_slots(&fixture, &holder).await, Vec::new());
    let request = || manager.semaphore("s", SLOTS.len());
    for index in [1, 1, 0] {
        assert!(request().try_acquire().await.unwrap_err().is_contended());
        let released = held.remove(index);
        let slot = released.key().to_owned();
        let subscribed = wait_for_slot_subscribers(&fixture);
        let release = release_on_all_nodes(&holder, released);
        let guard =
            woken_by_release(&manager, request().acquire(), subscribed, release).await.unwrap();
        assert_eq!(guard.key(), slot);
        fixture.wait_until_set(&slot).await;
        acquired.push(guard);
    }
}

/// Another manager releases the first three permits, and the waiters' own manager the next three.
async fn semaphore_waiters_are_served_in_fifo_order(fixture: Fixture) {
    let (holder, manager) = (fixture.manager(), fixture.manager());
    let guards = hold_slots(&fixture, &holder).await;
    let mut held: Vec<_> = guards.into_iter().map(|guard| (&holder, guard)).collect();
    let mut waiters = FuturesUnordered::new();
    for position in 0..6 {
        let request = manager.semaphore("s", SLOTS.len());
        waiters.push(async move { (position, request.await.unwrap()) });
        assert!(poll_times(1, waiters.next()).await.is_none());
    }
    for expected in 0..6 {
        let (owner, released) = held.remove(0);
        let subscribed = wait_for_slot_subscribers(&fixture);
        let release = release_on_all_nodes(owner, released);
        let (position, guard) =
            woken_by_release(&manager, waiters.next(), subscribed, release).await.unwrap();
        assert_eq!(position, expected);
        fixture.wait_until_set(guard.key()).await;
        held.push((&manager, guard));
    }
}

async fn cancelled_semaphore_acquire_leaves_no_keys(fixture: Fixture) {
    let _held = hold(&fixture, &[("s#0", 600)]).await;
    let manager = fixture.manager();
    for polls in 0..8 {
        drop(poll_times(polls, manager.semaphore("s", 3).ttl(LONG_TTL).acquire()).await);
        drop(poll_times(polls, manager.semaphore("s", 3).ttl(LONG_TTL).try_acquire()).await);
    }
    assert_eq!(with_timeout(manager.close()).await, 0);
    for slot in ["s#1", "s#2"] {
        let inspector = fixture.manager();
        eventually("the slot is free", async || {
            !inspector.inspect(slot).await.expect("the nodes reply").is_held()
        })
        .await;
    }
}

async fn lock_any_wait_timeout_names_key_that_expires_first(fixture: Fixture) {
    let _held = hold(&fixture, &[("a", 600), ("b", 300)]).await;
    let request = fixture.manager().lock_any(["a", "b"]).wait_timeout(secs(2));
    let error = with_timeout(request.acquire()).await.unwrap_err();
    assert!(error.is_timeout() && error.is_contended(), "{error:?}");
    assert_eq!(error.key(), Some("b"));
}

async fn lock_any_error_reports_done_key(fixture: Fixture) {
    fixture.manager().lock("a").await.unwrap().complete(secs(300)).await.unwrap();
    let _held = hold(&fixture, &[("b", 600)]).await;
    let error = fixture.manager().lock_any(["a", "b"]).try_acquire().await.unwrap_err();
    let Error::AlreadyHeld { key, is_done, .. } = error else { panic!("{error:?}") };
    assert!(is_done && key == "a");
}

async fn lock_any_retries_exhausted_names_key_that_expires_first(fixture: Fixture) {
    let _held = hold(&fixture, &[("a", 600), ("b", 300)]).await;
    let retry = Retry::jittered(millis(1), millis(1)).max_retries(2);
    let error = with_timeout(fixture.manager().lock_any(["a", "b"]).retry(retry).acquire()).await;
    let error = error.unwrap_err();
    assert_matches!(error, Error::RetriesExhausted { attempts: 3, .. });
    assert_eq!(error.key(), Some("b"));
}

async fn semaphore_run_renews_and_releases_permit(fixture: Fixture) {
    let request = fixture.manager().semaphore("s", 2).ttl(secs(2));
    let slot = request.run(async |permit| {
        let start = tokio::time::Instant::now();
        eventually("the permit is renewed", async || permit.valid_until() > start + secs(2)).await;
        permit.key().to_owned()
    });
    let slot = with_timeout(slot).await.unwrap();
    fixture.wait_until_empty(&slot).await;
}

async fn released_permit_is_kept_for_min_hold(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.semaphore("s", 1).min_hold(secs(600)).try_acquire().await.unwrap();
    guard.release().await.unwrap();
    assert!(manager.semaphore("s", 1).try_acquire().await.unwrap_err().is_contended());
}

async fn unfenced_permit_has_no_fencing_token(fixture: Fixture) {
    let manager = fixture.manager();
    let permits = [(); 2].map(|()| manager.semaphore("s", 2).unfenced());
    for permit in permits {
        let guard = permit.try_acquire().await.unwrap();
        assert!(guard.fencing_token().is_none());
        guard.forget();
    }
    assert!(manager.semaphore("s", 2).unfenced().try_acquire().await.unwrap_err().is_contended());
}

async fn slot_fencing_tokens_increase(fixture: Fixture) {
    let mut last = None;
    for manager in [fixture.manager(), fixture.manager(), fixture.manager()] {
        let guard = manager.semaphore("s", 1).try_acquire().await.unwrap();
        assert!(last < Some(guard.fencing_token()));
        last = Some(guard.fencing_token());
        guard.release().await.unwrap();
    }
}

async fn closed_manager_grants_no_permits(fixture: Fixture) {
    let manager = fixture.manager();
    let held = [manager.semaphore("s", 2).await.unwrap(), manager.semaphore("s", 2).await.unwrap()];
    let acquire = tokio::spawn(manager.semaphore("s", 2).acquire());
    yield_now().await;
    drop(held);
    assert_eq!(with_timeout(manager.close()).await, 0);
    match with_timeout(acquire).await.unwrap() {
        // The waiter acquired a permit just before the manager closed.
        Ok(guard) => assert!(!guard.is_valid()),
        Err(error) => assert_matches!(error, Error::Closed),
    }
    let late = manager.semaphore("s", 2).try_acquire().await;
    assert_matches!(late, Err(Error::Closed));
}

async fn invalid_semaphore_or_lock_any_request_is_config_error(fixture: Fixture) {
    let manager = fixture.manager();
    for permits in [0, 1025, usize::MAX] {
        let error = manager.semaphore("s", permits).await.unwrap_err();
        assert!(error.is_config() && error.to_string().contains("permits"), "{error}");
    }
    let nothing: [&str; 0] = [];
    assert!(manager.lock_any(nothing).try_acquire().await.unwrap_err().is_config());
    assert!(manager.lock_any(["a", ""]).await.unwrap_err().is_config());
    assert!(manager.semaphore("s".repeat(511), 1).await.unwrap_err().is_config());
    assert!(manager.lock_any(["a"]).ttl(secs(0)).await.unwrap_err().is_config());
    assert!(fixture.lock_keys().is_empty());
}

async fn lock_any_deduplicates_keys(fixture: Fixture) {
    let manager = fixture.manager();
    let _guard = manager.lock_any(["a", "a"]).await.unwrap();
    assert!(manager.lock_any(["a", "a"]).try_acquire().await.unwrap_err().is_contended());
}

async fn permit_takes_one_round_trip_when_same_manager_holds_other_slots(fixture: Fixture) {
    let manager = fixture.manager();
    fixture.preload_scripts().await;
    drop(manager.ping().await);
    let scripts = || fixture.servers().iter().map(Server::script_calls).sum::<u64>();
    let before = scripts();
    let mut held = Vec::new();
    for _ in 0..8 {
        held.push(manager.semaphore("s", 8).await.unwrap());
    }
    let needed = 8 * fixture.servers().len() as u64;
    eventually("every server has run the acquires", async || scripts() - before >= needed).await;
    assert_eq!(scripts() - before, needed);
}

async fn semaphore_waiters_send_few_commands(fixture: Fixture) {
    let _held = hold(&fixture, &[("s#0", 600), ("s#1", 600), ("s#2", 600)]).await;
    let manager = fixture.manager();
    drop(manager.ping().await);
    let scripts = || fixture.servers().iter().map(Server::script_calls).sum::<u64>();
    let (before, started) = (scripts(), tokio::time::Instant::now());
    let waiters: Vec<_> =
        (0..50).map(|_| tokio::spawn(manager.semaphore("s", 3).ttl(LONG_TTL).acquire())).collect();
    tokio::time::sleep(secs(4)).await;
    // The head of the queue polls at the start, again once it has subscribed, and then about every two seconds.
    let polls = started.elapsed().as_secs() + 4;
    let limit = polls * 4 * fixture.servers().len() as u64;
    let cost = scripts() - before;
    assert!(cost > 0 && cost <= limit, "{cost} of at most {limit}");
    waiters.iter().for_each(|waiter| waiter.abort());
}

async fn semaphore_skips_slot_of_wrong_type(fixture: Fixture) {
    for server in fixture.servers() {
        server.command(&["RPUSH", "s#1", "a list"]);
    }
    let manager = fixture.manager();
    let held = [manager.semaphore("s", 3).await.unwrap(), manager.semaphore("s", 3).await.unwrap()];
    assert!(held.iter().all(|guard| guard.key() != "s#1"));
    assert!(manager.semaphore("s", 3).try_acquire().await.unwrap_err().is_contended());
    assert_waiters_time_out(&manager, 3).await;
}

async fn semaphore_waits_for_slots_without_expiry(fixture: Fixture) {
    for server in fixture.servers() {
        server.command(&["MSET", "s#0", "foreign", "s#1", "foreign"]);
    }
    assert_waiters_time_out(&fixture.manager(), 2).await;
}

/// Asserts that two concurrent waiters both time out with a contention error. Retries if a busy machine causes a
/// spurious outage.
async fn assert_waiters_time_out(manager: &LockManager, permits: usize) {
    let wait = || with_timeout(manager.semaphore("s", permits).wait_timeout(millis(100)).acquire());
    let both_contended = async || {
        let (first, second) = tokio::join!(wait(), wait());
        let errors = [first.unwrap_err(), second.unwrap_err()];
        let is_outage = errors.iter().any(Error::is_unavailable);
        assert!(is_outage || errors.iter().all(Error::is_contended), "{errors:?}");
        !is_outage
    };
    eventually("both waiters fail with contention", both_contended).await;
}

#[tokio::test]
async fn semaphore_is_unavailable_when_one_of_two_nodes_is_down_and_slots_are_held() {
    let node = Node::in_memory();
    let other = LockManager::single(node.clone()).build().unwrap();
    let _held = [other.lock("s#0").ttl(secs(600)).await, other.lock("s#1").ttl(secs(300)).await];
    let down = Node::open("redis://127.0.0.1:1").unwrap();
    let builder = LockManager::quorum([node, down]).outage_patience(secs(0));
    let manager = builder.retry(Retry::jittered(millis(1), millis(5))).build().unwrap();
    let error = with_timeout(manager.semaphore("s", 2).acquire()).await.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
}

/// The result must not depend on which key is tried first, so the acquire is repeated.
#[tokio::test]
async fn lock_any_acquires_key_despite_stale_key_on_minority() {
    let fixture = Fixture::with_servers(3);
    let _held = hold(&fixture, &[("b", 600)]).await;
    fixture.servers()[0].foreign_lock("a", "a leftover", secs(600));
    for _ in 0..12 {
        let guard = fixture.manager().lock_any(["a", "b"]).try_acquire().await.unwrap();
        assert_eq!(guard.key(), "a");
        guard.release().await.unwrap();
    }
}

async fn semaphore_is_unavailable_during_outage(fixture: Fixture) {
    let manager =
        fixture.builder().node_timeout(millis(50)).outage_patience(secs(0)).build().unwrap();
    fixture.servers().iter().for_each(Server::pause);
    let error = with_timeout(manager.semaphore("s", 3).acquire()).await.unwrap_err();
    let tried = with_timeout(manager.semaphore("s", 3).try_acquire()).await.unwrap_err();
    fixture.servers().iter().for_each(Server::resume);
    assert!(error.is_unavailable() && tried.is_unavailable(), "{error:?} {tried:?}");
}

/// Includes semaphores with more slots than one attempt tries.
#[tokio::test]
async fn semaphore_reports_permanent_failure_for_any_permit_count() {
    let server = Server::start();
    let url = server.url().replace("redis://", "redis://:wrong@");
    for permits in [1, 3, 5, 40] {
        let request = LockManager::single(&url).build().unwrap().semaphore("s", permits);
        let error = with_timeout(request.clone().try_acquire()).await.unwrap_err();
        assert!(error.is_unavailable(), "{permits}: {error}");
        let error = with_timeout(request.acquire()).await.unwrap_err();
        assert!(error.is_unavailable(), "{permits}: {error}");
    }
}

/// Concurrent requests for one semaphore share their keys, which differ with the fencing mode.
#[tokio::test(start_paused = true)]
async fn fenced_and_unfenced_waiters_for_one_semaphore_keep_their_modes_in_memory() {
    for unfenced_first in [true, false] {
        let manager = LockManager::in_memory();
        let held = manager.semaphore("pool", 1).await.unwrap();
        let mut waiters = JoinSet::new();
        for is_unfenced in [unfenced_first, !unfenced_first] {
            let request = manager.semaphore("pool", 1);
            let request = if is_unfenced { request.unfenced() } else { request };
            waiters.spawn(async move {
                assert_eq!(request.await.unwrap().fencing_token().is_none(), is_unfenced);
            });
            yield_now().await;
        }
        drop(held);
        with_timeout(waiters.join_all()).await;
    }
}
