//! In-memory nodes with injected faults (`Faults`), which users test their services with. Mostly on a paused clock.

use std::assert_matches;

use futures_util::future::join_all;
use redlatch::{
    ClockDrift, Error, Faults, LockGuard, LockManager, LossReason, Node, OwnerToken, Retry,
};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Events, RecordedEvent, eventually, millis, secs};

/// Returns a manager over `nodes` in-memory nodes, and their fault handles.
fn faulty(nodes: usize) -> (LockManager, Vec<Faults>) {
    let (nodes, faults): (Vec<_>, Vec<_>) =
        (0..nodes).map(|_| Node::in_memory_with_faults()).unzip();
    (LockManager::quorum(nodes).ttl(secs(10)).build().unwrap(), faults)
}

async fn is_free(manager: &LockManager, key: &str) -> bool {
    !manager.inspect(key).await.unwrap().is_held()
}

#[tokio::test(start_paused = true)]
async fn node_without_fault_behaves_like_any_node_in_memory() {
    let (manager, _faults) = faulty(3);
    let start = Instant::now();
    let guard = manager.lock("k").await.unwrap();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());
    drop(guard);
    manager.lock("k").try_acquire().await.unwrap().release().await.unwrap();
    assert_eq!(start.elapsed(), millis(0));
}

#[tokio::test(start_paused = true)]
async fn down_node_fails_immediately_until_up() {
    let (manager, faults) = faulty(1);
    faults[0].down();
    let start = Instant::now();
    let error = manager.lock("k").try_acquire().await.unwrap_err();
    assert!(error.is_unavailable() && error.node_errors().len() == 1, "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
    assert!(manager.inspect("k").await.unwrap_err().is_unavailable());
    assert!(manager.ping().await[0].round_trip().is_err());
    assert!(start.elapsed() < millis(100), "{:?}", start.elapsed());
    faults[0].up();
    drop(manager.lock("k").try_acquire().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn renewed_lock_is_lost_at_deadline_during_outage() {
    for outage in [Faults::down, Faults::hang] {
        let (manager, faults) = faulty(1);
        let guard = manager.lock("k").auto_renew().await.unwrap();
        sleep(secs(60)).await;
        assert!(guard.is_valid());
        outage(&faults[0]);
        let deadline = guard.valid_until();
        assert_eq!(guard.lost().await, LossReason::Expired);
        assert!(Instant::now() >= deadline && Instant::now() <= deadline + millis(1));
    }
}

/// The next renewal is due a third of the TTL after the previous one was sent, not after its reply.
#[tokio::test(start_paused = true)]
async fn renewal_is_on_time_despite_slow_replies() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).node_timeout(secs(9)).ttl(secs(10)).build().unwrap();
    faults.delay(secs(7));
    let reduce_delay = async {
        sleep(secs(1)).await;
        faults.delay(secs(2));
    };
    let (guard, ()) = tokio::join!(manager.lock("k").auto_renew().acquire(), reduce_delay);
    let guard = guard.unwrap();
    for delay in [2, 4] {
        faults.delay(secs(delay));
        sleep(secs(60)).await;
        assert!(guard.is_valid(), "{delay} s");
    }
}

#[tokio::test(start_paused = true)]
async fn lock_survives_outage_shorter_than_ttl() {
    let (manager, faults) = faulty(1);
    let events = Events::default();
    let request = manager.lock("k").on_renewal(events.callback());
    let guard = request.auto_renew().await.unwrap();
    faults[0].down();
    sleep(secs(5)).await;
    faults[0].up();
    sleep(secs(20)).await;
    assert!(guard.is_valid());
    assert!(events.all().iter().any(|event| matches!(event, RecordedEvent::Failed { .. })));
}

#[tokio::test(start_paused = true)]
async fn hung_node_fails_after_node_timeout() {
    let (manager, faults) = faulty(1);
    faults[0].hang();
    let start = Instant::now();
    let error = manager.lock("k").try_acquire().await.unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("no answer"), "{error}");
    assert!(start.elapsed() >= millis(500) && start.elapsed() < millis(600));
    let waiting = tokio::spawn(manager.lock("k").try_acquire());
    sleep(millis(300)).await;
    faults[0].up();
    drop(waiting.await.unwrap().expect("the node replies within the timeout"));
}

