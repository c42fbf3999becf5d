//! Survival: a lock that is renewed, or extended in time, is not lost while a majority of the nodes works.
//!
//! All hosts race for the same lock, so the winner often has a bare majority. The others, its *rivals*, keep trying.
//! Every guard that any host gets must stay valid until the schedule ends.
//!
//! # Conditions
//!
//! 1. **A majority works.** The holder runs and reaches a majority of the nodes, and these keep their data. The other
//!    nodes may stop, hang or be partitioned at any time after the grant.
//! 2. **There is time to retry.** The lock is renewed or extended every third of its TTL. The TTL is long compared with
//!    the node timeout and the delay before a reconnect: here, at least 4 s with a node timeout of 100 ms.
//! 3. **Rivals leave the working nodes free at some time.** A lock cannot be healed on a node while a rival's attempt
//!    has its key there. That lasts for a round trip, for a node timeout if the attempt waits for a failed node, and
//!    for the rival's TTL if the rival dies or no longer reaches the node. So no rival is cut off from a node that the
//!    holder needs, and rivals start no request while a lock has less than half of its TTL left.
//! 4. **The failed minority changes slowly,** as in "Upgrading nodes one by one" in `docs/operations.md`. The next node
//!    fails one second after the first renewal that can reach the previous one. A node that loses its data stays down
//!    for one TTL, or for a second if it is quarantined. If it replied before the lock is healed, a majority could lack
//!    the key, as after a deletion.
//! 5. **A lock with a chosen owner needs a second without a failure after its grant,** unless no node's counter is
//!    above its token. A higher counter may come from a rival's failed attempt, or from a later holder after another
//!    guard released the lock. Only a majority that still has the lock can rule out the second case.
//! 6. **A holder with a `progress_timeout` reports within it.** [`hung_holder`](super::hung_holder) covers longer gaps.
//!
//! A renewed lock also survives the failure of a majority for a third of the request's TTL, if the nodes keep their
//! data. An earlier, shorter `extend` does not change that.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    deployment::{Deployment, Fault, Host, SETTLE_TIME},
    subject::{Request, Subject, Upkeep, Wait},
};
use crate::{
    LockGuard,
    rt::lock,
    simulation::{process::now, world::Sim},
};

/// The TTL of a manager that has neither a TTL nor a restart quarantine.
pub(super) const DEFAULT_TTL: Duration = Duration::from_secs(30);
pub(super) const NODE_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest wait timeout of a rival's request.
const MAX_WAIT_MS: u64 = 300;
/// How long it may take until the first host has the lock.
const GRANT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new lock may take to count on all nodes. See conditions 4 and 5.
const HEAL_TIME: Duration = Duration::from_secs(1);
/// How long after a node's return its managers may still wait before they reconnect.
const MAX_BACKOFF: Duration = Duration::from_secs(1).saturating_add(NODE_TIMEOUT);

/// Hosts that compete for one subject, and keep what they get.
struct Contest {
    deployment: Deployment,
    request: Request,
    /// Each guard that was granted, with the index of its host.
    guards: Mutex<Vec<(usize, Arc<LockGuard>)>>,
    are_rivals_paused: AtomicBool,
}

pub(super) async fn fail_minority(sim: Arc<Sim>) {
    let (rng, request) = (&sim.rng, draw_request(&sim, DEFAULT_TTL));
    let contest = Contest::new(sim.clone(), request, None).await;
    let Some((holder, guard)) = contest.start().await else { return };
    if request.subject == Subject::ChosenOwner {
        contest.are_rivals_paused.store(true, Ordering::Relaxed);
        sleep(Duration::from_millis(MAX_WAIT_MS) + SETTLE_TIME).await;
        if sim.oracle.highest_counter() > guard.fencing_token().get() || rng.chance(50) {
            contest.are_rivals_paused.store(false, Ordering::Relaxed);
            sleep(HEAL_TIME).await;
        }
    } else {
        let latest = *rng.pick(&[Duration::ZERO, SETTLE_TIME, request.ttl / 3, request.ttl]);
        sleep(latest * percent(&sim) / 100).await;
    }
    let faults = [Fault::Stop, Fault::Hang, Fault::Partition, Fault::PartitionFrom(holder)];
    contest.deployment.fail(&contest.deployment.random_minority(), *rng.pick(&faults));
    contest.finish().await;
}

