//! The instances of the example `partitions`, on in-memory nodes with a paused clock.

#[path = "../../../examples/partitions/instance.rs"]
mod instance;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use instance::{Handler, PARTITIONS, PROGRESS_TIMEOUT, TTL};
use redlatch::{Faults, FencingToken, LockManager, Node};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::support::{millis, secs};

const BATCH_TIME: Duration = millis(50);
/// Enough for an instance to take or give up all partitions, and less than a lock needs to expire.
const REBALANCE_TIME: Duration = secs(1);

/// For each partition, the token, instance and time of the last write.
type Writes = Arc<Mutex<BTreeMap<String, (FencingToken, usize, Instant)>>>;

struct Worker {
    index: usize,
    writes: Writes,
    hangs: watch::Sender<bool>,
}

impl Handler for Worker {
    async fn handle(&self, partition: &str, token: FencingToken) {
        sleep(BATCH_TIME).await;
        self.hangs.subscribe().wait_for(|hangs| !hangs).await.map(drop).unwrap();
        let mut writes = self.writes.lock().unwrap();
        if writes.get(partition).is_none_or(|last| last.0 <= token) {
            writes.insert(partition.to_owned(), (token, self.index, Instant::now()));
        }
    }
}

struct Instance {
    worker: Arc<Worker>,
    faults: Vec<Faults>,
    task: JoinHandle<redlatch::Result<!>>,
}

struct Service {
    servers: Vec<Faults>,
    writes: Writes,
    instances: Vec<Instance>,
}

impl Service {
    /// Starts three instances, one after another.
    async fn start(node_count: usize) -> Self {
        let servers = (0..node_count).map(|_| Node::in_memory_with_faults().1).collect();
        let mut service = Self { servers, writes: Writes::default(), instances: Vec::new() };
        for spread in [&[6][..], &[3, 3], &[2, 2, 2]] {
            service.join();
            service.assert_spread_after(REBALANCE_TIME, spread).await;
        }
        service
    }

    fn join(&mut self) {
        let (nodes, faults): (Vec<_>, _) = self.servers.iter().map(Faults::add_client).unzip();
        let (index, writes) = (self.instances.len(), self.writes.clone());
        let worker = Arc::new(Worker { index, writes, hangs: watch::Sender::new(false) });
        let manager = LockManager::quorum(nodes).build().unwrap();
        let task = tokio::spawn(instance::run(manager, worker.clone()));
        self.instances.push(Instance { worker, faults, task });
    }

    /// Asserts on how many partitions each instance works after `delay`, and that this then stays so.
    async fn assert_spread_after(&self, delay: Duration, expected: &[usize]) {
        assert_eq!(expected.iter().sum::<usize>(), PARTITIONS);
        sleep(delay).await;
        for _ in 0..20 {
            let mut spread = vec![0; self.instances.len()];
            for (_, index, written_at) in self.writes.lock().unwrap().values() {
                spread[*index] += usize::from(written_at.elapsed() <= 2 * BATCH_TIME);
            }
            assert_eq!(spread, expected);
            sleep(TTL / 4).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn instance_that_joins_gets_its_share_of_partitions() {
    for node_count in [1, 3] {
        let mut service = Service::start(node_count).await;
        service.join();
        sleep(REBALANCE_TIME).await;
        // Which instances take the remainder depends on their permits.
        let mut spread = [0; 4];
        service.writes.lock().unwrap().values().for_each(|write| spread[write.1] += 1);
        assert!(spread.iter().all(|count| (1..=2).contains(count)), "{spread:?}");
        service.assert_spread_after(Duration::ZERO, &spread).await;
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_of_crashed_instance_move_after_ttl() {
    for node_count in [1, 3] {
        let service = Service::start(node_count).await;
        service.instances[0].faults.iter().for_each(Faults::down);
        service.instances[0].task.abort();
        service.assert_spread_after(TTL + REBALANCE_TIME, &[0, 3, 3]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_of_instance_that_shuts_down_move_at_once() {
    for node_count in [1, 3] {
        let service = Service::start(node_count).await;
        service.instances[1].task.abort();
        service.assert_spread_after(REBALANCE_TIME, &[3, 0, 3]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn instance_whose_handlers_hang_leaves_until_they_return() {
    for node_count in [1, 3] {
        let service = Service::start(node_count).await;
        let hangs = &service.instances[2].worker.hangs;
        hangs.send_replace(true);
        service.assert_spread_after(PROGRESS_TIMEOUT + TTL + REBALANCE_TIME, &[3, 3, 0]).await;
        hangs.send_replace(false);
        service.assert_spread_after(REBALANCE_TIME, &[2, 2, 2]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn instance_that_was_cut_off_joins_again() {
    for node_count in [1, 3] {
        let service = Service::start(node_count).await;
        service.instances[0].faults.iter().for_each(Faults::hang);
        service.assert_spread_after(TTL + REBALANCE_TIME, &[0, 3, 3]).await;
        service.instances[0].faults.iter().for_each(Faults::up);
        service.assert_spread_after(TTL + REBALANCE_TIME, &[2, 2, 2]).await;
    }
}