#[tokio::test(start_paused = true)]
async fn acquire_cancelled_on_hung_node_leaves_no_lock() {
    let (manager, faults) = faulty(1);
    faults[0].hang();
    assert!(timeout(millis(100), manager.lock("k").acquire()).await.is_err());
    faults[0].up();
    assert_eq!(manager.close().await, 0);
    assert!(is_free(&manager, "k").await);
}

#[tokio::test(start_paused = true)]
async fn reply_delay_slows_acquire_and_reduces_validity() {
    let (manager, faults) = faulty(3);
    faults.iter().for_each(|faults| faults.delay(millis(200)));
    let start = Instant::now();
    let guard = manager.lock("k").await.unwrap();
    assert_eq!(start.elapsed(), millis(200));
    assert!(guard.remaining() < millis(9_800));
}

#[tokio::test(start_paused = true)]
async fn grant_after_node_timeout_fails_acquire_and_is_released() {
    let (manager, faults) = faulty(1);
    faults[0].delay(secs(2));
    let start = Instant::now();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_unavailable());
    assert!(start.elapsed() >= millis(500) && start.elapsed() < millis(600));
    faults[0].up();
    assert_eq!(manager.close().await, 0);
    assert!(is_free(&manager, "k").await);
}

#[tokio::test(start_paused = true)]
async fn waiter_that_is_granted_lock_after_close_leaves_no_turn() {
    let (node, faults) = Node::in_memory_with_faults();
    let [closing, other] =
        [node.clone(), node].map(|node| LockManager::single(node).build().unwrap());
    let holder = other.lock("k").await.unwrap();
    let waiter = tokio::spawn(closing.lock("k").acquire());
    // The waiter takes the turn. After the release, the node grants its attempt at once but replies late.
    sleep(secs(1)).await;
    faults.delay(millis(100));
    drop(holder);
    sleep(millis(50)).await;
    assert_eq!(closing.close().await, 0);
    assert_matches!(waiter.await.unwrap(), Err(Error::Closed));
    drop(other.lock("k").shared().try_acquire().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn lost_key_is_detected_at_next_renewal() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).key_prefix("app:").build().unwrap();
    let guard = manager.lock("k").ttl(secs(9)).auto_renew().await.unwrap();
    faults.lose("another");
    sleep(secs(60)).await;
    assert!(guard.is_valid());
    faults.lose("app:k");
    let start = Instant::now();
    let next = manager.lock("k").try_acquire().await.unwrap();
    assert!(next.fencing_token() > guard.fencing_token());
    assert_eq!(guard.lost().await, LossReason::Taken);
    assert!(start.elapsed() <= secs(3), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn key_lost_on_minority_is_restored_by_renewal() {
    let (manager, faults) = faulty(3);
    let guard = manager.lock("k").auto_renew().await.unwrap();
    faults[0].lose("k");
    sleep(secs(10)).await;
    assert!(guard.is_valid());
    let status = manager.inspect("k").await.unwrap();
    assert!(status.votes().iter().all(|vote| vote.owner_token().is_some()), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn waiter_acquires_immediately_after_outage() {
    for outage in [Faults::down, Faults::hang] {
        let (manager, faults) = faulty(1);
        outage(&faults[0]);
        let waiting = tokio::spawn(manager.lock("k").wait_timeout(secs(600)).acquire());
        sleep(secs(100)).await;
        assert!(!waiting.is_finished());
        let back = Instant::now();
        faults[0].up();
        drop(waiting.await.unwrap().unwrap());
        assert!(back.elapsed() < millis(10), "{:?}", back.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_times_out_when_majority_is_unavailable() {
    let (manager, faults) = faulty(3);
    faults[0].down();
    manager.lock("k").await.expect("two of three nodes are up").release().await.unwrap();
    faults[1].hang();
    let error = manager.lock("k").wait_timeout(secs(20)).acquire().await.unwrap_err();
    let Error::WaitTimeout { source, .. } = &error else { panic!("{error:?}") };
    assert!(source.is_unavailable(), "{error:?}");
    assert!(manager.lock("k").acquire().await.unwrap_err().is_unavailable());
    faults.iter().for_each(Faults::up);
    drop(manager.lock("k").try_acquire().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn guard_dropped_during_outage_is_released_afterwards() {
    for outage in [Faults::down, Faults::hang] {
        let (manager, faults) = faulty(1);
        let guard = manager.lock("k").ttl(secs(600)).await.unwrap();
        outage(&faults[0]);
        drop(guard);
        sleep(secs(30)).await;
        faults[0].clone().up();
        sleep(secs(3)).await;
        assert!(is_free(&manager, "k").await);
    }
}

#[tokio::test(start_paused = true)]
async fn faults_debug_shows_node_and_fault() {
    let (node, faults) = Node::in_memory_with_faults();
    faults.hang();
    let shown = format!("{faults:?}");
    assert!(shown.contains(node.name()) && shown.contains("Hung"), "{shown}");
    fn assert_send_sync_clone<T: Send + Sync + Clone + 'static>(_: T) {}
    assert_send_sync_clone(faults);
}

/// Tests a service in the way that the guide recommends.
#[tokio::test(start_paused = true)]
async fn service_stops_when_lock_is_lost() {
    let (manager, faults) = faulty(1);
    let guard: LockGuard = manager.lock("k").auto_renew().await.unwrap();
    let loss = guard.loss();
    let service = tokio::spawn(async move {
        tokio::select! {
            reason = loss => reason,
            () = sleep(secs(3600)) => panic!("the service kept working without its lock"),
        }
    });
    sleep(secs(60)).await;
    assert!(!service.is_finished());
    faults[0].down();
    assert_eq!(service.await.unwrap(), LossReason::Expired);
    assert!(!guard.is_valid());
}

/// Once the counter has expired, only the attempt's age shows that its token may be lower than a later holder's.
#[tokio::test(start_paused = true)]
async fn attempt_slower_than_tenth_of_fencing_retention_fails() {
    let (node, faults) = Node::in_memory_with_faults();
    let builder = LockManager::single(node).fencing_retention(secs(60)).node_timeout(secs(30));
    let manager = builder.build().unwrap();
    let request = || manager.lock("k").ttl(secs(600));
    faults.delay(secs(7));
    let error = request().try_acquire().await.unwrap_err();
    assert_matches!(error, Error::ValidityExpired { .. });
    faults.delay(secs(5));
    request().try_acquire().await.unwrap().forget();
}

/// With an even number of nodes, half of them can prevent a majority without being one. This manager holds all permits
/// itself, so only the waiter's scans can detect the end of the outage.
#[tokio::test(start_paused = true)]
async fn semaphore_waiter_on_four_nodes_detects_end_of_outage() {
    let (nodes, faults): (Vec<_>, Vec<_>) = (0..4).map(|_| Node::in_memory_with_faults()).unzip();
    let manager = LockManager::quorum(nodes).build().unwrap();
    let permit = manager.semaphore("s", 1).ttl(secs(600)).await.unwrap();
    let waiter = tokio::spawn(manager.semaphore("s", 1).acquire());
    sleep(secs(3)).await;
    faults[1..].iter().for_each(Faults::down);
    sleep(secs(3)).await;
    faults.iter().for_each(Faults::up);
    sleep(secs(60)).await;
    permit.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().is_valid());
}

/// The node hung briefly during a request for another key, and no later request has shown that it recovered.
#[tokio::test(start_paused = true)]
async fn waiter_ignores_outage_seen_only_for_other_key() {
    let (manager, faults) = faulty(1);
    let held = manager.lock("k").ttl(secs(600)).await.unwrap();
    let retry = Retry::jittered(secs(30), secs(1)).max_retries(100);
    let waiter = tokio::spawn(manager.lock("k").retry(retry).acquire());
    let behind = tokio::spawn(manager.lock("k").acquire());
    sleep(secs(1)).await;
    faults[0].hang();
    manager.lock("other").try_acquire().await.unwrap_err();
    faults[0].up();
    sleep(secs(20)).await;
    assert!(!waiter.is_finished() && !behind.is_finished());
    held.release().await.unwrap();
    drop(waiter.await.unwrap().unwrap());
    assert!(behind.await.unwrap().unwrap().is_valid());
}

/// A majority has confirmed the release. It is still retried on the third node, although it began on a runtime that the
/// manager had not used before.
#[test]
fn release_is_retried_on_minority_from_new_runtime() {
    let (nodes, faults): (Vec<_>, Vec<_>) = (0..3).map(|_| Node::in_memory_with_faults()).unzip();
    let third = LockManager::single(nodes[2].clone()).build().unwrap();
    let manager = LockManager::quorum(nodes).build().unwrap();
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let guard = runtime().block_on(manager.lock("k").ttl(secs(600)).acquire()).unwrap();
    faults[2].down();
    runtime().block_on(async {
        guard.release().await.unwrap();
        faults[2].up();
        eventually("the third node is released", async || is_free(&third, "k").await).await;
    });
}

/// Each acquire takes one reply delay, and so does extending all the locks acquired so far.
#[tokio::test(start_paused = true)]
async fn lock_all_slower_than_ttl_returns_valid_set() {
    let (manager, faults) = faulty(1);
    faults[0].delay(millis(10));
    let keys = (0..60).map(|n| format!("k{n}"));
    let set = manager.lock_all(keys).ttl(millis(300)).acquire().await.unwrap();
    assert!(set.is_valid());
}

#[tokio::test(start_paused = true)]
async fn cancelled_extend_still_moves_deadline() {
    let (manager, faults) = faulty(1);
    let guard = manager.lock("k").ttl(secs(10)).await.unwrap();
    faults[0].delay(millis(100));
    assert!(timeout(millis(50), guard.extend(secs(600))).await.is_err());
    sleep(millis(100)).await;
    assert!(guard.remaining() > secs(500));
}

/// The caller's timeout is shorter than the reply time of the slowest node.
#[tokio::test(start_paused = true)]
async fn observer_with_short_timeouts_still_sees_leader() {
    let (manager, faults) = faulty(3);
    let election = manager.election("e").holder("one");
    let guard = election.campaign().await.unwrap();
    faults[2].delay(millis(300));
    let mut watch = election.observe();
    let mut change = None;
    for _ in 0..5 {
        change = timeout(millis(100), watch.changed()).await.ok().or(change);
    }
    assert_eq!(change.unwrap().unwrap().unwrap().term(), guard.fencing_token());
}

#[tokio::test(start_paused = true)]
async fn renewal_is_on_time_with_large_clock_drift() {
    let manager = LockManager::single(Node::in_memory());
    let manager = manager.clock_drift(ClockDrift::new(0.7, millis(2))).build().unwrap();
    let request = || manager.lock("k").ttl(secs(10));
    let guard = request().auto_renew().await.unwrap();
    sleep(secs(60)).await;
    assert!(guard.is_valid());
    drop(guard);
    // With this drift, an interval of four fifths of the TTL is far longer than the validity.
    let error = request().auto_renew_every(secs(8)).await.unwrap_err();
    assert!(error.is_config(), "{error}");
}

/// Like a real server, the node runs queued commands in the order of their arrival.
#[tokio::test(start_paused = true)]
async fn commands_sent_to_hung_node_run_in_order() {
    for _ in 0..50 {
        let (manager, faults) = faulty(1);
        let guard = manager.lock("k").await.unwrap();
        faults[0].hang();
        drop(guard);
        let next = tokio::spawn(manager.lock("k").try_acquire());
        sleep(millis(10)).await;
        faults[0].up();
        drop(next.await.unwrap().unwrap());
    }
}

/// All callers scan at the same time, and there is one free permit for each.
#[tokio::test(start_paused = true)]
async fn concurrent_try_acquires_get_all_free_permits() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = |node: &Node| LockManager::single(node.clone()).ttl(secs(600)).build().unwrap();
    let (others, hosts) = (manager(&node), [(); 4].map(|()| manager(&node)));
    let _held = join_all((0..56).map(|slot| others.lock(format!("s#{slot}")).acquire())).await;
    faults.delay(millis(1));
    let permits = |host: &LockManager| host.semaphore("s", 64).try_acquire();
    for hosts in [&hosts[..1], &hosts[..]] {
        let each = 8 / hosts.len();
        let all = hosts.iter().flat_map(|host| (0..each).map(move |_| permits(host)));
        let taken = join_all(all).await;
        assert!(taken.iter().all(Result::is_ok), "{} managers: {taken:?}", hosts.len());
        join_all(taken.into_iter().flatten().map(LockGuard::release)).await;
    }
}

/// The second waiter's scan saw the permit as taken, by an acquire that is then cancelled.
#[tokio::test(start_paused = true)]
async fn permit_of_cancelled_acquire_goes_to_next_waiter() {
    let (node, faults) = Node::in_memory_with_faults();
    let builder = || LockManager::single(node.clone()).ttl(secs(600)).node_timeout(secs(5));
    let (manager, other) = (builder().build().unwrap(), builder().build().unwrap());
    let names = ["a", "b"];
    let (_a, b) = (other.lock("a").await.unwrap(), other.lock("b").await.unwrap());
    let first = tokio::spawn(manager.lock_any(names).acquire());
    sleep(millis(100)).await;
    b.release().await.unwrap();
    // The node grants "b" to the first waiter, but the reply is delayed.
    faults.delay(secs(4));
    sleep(millis(1)).await;
    faults.up();
    let second = tokio::spawn(manager.lock_any(names).acquire());
    sleep(millis(100)).await;
    assert!(!first.is_finished() && !second.is_finished());
    first.abort();
    let permit = timeout(millis(500), second).await.unwrap().unwrap().unwrap();
    assert_eq!(permit.key(), "b");
}

/// The outage must be reported even though this manager holds all permits itself.
#[tokio::test(start_paused = true)]
async fn semaphore_waiter_fails_during_outage() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).ttl(secs(600)).build().unwrap();
    let _held = manager.semaphore("s", 1).await.unwrap();
    let waiter = tokio::spawn(manager.semaphore("s", 1).acquire());
    sleep(secs(1)).await;
    faults.hang();
    assert!(manager.semaphore("s", 1).try_acquire().await.unwrap_err().is_unavailable());
    let error = timeout(secs(15), waiter).await.unwrap().unwrap().unwrap_err();
    assert!(error.is_unavailable(), "{error}");
}

/// `acquire_or_extend` makes its first attempt before it joins the wait queue.
#[tokio::test(start_paused = true)]
async fn acquire_or_extend_fails_during_outage() {
    let (manager, faults) = faulty(1);
    faults[0].hang();
    let retry = Retry::jittered(secs(30), secs(1)).max_retries(100);
    let request = manager.lock("k").owner(OwnerToken::random()).retry(retry);
    let error = timeout(secs(7), request.acquire_or_extend()).await.unwrap().unwrap_err();
    assert!(error.is_unavailable(), "{error}");
}