pub(super) async fn restart_in_turn(sim: Arc<Sim>) {
    let (rng, request) = (&sim.rng, draw_request(&sim, draw_ttl(&sim)));
    let quarantine = (request.upkeep == Upkeep::Implied || rng.chance(25)).then_some(request.ttl);
    let contest = Contest::new(sim.clone(), request, quarantine).await;
    let deployment = &contest.deployment;
    let (order, size) = (deployment.shuffled_nodes(), deployment.minority_size());
    let restarts = *rng.pick(&[2, 2, 3]);
    let is_granted_during_fault = rng.chance(40);
    if !is_granted_during_fault {
        contest.start().await;
        if request.subject == Subject::ChosenOwner {
            sleep(HEAL_TIME).await;
        }
    }
    for (step, nodes) in order.repeat(2).chunks(size).take(restarts).enumerate() {
        let faults = [
            Fault::Stop,
            Fault::Stop,
            Fault::StopAndLoseData,
            Fault::StopAndLoseData,
            Fault::Partition,
        ];
        let fault = *rng.pick(&faults);
        deployment.fail(nodes, fault);
        if step == 0 && is_granted_during_fault {
            contest.start().await;
        }
        let min_downtime = match (fault, quarantine) {
            (Fault::StopAndLoseData, None) => request.ttl,
            (Fault::StopAndLoseData, Some(_)) => HEAL_TIME,
            _ => Duration::ZERO,
        };
        sleep(min_downtime.max(request.ttl * percent(&sim) / 70)).await;
        deployment.recover(nodes);
        // A touch is rejected during the back-off before a reconnect, and the quarantine counts from that reconnect.
        let renewal_interval = request.ttl / 3;
        let quarantine_end = quarantine.map(|max_ttl| renewal_interval + max_ttl);
        sleep(MAX_BACKOFF + quarantine_end.unwrap_or_default() + renewal_interval + HEAL_TIME)
            .await;
    }
    contest.check_guards();
}

pub(super) async fn fail_majority_after_short_extend(sim: Arc<Sim>) {
    let rng = &sim.rng;
    let upkeep = *rng.pick(&[Upkeep::AutoRenew, Upkeep::StartRenewal]);
    let request = Request {
        subject: Subject::draw(&sim),
        ttl: rng.millis(6_000..9_000),
        upkeep,
        progress_timeout: draw_progress_timeout(&sim),
    };
    let contest = Contest::new(sim.clone(), request, None).await;
    let Some((holder, guard)) = contest.start().await else { return };
    let (deployment, short_ttl) = (&contest.deployment, rng.millis(500..1_500));
    sleep(request.ttl * percent(&sim) / 200).await;
    let host = &deployment.hosts[holder];
    let result = host.process.run(guard.extend(short_ttl)).await;
    deployment.log(host, format_args!("extends by {short_ttl:?}: {result:?}"));
    sim.oracle.check(result.is_ok(), || format!("extend failed without a fault: {result:?}"));
    sleep(request.ttl * percent(&sim) / 70).await;
    // A rival's key could outlast the outage on a node that the lock needs afterwards.
    contest.are_rivals_paused.store(true, Ordering::Relaxed);
    sleep(Duration::from_millis(MAX_WAIT_MS) + SETTLE_TIME).await;
    let nodes = &deployment.shuffled_nodes()[rng.index(2)..];
    deployment.fail(nodes, *rng.pick(&[Fault::Stop, Fault::Hang, Fault::Partition]));
    sleep(request.ttl / 3).await;
    deployment.recover(nodes);
    contest.finish().await;
}

fn draw_request(sim: &Sim, default_ttl: Duration) -> Request {
    let subject = Subject::draw(sim);
    let upkeep = match subject {
        Subject::Leader => Upkeep::AutoRenew,
        _ if sim.rng.chance(15) => Upkeep::Implied,
        _ => *sim.rng.pick(&[Upkeep::AutoRenew, Upkeep::StartRenewal, Upkeep::Extend]),
    };
    let ttl = if upkeep == Upkeep::Implied { default_ttl } else { draw_ttl(sim) };
    Request { subject, ttl, upkeep, progress_timeout: draw_progress_timeout(sim) }
}

fn draw_progress_timeout(sim: &Sim) -> Option<Duration> {
    sim.rng.chance(40).then(|| sim.rng.millis(300..8_000))
}

