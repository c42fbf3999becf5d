//! Bounded waiting: every kind of request that waits gets its lock within the documented time.
//!
//! The bound is `Plan::max_wait` for the requests that can be waiting or holding when a request begins. Four processes
//! with one worker each must also never wait for more than [`MAX_WAIT_OF_FOUR`], if a round trip takes a few ms.
//!
//! # Conditions
//!
//! 1. No node, connection or process fails, and every release notice arrives.
//! 2. The locks are fenced, and the nodes' counters agree.
//! 3. Requests that arrive at a fixed rate do so more slowly than the longest holds and hand-overs follow each other.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{
    deployment::{Deployment, Host, MAX_DISTANCE_MS},
    subject::{Request, Subject, Upkeep, Wait},
};
use crate::{
    LockGuard,
    simulation::{
        fairness::{HOLD_MS, MAX_HOLD, MESSAGES_PER_HAND_OVER},
        process::now,
        world::Sim,
    },
};

const MAX_WAIT_OF_FOUR: Duration = Duration::from_millis(500);
/// The longest time for one message at which [`MAX_WAIT_OF_FOUR`] applies.
const MAX_LATENCY_OF_FOUR: Duration = Duration::from_millis(6);
/// More than one, because a worker's first request may find the lock free.
const MIN_HOLDS_PER_WORKER: usize = 2;
/// Longer than a schedule, so that only a release frees a key.
const TTL: Duration = Duration::from_secs(900);
const NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// A deployment whose hosts wait for one subject.
pub(super) struct Waiting {
    pub(super) deployment: Deployment,
    pub(super) request: Request,
    /// The longest time that one message takes.
    pub(super) latency: Duration,
}

pub(super) async fn request_in_loops(sim: Arc<Sim>) {
    let (waiting, long_held) = Waiting::with_random_subject(sim.clone()).await;
    let hosts = &waiting.deployment.hosts;
    // There are more workers than can hold the subject at once.
    let min_workers = (waiting.request.subject.capacity() - long_held.len()) / hosts.len() + 1;
    let workers = min_workers.max(*sim.rng.pick(&[1, 1, 1, 2]));
    let is_four = (hosts.len(), workers) == (4, 1) && waiting.latency <= MAX_LATENCY_OF_FOUR;
    let limit = if is_four { MAX_WAIT_OF_FOUR } else { Duration::MAX };
    sim.trace.log("plan", format_args!("{workers} workers on each host"));
    let bound = waiting.max_wait(hosts.len() * workers, MAX_HOLD).min(limit);
    // All workers continue until each has been served often enough, so a starved one exceeds the bound.
    let unserved = AtomicUsize::new(hosts.len() * workers);
    let work = async |host| {
        let (ending, mut holds) = (Ending::draw(&sim), 0);
        while unserved.load(Ordering::Relaxed) > 0 {
            waiting.take_briefly(host, bound, ending).await;
            holds += 1;
            unserved.fetch_sub(usize::from(holds == MIN_HOLDS_PER_WORKER), Ordering::Relaxed);
        }
    };
    join_all(hosts.iter().cycle().take(hosts.len() * workers).map(work)).await;
    hosts[0].process.enter(|| drop(long_held));
    if waiting.request.subject == Subject::Any {
        request_beside_plain_locks(&waiting, sim.rng.pick(hosts)).await;
    }
}

/// Two workers lock each key of the group on its own, with the same manager that requests any of them.
async fn request_beside_plain_locks(waiting: &Waiting, host: &Host) {
    let (sim, keys) = (&waiting.deployment.sim, waiting.request.subject.keys());
    let (bound, is_served) =
        (waiting.max_wait(2 * keys.len() + 1, MAX_HOLD), AtomicBool::new(false));
    let lock_in_loop = async |key: &String| {
        let ending = Ending::draw(sim);
        while !is_served.load(Ordering::Relaxed) {
            let started = now();
            let request = Box::pin(host.manager.lock(key).ttl(TTL).wait_timeout(bound).acquire());
            let result = host.process.run(request).await;
            sim.oracle.check(result.is_ok(), || format!("{key} starved: {result:?}"));
            let Ok(guard) = result else { return };
            sim.oracle.acquired(&host.process, &guard, started, false);
            waiting.hold(host, vec![guard], sim.rng.millis(HOLD_MS), ending).await;
        }
    };
    let request_any = async {
        for _ in 0..MIN_HOLDS_PER_WORKER {
            sleep(MAX_HOLD).await;
            waiting.take_briefly(host, bound, Ending::draw(sim)).await;
        }
        is_served.store(true, Ordering::Relaxed);
    };
    tokio::join!(biased; join_all(keys.iter().chain(&keys).map(lock_in_loop)), request_any);
}

