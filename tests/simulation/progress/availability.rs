//! No false outage: while a majority of the nodes is healthy, no call on a held lock fails with `Unavailable`.
//!
//! A lock is won in a race, or while a minority is down, so it often has a bare majority. While it is healed and renewed,
//! hosts extend, inspect, join, adopt and release it.
//!
//! # Conditions
//!
//! With all nodes healthy there are none, and rivals keep trying throughout. With a stopped or hung minority, these are the
//! exceptions of promise 3 in `docs/promises.md`:
//!
//! 1. **An extend needs nodes that can be healed.** Rivals have stopped trying, and their attempts are undone. A lock with
//!    a chosen owner or an adopted one must already *stand*: a majority of working nodes has its key with exactly its token.
//! 2. **Joining, adoption and `complete` need a lock that stands,** because they do not heal.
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
        let kinds = [Kind::Generated, Kind::ChosenOwner, Kind::Reader];
        let kind = if sim.plan.unfenced { Kind::Generated } else { *rng.pick(&kinds) };
        let has_missed_nodes = rng.chance(25);
        let (host, guard) = match has_missed_nodes {
            true => deployment.win_during_outage(kind).await,
            false => deployment.win_against_rival(kind).await,
        };
        let mut held = Held { deployment: &deployment, host, kind, failed_nodes: Vec::new() };
        if nodes == Nodes::FailedMinority {
            sleep(MAX_ROUND_TRIP).await;
            held.failed_nodes = deployment.random_minority();
            deployment.fail(&held.failed_nodes, *rng.pick(&[Fault::Stop, Fault::Hang]));
        }
        tokio::select! {
            biased;
            () = held.use_and_end(guard, has_missed_nodes) => {}
            () = held.try_as_rival(), if nodes == Nodes::AllHealthy && rng.chance(50) => {}
        }
        deployment.recover(&held.failed_nodes);
        // A failed node may have missed the release, so wait for the longest TTL.
        sleep(4 * TTL).await;
        deployment.connect().await;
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

    async fn win_during_outage(&self, kind: Kind) -> (&Host, LockGuard) {
        let (host, nodes) = (self.sim.rng.pick(&self.hosts), self.random_minority());
        self.fail(&nodes, Fault::Stop);
        // A node whose connection broke under the acquire may have granted it, and is healed only after a majority's reply.
        self.connect().await;
        let guard = self.win(host, kind).await;
        self.recover(&nodes);
        sleep(RECONNECT_TIME).await;
        (host, guard)
    }

    fn next_host(&self, host: &Host) -> &Host {
        &self.hosts[(host.index + 1) % self.hosts.len()]
    }
}

impl Held<'_> {
    async fn use_and_end(&self, guard: LockGuard, mut has_missed_nodes: bool) {
        let rng = &self.deployment.sim.rng;
        let other = self.deployment.next_host(self.host);
        for _ in 0..rng.range(0..4) {
            let max_delay = *rng.pick(&[1, 30, 100]);
            sleep(rng.millis(0..max_delay)).await;
            if rng.chance(85) {
                has_missed_nodes = false;
                // Several extends with different TTLs may overlap.
                let second = async {
                    if rng.chance(30) {
                        sleep(rng.millis(0..10)).await;
                        self.extend(self.host, &guard, self.kind == Kind::ChosenOwner).await;
                    }
                };
                tokio::join!(
                    self.extend(self.host, &guard, self.kind == Kind::ChosenOwner),
                    second
                );
            } else {
                self.call(other, "inspect", false, other.manager.inspect(KEY)).await;
            }
        }
        let (owner, stands) = (guard.owner_token().clone(), self.stands(&guard));
        match rng.range(0..5) {
            0 if self.kind == Kind::ChosenOwner => {
                let request = other.manager.lock(KEY).owner(owner).wait_timeout(4 * NODE_TIMEOUT);
                let joined = self.call(other, "join", !stands, request.acquire_or_extend()).await;
                self.extend_and_release(other, joined).await;
                self.host.process.enter(|| drop(guard));
            }
            1 if self.kind != Kind::Reader => {
                let ticket = self.host.process.enter(|| guard.into_ticket());
                let adopted = self.call(other, "adopt", !stands, other.manager.adopt(ticket)).await;
                self.extend_and_release(other, adopted).await;
            }
            2 => {
                self.host.process.enter(|| guard.forget());
                self.call(other, "release by owner", false, other.manager.release(KEY, &owner))
                    .await;
            }
            3 if self.kind != Kind::Reader => {
                self.call(self.host, "complete", !stands, guard.complete(TTL)).await;
            }
            _ => drop(self.call(self.host, "release", has_missed_nodes, guard.release()).await),
        }
    }

    async fn extend_and_release(&self, host: &Host, guard: Option<LockGuard>) {
        let Some(guard) = guard else { return };
        self.extend(host, &guard, true).await;
        self.call(host, "release", false, guard.release()).await;
    }

    async fn extend(&self, host: &Host, guard: &LockGuard, must_stand: bool) {
        let ttl = TTL * *self.deployment.sim.rng.pick(&[1, 2, 6]) / 2;
        let is_exception = must_stand && !self.stands(guard);
        self.call(host, "try_extend", is_exception, guard.try_extend(ttl)).await;
    }

    /// Makes a call, and checks that it reports no outage, unless a node has failed and the call `is_exception`.
    async fn call<T>(
        &self,
        host: &Host,
        name: &str,
        is_exception: bool,
        call: impl Future<Output = Result<T>>,
    ) -> Option<T> {
        let oracle = &self.deployment.sim.oracle;
        self.deployment.log(host, format_args!("calls {name}"));
        let result = host.process.run(call).await;
        self.deployment.log(host, format_args!("{name}: {:?}", result.as_ref().map(drop)));
        if let Err(error) = &result {
            oracle.check_cause(error);
            let may_fail = is_exception && !self.failed_nodes.is_empty();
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

    /// Tries to take the lock, until this future is dropped.
    async fn try_as_rival(&self) {
        let (rival, rng) = (self.deployment.next_host(self.host), &self.deployment.sim.rng);
        loop {
            sleep(rng.millis(0..40)).await;
            let attempt = rival.manager.lock(KEY).try_acquire();
            let guard = self.call(rival, "try_acquire", false, attempt).await;
            rival.process.enter(|| drop(guard));
        }
    }
}