pub(super) fn draw_ttl(sim: &Sim) -> Duration {
    sim.rng.millis(4_000..6_000)
}

fn percent(sim: &Sim) -> u32 {
    u32::try_from(sim.rng.range(0..101)).expect("fits in u32")
}

impl Contest {
    async fn new(sim: Arc<Sim>, request: Request, quarantine: Option<Duration>) -> Arc<Self> {
        sim.trace.log("plan", format_args!("{request:?}, quarantine {quarantine:?}"));
        let deployment = Deployment::start(sim, |builder| {
            let builder = builder.node_timeout(NODE_TIMEOUT);
            match quarantine {
                Some(max_ttl) => builder.restart_quarantine(max_ttl),
                None => builder,
            }
        });
        let (guards, are_rivals_paused) = Default::default();
        Arc::new(Self { deployment: deployment.await, request, guards, are_rivals_paused })
    }

    /// Starts all hosts at once, and returns the first guard with the index of its host.
    async fn start(self: &Arc<Self>) -> Option<(usize, Arc<LockGuard>)> {
        for host in &self.deployment.hosts {
            tokio::spawn(host.process.run(self.clone().compete(host.clone())));
        }
        let deadline = now() + GRANT_TIMEOUT;
        while lock(&self.guards).is_empty() && now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
        let first = lock(&self.guards).first().cloned();
        self.deployment.sim.oracle.check(first.is_some(), || "no host got the lock".into());
        first
    }

    /// Requests the lock until it is granted, and then keeps it.
    async fn compete(self: Arc<Self>, host: Host) {
        let (sim, rng) = (&self.deployment.sim, &self.deployment.sim.rng);
        let mut guards =
            self.request.send(sim, &host, Wait::For(Duration::from_millis(MAX_WAIT_MS))).await;
        while guards.is_empty() {
            sleep(rng.millis(0..3_000)).await;
            if self.may_rivals_try() {
                let wait = if rng.chance(70) {
                    Wait::Never
                } else {
                    Wait::For(rng.millis(0..MAX_WAIT_MS))
                };
                guards = self.request.send(sim, &host, wait).await;
            }
        }
        join_all(guards.into_iter().map(|guard| self.keep(&host, Arc::new(guard)))).await;
    }

    /// See condition 3.
    fn may_rivals_try(&self) -> bool {
        let has_time = |(_, guard): &(_, Arc<LockGuard>)| guard.remaining() > self.request.ttl / 2;
        !self.are_rivals_paused.load(Ordering::Relaxed) && lock(&self.guards).iter().all(has_time)
    }

    /// Renews or extends the lock, and fails the schedule when it is lost.
    async fn keep(&self, host: &Host, guard: Arc<LockGuard>) {
        let Request { ttl, upkeep, progress_timeout, .. } = self.request;
        lock(&self.guards).push((host.index, guard.clone()));
        self.request.stop_unwanted_renewal(&guard);
        if upkeep == Upkeep::StartRenewal {
            guard.start_renewal().expect("the lock has just been granted");
        }
        let extend_in_time = async {
            if upkeep != Upkeep::Extend {
                return std::future::pending().await;
            }
            loop {
                sleep(guard.remaining().saturating_sub(ttl * 2 / 3)).await;
                if let Err(error) = guard.extend(ttl).await {
                    return format!("extend failed: {error}");
                }
            }
        };
        let report_in_time = async {
            let Some(timeout) = progress_timeout else { return std::future::pending().await };
            loop {
                sleep(timeout * percent(&self.deployment.sim).clamp(20, 99) / 100).await;
                guard.report_progress();
            }
        };
        let cause = tokio::select! {
            biased;
            reason = guard.lost() => reason.to_string(),
            error = extend_in_time => error,
            never = report_in_time => never,
        };
        let (name, key, request) = (&host.process.name, guard.key(), self.request);
        self.deployment
            .sim
            .oracle
            .fail(format!("{name} lost {key} needlessly: {cause}; {request:?}"));
    }

    /// Waits until the votes from before the last fault have expired and the lock has been renewed again.
    async fn finish(&self) {
        sleep(self.request.ttl * 3 / 2).await;
        self.check_guards();
    }

    fn check_guards(&self) {
        for (_, guard) in lock(&self.guards).iter() {
            let oracle = &self.deployment.sim.oracle;
            oracle.check(guard.is_valid(), || format!("{} is not valid at the end", guard.key()));
        }
    }
}
