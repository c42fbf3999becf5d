//! Simulated clients, and the workers that acquire locks through every API that the crate offers.

use std::{
    future::Future,
    pin::Pin,
    slice::from_ref,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{
    oracle::GuardId,
    plan::{Kind, Role, SEMAPHORE},
    process::{Process, now},
    server::Server,
    world::Sim,
};
use crate::{LockGuard, LockManager, LockRequest, Node, OwnerToken, Result, Retry, rt::lock};

pub(super) const FOREVER: Duration = Duration::from_secs(100_000);
/// The key under which a `lock_all` request is registered as a waiter.
pub(super) const ALL_KEYS: &str = "all keys";

/// Sets the TTL of a request of any type, if there is one. The request types share no trait.
macro_rules! with_ttl {
    ($request:expr, $ttl:expr) => {
        match $ttl {
            Some(ttl) => $request.ttl(ttl),
            None => $request,
        }
    };
}
pub(super) use with_ttl;

/// A process and its manager.
pub(super) struct Client {
    pub(super) process: Arc<Process>,
    manager: Mutex<LockManager>,
    servers: Vec<Arc<Server>>,
}

impl Client {
    pub(super) fn new(process: Arc<Process>, servers: Vec<Arc<Server>>) -> Arc<Self> {
        let manager = Mutex::new(build_manager(&servers));
        Arc::new(Self { process, manager, servers })
    }

    pub(super) fn manager(&self) -> LockManager {
        lock(&self.manager).clone()
    }

    /// Installs a new manager and returns the old one. Guards and calls of the old manager keep running.
    pub(super) fn replace_manager(&self) -> LockManager {
        std::mem::replace(&mut lock(&self.manager), build_manager(&self.servers))
    }
}

fn build_manager(servers: &[Arc<Server>]) -> LockManager {
    let nodes = servers.iter().map(|server| Node::simulated(server.clone()));
    let plan = &servers[0].sim.plan;
    let builder = LockManager::quorum(nodes).fencing_retention(plan.retention);
    let builder = if plan.unfenced { builder.unfenced() } else { builder };
    let builder = match plan.kind.quarantine() {
        // Waiters must outlast the outage that the quarantine causes.
        Some(max_ttl) => builder.restart_quarantine(max_ttl).outage_patience(Duration::MAX),
        None => builder,
    };
    let manager = builder.build().expect("valid settings");
    servers[0].sim.oracle.register_manager(&manager);
    manager
}

/// A task of a client that acquires locks one after another.
pub(super) struct Worker {
    pub(super) sim: Arc<Sim>,
    pub(super) clients: Vec<Arc<Client>>,
    /// The index of this worker's client in `clients`.
    pub(super) client_index: usize,
    pub(super) number: usize,
}

/// The API that a worker uses to acquire a lock.
#[derive(Clone, Copy, Debug)]
enum Method {
    Acquire,
    AcquireWithin,
    AcquireRetrying,
    TryAcquire,
    AcquireOrExtend,
    Run,
    RunOnce,
}

impl Worker {
    pub(super) async fn work(self) {
        let rng = &self.sim.rng;
        if self.sim.plan.kind.is_busy() {
            return Box::pin(self.lock_in_loop()).await;
        }
        for _ in 0..self.sim.plan.rounds {
            sleep(rng.millis(0..300)).await;
            if self.sim.is_stopping() {
                return;
            }
            Box::pin(self.run_round()).await;
        }
    }

    /// Runs one round without an initial delay.
    pub(super) async fn run_single_round(self) {
        Box::pin(self.run_round()).await;
    }

    pub(super) fn client(&self) -> &Arc<Client> {
        &self.clients[self.client_index]
    }

    pub(super) fn log(&self, message: impl std::fmt::Display) {
        let name = &self.client().process.name;
        self.sim.trace.log(format_args!("{name}.{}", self.number), message);
    }

    /// Acquires, holds and ends one lock, using a randomly chosen API.
    async fn run_round(&self) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        if sim.plan.kind == Kind::Elections {
            return self.election_round().await;
        }
        if sim.plan.keys.len() > 1 && rng.chance(10) {
            return self.lock_all_round().await;
        }
        if sim.plan.kind == Kind::Slots && rng.chance(80) {
            return self.semaphore_round().await;
        }
        let key = rng.pick(&sim.plan.keys).clone();
        let role = sim.plan.role(rng);
        let method = self.method(role);
        let (request, has_explicit_owner) = self.request(&key, role, method);
        let joins = has_explicit_owner && matches!(method, Method::AcquireOrExtend);
        let started = now();
        let cancel_after = if rng.chance(25) { rng.millis(0..120) } else { FOREVER };
        if matches!(method, Method::RunOnce) {
            return Box::pin(self.run_once(&key, request, cancel_after)).await;
        }
        if matches!(method, Method::Run) {
            let held = Mutex::new(None);
            let work = async |guard: &LockGuard| {
                *lock(&held) = Some(GuardId::of(guard));
                sim.oracle.acquired(&self.client().process, guard, started, joins);
                sleep(rng.millis(0..200)).await;
                sim.oracle.on_release_start(guard);
            };
            let outcome = self.wait_as(role, from_ref(&key), cancel_after, request.run(work)).await;
            if let Some(held) = lock(&held).take() {
                // The guard is also gone if the call was cancelled or the lock was lost.
                sim.oracle.on_guard_gone(held);
            }
            return self.record_outcome(outcome.map(|outcome| outcome.map(drop)));
        }
        let future: Pin<Box<dyn Future<Output = Result<LockGuard>> + Send>> =
            acquire_with(method, request, rng);
        let outcome = self.wait_as(role, from_ref(&key), cancel_after, future).await;
        match outcome {
            Some(Ok(guard)) => {
                sim.oracle.acquired(&self.client().process, &guard, started, joins);
                self.hold(guard).await;
            }
            outcome => self.record_outcome(outcome.map(|outcome| outcome.map(drop))),
        }
    }

    fn method(&self, role: Role) -> Method {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let methods = [
            Method::Acquire,
            Method::Acquire,
            Method::Acquire,
            Method::AcquireWithin,
            Method::AcquireRetrying,
        ];
        match rng.range(0..10) {
            0 => Method::TryAcquire,
            1 if role == Role::Writer => Method::AcquireOrExtend,
            2 => Method::Run,
            3..=8 if sim.plan.kind.uses_run_once() => Method::RunOnce,
            3..=6 if sim.plan.kind.has_common_owner() => Method::AcquireOrExtend,
            _ => *rng.pick(&methods),
        }
    }

    /// Builds a request with random options. Also returns whether it has an explicit owner token.
    fn request(&self, key: &str, role: Role, method: Method) -> (LockRequest, bool) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let ttl = sim.plan.request_ttl(rng);
        let mut request = with_ttl!(self.client().manager().lock(key), ttl);
        if rng.chance(30) {
            request = request.auto_renew();
        }
        if role == Role::Reader {
            self.log(format_args!("{method:?} {key} ttl {ttl:?}, shared"));
            return (request.shared(), false);
        }
        if rng.chance(10) {
            request = request.min_hold(rng.millis(0..600));
        }
        let wants_owner = matches!(method, Method::AcquireOrExtend) || rng.chance(10);
        let wants_owner = wants_owner || sim.plan.kind.has_common_owner() && rng.chance(60);
        let has_explicit_owner = wants_owner && sim.plan.explicit_owners;
        if has_explicit_owner {
            request = request.owner(self.owner());
        }
        self.log(format_args!(
            "{method:?} {key} ttl {ttl:?}{}",
            if has_explicit_owner { ", explicit owner" } else { "" }
        ));
        (request, has_explicit_owner)
    }

    /// Acquires any free slot of the semaphore.
    async fn semaphore_round(&self) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let ttl = sim.plan.request_ttl(rng);
        let mut request =
            with_ttl!(self.client().manager().semaphore(SEMAPHORE, sim.plan.keys.len()), ttl);
        if rng.chance(30) {
            request = request.auto_renew();
        }
        if rng.chance(10) {
            request = request.min_hold(rng.millis(0..600));
        }
        let (choice, started) = (rng.range(0..10), now());
        self.log(format_args!("semaphore, ttl {ttl:?}, method {choice}"));
        let future: Pin<Box<dyn Future<Output = Result<LockGuard>> + Send>> = match choice {
            0 | 1 => Box::pin(request.try_acquire()),
            2 => Box::pin(request.wait_timeout(rng.millis(0..2_000)).acquire()),
            3 => Box::pin(request.retry(random_retry(rng)).acquire()),
            _ => Box::pin(request.acquire()),
        };
        let cancel_after = if rng.chance(25) { rng.millis(0..120) } else { FOREVER };
        match self.wait_or_cancel(&sim.plan.keys, cancel_after, future).await {
            Some(Ok(guard)) => {
                sim.oracle.acquired(&self.client().process, &guard, started, false);
                self.hold(guard).await;
            }
            outcome => self.record_outcome(outcome.map(|outcome| outcome.map(drop))),
        }
    }

    /// Acquires all keys with `lock_all`, then holds each guard independently.
    async fn lock_all_round(&self) {
        let (sim, rng) = (&self.sim, &self.sim.rng);
        let ttl = sim.plan.request_ttl(rng);
        let request =
            with_ttl!(self.client().manager().lock_all(sim.plan.keys.iter().cloned()), ttl);
        self.log(format_args!("lock_all, ttl {ttl:?}"));
        let started = now();
        let cancel_after = if rng.chance(25) { rng.millis(0..120) } else { FOREVER };
        // Its refusals count against the refusal budget, so its waiting time must count too. It is registered under a
        // placeholder key, because it may rightly wait for one key while another is free.
        let outcome = self
            .wait_or_cancel(&[ALL_KEYS.to_owned()], cancel_after, Box::pin(request.acquire()))
            .await;
        match outcome {
            Some(Ok(set)) => {
                let guards = set.into_guards();
                for guard in &guards {
                    sim.oracle.acquired(&self.client().process, guard, started, false);
                }
                join_all(guards.into_iter().map(|guard| self.hold(guard))).await;
            }
            outcome => self.record_outcome(outcome.map(|outcome| outcome.map(drop))),
        }
    }

    pub(super) fn record_outcome(&self, outcome: Option<Result<()>>) {
        outcome.iter().for_each(|result| self.sim.oracle.check_result(result));
        match outcome {
            Some(Ok(())) => self.log("done"),
            Some(Err(error)) => self.log(format_args!("failed: {error}")),
            None => self.log("cancelled"),
        }
    }

    /// [`wait_as`](Self::wait_as) for a writer.
    pub(super) fn wait_or_cancel<T>(
        &self,
        keys: &[String],
        cancel_after: Duration,
        future: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        self.wait_as(Role::Writer, keys, cancel_after, future)
    }

    /// Awaits `future` as a registered waiter for `keys`. Returns `None` after `cancel_after` or an abort.
    pub(super) async fn wait_as<T>(
        &self,
        role: Role,
        keys: &[String],
        cancel_after: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let register = |key: &String| self.sim.register_waiter(key, role, &self.client().process);
        let _waiters: Vec<_> = keys.iter().map(register).collect();
        tokio::select! {
            biased;
            outcome = future => Some(outcome),
            () = sleep(cancel_after) => None,
            () = self.sim.aborted() => None,
        }
    }

    /// This worker's explicit owner token.
    fn owner(&self) -> OwnerToken {
        if self.sim.plan.kind.has_common_owner() {
            return OwnerToken::new("chosen-by-all").expect("valid owner token");
        }
        // Each pair of workers in a process has the same token.
        let name = format!("chosen-{}.{}", self.client().process.name, self.number / 2);
        OwnerToken::new(name).expect("valid owner token")
    }
}

/// A random retry policy with a limited number of retries.
fn random_retry(rng: &super::dice::SimRng) -> Retry {
    let random_retry = Retry::jittered(rng.millis(0..30), rng.millis(0..60));
    random_retry.max_retries(u32::try_from(rng.range(0..8)).expect("fits in u32"))
}

fn acquire_with(
    method: Method,
    request: LockRequest,
    rng: &super::dice::SimRng,
) -> Pin<Box<dyn Future<Output = Result<LockGuard>> + Send>> {
    match method {
        Method::Acquire | Method::Run | Method::RunOnce => Box::pin(request.acquire()),
        Method::AcquireWithin => Box::pin(request.wait_timeout(rng.millis(0..2_000)).acquire()),
        Method::AcquireRetrying => Box::pin(request.retry(random_retry(rng)).acquire()),
        Method::TryAcquire => Box::pin(request.try_acquire()),
        Method::AcquireOrExtend => Box::pin(request.acquire_or_extend()),
    }
}
