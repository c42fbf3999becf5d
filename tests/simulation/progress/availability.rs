//! No false outage: while a majority of the nodes is healthy, no call on a held lock fails with `Unavailable`.
//!
//! A lock is won in a race, or while a minority is down, so it often has a bare majority. While it is healed and renewed,
//! hosts extend, inspect, join, adopt and release it. They also send bursts of requests for free keys and sets.
//!
//! # Conditions
//!
//! With all nodes healthy there are none, and rivals keep trying throughout. With a stopped or hung minority, these are the
//! exceptions of promise 3 in `docs/proofs.md`:
//!
//! 1. **An extend needs nodes that can be healed.** Rivals have stopped trying, and their attempts are undone. If a counter
//!    has moved, a lock with a chosen owner must already *stand*: a majority of working nodes has its key with exactly its token.
//! 2. **Joining, adoption, an extend by owner and `complete` need a lock that stands,** because they do not heal.
//! 3. **A release needs a majority that the lock has reached.** A node that was down at the grant counts after an extend.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{
    deployment::{Deployment, Fault, Host, MAX_ROUND_TRIP, RECONNECT_TIME, SETTLE_TIME},
    subject::KEY,
};
use crate::{LockGuard, LockRequest, OwnerToken, Result, simulation::world::Sim};

const LOCKS_PER_SCHEDULE: usize = 6;
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
const TTL: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Nodes {
    AllHealthy,
    FailedMinority,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Generated,
    ChosenOwner,
    Reader,
}

/// A held lock, and the nodes that have failed since its grant.
struct Held<'a> {
    deployment: &'a Deployment,
    host: &'a Host,
    kind: Kind,
    failed_nodes: Vec<usize>,
}

pub(super) async fn use_locks(sim: Arc<Sim>, nodes: Nodes) {
    let deployment =
        Deployment::start(sim.clone(), |builder| builder.ttl(TTL).node_timeout(NODE_TIMEOUT)).await;
    let rng = &sim.rng;
    for _ in 0..LOCKS_PER_SCHEDULE {
        deployment.send_burst(rng.pick(&deployment.hosts)).await;
        let kinds = [Kind::Generated, Kind::ChosenOwner, Kind::Reader];
        let kind = if sim.plan.unfenced { Kind::Generated } else { *rng.pick(&kinds) };
        let missed_nodes = if rng.chance(25) { deployment.random_minority() } else { Vec::new() };
        let (host, guard) = match &missed_nodes[..] {
            [] => deployment.win_against_rival(kind).await,
            nodes => deployment.win_during_outage(kind, nodes).await,
        };
        let mut held = Held { deployment: &deployment, host, kind, failed_nodes: Vec::new() };
        if nodes == Nodes::FailedMinority {
            sleep(MAX_ROUND_TRIP).await;
            held.failed_nodes = deployment.random_minority();
            deployment.fail(&held.failed_nodes, *rng.pick(&[Fault::Stop, Fault::Hang]));
            if rng.chance(50) {
                deployment.send_burst(rng.pick(&deployment.hosts)).await;
            }
        }
        tokio::select! {
            biased;
            () = held.use_and_end(guard, missed_nodes) => {}
            () = held.try_as_rival(), if nodes == Nodes::AllHealthy && rng.chance(50) => {}
        }
        deployment.recover(&held.failed_nodes);
        // A failed node may have missed the release, so wait for the longest TTL.
        sleep(4 * TTL).await;
    }
}

impl Deployment {
    fn request(&self, host: &Host, kind: Kind) -> LockRequest {
        let request = host.manager.lock(KEY);
        match kind {
            Kind::Generated => request,
            Kind::ChosenOwner => {
                let owner = OwnerToken::new(format!("chosen-{}", host.process.name));
                request.owner(owner.expect("valid owner token"))
            }
            Kind::Reader => request.shared(),
        }
    }

    async fn win(&self, host: &Host, kind: Kind) -> LockGuard {
        let (request, rng) = (self.request(host, kind), &self.sim.rng);
        let request =
            if rng.chance(40) { request.auto_renew_every(rng.millis(10..80)) } else { request };
        host.process.run(request.acquire()).await.expect("the lock is free")
    }

    /// Lets two hosts race, and cancels the loser's request.
    async fn win_against_rival(&self, kind: Kind) -> (&Host, LockGuard) {
        let first = self.sim.rng.index(self.hosts.len());
        let (host, rival) = (&self.hosts[first], self.next_host(&self.hosts[first]));
        let rival_kind = if kind == Kind::Reader { Kind::Generated } else { kind };
        let lose = async {
            loop {
                let guard = self.win(rival, rival_kind).await;
                rival.process.enter(|| drop(guard));
                sleep(SETTLE_TIME).await;
            }
        };
        tokio::select! {
            biased;
            guard = self.win(host, kind) => (host, guard),
            never = lose => never,
        }
    }

    async fn win_during_outage(&self, kind: Kind, nodes: &[usize]) -> (&Host, LockGuard) {
        let host = self.sim.rng.pick(&self.hosts);
        self.fail(nodes, Fault::Stop);
        // A node whose connection broke under the acquire may have granted it, and is healed only after a majority's reply.
        self.connect().await;
        let guard = self.win(host, kind).await;
        self.recover(nodes);
        sleep(RECONNECT_TIME).await;
        (host, guard)
    }

    fn next_host(&self, host: &Host) -> &Host {
        &self.hosts[(host.index + 1) % self.hosts.len()]
    }
}

