//! Tests of the engine with failing nodes: extends, release retries and waking the next waiter.

use std::{slice::from_ref, time::Duration};

use futures_util::FutureExt;
use tokio::{runtime::Builder, time::sleep};

use super::{
    claim_guard::ClaimGuard,
    queue::{QueueGuard, Signal},
    *,
};
use crate::{
    Faults, LockGuard, LockManager, OwnerToken,
    claim::{
        ClaimState,
        command::Command,
        options::{ClaimOptions, Origin, RenewalConfig},
    },
    rt::clock,
    types::attempt_id::AttemptId,
};

const SECOND: Duration = Duration::from_secs(1);

/// A manager with in-memory nodes, their fault handles and the key `k`. The node and release timeouts are one second.
pub(crate) struct Fixture {
    pub(crate) manager: LockManager,
    pub(crate) engine: Arc<Engine>,
    pub(crate) faults: Vec<Faults>,
    pub(crate) key: Arc<Key>,
}

impl Fixture {
    pub(crate) fn new(nodes: usize) -> Self {
        let (nodes, faults): (Vec<_>, _) =
            (0..nodes).map(|_| Node::in_memory_with_faults()).unzip();
        let builder = LockManager::quorum(nodes).node_timeout(SECOND).release_timeout(SECOND);
        let manager = builder.build().unwrap();
        let engine = manager.engine().clone();
        let key = Arc::new(engine.build_key("k".to_owned(), FencingConfig::default()).unwrap());
        Self { manager, engine, faults, key }
    }

    /// A second manager on a subset of the nodes, standing in for another process.
    pub(crate) fn other_manager(&self, nodes: &[usize]) -> LockManager {
        let nodes = nodes.iter().map(|node| self.engine.quorum.node(*node).clone());
        LockManager::quorum(nodes).build().unwrap()
    }

    pub(crate) fn enqueue(&self) -> QueueGuard {
        self.engine.queues.enqueue(&queue::QueueId::Key(self.key.name.clone()), from_ref(&self.key))
    }

    async fn lock(&self, ttl: Duration) -> LockGuard {
        self.manager.lock("k").ttl(ttl).try_acquire().await.unwrap()
    }

    fn arm(&self, id: AttemptId, options: ClaimOptions) -> ClaimGuard {
        self.engine.register_claim(self.key.clone(), OwnerToken::random(), id, options).unwrap()
    }
}

fn was_notified(queue_guard: &QueueGuard) -> bool {
    queue_guard.signal_counts().has_new(&[Signal::MaybeFree], queue_guard.initial_counts)
}

#[tokio::test(start_paused = true)]
async fn try_extend_fails_during_outage_even_if_lock_outlasts_new_ttl() {
    let fixture = Fixture::new(1);
    let guard = fixture.lock(100 * SECOND).await;
    fixture.faults[0].down();
    assert!(guard.try_extend(SECOND).await.unwrap_err().is_unavailable());
}

#[tokio::test(start_paused = true)]
async fn lock_lost_during_extend_is_unavailable_only_if_outage_caused_loss() {
    let error = async |nodes, fail: fn(&[Faults])| {
        let fixture = Fixture::new(nodes);
        let guard = fixture.lock(SECOND / 4).await;
        fail(&fixture.faults);
        guard.try_extend(SECOND).await.unwrap_err()
    };
    assert!(error(1, |faults| faults[0].hang()).await.is_unavailable());
    assert!(error(1, |faults| faults[0].delay(SECOND / 2)).await.is_not_held());
    let taken = error(4, |faults| {
        faults[..2].iter().for_each(|node| node.lose("k"));
        faults[2..].iter().for_each(Faults::hang);
    });
    assert!(taken.await.is_not_held());
}

#[tokio::test(start_paused = true)]
async fn release_confirmed_by_majority_wakes_next_waiter_without_warning() {
    let fixture = Fixture::new(3);
    let queue_guard = fixture.enqueue();
    let guard = fixture.lock(5 * SECOND).await;
    let claim = guard.claim().clone();
    fixture.faults[2].down();
    drop(guard);
    assert!(was_notified(&queue_guard));
    assert!(fixture.engine.registry.next_retry_at().unwrap() >= clock::now() + SECOND / 50);
    sleep(10 * SECOND).await;
    assert!(fixture.engine.registry.is_idle() && !claim.reports.has_warned_unreleased());
    assert!((5..15).contains(&claim.read(ClaimState::release_tries)), "retries should back off");
}

