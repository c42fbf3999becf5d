//! Several guards of one lock within one manager: which of them ends the lock, and what the others then report.

use std::{
    assert_matches,
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Wake, Waker},
};

use redlatch::{LockGuard, LockManager, LockRequest, LossReason, OwnerToken};
use tokio::time::sleep;

use crate::support::{
    Events, Fixture, LONG_TTL, Trace, eventually, everywhere, millis, on_servers, poll_times, secs,
    with_timeout,
};

everywhere!(
    replacing_guard_with_joined_guard_keeps_lock,
    replacing_adopted_guard_keeps_lock,
    dropping_set_keeps_only_joined_lock,
    ending_lock_makes_other_guard_lost_at_once,
    forgotten_newer_guard_leaves_release_to_older,
    release_by_owner_makes_only_that_reader_lost,
    guards_dropped_together_log_no_warning,
);

on_servers!(
    adoption_in_flight_fails_when_lock_ends,
    adoption_fails_while_release_is_unconfirmed,
    owner_joins_at_once_on_server_without_cached_scripts,
);

fn owner() -> OwnerToken {
    OwnerToken::new("worker-7").unwrap()
}

fn request(manager: &LockManager) -> LockRequest {
    manager.lock("k").owner(owner()).wait_timeout(secs(0))
}

async fn join(manager: &LockManager) -> LockGuard {
    request(manager).acquire_or_extend().await.unwrap()
}

/// Asserts that the nodes have the guard's lock. A release that its manager has sent would precede the extend.
async fn assert_held(fixture: &Fixture, guard: &LockGuard) {
    guard.extend(LONG_TTL).await.unwrap();
    let error = fixture.manager().lock(guard.key()).try_acquire().await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
}

async fn replacing_guard_with_joined_guard_keeps_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let mut guard = join(&manager).await;
    let token = guard.fencing_token();
    for _ in 0..3 {
        guard = join(&manager).await;
        assert_eq!(guard.fencing_token(), token);
        assert_held(&fixture, &guard).await;
    }
    drop(guard);
    fixture.wait_until_empty("k").await;
}

async fn replacing_adopted_guard_keeps_lock(fixture: Fixture) {
    let manager = fixture.manager();
    for request in [manager.lock("k"), manager.lock("k").unfenced(), request(&manager)] {
        let ticket = request.await.unwrap().into_ticket();
        let older = manager.adopt(ticket.clone()).await.unwrap();
        let newer = manager.adopt(ticket).await.unwrap();
        drop(older);
        assert_held(&fixture, &newer).await;
        drop(newer);
        fixture.wait_until_empty("k").await;
    }
}

async fn dropping_set_keeps_only_joined_lock(fixture: Fixture) {
    let manager = fixture.manager();
    let set = manager.lock_all(["j", "k"]).owner(owner()).await.unwrap();
    let joined = join(&manager).await;
    drop(set);
    assert_held(&fixture, &joined).await;
    let _other_key = manager.lock("j").try_acquire().await.unwrap();
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Drop,
    Release,
    Complete,
    ByOwner,
}

impl Ending {
    /// Returns the guard if it still exists.
    async fn apply(self, manager: &LockManager, guard: LockGuard) -> Option<LockGuard> {
        match self {
            Self::Drop => drop(guard),
            Self::Release => guard.release().await.unwrap(),
            Self::Complete => guard.complete(LONG_TTL).await.unwrap(),
            Self::ByOwner => {
                manager.release(guard.key(), &owner()).await.unwrap();
                return Some(guard);
            }
        }
        None
    }
}

async fn ending_lock_makes_other_guard_lost_at_once(fixture: Fixture) {
    use Ending::{ByOwner, Complete, Drop, Release};
    const OLDER: usize = 0;
    const NEWER: usize = 1;
    let manager = fixture.manager();
    let (no_min_hold, min_hold) = (secs(0), LONG_TTL);
    // Which guard ends the lock, how, and whether the key then stays.
    let cases = [
        (NEWER, Drop, no_min_hold, false),
        (NEWER, Drop, min_hold, true),
        (OLDER, Release, no_min_hold, false),
        (NEWER, Release, no_min_hold, false),
        (OLDER, Release, min_hold, true),
        (NEWER, Release, min_hold, true),
        (OLDER, Complete, no_min_hold, true),
        (NEWER, Complete, no_min_hold, true),
        (OLDER, ByOwner, min_hold, false),
    ];
    for case @ (index, ending, min_hold, key_stays) in cases {
        let key = format!("{case:?}");
        let request = manager.lock(&key).owner(owner()).min_hold(min_hold);
        let older = request.clone().await.unwrap();
        let mut guards = vec![older, request.acquire_or_extend().await.unwrap()];
        let remaining = ending.apply(&manager, guards.remove(index)).await;
        guards.extend(remaining);
        for guard in guards {
            assert_eq!(guard.loss().reason(), Some(LossReason::Taken), "{case:?}");
            assert!(guard.release().await.unwrap_err().is_not_held(), "{case:?}");
        }
        let result = manager.lock(&key).try_acquire().await;
        assert_eq!(result.is_err(), key_stays, "{case:?}: {result:?}");
    }
}