impl Held<'_> {
    async fn use_and_end(&self, guard: LockGuard, mut missed_nodes: Vec<usize>) {
        let rng = &self.deployment.sim.rng;
        let other = self.deployment.next_host(self.host);
        for _ in 0..rng.range(0..4) {
            let max_delay = *rng.pick(&[1, 30, 100]);
            sleep(rng.millis(0..max_delay)).await;
            if rng.chance(85) {
                missed_nodes.clear();
                // Several extends with different TTLs may overlap.
                let second = async {
                    if rng.chance(30) {
                        sleep(rng.millis(0..10)).await;
                        self.extend(self.host, &guard).await;
                    }
                };
                tokio::join!(self.extend(self.host, &guard), second);
            } else {
                self.call(other, "inspect", || false, other.manager.inspect(KEY)).await;
            }
        }
        self.end(guard, &missed_nodes).await;
    }

    async fn end(&self, guard: LockGuard, missed_nodes: &[usize]) {
        let rng = &self.deployment.sim.rng;
        let other = self.deployment.next_host(self.host);
        let (owner, stands) = (guard.owner_token().clone(), self.stands(&guard));
        match rng.range(0..5) {
            0 if self.kind == Kind::ChosenOwner => {
                let request = other.manager.lock(KEY).owner(owner).wait_timeout(4 * NODE_TIMEOUT);
                let joined =
                    self.call(other, "join", || !stands, request.acquire_or_extend()).await;
                self.extend_and_release(other, joined).await;
                self.host.process.enter(|| drop(guard));
            }
            1 if self.kind != Kind::Reader => {
                let ticket = self.host.process.enter(|| guard.into_ticket());
                let adopted =
                    self.call(other, "adopt", || !stands, other.manager.adopt(ticket)).await;
                self.extend_and_release(other, adopted).await;
            }
            2 => {
                self.host.process.enter(|| guard.forget());
                if self.kind != Kind::Reader && rng.chance(50) {
                    self.deployment.sim.oracle.on_extend_by_owner(&owner);
                    let extend = other.manager.try_extend(KEY, &owner, TTL);
                    self.call(other, "extend by owner", || !stands, extend).await;
                }
                self.call(other, "release by owner", || false, other.manager.release(KEY, &owner))
                    .await;
            }
            3 if self.kind != Kind::Reader => {
                self.call(self.host, "complete", || !stands, guard.complete(TTL)).await;
            }
            _ => {
                let is_reached = |node: &usize| {
                    !missed_nodes.contains(node) && !self.failed_nodes.contains(node)
                };
                let reached_count = (0..self.deployment.servers.len()).filter(is_reached).count();
                let is_exception = reached_count < self.deployment.majority_size();
                self.call(self.host, "release", || is_exception, guard.release()).await;
            }
        }
    }

    async fn extend_and_release(&self, host: &Host, guard: Option<LockGuard>) {
        let Some(guard) = guard else { return };
        self.extend(host, &guard).await;
        self.call(host, "release", || false, guard.release()).await;
    }

    async fn extend(&self, host: &Host, guard: &LockGuard) {
        let ttl = TTL * *self.deployment.sim.rng.pick(&[1, 2, 6]) / 2;
        let must_heal = self.kind == Kind::ChosenOwner && !self.stands(guard);
        let is_exception = || must_heal && self.has_moved_counter(guard);
        self.call(host, "try_extend", is_exception, guard.try_extend(ttl)).await;
    }

    /// Makes a call, and checks that it reports no outage, unless a node has failed and the call `is_exception`.
    async fn call<T>(
        &self,
        host: &Host,
        name: &str,
        is_exception: impl Fn() -> bool,
        call: impl Future<Output = Result<T>>,
    ) -> Option<T> {
        let oracle = &self.deployment.sim.oracle;
        self.deployment.log(host, format_args!("calls {name}"));
        let result = host.process.run(call).await;
        self.deployment.log(host, format_args!("{name}: {:?}", result.as_ref().map(drop)));
        if let Err(error) = &result {
            oracle.check_cause(error);
            let may_fail = is_exception() && !self.failed_nodes.is_empty();
            oracle.check(may_fail || !error.is_unavailable(), || {
                format!("false outage in {name} of a {:?} lock: {error}", self.kind)
            });
        }
        result.ok()
    }

    /// Whether a majority of working nodes has the lock's key, and its token as their counter.
    fn stands(&self, guard: &LockGuard) -> bool {
        let servers = self.deployment.servers.iter().enumerate();
        let agreeing = servers.filter(|(node, server)| {
            let (value, counter) = server.value_and_counter(KEY);
            !self.failed_nodes.contains(node)
                && value.as_ref() == Some(guard.owner_token())
                && counter == guard.fencing_token().get()
        });
        agreeing.count() >= self.deployment.majority_size()
    }

    /// Whether the counter of a working node is beyond the lock's token.
    fn has_moved_counter(&self, guard: &LockGuard) -> bool {
        self.deployment.servers.iter().enumerate().any(|(node, server)| {
            !self.failed_nodes.contains(&node)
                && server.value_and_counter(KEY).1 > guard.fencing_token().get()
        })
    }

    /// Tries to take the lock, until this future is dropped.
    async fn try_as_rival(&self) {
        let (rival, rng) = (self.deployment.next_host(self.host), &self.deployment.sim.rng);
        loop {
            sleep(rng.millis(0..40)).await;
            let attempt = rival.manager.lock(KEY).try_acquire();
            let guard = self.call(rival, "try_acquire", || false, attempt).await;
            rival.process.enter(|| drop(guard));
        }
    }
}
