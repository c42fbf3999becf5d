//! A winner: of several simultaneous requests for a free lock, one gets it.
//!
//! The requests of promise 11 are `try_acquire` or have a wait timeout of zero. They compete for a lock, a set, any lock of a
//! group, or a shared lock as readers and writers. A *race* is one such group of requests, one from each host.
//!
//! # Conditions
//!
//! 1. The keys are free on every working node, and no waiter has the turn.
//! 2. All hosts reach the same majority. The other nodes work, are down or hang.
//! 3. The node timeout allows enough round trips, in all and for each host. [`race_at_rival_limit`] runs at that limit. The
//!    races of two to five hosts at random distances have round trips of up to 24 ms, so a few of them exceed it.
//! 4. The acquires of a set reach each node together. Otherwise, two sets can each win a key, and both give up.
//!
//! Retries after a split vote are random and limited in time, so the check is a [rate](super::winner_rate). Two
//! limits hold for every request that does not wait. Its retries add at most about one node timeout, and if one lock
//! refuses it on a majority, it sends one acquire for each key to each node.
//!
//! The races in a crowd and those with a wait timeout are outside the promise. Each checks one rule that separates rivals after a
//! split vote, in a deployment where many races have no winner without that rule.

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
/// The round trips that must fit in the node timeout, according to promise 11.
const MIN_ROUND_TRIPS: u64 = 20;
const ROUND_TRIPS_PER_RIVAL: u64 = 5;
const ROUND_TRIPS_PER_RIVAL_WITH_HUNG_NODE: u64 = 10;
/// A search has up to eight attempts and scans, with no delay in between. Rivals at equal distances can split the votes in all.
const MAX_SEARCH_ROUND_TRIPS: u32 = 16;
const NO_WAIT: [Wait; 2] = [Wait::Never, Wait::For(Duration::ZERO)];
const ZONE_DISTANCE: Duration = Duration::from_millis(10);

/// A deployment in which hosts race, and its current fault.
struct Racing {
    deployment: Deployment,
    failed_nodes: Vec<usize>,
    fault: Option<Fault>,
    /// The time that the first search of a group may take, before the time for retries begins.
    first_search_time: Duration,
}

pub(super) async fn race_on_healthy_nodes(sim: Arc<Sim>) {
    let racing = Racing::new(sim).await;
    for _ in 0..RACES_PER_SCHEDULE {
        racing.race_for_random_subject().await;
    }
}

pub(super) async fn race_with_failed_minority(sim: Arc<Sim>) {
    let mut racing = Racing::new(sim.clone()).await;
    for _ in 0..RACES_PER_SCHEDULE {
        // In the first race after a failure, the managers have not detected it yet.
        if racing.fault.is_none() || sim.rng.chance(30) {
            racing.fail_new_minority(&[Fault::Stop, Fault::Hang]).await;
        }
        racing.race_for_random_subject().await;
    }
}

/// The hosts are as far from the other zones as promise 11 allows for their number.
pub(super) async fn race_at_rival_limit(sim: Arc<Sim>) {
    let mut racing = Racing::new(sim.clone()).await;
    if sim.rng.chance(80) {
        racing.fail_new_minority(&[Fault::Stop, Fault::Hang]).await;
    }
    let per_rival = match racing.fault {
        Some(Fault::Hang) => ROUND_TRIPS_PER_RIVAL_WITH_HUNG_NODE,
        _ => ROUND_TRIPS_PER_RIVAL,
    };
    let round_trips = MIN_ROUND_TRIPS.max(per_rival * sim.plan.processes as u64);
    let timeout_ms = u64::try_from(NODE_TIMEOUT.as_millis()).expect("fits in u64");
    let distance = Duration::from_millis(timeout_ms / round_trips / 2);
    racing.deployment.place_in_zones(distance);
    racing.first_search_time = 2 * distance * MAX_SEARCH_ROUND_TRIPS;
    for _ in 0..2 {
        racing.race_without_waiting(*sim.rng.pick(&Subject::WITHOUT_LEADER)).await;
    }
}

/// The few requests that got a vote must retry before the others.
pub(super) async fn race_in_crowd(sim: Arc<Sim>) {
    let racing = Racing::new(sim).await;
    racing.deployment.place_in_zones(ZONE_DISTANCE);
    racing.race_without_waiting(Subject::Lock).await;
}