#[tokio::test(start_paused = true)]
async fn unanswered_release_warns_and_stops_retrying_after_ttl() {
    let fixture = Fixture::new(1);
    let queue_guard = fixture.enqueue();
    let guard = fixture.lock(SECOND / 4).await;
    let claim = guard.claim().clone();
    fixture.faults[0].down();
    drop(guard);
    assert!(was_notified(&queue_guard) && !claim.reports.has_warned_unreleased());
    let seen = queue_guard.signal_counts();
    sleep(SECOND).await;
    assert!(queue_guard.signal_counts().has_new(&[Signal::MaybeFree], seen), "the key has expired");
    assert!(claim.reports.has_warned_unreleased() && fixture.engine.registry.is_idle());
}

#[tokio::test(start_paused = true)]
async fn pending_release_is_retried_after_manager_is_dropped() {
    let fixture = Fixture::new(1);
    let other_manager = fixture.other_manager(&[0]);
    let faults = fixture.faults[0].clone();
    let guard = fixture.lock(100 * SECOND).await;
    faults.down();
    drop((guard, fixture));
    sleep(SECOND).await;
    faults.up();
    sleep(3 * SECOND).await;
    assert!(!other_manager.inspect("k").await.unwrap().is_held());
}

#[test]
fn release_orphaned_by_runtime_shutdown_is_reported_once() {
    let fixture = Fixture::new(1);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let guard = runtime.block_on(fixture.lock(1_000 * SECOND));
    let claim = guard.claim().clone();
    fixture.faults[0].down();
    drop((guard, runtime));
    assert!(
        !claim.read(ClaimState::is_release_confirmed) && !events::take_orphaned_warning(&claim)
    );
}

#[tokio::test(start_paused = true)]
async fn registry_distinguishes_pending_held_and_lost_claims() {
    let fixture = Fixture::new(1);
    let registry = &fixture.engine.registry;
    for (id, is_pending) in [(AttemptId::EMPTY, true), (AttemptId::random(), false)] {
        let claim_guard = fixture.arm(id, ClaimOptions::new(Origin::Acquired, None, None));
        assert_eq!(
            registry.unheld_attempts(&fixture.key).contains(&claim_guard.claim().identity.owner),
            is_pending
        );
    }
    let guard = fixture.lock(SECOND).await;
    assert!(
        registry.is_held_locally(&fixture.key)
            && !registry.unheld_attempts(&fixture.key).contains(guard.owner_token())
    );
    sleep(SECOND).await;
    assert!(!registry.is_held_locally(&fixture.key));
}

#[tokio::test]
async fn background_task_starts_only_when_needed() {
    let fixture = Fixture::new(1);
    let renewed = || {
        fixture.arm(
            AttemptId::EMPTY,
            ClaimOptions::new(Origin::Acquired, Some(RenewalConfig::new().into()), None),
        )
    };
    drop(renewed());
    assert!(!fixture.engine.is_task_running());
    fixture.engine.schedule_renewal(renewed().claim());
    assert!(fixture.engine.is_task_running());
}

#[test]
fn blocking_first_use_selects_dedicated_runtime() {
    let fixture = Fixture::new(1);
    fixture.engine.block_on("acquire", async { Ok(()) }).unwrap();
    let runtime = Builder::new_current_thread().build().unwrap();
    let _entered = runtime.enter();
    assert_ne!(fixture.engine.settings.background.runtime().unwrap().id(), runtime.handle().id());
}

/// The task's runtime shuts down just after a move has selected the dedicated thread.
#[test]
fn background_task_that_starts_during_move_runs_on_dedicated_runtime() {
    let (fixture, runtime) = (Fixture::new(1), || Builder::new_current_thread().build().unwrap());
    let (engine, first, second) = (&fixture.engine, runtime(), runtime());
    for runtime in [&first, &second] {
        let _entered = runtime.enter();
        engine.ensure_task();
    }
    engine.settings.background.start_dedicated_thread().unwrap();
    drop(first);
    let dedicated = engine.settings.background.runtime().unwrap();
    assert_eq!(engine.task_runtime(), Some(dedicated.id()));
}

