//! A winner: of several simultaneous requests for a free lock that do not wait, one gets it.
//!
//! The requests are `try_acquire` or have a wait timeout of zero. They compete for a lock, a set, a permit, or a shared
//! lock as readers and writers. A *race* is one such group of requests, from two to five hosts.
//!
//! # Conditions
//!
//! 1. The keys are free on every working node, and no waiter has the turn.
//! 2. All hosts reach the same majority. The other nodes work, are down or hang.
//! 3. A round trip is short compared with the node timeout: here, at most 24 ms and 500 ms.
//! 4. The acquires of a set reach each node together. Otherwise, two sets can each win a key, and both give up.
//!
//! Retries after a split vote are random and limited in time, so the check is a [rate](super::winner_rate). Two
//! limits hold for every request. Its retries add at most about one node timeout, and if one lock refuses it on a
//! majority, it sends one acquire for each key to each node.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    deployment::{Deployment, Fault, Host, RECONNECT_TIME, SETTLE_TIME},
    subject::{Request, Subject, Upkeep, Wait},
};
use crate::{
    LockGuard,
    simulation::{plan::Role, process::now, world::Sim},
};

const RACES_PER_SCHEDULE: usize = 8;
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
const TTL: Duration = Duration::from_secs(10);

/// A deployment in which hosts race, and its current fault.
struct Racing {
    deployment: Deployment,
    failed_nodes: Vec<usize>,
    fault: Option<Fault>,
}

pub(super) async fn race_on_healthy_nodes(sim: Arc<Sim>) {
    let racing = Racing::new(sim).await;
    for _ in 0..RACES_PER_SCHEDULE {
        racing.race().await;
    }
}

pub(super) async fn race_with_failed_minority(sim: Arc<Sim>) {
    let mut racing = Racing::new(sim.clone()).await;
    for _ in 0..RACES_PER_SCHEDULE {
        // In the first race after a failure, the managers have not detected it yet.
        if racing.fault.is_none() || sim.rng.chance(30) {
            racing.fail_new_minority().await;
        }
        racing.race().await;
    }
}

impl Racing {
    async fn new(sim: Arc<Sim>) -> Self {
        let deployment = Deployment::start(sim, |builder| builder.node_timeout(NODE_TIMEOUT)).await;
        Self { deployment, failed_nodes: Vec::new(), fault: None }
    }

    async fn fail_new_minority(&mut self) {
        let deployment = &self.deployment;
        deployment.recover(&self.failed_nodes);
        sleep(RECONNECT_TIME).await;
        deployment.connect().await;
        let fault = *deployment.sim.rng.pick(&[Fault::Stop, Fault::Hang]);
        (self.failed_nodes, self.fault) = (deployment.random_minority(), Some(fault));
        deployment.fail(&self.failed_nodes, fault);
    }

    async fn race(&self) {
        let Deployment { sim, hosts, .. } = &self.deployment;
        let subject = match Subject::draw(sim) {
            Subject::Leader => Subject::Lock,
            subject => subject,
        };
        let request = Request { subject, ttl: TTL, upkeep: Upkeep::Extend };
        let wait = *sim.rng.pick(&[Wait::Never, Wait::For(Duration::ZERO)]);
        while subject.keys().iter().any(|key| self.refusing_nodes(key, Role::Writer) > 0) {
            sleep(SETTLE_TIME).await;
        }
        let spread = *sim.rng.pick(&[1, 1, 3]);
        let enter = async |host| {
            sleep(sim.rng.millis(0..spread)).await;
            self.send_in_time(request, host, wait).await
        };
        let results = join_all(hosts.iter().map(enter)).await;
        let has_winner = results.iter().any(|guards| !guards.is_empty());
        sim.trace.log("race", if has_winner { "has a winner" } else { "has NO WINNER" });
        sim.oracle.record_race(subject, has_winner);
        sleep(SETTLE_TIME).await;
        if let Some((loser, _)) = hosts.iter().zip(&results).find(|(_, guards)| guards.is_empty()) {
            self.check_refusal(request, loser, wait).await;
        }
        for (host, guards) in hosts.iter().zip(results) {
            host.process.enter(|| drop(guards));
        }
        sleep(SETTLE_TIME).await;
    }

    /// Sends the request, and checks that its retries add no more than about one node timeout.
    async fn send_in_time(&self, request: Request, host: &Host, wait: Wait) -> Vec<LockGuard> {
        let (sim, started) = (&self.deployment.sim, now());
        let guards = request.send(sim, host, wait).await;
        // Without retries, a request waits for a hung node once, or once for each slot of a semaphore.
        let timeouts = match (self.fault, request.subject) {
            (Some(Fault::Hang), Subject::Permits(slots)) => {
                u32::try_from(slots).expect("fits in u32")
            }
            (Some(Fault::Hang), _) => 1,
            _ => 0,
        };
        let (elapsed, limit) = (now() - started, NODE_TIMEOUT * (timeouts + 1) + SETTLE_TIME);
        sim.oracle.check(elapsed <= limit, || {
            let (name, subject, fault) = (&host.process.name, request.subject, self.fault);
            format!("{name}: a request that does not wait took {elapsed:?}, limit {limit:?}; {subject:?}, {fault:?}")
        });
        guards
    }

    /// Checks that a request is not retried if the winners have all of its keys on a majority of working nodes.
    async fn check_refusal(&self, request: Request, host: &Host, wait: Wait) {
        let (oracle, subject) = (&self.deployment.sim.oracle, request.subject);
        let (keys, majority) = (subject.keys(), self.deployment.majority_size());
        if keys.iter().any(|key| self.refusing_nodes(key, subject.role(host)) < majority) {
            return;
        }
        oracle.take_acquires();
        let guards = self.send_in_time(request, host, wait).await;
        oracle.check(guards.is_empty(), || format!("{subject:?} was granted although it is held"));
        sleep(SETTLE_TIME).await;
        let acquires = oracle.take_acquires();
        oracle.check(acquires.values().all(|count| *count <= keys.len()), || {
            format!(
                "a request was retried although a majority refused it: {acquires:?}; {subject:?}"
            )
        });
    }

    /// The number of working nodes on which `key` is not free for this role.
    fn refusing_nodes(&self, key: &str, role: Role) -> usize {
        let servers = self.deployment.servers.iter().enumerate();
        servers
            .filter(|(node, server)| {
                !self.failed_nodes.contains(node) && !server.is_free(key, role)
            })
            .count()
    }
}