/// A waiter that backs off after a split must make no last poll. There is only one race, because later ones could
/// use its subscriptions, and a subscribed waiter makes none anyway.
pub(super) async fn race_with_wait_on_healthy_nodes(sim: Arc<Sim>) {
    let racing = Racing::new(sim).await;
    racing.deployment.place_in_zones(ZONE_DISTANCE / 2);
    racing.race(Subject::Lock, Wait::For(Duration::from_millis(50))).await;
}

/// The last polls of two waiters with one vote each must be at random times.
pub(super) async fn race_with_wait_beside_dead_node(sim: Arc<Sim>) {
    let mut racing = Racing::new(sim).await;
    racing.deployment.place_in_zones(ZONE_DISTANCE);
    racing.fail_new_minority(&[Fault::Stop]).await;
    for _ in 0..RACES_PER_SCHEDULE / 2 {
        racing.race(Subject::Lock, Wait::For(Duration::from_millis(200))).await;
    }
}

impl Racing {
    async fn new(sim: Arc<Sim>) -> Self {
        let deployment = Deployment::start(sim, |builder| builder.node_timeout(NODE_TIMEOUT)).await;
        Self {
            deployment,
            failed_nodes: Vec::new(),
            fault: None,
            first_search_time: Duration::ZERO,
        }
    }

    /// Ends the current fault, and injects one of `faults`.
    async fn fail_new_minority(&mut self, faults: &[Fault]) {
        let deployment = &self.deployment;
        deployment.recover(&self.failed_nodes);
        sleep(RECONNECT_TIME).await;
        deployment.connect().await;
        let fault = *deployment.sim.rng.pick(faults);
        (self.failed_nodes, self.fault) = (deployment.random_minority(), Some(fault));
        deployment.fail(&self.failed_nodes, fault);
    }

    async fn race_for_random_subject(&self) {
        let subject = match Subject::draw(&self.deployment.sim) {
            Subject::Leader => Subject::Lock,
            subject => subject,
        };
        self.race_without_waiting(subject).await;
    }

    async fn race_without_waiting(&self, subject: Subject) {
        self.race(subject, *self.deployment.sim.rng.pick(&NO_WAIT)).await;
    }

    async fn race(&self, subject: Subject, wait: Wait) {
        let Deployment { sim, hosts, .. } = &self.deployment;
        let request = Request { subject, ttl: TTL, upkeep: Upkeep::Extend, progress_timeout: None };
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
        if NO_WAIT.contains(&wait)
            && let Some((loser, _)) =
                hosts.iter().zip(&results).find(|(_, guards)| guards.is_empty())
        {
            self.check_refusal(request, loser, wait).await;
        }
        for (host, guards) in hosts.iter().zip(results) {
            host.process.enter(|| drop(guards));
        }
        sleep(SETTLE_TIME).await;
    }

    /// Sends the request, and checks that it ends within its [`time_limit`](Self::time_limit).
    async fn send_in_time(&self, request: Request, host: &Host, wait: Wait) -> Vec<LockGuard> {
        let (sim, started) = (&self.deployment.sim, now());
        let guards = request.send(sim, host, wait).await;
        let (elapsed, limit) = (now() - started, self.time_limit(request.subject, wait));
        sim.oracle.check(elapsed <= limit, || {
            let (name, subject, fault) = (&host.process.name, request.subject, self.fault);
            format!("{name}: a request took {elapsed:?}, limit {limit:?}; {subject:?}, {fault:?}")
        });
        guards
    }

    /// The wait timeout or, for a request that does not wait, its first attempt and about one node timeout for retries.
    fn time_limit(&self, subject: Subject, wait: Wait) -> Duration {
        if let Wait::For(timeout) = wait
            && !timeout.is_zero()
        {
            return timeout;
        }
        // Without retries, a request waits for a hung node once, or once for each lock of a group.
        let timeouts = match self.fault {
            Some(Fault::Hang) => u32::try_from(subject.capacity()).expect("fits in u32"),
            _ => 0,
        };
        let is_group = matches!(subject, Subject::Permits(_) | Subject::Any);
        let search_time = if is_group { self.first_search_time } else { Duration::ZERO };
        NODE_TIMEOUT * (timeouts + 1) + search_time + SETTLE_TIME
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