#[tokio::test]
async fn lock_whose_timer_a_new_task_has_requested_gets_stall_check() {
    let fixture = Fixture::new(1);
    let guard = fixture.lock(600 * SECOND).await;
    let claim = guard.claim();
    claim.schedule.start(claim.status());
    assert!(claim.schedule.reset_timers() && fixture.engine.stall_check.lock().unwrap().is_none());
    fixture.engine.schedule_renewal(claim);
    assert!(fixture.engine.stall_check.lock().unwrap().is_some());
}

#[test]
fn key_with_brace_is_accepted_without_cluster() {
    Fixture::new(1).engine.build_key("a}b".to_owned(), FencingConfig::default()).unwrap();
}

#[tokio::test]
async fn down_nodes_are_probed_last_and_do_not_count_as_subscribed() {
    let fixture = Fixture::new(3);
    let quorum = &fixture.engine.quorum;
    let subscriptions = quorum.subscribe(from_ref(&fixture.key));
    let order = quorum.probe_order(&fixture.key);
    fixture.faults[order[0]].down();
    assert_eq!(quorum.probe_order(&fixture.key), [order[1], order[2], order[0]]);
    assert!(subscriptions.covers_majority());
    fixture.faults[order[1]].down();
    assert!(!subscriptions.covers_majority());
}

#[tokio::test(start_paused = true)]
async fn release_on_each_node_signals_head() {
    let fixture = Fixture::new(3);
    let quorum = &fixture.engine.quorum;
    let guard = fixture.lock(SECOND).await;
    let queue_guard = fixture.enqueue();
    let _subscriptions = quorum.subscribe(from_ref(&fixture.key));
    for node in 0..3 {
        let seen = queue_guard.signal_counts();
        let release = Command::Release { release_id: Some(7), keep_marked: None };
        quorum.client(node).execute(&guard.claim().identity, release).await.unwrap();
        assert!(queue_guard.signal_counts().has_new(&[Signal::MaybeFree], seen));
    }
}

#[tokio::test(start_paused = true)]
async fn done_key_is_announced_but_kept_key_is_not() {
    let fixture = Fixture::new(1);
    let queue_guard = fixture.enqueue();
    let _subscriptions = fixture.engine.quorum.subscribe(from_ref(&fixture.key));
    let other_manager = fixture.other_manager(&[0]);
    drop(other_manager.lock("k").min_hold(SECOND).await.unwrap());
    assert!(!was_notified(&queue_guard));
    other_manager.lock("k").await.unwrap().complete(SECOND).await.unwrap();
    assert!(was_notified(&queue_guard));
}

#[tokio::test(start_paused = true)]
async fn close_waits_for_held_mark_on_majority_up_to_release_timeout() {
    for (hung_count, expected) in [(1, SECOND / 100), (2, SECOND)] {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..3).map(|_| Node::in_memory_with_faults()).unzip();
        let builder = LockManager::quorum(nodes).node_timeout(9 * SECOND).release_timeout(SECOND);
        let manager = builder.build().unwrap();
        faults.iter().for_each(|faults| faults.delay(SECOND / 100));
        let request = manager.lock("k").owner(OwnerToken::new("me").unwrap());
        let (guard, ()) = tokio::join!(biased; request.acquire(), async {
            faults[..hung_count].iter().for_each(Faults::hang);
        });
        guard.unwrap().forget();
        let started = tokio::time::Instant::now();
        assert_eq!(manager.close().await, 0);
        assert_eq!(started.elapsed(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_first_of_several_short_holds_wakes_background_task() {
    let fixture = Fixture::new(1);
    for is_first in [true, false, false] {
        let changed = fixture.engine.registry.changed();
        let guard = fixture.manager.lock("k").await.unwrap();
        sleep(SECOND).await;
        assert!(guard.claim().schedule.is_timer_requested(), "the task has not received the lock");
        guard.release().await.unwrap();
        assert_eq!(changed.now_or_never().is_some(), is_first);
    }
}
