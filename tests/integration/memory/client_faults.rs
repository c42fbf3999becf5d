//! Clients of one in-memory node with faults of their own (`Faults::add_client`), on a paused clock.

use std::{future::pending, pin::pin};

use redlatch::{Faults, LockManager, Loss, LossReason, Node};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{millis, secs, settle, while_waiting};

const OUTAGES: [fn(&Faults); 2] = [Faults::down, Faults::hang];

/// A manager, and the handles for the faults of its own clients.
struct Instance {
    manager: LockManager,
    faults: Vec<Faults>,
}

impl Instance {
    fn new(clients: impl Iterator<Item = (Node, Faults)>) -> Self {
        let (nodes, faults): (Vec<_>, Vec<_>) = clients.unzip();
        Self { manager: LockManager::quorum(nodes).build().unwrap(), faults }
    }

    /// Returns two instances that share `nodes` nodes.
    fn pair(nodes: usize) -> [Self; 2] {
        let first = Self::new((0..nodes).map(|_| Node::in_memory_with_faults()));
        let second = Self::new(first.faults.iter().map(Faults::add_client));
        [first, second]
    }

    fn set(&self, fault: fn(&Faults)) {
        self.faults.iter().for_each(fault);
    }

    /// Campaigns in a task, and returns a channel with the `Loss` of each term.
    fn lead(&self) -> mpsc::UnboundedReceiver<Loss> {
        let (terms_tx, terms) = mpsc::unbounded_channel();
        let election = self.manager.election("e").ttl(secs(15));
        tokio::spawn(async move {
            let leading = election.lead_cloned::<()>(async move |guard| {
                terms_tx.send(guard.loss()).unwrap();
                pending().await
            });
            leading.await
        });
        terms
    }
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_after_term_of_cut_off_leader_has_ended() {
    for (nodes, outage) in [1, 3].into_iter().flat_map(|nodes| OUTAGES.map(|fault| (nodes, fault)))
    {
        let [first, second] = Instance::pair(nodes);
        let mut first_terms = first.lead();
        let first_term = first_terms.recv().await.unwrap();
        let mut second_terms = second.lead();
        assert!(timeout(secs(60), second_terms.recv()).await.is_err());

        first.set(outage);
        let second_term = timeout(secs(16), second_terms.recv()).await.unwrap().unwrap();
        assert_eq!(first_term.reason(), Some(LossReason::Expired));

        first.set(Faults::up);
        assert!(timeout(secs(60), first_terms.recv()).await.is_err());
        second.set(outage);
        assert!(timeout(secs(16), first_terms.recv()).await.unwrap().is_some());
        assert_eq!(second_term.reason(), Some(LossReason::Expired));
    }
}

#[tokio::test(start_paused = true)]
async fn outage_concerns_only_one_client_and_its_clones() {
    for outage in OUTAGES {
        let (node, faults) = Node::in_memory_with_faults();
        outage(&faults);
        let (other_node, other_faults) = faults.add_client();
        let [manager, clone, other] =
            [node.clone(), node, other_node].map(|node| LockManager::single(node).build().unwrap());
        let _held = other.lock("k").try_acquire().await.unwrap();
        other_faults.up();
        for manager in [&manager, &clone] {
            assert!(manager.lock("k").try_acquire().await.unwrap_err().is_unavailable());
        }
        faults.up();
        assert!(manager.lock("k").try_acquire().await.unwrap_err().is_contended());
    }
}

#[tokio::test(start_paused = true)]
async fn delay_concerns_only_one_client() {
    let [near, far] = Instance::pair(1);
    far.faults[0].delay(millis(200));
    for (instance, key, expected) in [(near, "a", millis(0)), (far, "b", millis(200))] {
        let start = Instant::now();
        let _held = instance.manager.lock(key).await.unwrap();
        assert_eq!(start.elapsed(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn lose_deletes_key_for_all_clients() {
    let [holder, other] = Instance::pair(1);
    let guard = holder.manager.lock("k").await.unwrap();
    other.faults[0].lose("k");
    assert_eq!(timeout(secs(60), guard.lost()).await, Ok(LossReason::Taken));
}

#[tokio::test(start_paused = true)]
async fn release_wakes_waiter_of_other_client() {
    let [holder, other] = Instance::pair(1);
    let guard = holder.manager.lock("k").await.unwrap();
    let mut waiter = pin!(other.manager.lock("k").acquire());
    while_waiting(&mut waiter, sleep(secs(1))).await;
    let start = Instant::now();
    guard.release().await.unwrap();
    drop(waiter.await.unwrap());
    assert_eq!(start.elapsed(), millis(0));
}

/// With an `outage_patience` of zero, an attempt during the outage would end the wait.
#[tokio::test(start_paused = true)]
async fn waiter_that_is_down_is_woken_only_by_its_own_recovery() {
    let (holder_node, holder_faults) = Node::in_memory_with_faults();
    let (node, faults) = holder_faults.add_client();
    let holder = LockManager::single(holder_node).build().unwrap();
    let manager = LockManager::single(node).outage_patience(secs(0)).build().unwrap();
    let guard = holder.lock("k").await.unwrap();
    let mut waiter = pin!(manager.lock("k").acquire());
    while_waiting(&mut waiter, sleep(secs(1))).await;
    let start = Instant::now();
    faults.down();
    guard.release().await.unwrap();
    holder_faults.up();
    while_waiting(&mut waiter, settle(&holder)).await;
    faults.up();
    drop(waiter.await.unwrap());
    assert_eq!(start.elapsed(), millis(0));
}

/// A notice would start an attempt, which the node executes once it no longer hangs. Unlike `up`, `delay` wakes no waiter.
#[tokio::test(start_paused = true)]
async fn waiter_that_hangs_gets_no_release_notice() {
    let [holder, hung] = Instance::pair(1);
    let guard = holder.manager.lock("k").await.unwrap();
    let mut waiter = pin!(hung.manager.lock("k").acquire());
    while_waiting(&mut waiter, sleep(secs(1))).await;
    hung.set(Faults::hang);
    guard.release().await.unwrap();
    while_waiting(&mut waiter, settle(&holder.manager)).await;
    hung.faults[0].delay(millis(1));
    settle(&holder.manager).await;
    assert!(!holder.manager.inspect("k").await.unwrap().is_held());
}

#[test]
fn quorum_refuses_two_clients_of_one_node() {
    let (node, faults) = Node::in_memory_with_faults();
    let nodes = [node, faults.add_client().0, Node::in_memory()];
    let error = LockManager::quorum(nodes).build().unwrap_err();
    assert!(error.is_config() && error.to_string().contains("twice"), "{error}");
}