/// The first requests queue behind a long hold. That queue must shrink, so no later request gets a larger bound than
/// the last one in it.
pub(super) async fn request_at_fixed_rate(sim: Arc<Sim>) {
    let (waiting, long_held) = Waiting::with_random_subject(sim.clone()).await;
    let (hosts, rng) = (&waiting.deployment.hosts, &sim.rng);
    let capacity = waiting.request.subject.capacity() - long_held.len();
    let interval = (MAX_HOLD + MESSAGES_PER_HAND_OVER * waiting.latency)
        / u32::try_from(capacity).expect("fits in u32");
    let backlog = u32::try_from(rng.range(4..13)).expect("fits in u32");
    sim.trace.log("plan", format_args!("a request every {interval:?}, backlog {backlog}"));
    // The second host is a writer for every subject.
    let (blocker, mut guards) = (&hosts[1], Vec::new());
    for _ in 0..capacity {
        guards.extend(waiting.take_free(blocker).await);
    }
    let (unblocked_at, active) = (now() + interval * backlog, AtomicUsize::new(0));
    let arrive = async |number: u32| {
        sleep(interval * number).await;
        let blocked = unblocked_at.saturating_duration_since(now());
        active.fetch_add(1, Ordering::Relaxed);
        let requests = active.load(Ordering::Relaxed).min(backlog as usize + capacity);
        let bound = blocked + waiting.max_wait(requests, MAX_HOLD);
        waiting.take_briefly(rng.pick(hosts), bound, Ending::draw(&sim)).await;
        active.fetch_sub(1, Ordering::Relaxed);
    };
    let block = waiting.hold(blocker, guards, interval * backlog, Ending::draw(&sim));
    tokio::join!(biased; block, join_all((0..4 * backlog).map(arrive)));
    hosts[0].process.enter(|| drop(long_held));
}

/// How a holder ends its lock. After a drop, its next acquire is sent directly behind the release.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    Drop,
    Release,
}

impl Ending {
    pub(super) fn draw(sim: &Sim) -> Self {
        if sim.rng.chance(70) { Self::Drop } else { Self::Release }
    }
}

impl Waiting {
    /// Starts a deployment in which the host with the index `far` is about `distance_ms` from the nodes.
    pub(super) async fn new(sim: Arc<Sim>, subject: Subject, far: usize, distance_ms: u64) -> Self {
        sim.trace.log("plan", format_args!("{subject:?}"));
        let deployment = Deployment::start(sim, |builder| builder.node_timeout(NODE_TIMEOUT)).await;
        let latency = deployment.move_hosts(far, distance_ms);
        let request = Request { subject, ttl: TTL, upkeep: Upkeep::Extend, progress_timeout: None };
        Self { deployment, request, latency }
    }

    /// Also returns the permit, if any, that the first host holds for the whole schedule.
    async fn with_random_subject(sim: Arc<Sim>) -> (Self, Vec<LockGuard>) {
        use Subject::{Any, ChosenOwner, Lock, Permits, ReadersAndWriters, Set};
        let rng = &sim.rng;
        let many = Permits(*rng.pick(&[3, 3, 4, 6]));
        let subject =
            *rng.pick(&[Lock, ChosenOwner, ReadersAndWriters, Set, Any, Permits(2), many]);
        let far = rng.index(sim.plan.processes);
        let distance_ms = *rng.pick(&[1, 1, 2, 3, MAX_DISTANCE_MS]);
        let waiting = Self::new(sim.clone(), subject, far, distance_ms).await;
        if subject.capacity() == 1 || rng.chance(60) {
            return (waiting, Vec::new());
        }
        sim.trace.log("plan", "one key is held for the whole schedule");
        let long_held = waiting.take_free(&waiting.deployment.hosts[0]).await;
        (waiting, long_held)
    }

    pub(super) fn max_wait(&self, requests: usize, hold: Duration) -> Duration {
        self.deployment.sim.plan.max_wait(requests, hold, self.latency)
    }

    /// Takes the subject while nobody competes for it.
    pub(super) async fn take_free(&self, host: &Host) -> Vec<LockGuard> {
        self.take(host, Wait::Forever, self.max_wait(1, Duration::ZERO)).await
    }

    /// Sends the request, and fails the schedule unless it is granted within `bound`.
    pub(super) async fn take(&self, host: &Host, wait: Wait, bound: Duration) -> Vec<LockGuard> {
        let (sim, subject) = (&self.deployment.sim, self.request.subject);
        let started = sim.trace.elapsed();
        let result = timeout(bound, self.request.send(sim, host, wait)).await;
        sim.oracle.check(result.as_ref().is_ok_and(|guards| !guards.is_empty()), || {
            let (name, role) = (&host.process.name, subject.role(host));
            let outcome = if result.is_ok() { "failed" } else { "starved" };
            format!("{name}: {role:?} of {subject:?} {outcome}; it began at {started:?}, and its bound is {bound:?}")
        });
        match result {
            Ok(guards) if !guards.is_empty() => guards,
            // The schedule ends with the oracle's failure. Returning could let a loop spin without yielding.
            _ => std::future::pending().await,
        }
    }

    pub(super) async fn hold(
        &self,
        host: &Host,
        guards: Vec<LockGuard>,
        duration: Duration,
        ending: Ending,
    ) {
        sleep(duration).await;
        let oracle = &self.deployment.sim.oracle;
        guards.iter().for_each(|guard| oracle.on_release_start(guard));
        self.deployment.log(host, "ends its hold");
        match ending {
            Ending::Drop => host.process.enter(|| drop(guards)),
            Ending::Release => {
                let release = async { join_all(guards.into_iter().map(LockGuard::release)).await };
                for result in host.process.run(release).await {
                    oracle.check(result.is_ok(), || format!("a release failed: {result:?}"));
                }
            }
        }
    }

    async fn take_briefly(&self, host: &Host, bound: Duration, ending: Ending) {
        let guards = self.take(host, Wait::Forever, bound).await;
        self.hold(host, guards, self.deployment.sim.rng.millis(HOLD_MS), ending).await;
    }
}