async fn forgotten_newer_guard_leaves_release_to_older(fixture: Fixture) {
    let manager = fixture.manager();
    let older = join(&manager).await;
    join(&manager).await.forget();
    assert_held(&fixture, &older).await;
    drop(older);
    fixture.wait_until_empty("k").await;
}

#[tokio::test(start_paused = true)]
async fn expired_newer_guard_leaves_release_to_older_in_memory() {
    let fixture = Fixture::in_memory(3);
    let manager = fixture.manager();
    let older = join(&manager).await;
    let newer = request(&manager).ttl(secs(1)).acquire_or_extend().await.unwrap();
    newer.lost().await;
    drop(older);
    fixture.wait_until_empty("k").await;
}

/// Guards are ordered by when they were returned, and not by when their requests began.
#[tokio::test]
async fn guard_of_earlier_request_can_be_newer() {
    let fixture = Fixture::with_servers(1);
    let manager = fixture.manager();
    let ticket = join(&manager).await.into_ticket();
    let mut adoption = pin!(manager.adopt(ticket.clone()));
    assert!(poll_times(1, &mut adoption).await.is_none());
    let older = manager.adopt(ticket).await.unwrap();
    let newer = adoption.await.unwrap();
    drop(older);
    assert_held(&fixture, &newer).await;
}

async fn release_by_owner_makes_only_that_reader_lost(fixture: Fixture) {
    let manager = fixture.manager();
    let released = manager.lock("k").shared().await.unwrap();
    let other = manager.lock("k").shared().await.unwrap();
    manager.release("k", released.owner_token()).await.unwrap();
    assert_eq!((released.is_valid(), other.is_valid()), (false, true));
}

/// The nodes confirm the adoption before they get the release.
async fn adoption_in_flight_fails_when_lock_ends(fixture: Fixture) {
    fixture.preload_scripts().await;
    let manager = fixture.manager();
    for ending in [Ending::Drop, Ending::Release, Ending::ByOwner] {
        let ticket = join(&manager).await.into_ticket();
        let guard = manager.adopt(ticket.clone()).await.unwrap();
        let mut adoption = pin!(manager.adopt(ticket));
        assert!(poll_times(1, &mut adoption).await.is_none());
        let _remaining = ending.apply(&manager, guard).await;
        assert!(adoption.await.unwrap_err().is_not_held(), "{ending:?}");
        fixture.wait_until_empty("k").await;
    }
}

/// The release is resent after `NOSCRIPT`, so the adoption would overtake it.
async fn adoption_fails_while_release_is_unconfirmed(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("warm").await.unwrap().release().await.unwrap();
    fixture.wait_until_empty("warm").await;
    let ticket = join(&manager).await.into_ticket();
    let guard = manager.adopt(ticket.clone()).await.unwrap();
    flush_scripts(&fixture);
    guard.extend(LONG_TTL * 2).await.unwrap();
    drop(guard);
    assert!(manager.adopt(ticket).await.unwrap_err().is_not_held());
}

fn flush_scripts(fixture: &Fixture) {
    fixture.servers().iter().for_each(|server| drop(server.command(&["SCRIPT", "FLUSH"])));
}

async fn owner_joins_at_once_on_server_without_cached_scripts(fixture: Fixture) {
    let manager = fixture.manager();
    for round in 0..20 {
        flush_scripts(&fixture);
        let first = join(&manager).await;
        let token = first.fencing_token();
        let _first = if round % 2 == 0 {
            Some(first)
        } else {
            first.forget();
            None
        };
        let second = join(&manager).await;
        assert_eq!(second.fencing_token(), token);
        second.release().await.unwrap();
    }
}

/// Drops a guard as soon as it is lost, before the call that has ended its lock goes on.
struct DropOnWake(Mutex<Option<LockGuard>>);

impl Wake for DropOnWake {
    fn wake(self: Arc<Self>) {
        drop(self.0.lock().unwrap().take());
    }
}

