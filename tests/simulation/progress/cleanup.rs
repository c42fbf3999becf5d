//! No leftovers: once all guards of a lock have been released or dropped, no node has its key.
//!
//! This covers guards that have joined a lock with `acquire_or_extend`, adopted tickets, and `LockManager::release`.
//!
//! # Conditions
//!
//! 1. No node, connection or process fails.
//! 2. A guard that is forgotten or turned into a ticket has no command in flight. It sends no release, so nothing
//!    would remove a key that such a command sets after another host's release.
//!
//! If a minority stops or hangs after the grant, `LockManager::release` still removes the key from the other nodes, and
//! waits for the failed ones only once.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    deployment::{Deployment, Fault, Host, SETTLE_TIME},
    subject::KEY,
};
use crate::{
    LockGuard, OwnerToken, Result,
    simulation::{process::now, world::Sim},
};

const LOCKS_PER_SCHEDULE: usize = 8;
/// Longer than a schedule, so that only a release removes a key.
const TTL: Duration = Duration::from_secs(900);
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// A request can be blocked by a leftover key, which the check then reports.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn end_locks(sim: Arc<Sim>) {
    let deployment =
        Deployment::start(sim.clone(), |builder| builder.ttl(TTL).node_timeout(NODE_TIMEOUT)).await;
    for _ in 0..LOCKS_PER_SCHEDULE {
        // A command that is repeated after `NOSCRIPT` runs after those that were sent later.
        deployment
            .servers
            .iter()
            .filter(|_| sim.rng.chance(30))
            .for_each(|server| server.flush_scripts());
        // Each lock brings the counters closer together, so move one ahead again.
        if sim.rng.chance(60) {
            sim.rng.pick(&deployment.servers).seed_counters_ahead();
        }
        match sim.rng.range(0..6) {
            0 => deployment.adopt_and_end().await,
            1 => deployment.release_by_owner().await,
            2 => deployment.join_and_end_independently().await,
            _ => deployment.join_and_end_in_turn().await,
        }
        deployment.check_no_keys(&[]).await;
    }
    deployment.release_by_owner_with_failed_minority().await;
}

fn common_owner() -> OwnerToken {
    OwnerToken::new("chosen-by-all").expect("valid owner token")
}

impl Deployment {
    /// Several hosts get a guard for one lock. When all have returned, one guard after another ends.
    async fn join_and_end_in_turn(&self) {
        self.sim.trace.log("plan", "hosts join a lock, and end it in turn");
        let hosts = self.random_hosts();
        let guards = join_all(hosts.iter().map(|host| self.join(host))).await;
        for (host, guard) in hosts.into_iter().zip(guards) {
            self.hold_and_end(host, guard).await;
        }
    }

    /// Several hosts get a guard for one owner. Each guard may end while the other requests are in flight.
    async fn join_and_end_independently(&self) {
        self.sim.trace.log("plan", "hosts join a lock, and end it independently");
        let join_and_end = async |host| self.hold_and_end(host, self.join(host).await).await;
        join_all(self.random_hosts().into_iter().map(join_and_end)).await;
    }

    async fn adopt_and_end(&self) {
        self.sim.trace.log("plan", "hosts adopt a ticket");
        let (first, guard) = self.win_race().await;
        let ticket = first.process.enter(|| guard.into_ticket());
        let adopt_and_end = async |host: &Host| {
            sleep(self.sim.rng.millis(0..5)).await;
            let guard = host.process.run(host.manager.adopt(ticket.clone())).await;
            self.hold_and_end(host, guard).await;
        };
        let hosts = self.random_hosts();
        if hosts.last().is_some_and(|last| last.index == hosts[0].index) {
            // A manager's second adoption may follow the release of its first.
            self.sim.oracle.exempt(ticket.owner_token());
        }
        join_all(hosts[self.sim.rng.index(2)..].iter().copied().map(adopt_and_end)).await;
    }

    /// A host releases the lock by its owner token. The lock's guard is forgotten before that, or ends afterwards.
    async fn release_by_owner(&self) {
        self.sim.trace.log("plan", "a host releases a lock by its owner token");
        let (first, guard) = self.win_race().await;
        let (owner, mut guard) = (guard.owner_token().clone(), Some(guard));
        if let Some(guard) = guard.take_if(|_| self.sim.rng.chance(60)) {
            first.process.enter(|| guard.forget());
        }
        let other = &self.hosts[(first.index + 1) % self.hosts.len()];
        let result = other.process.run(other.manager.release(KEY, &owner)).await;
        self.log(other, format_args!("released {owner} without a guard: {result:?}"));
        self.sim.oracle.check_result(&result);
        if let Some(guard) = guard {
            self.hold_and_end(first, Ok(guard)).await;
        }
    }

