//! Nodes in memory that fail on demand, on a paused clock: what users test their services with.

use futures_util::future::join_all;
use redlatch::{
    ClockDrift, Error, Faults, LockGuard, LockManager, LossReason, Node, OwnerToken, Retry,
};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Events, RecordedEvent, eventually, millis, secs};

/// So many nodes, a manager over them, and their switches.
fn faulty(nodes: usize) -> (LockManager, Vec<Faults>) {
    let (nodes, faults): (Vec<_>, Vec<_>) =
        (0..nodes).map(|_| Node::in_memory_with_faults()).unzip();
    (LockManager::quorum(nodes).ttl(secs(10)).build().unwrap(), faults)
}

async fn is_free(manager: &LockManager, key: &str) -> bool {
    !manager.inspect(key).await.unwrap().is_held()
}

#[tokio::test(start_paused = true)]
async fn without_a_fault_it_is_a_node_in_memory() {
    let (manager, _faults) = faulty(3);
    let start = Instant::now();
    let guard = manager.lock("k").await.unwrap();
    assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());
    drop(guard);
    manager.lock("k").try_acquire().await.unwrap().release().await.unwrap();
    assert_eq!(start.elapsed(), millis(0));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_down_refuses_at_once_until_it_is_up() {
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
async fn a_renewed_lock_is_lost_at_its_deadline_in_an_outage() {
    for outage in [Faults::down, Faults::hang] {
        let (manager, faults) = faulty(1);
        let guard = manager.lock("k").auto_renew().await.unwrap();
        sleep(secs(60)).await;
        assert!(guard.is_valid());
        outage(&faults[0]);
        let until = guard.valid_until();
        assert_eq!(guard.lost().await, LossReason::Expired);
        assert!(Instant::now() >= until && Instant::now() <= until + millis(1));
    }
}

/// The next renewal is due a third of the TTL after the last was sent, and not after its answer.
#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_in_time_whatever_part_of_its_ttl_an_answer_took() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).node_timeout(secs(9)).ttl(secs(10)).build().unwrap();
    faults.delay(secs(7));
    let sooner = async {
        sleep(secs(1)).await;
        faults.delay(secs(2));
    };
    let (guard, ()) = tokio::join!(manager.lock("k").auto_renew().acquire(), sooner);
    let guard = guard.unwrap();
    for delay in [2, 4] {
        faults.delay(secs(delay));
        sleep(secs(60)).await;
        assert!(guard.is_valid(), "{delay} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_outlives_an_outage_shorter_than_its_ttl() {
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
async fn a_node_that_hangs_takes_the_node_timeout() {
    let (manager, faults) = faulty(1);
    faults[0].hang();
    let start = Instant::now();
    let error = manager.lock("k").try_acquire().await.unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("no answer"), "{error}");
    assert!(start.elapsed() >= millis(500) && start.elapsed() < millis(600));
    let waiting = tokio::spawn(manager.lock("k").try_acquire());
    sleep(millis(300)).await;
    faults[0].up();
    drop(waiting.await.unwrap().expect("it answers in time"));
}

#[tokio::test(start_paused = true)]
async fn what_was_given_up_while_a_node_hung_leaves_nothing() {
    let (manager, faults) = faulty(1);
    faults[0].hang();
    assert!(timeout(millis(100), manager.lock("k").acquire()).await.is_err());
    faults[0].up();
    assert_eq!(manager.close().await, 0);
    assert!(is_free(&manager, "k").await);
}

#[tokio::test(start_paused = true)]
async fn late_answers_take_their_time() {
    let (manager, faults) = faulty(3);
    faults.iter().for_each(|faults| faults.delay(millis(200)));
    let start = Instant::now();
    let guard = manager.lock("k").await.unwrap();
    assert_eq!(start.elapsed(), millis(200));
    assert!(guard.remaining() < millis(9_800));
}

#[tokio::test(start_paused = true)]
async fn answers_later_than_the_node_timeout_are_none_but_what_they_took_is_given_back() {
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
async fn a_key_that_is_forgotten_is_lost_at_the_next_renewal() {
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
async fn a_key_that_a_minority_forgets_is_put_back() {
    let (manager, faults) = faulty(3);
    let guard = manager.lock("k").auto_renew().await.unwrap();
    faults[0].lose("k");
    sleep(secs(10)).await;
    assert!(guard.is_valid());
    let status = manager.inspect("k").await.unwrap();
    assert!(status.votes().iter().all(|vote| vote.owner_token().is_some()), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn who_waits_through_an_outage_is_there_when_it_ends() {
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
async fn impatience_ends_in_an_outage() {
    let (manager, faults) = faulty(3);
    faults[0].down();
    manager.lock("k").await.expect("two of three are there").release().await.unwrap();
    faults[1].hang();
    let error = manager.lock("k").wait_timeout(secs(20)).acquire().await.unwrap_err();
    let Error::WaitTimeout { source, .. } = &error else { panic!("{error:?}") };
    assert!(source.is_unavailable(), "{error:?}");
    assert!(manager.lock("k").acquire().await.unwrap_err().is_unavailable());
    faults.iter().for_each(Faults::up);
    drop(manager.lock("k").try_acquire().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_dropped_in_an_outage_is_released_after_it() {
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
async fn a_switch_shows_its_node_and_its_fault() {
    let (node, faults) = Node::in_memory_with_faults();
    faults.hang();
    let shown = format!("{faults:?}");
    assert!(shown.contains(node.name()) && shown.contains("Hung"), "{shown}");
    fn goes_anywhere<T: Send + Sync + Clone + 'static>(_: T) {}
    goes_anywhere(faults);
}

/// A service that stops when its lock is lost: as the guide tests one.
#[tokio::test(start_paused = true)]
async fn a_service_stops_when_its_lock_is_lost() {
    let (manager, faults) = faulty(1);
    let guard: LockGuard = manager.lock("k").auto_renew().await.unwrap();
    let loss = guard.loss();
    let service = tokio::spawn(async move {
        tokio::select! {
            reason = loss => reason,
            () = sleep(secs(3600)) => panic!("it works on without its lock"),
        }
    });
    sleep(secs(60)).await;
    assert!(!service.is_finished());
    faults[0].down();
    assert_eq!(service.await.unwrap(), LossReason::Expired);
    assert!(!guard.is_valid());
}

/// Once the counter is gone, nothing but the age of the attempt tells that its token may be below a later one.
#[tokio::test(start_paused = true)]
async fn an_attempt_older_than_a_tenth_of_the_retention_is_too_late() {
    let (node, faults) = Node::in_memory_with_faults();
    let builder = LockManager::single(node).fencing_retention(secs(60)).node_timeout(secs(30));
    let manager = builder.build().unwrap();
    let request = || manager.lock("k").ttl(secs(600));
    faults.delay(secs(7));
    let error = request().try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::ValidityExpired { .. }), "{error:?}");
    faults.delay(secs(5));
    request().try_acquire().await.unwrap().forget();
}

/// With an even number of nodes, half of them rule a majority out and yet are none. All permits are held here, so that
/// only looks can tell that the outage is over.
#[tokio::test(start_paused = true)]
async fn whoever_waits_for_a_permit_on_four_nodes_notices_that_an_outage_is_over() {
    let (nodes, faults): (Vec<_>, Vec<_>) = (0..4).map(|_| Node::in_memory_with_faults()).unzip();
    let manager = LockManager::quorum(nodes).build().unwrap();
    let permit = manager.semaphore("s", 1).ttl(secs(600)).await.unwrap();
    let waits = tokio::spawn(manager.semaphore("s", 1).acquire());
    sleep(secs(3)).await;
    faults[1..].iter().for_each(Faults::down);
    sleep(secs(3)).await;
    faults.iter().for_each(Faults::up);
    sleep(secs(60)).await;
    permit.release().await.unwrap();
    assert!(waits.await.unwrap().unwrap().is_valid());
}

/// The node was away for a moment while another key was asked for, and nobody has asked since.
#[tokio::test(start_paused = true)]
async fn whoever_waits_outlives_an_outage_that_others_have_met() {
    let (manager, faults) = faulty(1);
    let held = manager.lock("k").ttl(secs(600)).await.unwrap();
    let retry = Retry::jittered(secs(30), secs(1)).max_retries(100);
    let waits = tokio::spawn(manager.lock("k").retry(retry).acquire());
    let behind = tokio::spawn(manager.lock("k").acquire());
    sleep(secs(1)).await;
    faults[0].hang();
    manager.lock("other").try_acquire().await.unwrap_err();
    faults[0].up();
    sleep(secs(20)).await;
    assert!(!waits.is_finished() && !behind.is_finished());
    held.release().await.unwrap();
    drop(waits.await.unwrap().unwrap());
    assert!(behind.await.unwrap().unwrap().is_valid());
}

/// A majority is free of the lock. The third server is still asked, although the release began on a runtime that the
/// manager did not know.
#[test]
fn what_a_minority_owes_is_released_on_a_runtime_that_is_new() {
    let (nodes, faults): (Vec<_>, Vec<_>) = (0..3).map(|_| Node::in_memory_with_faults()).unzip();
    let third = LockManager::single(nodes[2].clone()).build().unwrap();
    let manager = LockManager::quorum(nodes).build().unwrap();
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let guard = runtime().block_on(manager.lock("k").ttl(secs(600)).acquire()).unwrap();
    faults[2].down();
    runtime().block_on(async {
        guard.release().await.unwrap();
        faults[2].up();
        eventually("it is released", async || is_free(&third, "k").await).await;
    });
}

/// Each lock takes as long as the node answers, and an extension no longer than that.
#[tokio::test(start_paused = true)]
async fn a_set_that_takes_longer_than_its_ttl_to_gather_is_valid() {
    let (manager, faults) = faulty(1);
    faults[0].delay(millis(10));
    let keys = (0..60).map(|n| format!("k{n}"));
    let set = manager.lock_all(keys).ttl(millis(300)).acquire().await.unwrap();
    assert!(set.is_valid());
}

#[tokio::test(start_paused = true)]
async fn an_extension_counts_although_its_caller_has_gone() {
    let (manager, faults) = faulty(1);
    let guard = manager.lock("k").ttl(secs(10)).await.unwrap();
    faults[0].delay(millis(100));
    assert!(timeout(millis(50), guard.extend(secs(600))).await.is_err());
    sleep(millis(100)).await;
    assert!(guard.remaining() > secs(500));
}

/// Some callers look for as long as others need to answer.
#[tokio::test(start_paused = true)]
async fn an_observer_that_never_waits_for_long_sees_who_leads() {
    let (manager, faults) = faulty(3);
    let election = manager.election("e").holder("one");
    let guard = election.campaign().await.unwrap();
    faults[2].delay(millis(300));
    let mut watch = election.observe();
    let mut told = None;
    for _ in 0..5 {
        told = timeout(millis(100), watch.changed()).await.ok().or(told);
    }
    assert_eq!(told.unwrap().unwrap().unwrap().term(), guard.fencing_token());
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_in_time_whatever_the_clocks_may_drift_by() {
    let manager = LockManager::single(Node::in_memory());
    let manager = manager.clock_drift(ClockDrift::new(0.7, millis(2))).build().unwrap();
    let request = || manager.lock("k").ttl(secs(10));
    let guard = request().auto_renew().await.unwrap();
    sleep(secs(60)).await;
    assert!(guard.is_valid());
    drop(guard);
    // Four fifths of the TTL are far too late.
    let error = request().auto_renew_every(secs(8)).await.unwrap_err();
    assert!(error.is_config(), "{error}");
}

/// As on a server, which takes up what it was sent in the order in which it came.
#[tokio::test(start_paused = true)]
async fn what_came_while_a_node_hung_is_done_in_order() {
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

/// All look at the same time, and there is a permit for each of them.
#[tokio::test(start_paused = true)]
async fn as_many_get_a_permit_at_once_as_there_are_free() {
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

/// Whoever looked meanwhile saw it as taken.
#[tokio::test(start_paused = true)]
async fn a_permit_that_was_almost_taken_goes_to_the_next() {
    let (node, faults) = Node::in_memory_with_faults();
    let builder = || LockManager::single(node.clone()).ttl(secs(600)).node_timeout(secs(5));
    let (manager, other) = (builder().build().unwrap(), builder().build().unwrap());
    let names = ["a", "b"];
    let (_a, b) = (other.lock("a").await.unwrap(), other.lock("b").await.unwrap());
    let first = tokio::spawn(manager.lock_any(names).acquire());
    sleep(millis(100)).await;
    b.release().await.unwrap();
    // The first takes it, and hears of that late.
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

/// The permits that are held here do not hide that nobody answers.
#[tokio::test(start_paused = true)]
async fn whoever_waits_for_a_permit_gives_up_in_an_outage() {
    let (node, faults) = Node::in_memory_with_faults();
    let manager = LockManager::single(node).ttl(secs(600)).build().unwrap();
    let _held = manager.semaphore("s", 1).await.unwrap();
    let waits = tokio::spawn(manager.semaphore("s", 1).acquire());
    sleep(secs(1)).await;
    faults.hang();
    assert!(manager.semaphore("s", 1).try_acquire().await.unwrap_err().is_unavailable());
    let error = timeout(secs(15), waits).await.unwrap().unwrap().unwrap_err();
    assert!(error.is_unavailable(), "{error}");
}

/// Its first round is made before it stands in a queue.
#[tokio::test(start_paused = true)]
async fn whoever_would_join_gives_up_in_an_outage() {
    let (manager, faults) = faulty(1);
    faults[0].hang();
    let retry = Retry::jittered(secs(30), secs(1)).max_retries(100);
    let request = manager.lock("k").owner(OwnerToken::random()).retry(retry);
    let error = timeout(secs(7), request.acquire_or_extend()).await.unwrap().unwrap_err();
    assert!(error.is_unavailable(), "{error}");
}
