//! The instances of the example `partitions`, mostly on in-memory nodes with a paused clock.

#[path = "../../../examples/partitions/instance.rs"]
mod instance;

use std::collections::BTreeMap;
use std::future::pending;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use instance::{BatchResult, Handler, PARTITIONS, PROGRESS_TIMEOUT, REJOIN_DELAY, TTL};
use redlatch::{Faults, FencingToken, LockManager, Node};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::support::{Server, eventually, millis, secs};

const BATCH_TIME: Duration = millis(50);
/// Enough for an instance to take or give up all partitions, and less than a lock needs to expire.
const REBALANCE_TIME: Duration = secs(1);
/// The longest time for which a lock outlasts its last report.
const EXPIRY_TIME: Duration = PROGRESS_TIMEOUT.saturating_add(TTL);

/// For each partition, the token, instance and time of the last write.
type Writes = Arc<Mutex<BTreeMap<String, (FencingToken, usize, Instant)>>>;

#[derive(Clone, Copy, Debug)]
enum BatchFault {
    Error,
    Hang,
    Panic,
}

/// Each fault, with the number of nodes to test it on.
const BATCH_FAULTS: [(usize, BatchFault); 4] =
    [(1, BatchFault::Error), (1, BatchFault::Hang), (1, BatchFault::Panic), (3, BatchFault::Hang)];

/// Returns the fault of a partition's next batch, if it has one.
type FaultRule = Box<dyn FnMut(&str) -> Option<BatchFault> + Send>;

struct Worker {
    index: usize,
    writes: Writes,
    fault_rule: Mutex<FaultRule>,
}

impl Handler for Worker {
    async fn handle(&self, partition: &str, token: FencingToken) -> BatchResult {
        let fault = self.fault_rule.lock().unwrap()(partition);
        match fault {
            Some(BatchFault::Error) => return Err("the data is unreachable".into()),
            Some(BatchFault::Hang) => pending().await,
            Some(BatchFault::Panic) => resume_unwind(Box::new(())),
            None => sleep(BATCH_TIME).await,
        }
        let mut writes = self.writes.lock().unwrap();
        if writes.get(partition).is_none_or(|last| last.0 <= token) {
            writes.insert(partition.to_owned(), (token, self.index, Instant::now()));
        }
        Ok(())
    }
}

struct Instance {
    worker: Arc<Worker>,
    faults: Vec<Faults>,
    task: JoinHandle<redlatch::Result<!>>,
}

impl Instance {
    fn set_fault_rule(&self, rule: impl FnMut(&str) -> Option<BatchFault> + Send + 'static) {
        *self.worker.fault_rule.lock().unwrap() = Box::new(rule);
    }
}

struct Service {
    servers: Vec<Faults>,
    writes: Writes,
    instances: Vec<Instance>,
}

impl Service {
    fn new(node_count: usize) -> Self {
        let servers = (0..node_count).map(|_| Node::in_memory_with_faults().1).collect();
        Self { servers, writes: Writes::default(), instances: Vec::new() }
    }

    /// Starts three instances.
    async fn start(node_count: usize) -> Self {
        let mut service = Self::new(node_count);
        (0..3).for_each(|_| service.join());
        service.wait_for_even_spread(REBALANCE_TIME).await;
        service
    }

    fn join(&mut self) {
        let (nodes, faults): (Vec<_>, _) = self.servers.iter().map(Faults::add_client).unzip();
        self.join_with(nodes, faults);
    }

    fn join_with(&mut self, nodes: Vec<Node>, faults: Vec<Faults>) {
        let (index, writes) = (self.instances.len(), self.writes.clone());
        let worker = Arc::new(Worker { index, writes, fault_rule: Mutex::new(Box::new(|_| None)) });
        let manager = LockManager::quorum(nodes).build().unwrap();
        let task = tokio::spawn(instance::run(manager, worker.clone()));
        self.instances.push(Instance { worker, faults, task });
    }