    async fn release_by_owner_with_failed_minority(&self) {
        self.sim
            .trace
            .log("plan", "a minority fails, and a host releases a lock by its owner token");
        let (first, guard) = self.win_race().await;
        let owner = guard.owner_token().clone();
        first.process.enter(|| guard.forget());
        let failed_nodes = self.random_minority();
        self.fail(&failed_nodes, *self.sim.rng.pick(&[Fault::Stop, Fault::Hang]));
        let (other, started) = (self.sim.rng.pick(&self.hosts), now());
        let result = other.process.run(other.manager.release(KEY, &owner)).await;
        let elapsed = now() - started;
        self.log(other, format_args!("released {owner} without a guard: {result:?}"));
        self.sim.oracle.check_result(&result);
        self.check_no_keys(&failed_nodes).await;
        self.sim.oracle.check(elapsed <= NODE_TIMEOUT + SETTLE_TIME, || {
            format!("a release by owner token took {elapsed:?}")
        });
    }

    async fn check_no_keys(&self, failed_nodes: &[usize]) {
        sleep(2 * SETTLE_TIME).await;
        let servers = self.servers.iter().enumerate();
        for (_, server) in servers.filter(|(node, _)| !failed_nodes.contains(node)) {
            let (name, locks) = (&server.name, server.locks());
            self.sim.oracle.check(locks.is_empty(), || format!("{name}: left behind: {locks:?}"));
        }
    }

    /// Two or three hosts, in random order. The third may be the first again, whose guards then share a manager.
    fn random_hosts(&self) -> Vec<&Host> {
        let mut hosts: Vec<_> = self.hosts.iter().collect();
        hosts.sort_by_cached_key(|_| self.sim.rng.next());
        hosts.truncate(*self.sim.rng.pick(&[2, 2, 3]));
        if hosts.len() == 2 && self.sim.rng.chance(40) {
            hosts.push(hosts[0]);
        }
        hosts
    }

    async fn join(&self, host: &Host) -> Result<LockGuard> {
        let rng = &self.sim.rng;
        let spread = *rng.pick(&[2, 6, 20]);
        sleep(rng.millis(0..spread)).await;
        let request = host.manager.lock(KEY).owner(common_owner()).wait_timeout(WAIT_TIMEOUT);
        let request =
            if rng.chance(50) { request.auto_renew_every(rng.millis(5..40)) } else { request };
        self.log(host, "calls acquire_or_extend");
        host.process.run(request.acquire_or_extend()).await
    }

    /// Lets hosts race for the lock, and returns the winner once the other requests are cancelled and undone.
    async fn win_race(&self) -> (&Host, LockGuard) {
        let hosts = self.random_hosts();
        let is_chosen = self.sim.rng.chance(50);
        let acquire = async |host: &Host| {
            let request = host.manager.lock(KEY);
            let owner = OwnerToken::new(format!("chosen-{}", host.process.name))
                .expect("valid owner token");
            let request = if is_chosen { request.owner(owner) } else { request };
            host.process.run(request.acquire()).await.expect("the lock is free")
        };
        let winner = tokio::select! {
            biased;
            guard = acquire(hosts[0]) => (hosts[0], guard),
            guard = acquire(hosts[1]) => (hosts[1], guard),
        };
        sleep(SETTLE_TIME).await;
        winner
    }

    /// Holds the guard briefly, sometimes extends it, and releases or drops it.
    async fn hold_and_end(&self, host: &Host, guard: Result<LockGuard>) {
        let rng = &self.sim.rng;
        self.sim.oracle.check_result(&guard);
        let guard = match guard {
            Ok(guard) => guard,
            Err(error) => return self.log(host, format_args!("has no guard: {error}")),
        };
        self.log(host, format_args!("has a guard with token {}", guard.fencing_token()));
        let max_hold = *rng.pick(&[1, 10, 60]);
        sleep(rng.millis(0..max_hold)).await;
        if rng.chance(50) {
            let result = host.process.run(guard.extend(TTL)).await;
            self.log(host, format_args!("extended: {result:?}"));
            self.sim.oracle.check_result(&result);
        }
        if rng.chance(40) {
            self.log(host, "drops its guard");
            return host.process.enter(|| drop(guard));
        }
        self.log(host, "releases its guard");
        let result = host.process.run(guard.release()).await;
        self.log(host, format_args!("released: {result:?}"));
        self.sim.oracle.check_result(&result);
    }
}
