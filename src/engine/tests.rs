//! The keeper among nodes that fail: extends, releases that are owed, and who is let in.

use std::{slice::from_ref, time::Duration};

use tokio::time::sleep;

use super::{
    claim_guard::ClaimGuard,
    queue::{Place, Signal},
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
pub(crate) struct Rig {
    pub(crate) manager: LockManager,
    pub(crate) keeper: Arc<Keeper>,
    pub(crate) faults: Vec<Faults>,
    pub(crate) key: Arc<Key>,
}

impl Rig {
    pub(crate) fn of(nodes: usize) -> Self {
        let (nodes, faults): (Vec<_>, _) =
            (0..nodes).map(|_| Node::in_memory_with_faults()).unzip();
        let builder = LockManager::quorum(nodes).node_timeout(SECOND).release_timeout(SECOND);
        let manager = builder.build().unwrap();
        let keeper = manager.keeper().clone();
        let key = Arc::new(keeper.key("k".to_owned(), Fencing::default()).unwrap());
        Self { manager, keeper, faults, key }
    }

    /// The manager of another process, which knows only these nodes.
    pub(crate) fn stranger(&self, nodes: &[usize]) -> LockManager {
        let nodes = nodes.iter().map(|node| self.keeper.quorum.node(*node).clone());
        LockManager::quorum(nodes).build().unwrap()
    }

    pub(crate) fn place(&self) -> Place {
        self.keeper.queues.stand(&self.key.name, from_ref(&self.key))
    }

    async fn take(&self, ttl: Duration) -> LockGuard {
        self.manager.lock("k").ttl(ttl).try_acquire().await.unwrap()
    }

    fn arm(&self, id: AttemptId, offer: ClaimOptions) -> ClaimGuard {
        self.keeper.arm(self.key.clone(), OwnerToken::random(), id, offer).unwrap()
    }
}

fn has_heard(place: &Place) -> bool {
    place.news().has_any(&[Signal::Notice], place.arrival)
}

#[tokio::test(start_paused = true)]
async fn an_extend_that_nobody_answers_fails_although_the_lock_lasts_so_long() {
    let rig = Rig::of(1);
    let guard = rig.take(100 * SECOND).await;
    rig.faults[0].down();
    assert!(guard.try_extend(SECOND).await.unwrap_err().is_unavailable());
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_ends_during_its_extend_tells_of_an_outage_only_if_that_is_why() {
    let error = async |nodes, fail: fn(&[Faults])| {
        let rig = Rig::of(nodes);
        let guard = rig.take(SECOND / 4).await;
        fail(&rig.faults);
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
    let rig = Rig::of(3);
    let place = rig.place();
    let guard = rig.take(5 * SECOND).await;
    let claim = guard.claim().clone();
    rig.faults[2].down();
    drop(guard);
    assert!(has_heard(&place));
    assert!(rig.keeper.ledger.next_retry().unwrap() >= clock::now() + SECOND / 50);
    sleep(10 * SECOND).await;
    assert!(rig.keeper.ledger.is_settled() && !claim.has_warned());
    assert!((5..15).contains(&claim.release_tries().0), "the pauses grow");
}

#[tokio::test(start_paused = true)]
async fn a_release_that_nobody_answers_is_warned_of_and_ends_with_the_ttl() {
    let rig = Rig::of(1);
    let place = rig.place();
    let guard = rig.take(SECOND / 4).await;
    let claim = guard.claim().clone();
    rig.faults[0].down();
    drop(guard);
    assert!(!has_heard(&place) && !claim.has_warned());
    sleep(SECOND).await;
    assert!(has_heard(&place) && claim.has_warned() && rig.keeper.ledger.is_settled());
}

#[tokio::test(start_paused = true)]
async fn a_release_that_is_owed_outlives_the_manager() {
    let rig = Rig::of(1);
    let stranger = rig.stranger(&[0]);
    let faults = rig.faults[0].clone();
    let guard = rig.take(100 * SECOND).await;
    faults.down();
    drop((guard, rig));
    sleep(SECOND).await;
    faults.up();
    sleep(3 * SECOND).await;
    assert!(!stranger.inspect("k").await.unwrap().is_held());
}

#[test]
fn a_release_that_ends_with_its_runtime_is_told_once() {
    let rig = Rig::of(1);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let guard = runtime.block_on(rig.take(1_000 * SECOND));
    let claim = guard.claim().clone();
    rig.faults[0].down();
    drop((guard, runtime));
    assert!(!claim.is_released() && !claim.mark_orphaned());
}

#[tokio::test(start_paused = true)]
async fn the_ledger_tells_attempts_from_locks_and_locks_from_those_that_are_lost() {
    let rig = Rig::of(1);
    let ledger = &rig.keeper.ledger;
    for (id, is_trying) in [(AttemptId::EMPTY, true), (AttemptId::random(), false)] {
        let claim_guard = rig.arm(id, ClaimOptions::new(Origin::Own, None, None));
        assert_eq!(ledger.is_trying(&rig.key, &claim_guard.claim().identity.owner), is_trying);
    }
    let guard = rig.take(SECOND).await;
    assert!(ledger.is_held_here(&rig.key) && !ledger.is_trying(&rig.key, guard.owner_token()));
    sleep(SECOND).await;
    assert!(!ledger.is_held_here(&rig.key));
}

#[tokio::test]
async fn the_background_task_is_started_only_where_there_is_work_for_it() {
    let rig = Rig::of(1);
    let renewed = || {
        rig.arm(
            AttemptId::EMPTY,
            ClaimOptions::new(Origin::Own, Some(RenewalConfig::new().into()), None),
        )
    };
    drop(renewed());
    assert!(!rig.keeper.is_running());
    rig.keeper.watch(renewed().claim());
    assert!(rig.keeper.is_running());
}

#[test]
fn a_first_use_that_blocks_keeps_the_background_off_the_callers_runtimes() {
    let rig = Rig::of(1);
    rig.keeper.block_on("acquire", async { Ok(()) }).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let _entered = runtime.enter();
    assert_ne!(rig.keeper.settings.background.runtime().unwrap().id(), runtime.handle().id());
}

#[test]
fn only_a_cluster_minds_the_braces_of_a_key() {
    Rig::of(1).keeper.key("a}b".to_owned(), Fencing::default()).unwrap();
}

#[tokio::test]
async fn nodes_that_are_down_are_asked_last_and_announce_nothing() {
    let rig = Rig::of(3);
    let quorum = &rig.keeper.quorum;
    let subscriptions = quorum.listen(from_ref(&rig.key));
    let order = quorum.order_of(&rig.key);
    rig.faults[order[0]].down();
    assert_eq!(quorum.order_of(&rig.key), [order[1], order[2], order[0]]);
    assert!(subscriptions.is_sure());
    rig.faults[order[1]].down();
    assert!(!subscriptions.is_sure());
}

#[tokio::test(start_paused = true)]
async fn a_release_is_news_when_it_is_first_told_and_when_the_first_node_tells_it() {
    let rig = Rig::of(3);
    let quorum = &rig.keeper.quorum;
    let guard = rig.take(SECOND).await;
    let place = rig.place();
    let _subscriptions = quorum.listen(from_ref(&rig.key));
    for (node, is_news) in quorum.order_of(&rig.key).into_iter().rev().zip([true, false, true]) {
        let seen = place.news();
        let release = Command::Release { release_id: Some(7), keep: None };
        quorum.client(node).execute(&guard.claim().identity, release).await.unwrap();
        assert_eq!(place.news().has_any(&[Signal::Notice], seen), is_news);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_done_is_announced_and_one_that_is_kept_is_not() {
    let rig = Rig::of(1);
    let place = rig.place();
    let _subscriptions = rig.keeper.quorum.listen(from_ref(&rig.key));
    let stranger = rig.stranger(&[0]);
    drop(stranger.lock("k").min_hold(SECOND).await.unwrap());
    assert!(!has_heard(&place));
    stranger.lock("k").await.unwrap().complete(SECOND).await.unwrap();
    assert!(has_heard(&place));
}
