//! The keeper among nodes that fail: extends, releases that are owed, and who is let in.

use std::{slice::from_ref, time::Duration};

use tokio::time::sleep;

use super::{
    claim_guard::ClaimGuard,
    queue::{QueueGuard, Signal},
    *,
};
use crate::{
    Faults, LockGuard, LockManager, OwnerToken,
    claim::{
        command::Command,
        options::{ClaimOptions, Origin},
    },
    rt::clock,
    types::attempt_id::AttemptId,
};

const SECOND: Duration = Duration::from_secs(1);

/// A manager over nodes in memory, the switches of their faults, and the key `k`. Its timeouts are a second.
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
        let key = Arc::new(engine.key("k".to_owned(), Fencing::default()).unwrap());
        Self { manager, engine, faults, key }
    }

    /// The manager of another process, which knows only these nodes.
    pub(crate) fn other_manager(&self, nodes: &[usize]) -> LockManager {
        let nodes = nodes.iter().map(|node| self.engine.quorum.node(*node).clone());
        LockManager::quorum(nodes).build().unwrap()
    }

    pub(crate) fn enqueue(&self) -> QueueGuard {
        self.engine.queues.enqueue(&self.key.name, from_ref(&self.key))
    }

    async fn lock(&self, ttl: Duration) -> LockGuard {
        self.manager.lock("k").ttl(ttl).try_acquire().await.unwrap()
    }

    fn arm(&self, id: AttemptId, options: ClaimOptions) -> ClaimGuard {
        self.engine.arm(self.key.clone(), OwnerToken::random(), id, options).unwrap()
    }
}

fn was_notified(queue_guard: &QueueGuard) -> bool {
    queue_guard.signal_counts().has_new(&[Signal::MaybeFree], queue_guard.initial_counts)
}

#[tokio::test(start_paused = true)]
async fn an_extend_that_nobody_answers_fails_although_the_lock_lasts_so_long() {
    let fixture = Fixture::new(1);
    let guard = fixture.lock(100 * SECOND).await;
    fixture.faults[0].down();
    assert!(guard.try_extend(SECOND).await.unwrap_err().is_unavailable());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_ends_during_its_extend_tells_of_an_outage_only_if_that_is_why() {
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
async fn a_release_that_a_majority_confirms_lets_the_next_in_and_is_never_warned_of() {
    let fixture = Fixture::new(3);
    let queue_guard = fixture.enqueue();
    let guard = fixture.lock(5 * SECOND).await;
    let claim = guard.claim().clone();
    fixture.faults[2].down();
    drop(guard);
    assert!(was_notified(&queue_guard));
    assert!(fixture.engine.registry.next_retry().unwrap() >= clock::now() + SECOND / 50);
    sleep(10 * SECOND).await;
    assert!(fixture.engine.registry.is_settled() && !claim.has_warned());
    assert!((5..15).contains(&claim.release_tries().0), "the pauses grow");
}

#[tokio::test(start_paused = true)]
async fn a_release_that_nobody_answers_is_warned_of_and_ends_with_the_ttl() {
    let fixture = Fixture::new(1);
    let queue_guard = fixture.enqueue();
    let guard = fixture.lock(SECOND / 4).await;
    let claim = guard.claim().clone();
    fixture.faults[0].down();
    drop(guard);
    assert!(!was_notified(&queue_guard) && !claim.has_warned());
    sleep(SECOND).await;
    assert!(
        was_notified(&queue_guard) && claim.has_warned() && fixture.engine.registry.is_settled()
    );
}

#[tokio::test(start_paused = true)]
async fn a_release_that_is_owed_outlives_the_manager() {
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
fn a_release_that_ends_with_its_runtime_is_told_once() {
    let fixture = Fixture::new(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let guard = runtime.block_on(fixture.lock(1_000 * SECOND));
    let claim = guard.claim().clone();
    fixture.faults[0].down();
    drop((guard, runtime));
    assert!(!claim.is_released() && !claim.mark_orphaned());
}

#[tokio::test(start_paused = true)]
async fn the_ledger_tells_attempts_from_locks_and_locks_from_those_that_are_lost() {
    let fixture = Fixture::new(1);
    let registry = &fixture.engine.registry;
    for (id, is_pending) in [(AttemptId::EMPTY, true), (AttemptId::random(), false)] {
        let claim_guard = fixture.arm(id, ClaimOptions::new(Origin::Own, None, None));
        assert_eq!(
            registry.is_pending_attempt(&fixture.key, &claim_guard.claim().identity.owner),
            is_pending
        );
    }
    let guard = fixture.lock(SECOND).await;
    assert!(
        registry.is_held_locally(&fixture.key)
            && !registry.is_pending_attempt(&fixture.key, guard.owner_token())
    );
    sleep(SECOND).await;
    assert!(!registry.is_held_locally(&fixture.key));
}

#[tokio::test]
async fn the_background_task_is_started_only_where_there_is_work_for_it() {
    let fixture = Fixture::new(1);
    let renewed = || {
        fixture.arm(
            AttemptId::EMPTY,
            ClaimOptions::new(Origin::Own, Some(RenewalConfig::new().into()), None),
        )
    };
    drop(renewed());
    assert!(!fixture.engine.is_task_running());
    fixture.engine.schedule_renewal(renewed().claim());
    assert!(fixture.engine.is_task_running());
}

#[test]
fn a_first_use_that_blocks_keeps_the_background_off_the_callers_runtimes() {
    let fixture = Fixture::new(1);
    fixture.engine.block_on("acquire", async { Ok(()) }).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let _entered = runtime.enter();
    assert_ne!(fixture.engine.settings.background.runtime().unwrap().id(), runtime.handle().id());
}

#[test]
fn only_a_cluster_minds_the_braces_of_a_key() {
    Fixture::new(1).engine.key("a}b".to_owned(), Fencing::default()).unwrap();
}

#[tokio::test]
async fn nodes_that_are_down_are_asked_last_and_announce_nothing() {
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
async fn a_release_is_news_when_it_is_first_told_and_when_the_first_node_tells_it() {
    let fixture = Fixture::new(3);
    let quorum = &fixture.engine.quorum;
    let guard = fixture.lock(SECOND).await;
    let queue_guard = fixture.enqueue();
    let _subscriptions = quorum.subscribe(from_ref(&fixture.key));
    for (node, is_signalled) in
        quorum.probe_order(&fixture.key).into_iter().rev().zip([true, false, true])
    {
        let seen = queue_guard.signal_counts();
        let release = Command::Release { release_id: Some(7), keep: None };
        quorum.client(node).execute(&guard.claim().identity, release).await.unwrap();
        assert_eq!(queue_guard.signal_counts().has_new(&[Signal::MaybeFree], seen), is_signalled);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_done_is_announced_and_one_that_is_kept_is_not() {
    let fixture = Fixture::new(1);
    let queue_guard = fixture.enqueue();
    let _subscriptions = fixture.engine.quorum.subscribe(from_ref(&fixture.key));
    let other_manager = fixture.other_manager(&[0]);
    drop(other_manager.lock("k").min_hold(SECOND).await.unwrap());
    assert!(!was_notified(&queue_guard));
    other_manager.lock("k").await.unwrap().complete(SECOND).await.unwrap();
    assert!(was_notified(&queue_guard));
}