/// If the release of a lost guard came first, it would delete the key, and the call that ended the lock would fail.
#[tokio::test]
async fn releases_of_lost_guards_do_not_overtake_call_that_ended_lock() {
    let manager = Fixture::in_memory(3).manager();
    for ending in [Ending::Release, Ending::Complete, Ending::ByOwner] {
        let request = manager.lock(format!("{ending:?}")).owner(owner());
        let (oldest, mut holders) = (request.clone().await.unwrap(), Vec::new());
        for _ in 0..2 {
            let newer = request.clone().acquire_or_extend().await.unwrap();
            let mut loss = Box::pin(newer.loss());
            let holder = Arc::new(DropOnWake(Some(newer).into()));
            let waker = Waker::from(holder.clone());
            assert!(loss.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            holders.push((holder, loss));
        }
        ending.apply(&manager, oldest).await;
        assert!(holders.iter().all(|(holder, _)| holder.0.lock().unwrap().is_none()), "{ending:?}");
    }
    assert_eq!(with_timeout(manager.close()).await, 0);
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn release_of_lost_guard_does_not_overtake_retry_of_complete_in_memory() {
    let (node, faults) = redlatch::Node::in_memory_with_faults();
    let manager = LockManager::single(node).build().unwrap();
    let (older, newer) = (join(&manager).await, join(&manager).await);
    faults.down();
    let complete = tokio::spawn(older.complete(LONG_TTL));
    sleep(millis(1)).await;
    faults.up();
    drop(newer);
    complete.await.unwrap().unwrap();
    assert_eq!(manager.close().await, 0);
}

/// Only one node has the mark at first, one has lost the key, and the third is down for the first round.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn release_of_lost_guard_waits_for_result_of_complete_in_memory() {
    // The retries have random delays.
    for _ in 0..20 {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..3).map(|_| redlatch::Node::in_memory_with_faults()).unzip();
        let manager = LockManager::quorum(nodes).build().unwrap();
        let (older, newer) = (join(&manager).await, join(&manager).await);
        faults[1].lose("k");
        faults[2].down();
        let complete = tokio::spawn(older.complete(LONG_TTL));
        sleep(millis(1)).await;
        faults[2].up();
        drop(newer);
        complete.await.unwrap().unwrap();
    }
}

fn warnings(trace: &Trace) -> Vec<String> {
    let warnings = trace.events().into_iter().filter(|event| event.level == "WARN");
    warnings.map(|event| event.fields["message"].clone()).collect()
}

async fn guards_dropped_together_log_no_warning(fixture: Fixture) {
    let (trace, events, manager) = (Trace::start(), Events::default(), fixture.manager());
    let renewed = request(&manager).auto_renew().on_renewal(events.callback());
    for request in [request(&manager), renewed] {
        let join = async || request.clone().acquire_or_extend().await.unwrap();
        drop((join().await, join().await));
        let (older, newer) = (join().await, join().await);
        drop((newer, older));
        let (older, newer) = (join().await, join().await);
        older.start_renewal().unwrap();
        drop((newer, older));
        let set = manager.lock_all(["j", "k"]).owner(owner()).auto_renew().await.unwrap();
        drop((join().await, set));
    }
    manager.close().await;
    assert_eq!((warnings(&trace), events.losses()), (vec![], vec![]));
}

#[tokio::test(start_paused = true)]
async fn renewed_guard_that_outlives_its_lock_reports_one_loss_in_memory() {
    for is_checked in [true, false] {
        let (trace, events) = (Trace::start(), Events::default());
        let manager = Fixture::in_memory(3).manager();
        let request = request(&manager).auto_renew_every(millis(100));
        let older = request.on_renewal(events.callback()).await.unwrap();
        drop(join(&manager).await);
        if is_checked {
            assert!(older.while_held(async {}).await.unwrap_err().is_lost());
        } else {
            sleep(secs(1)).await;
        }
        drop(older);
        eventually("the loss is reported", async || !events.losses().is_empty()).await;
        sleep(LONG_TTL).await;
        assert_eq!(events.losses(), [LossReason::Taken]);
        assert_eq!(warnings(&trace), ["lock lost"]);
    }
}

#[tokio::test(start_paused = true)]
async fn unchecked_guard_that_outlives_its_lock_warns_on_drop_in_memory() {
    let (trace, manager) = (Trace::start(), Fixture::in_memory(3).manager());
    let older = join(&manager).await;
    drop(join(&manager).await);
    sleep(secs(2)).await;
    drop(older);
    assert_matches!(&warnings(&trace)[..], [warning] if warning.starts_with("lock lost before"));
}