    /// On how many partitions each instance works now.
    fn spread(&self) -> Vec<usize> {
        let mut spread = vec![0; self.instances.len()];
        for (_, index, written_at) in self.writes.lock().unwrap().values() {
            spread[*index] += usize::from(written_at.elapsed() <= 2 * BATCH_TIME);
        }
        spread
    }

    fn served_count(&self) -> usize {
        self.spread().iter().sum()
    }

    async fn wait_for_even_spread(&self, limit: Duration) {
        let started = Instant::now();
        while self.spread() != [2, 2, 2] {
            assert!(started.elapsed() < limit, "{:?}", self.spread());
            sleep(BATCH_TIME).await;
        }
    }

    /// Asserts on how many partitions each instance works after `delay`, and that this then stays so.
    async fn assert_spread_after(&self, delay: Duration, expected: &[usize]) {
        assert_eq!(expected.iter().sum::<usize>(), PARTITIONS);
        sleep(delay).await;
        for _ in 0..20 {
            assert_eq!(self.spread(), expected);
            sleep(TTL / 4).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn instance_that_joins_gets_its_share_of_partitions() {
    for node_count in [1, 3] {
        let mut service = Service::new(node_count);
        for spread in [&[6][..], &[3, 3], &[2, 2, 2]] {
            service.join();
            service.assert_spread_after(REBALANCE_TIME, spread).await;
        }
        service.join();
        sleep(REBALANCE_TIME).await;
        // Which instances take the remainder depends on their permits.
        let spread = service.spread();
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
async fn partitions_of_broken_instance_move_until_it_is_repaired() {
    for (node_count, fault) in BATCH_FAULTS {
        let service = Service::start(node_count).await;
        service.instances[2].set_fault_rule(move |_| Some(fault));
        service.assert_spread_after(EXPIRY_TIME + REBALANCE_TIME, &[3, 3, 0]).await;
        service.instances[2].set_fault_rule(|_| None);
        service.wait_for_even_spread(REJOIN_DELAY).await;
    }
}

/// Each instance has one partition. The time of the fault decides whether its lock or the permit expires first.
#[tokio::test(start_paused = true)]
async fn partitions_of_broken_instance_move_in_time_whichever_lock_expires_first() {
    for step in 0..7 {
        let mut service = Service::start(1).await;
        (0..3).for_each(|_| service.join());
        sleep(REBALANCE_TIME + step * TTL / 20).await;
        service.instances[5].set_fault_rule(|_| Some(BatchFault::Error));
        sleep(EXPIRY_TIME + REBALANCE_TIME).await;
        assert_eq!(service.served_count(), PARTITIONS, "{step}");
    }
}

#[tokio::test(start_paused = true)]
async fn partition_goes_on_after_one_batch_with_fault() {
    for (node_count, fault) in BATCH_FAULTS {
        let (service, mut fault) = (Service::start(node_count).await, Some(fault));
        service.instances[0].set_fault_rule(move |_| fault.take());
        service.assert_spread_after(EXPIRY_TIME + REBALANCE_TIME, &[2, 2, 2]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn other_partitions_go_on_while_one_has_fault_in_every_instance() {
    for (node_count, fault) in BATCH_FAULTS {
        let service = Service::start(node_count).await;
        for instance in &service.instances {
            instance.set_fault_rule(move |key| (key == "partition:0").then_some(fault));
        }
        for _ in 0..30 {
            sleep(TTL / 4).await;
            assert_eq!(service.served_count(), PARTITIONS - 1, "{fault:?}");
        }
        for instance in &service.instances {
            // The test, the instance and each of its two consumers have one reference.
            assert!(Arc::strong_count(&instance.worker) <= 4, "{fault:?}: not cancelled");
            instance.set_fault_rule(|_| None);
        }
        service.wait_for_even_spread(EXPIRY_TIME + REBALANCE_TIME).await;
    }
}

/// Outages that end while the locks expire, afterwards, and after every instance has tried to return.
const OUTAGE_DURATIONS: [Duration; 3] = [TTL, secs(4), secs(20)];

#[tokio::test(start_paused = true)]
async fn all_partitions_are_served_after_outage_of_redis() {
    for (node_count, fail) in [(1, Faults::hang as fn(&Faults)), (3, Faults::down)] {
        let service = Service::start(node_count).await;
        let clients = || service.instances.iter().flat_map(|instance| &instance.faults);
        for duration in OUTAGE_DURATIONS {
            clients().for_each(fail);
            sleep(duration).await;
            clients().for_each(Faults::up);
            sleep(TTL + 2 * REBALANCE_TIME).await;
            assert_eq!(service.served_count(), PARTITIONS, "{duration:?}");
            service.wait_for_even_spread(REJOIN_DELAY).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn all_partitions_are_served_after_outage_of_data_for_all_instances() {
    for fault in [BatchFault::Error, BatchFault::Hang] {
        let service = Service::start(1).await;
        let instances = || service.instances.iter();
        for duration in OUTAGE_DURATIONS {
            instances().for_each(|instance| instance.set_fault_rule(move |_| Some(fault)));
            sleep(duration).await;
            instances().for_each(|instance| instance.set_fault_rule(|_| None));
            sleep(EXPIRY_TIME + 2 * REBALANCE_TIME).await;
            assert_eq!(service.served_count(), PARTITIONS, "{fault:?}, {duration:?}");
            service.wait_for_even_spread(REJOIN_DELAY).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn instance_that_has_left_returns_at_once_if_all_others_shut_down() {
    let service = Service::start(1).await;
    service.instances[2].set_fault_rule(|_| Some(BatchFault::Error));
    sleep(EXPIRY_TIME + REBALANCE_TIME).await;
    service.instances[2].set_fault_rule(|_| None);
    service.instances[..2].iter().for_each(|instance| instance.task.abort());
    service.assert_spread_after(REBALANCE_TIME, &[0, 0, 6]).await;
}

/// Half of the partitions stay locked for longer than a permit lasts without a report, as during a previous owner's slow batch.
#[tokio::test(start_paused = true)]
async fn instance_that_waits_for_its_first_partition_stays_member() {
    let mut service = Service::new(1);
    let previous = LockManager::single(service.servers[0].add_client().0).build().unwrap();
    let held = previous.lock_all(["partition:0", "partition:1", "partition:2"]).await.unwrap();
    service.join();
    sleep(REBALANCE_TIME).await;
    service.join();
    sleep(2 * EXPIRY_TIME).await;
    held.release().await.unwrap();
    service.assert_spread_after(REBALANCE_TIME, &[3, 3]).await;
}

#[tokio::test(start_paused = true)]
async fn instance_without_share_stays_member() {
    let mut service = Service::start(1).await;
    (0..4).for_each(|_| service.join());
    sleep(2 * EXPIRY_TIME).await;
    let mut spread = service.spread();
    let idle = spread.iter().position(|count| *count == 0).unwrap();
    let busy = spread.iter().position(|count| *count == 1).unwrap();
    service.instances[busy].task.abort();
    spread.swap(idle, busy);
    service.assert_spread_after(REBALANCE_TIME, &spread).await;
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

#[tokio::test]
async fn instance_that_may_not_lock_partitions_leaves() {
    let (server, mut service) = (Server::start(), Service::new(0));
    let url = server.create_user("member", "secret", &["+@all", "~*partitions:members*"]);
    service.join_with(vec![Node::open(url).unwrap()], Vec::new());
    eventually("the instance is a member", async || !server.lock_keys().is_empty()).await;
    service.join_with(vec![Node::open(server.url()).unwrap()], Vec::new());
    eventually("the other instance serves all partitions", async || {
        service.writes.lock().unwrap().len() == PARTITIONS
    })
    .await;
}
