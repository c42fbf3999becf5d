//! Sets up the servers, clients and workers of a schedule, runs it and performs the final checks.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    chaos::Chaos,
    client::{ALL_KEYS, Client, Worker},
    dice::SimRng,
    links::Links,
    oracle::Oracle,
    plan::{Kind, Plan, Role},
    process::{self, Process},
    progress::{self, Races},
    server::Server,
    trace::{Trace, Tracing},
};
use crate::{
    rt::{lock, random},
    types::validity::majority_size,
};

/// How long a waiter may sleep while its key is free.
///
/// A leftover key on the first probed node can refuse two attempts, which are about two seconds apart.
const MAX_WAKE_DELAY: Duration = Duration::from_secs(8);
/// [`MAX_WAKE_DELAY`] for schedules without faults, where every notice arrives and only contenders cause delays. It is
/// shorter than the fallback poll interval, so polling cannot hide a lost wake-up.
const MAX_CALM_WAKE_DELAY: Duration = Duration::from_millis(1_500);
/// How long the workers may take to finish once fault injection has stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than any schedule.
const SCHEDULE_TIMEOUT: Duration = Duration::from_secs(600);

/// The state shared by all tasks of a schedule.
pub(crate) struct Sim {
    pub(super) plan: Plan,
    pub(super) rng: SimRng,
    pub(super) trace: Arc<Trace>,
    pub(super) oracle: Oracle,
    pub(super) links: Links,
    /// Whether faults are currently being injected.
    faults_enabled: AtomicBool,
    /// Set when workers must not start new rounds.
    is_stopping: AtomicBool,
    aborted: AtomicBool,
    abort_notify: Notify,
    tasks: Mutex<JoinSet<()>>,
    waiters: Mutex<BTreeMap<u64, WaitingWorker>>,
    /// The number of finished waits for a lock, and their total duration.
    wait_stats: Mutex<(usize, Duration)>,
}

/// A worker that is waiting for a lock.
struct WaitingWorker {
    key: String,
    role: Role,
    process: Arc<Process>,
    since: Instant,
}

/// The result of a schedule.
pub(super) struct Outcome {
    pub(super) failure: Option<String>,
    pub(super) trace: Vec<String>,
    pub(super) checks: u64,
    pub(super) have_readers_overlapped: bool,
    pub(super) races: Races,
}

/// Runs the schedule for `kind` and `seed`.
pub(super) fn run(kind: Kind, seed: u64, tracing: Tracing) -> Outcome {
    random::seeded::seed(Some(seed));
    process::suspend(Some(Duration::ZERO));
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
    let sim = runtime.block_on(async {
        let sim = Sim::new(kind, seed, tracing);
        let schedule = async {
            match kind {
                Kind::Progress(scenario) => Box::pin(progress::run(scenario, sim.clone())).await,
                _ => World::new(sim.clone()).run().await,
            }
        };
        tokio::select! {
            biased;
            () = sim.oracle.failed.notified() => {}
            finished = timeout(SCHEDULE_TIMEOUT, schedule) => {
                sim.oracle.check(finished.is_ok(), || "the schedule timed out".into());
            }
        }
        sim
    });
    let failure = sim.oracle.failure();
    // The failure was read first, so oracle checks that run during the runtime's shutdown are ignored.
    drop(runtime);
    let has_panicked = process::take_panic();
    process::suspend(None);
    random::seeded::seed(None);
    Outcome {
        failure: failure.or_else(|| has_panicked.then(|| "a task panicked".into())),
        trace: sim.trace.lines(),
        checks: sim.oracle.checks(),
        have_readers_overlapped: sim.oracle.have_readers_overlapped(),
        races: sim.oracle.races(),
    }
}

impl Sim {
    fn new(kind: Kind, seed: u64, tracing: Tracing) -> Arc<Self> {
        let rng = SimRng::new(seed);
        let plan = Plan::new(kind, seed, &rng);
        let trace = Arc::new(Trace::start(tracing));
        trace.log("plan", format!("seed {seed}: {plan:?}"));
        Arc::new(Self {
            oracle: Oracle::new(plan.clone(), trace.clone()),
            plan,
            rng,
            trace,
            links: Links::default(),
            faults_enabled: AtomicBool::new(kind.has_faults()),
            is_stopping: AtomicBool::new(false),
            aborted: AtomicBool::new(false),
            abort_notify: Notify::new(),
            tasks: Mutex::default(),
            waiters: Mutex::default(),
            wait_stats: Mutex::default(),
        })
    }

    fn randomly_inject_fault(&self, percent: u64) -> bool {
        self.faults_enabled.load(Ordering::Relaxed) && self.rng.chance(percent)
    }

    /// Draws the latency of one message.
    pub(super) fn delay(&self) -> Duration {
        if self.randomly_inject_fault(1) {
            return self.rng.millis(50..900);
        }
        self.rng.millis(0..self.plan.max_latency_ms)
    }

    pub(super) fn connect_delay(&self) -> Duration {
        if self.randomly_inject_fault(10) {
            return self.rng.millis(50..900);
        }
        self.rng.millis(0..self.plan.max_latency_ms)
    }

    pub(super) fn randomly_refuse_connection(&self) -> bool {
        self.randomly_inject_fault(5)
    }

    /// Whether a cluster's socket breaks just after a command has run, which makes the client resend the command.
    pub(super) fn randomly_lose_reply(&self) -> bool {
        self.plan.has_clusters && self.randomly_inject_fault(4)
    }

    pub(super) fn randomly_reject_resend(&self) -> bool {
        self.randomly_inject_fault(15)
    }

    pub(super) fn randomly_drop_notice(&self) -> bool {
        self.randomly_inject_fault(20)
    }

    /// Whether workers must not start new rounds.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Whether TTLs are always short enough for a lock to expire before the schedule ends.
    pub(super) fn can_wait_for_loss(&self) -> bool {
        !matches!(self.plan.kind, Kind::Leftovers | Kind::Calm)
    }

    /// Resolves when all workers must stop waiting.
    pub(super) async fn aborted(&self) {
        let abort_notify = self.abort_notify.notified();
        if !self.aborted.load(Ordering::Relaxed) {
            abort_notify.await;
        }
    }

    /// Spawns a task that belongs to no worker, such as the adoption of a lock.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(lock(&self.tasks).spawn(task));
    }

    /// Waits for all tasks started with [`spawn`](Self::spawn), including those that they spawn.
    async fn join_tasks(&self) {
        loop {
            let mut tasks = std::mem::take(&mut *lock(&self.tasks));
            if tasks.is_empty() {
                return;
            }
            while tasks.join_next().await.is_some() {}
        }
    }

    /// Registers a waiter for the monitor's liveness check, until the returned guard is dropped.
    pub(super) fn register_waiter(
        self: &Arc<Self>,
        key: &str,
        role: Role,
        process: &Arc<Process>,
    ) -> WaiterGuard {
        let id = self.rng.next();
        let waiter = WaitingWorker {
            key: key.to_owned(),
            role,
            process: process.clone(),
            since: Instant::now(),
        };
        lock(&self.waiters).insert(id, waiter);
        WaiterGuard { sim: self.clone(), id }
    }

    /// Whether a writer waits for `key`, or for all keys, and so may keep new readers out.
    fn has_waiting_writer(&self, key: &str) -> bool {
        let is_for_key = |waiter: &WaitingWorker| waiter.key == key || waiter.key == ALL_KEYS;
        lock(&self.waiters).values().any(|waiter| waiter.role == Role::Writer && is_for_key(waiter))
    }

    /// The processes that have been running and waiting for `key` since `cutoff` or earlier.
    fn waiting_since(&self, key: &str, cutoff: Instant) -> Vec<String> {
        let waiters = lock(&self.waiters);
        let mut waiting = waiters.values().filter(|waiter| {
            waiter.key == key && waiter.since <= cutoff && waiter.process.has_run_since(cutoff)
        });
        waiting.by_ref().map(|waiter| waiter.process.name.clone()).collect()
    }
}

/// Unregisters a waiter on drop and records how long it waited.
pub(super) struct WaiterGuard {
    sim: Arc<Sim>,
    id: u64,
}

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        let removed = lock(&self.sim.waiters).remove(&self.id);
        let mut wait_stats = lock(&self.sim.wait_stats);
        wait_stats.0 += 1;
        wait_stats.1 += removed.map(|waiter| waiter.since.elapsed()).unwrap_or_default();
    }
}

pub(super) struct World {
    pub(super) sim: Arc<Sim>,
    pub(super) servers: Vec<Arc<Server>>,
    pub(super) clients: Vec<Arc<Client>>,
}

impl World {
    fn new(sim: Arc<Sim>) -> Self {
        let (plan, rng) = (&sim.plan, &sim.rng);
        let server = |number| Server::new(format!("n{number}"), sim.clone(), plan.clock_rate(rng));
        let servers: Vec<_> = (0..plan.nodes).map(server).collect();
        if plan.counters_ahead {
            servers.iter().for_each(|server| server.seed_counters_ahead());
        }
        let client = |number: usize| {
            let skew = rng.range(0..plan.skew + 1);
            let name = char::from(b'A' + u8::try_from(number).expect("fits in u8"));
            Client::new(Process::new(name.to_string(), skew), servers.clone())
        };
        let clients = (0..plan.processes).map(client).collect();
        Self { sim, servers, clients }
    }

    async fn run(self) {
        let mut workers = self.start_workers();
        let mut observers = self.start_observers();
        let world = Arc::new(self);
        let monitor = tokio::spawn(world.clone().monitor());
        if world.sim.plan.kind.has_faults() {
            Chaos::new(world.clone()).run().await;
            world.sim.faults_enabled.store(false, Ordering::Relaxed);
            world.sim.is_stopping.store(true, Ordering::Relaxed);
            world.sim.trace.log("chaos", "fault injection stops");
        }
        let all_done = async {
            while workers.join_next().await.is_some() {}
            world.sim.join_tasks().await;
        };
        let mut all_done = std::pin::pin!(all_done);
        // Workers of a killed process never finish and never release their locks, so abort the waits after a timeout.
        if timeout(DRAIN_TIMEOUT, all_done.as_mut()).await.is_err() {
            world.sim.aborted.store(true, Ordering::Relaxed);
            world.sim.abort_notify.notify_waiters();
            world.sim.is_stopping.store(true, Ordering::Relaxed);
            let all_alive = world.clients.iter().all(|client| !client.process.is_dead());
            let ended = timeout(DRAIN_TIMEOUT, all_done).await;
            world.sim.oracle.check(ended.is_ok() || !all_alive, || "workers did not finish".into());
        }
        if world.sim.plan.kind == Kind::Elections {
            world.elect_without_faults().await;
        }
        observers.shutdown().await;
        monitor.abort();
        world.close_managers().await;
        world.drop_managers().await;
    }

    fn start_workers(&self) -> JoinSet<()> {
        let mut workers = JoinSet::new();
        for (client, index) in self.clients.iter().zip(0..) {
            for number in 0..self.sim.plan.workers {
                workers.spawn(client.process.run(self.worker(index, number).work()));
            }
        }
        workers
    }

    pub(super) fn worker(&self, client: usize, number: usize) -> Worker {
        let (sim, clients) = (self.sim.clone(), self.clients.clone());
        Worker { sim, clients, client_index: client, number }
    }

    /// Periodically checks mutual exclusion, and that no waiter keeps sleeping while its key is free. For
    /// readers, a key also counts as free while other readers hold it and no writer waits.
    async fn monitor(self: Arc<Self>) {
        let mut free_since: BTreeMap<(&str, Role), (usize, Instant)> = BTreeMap::new();
        let roles: &[Role] = if self.sim.plan.has_readers() {
            &[Role::Writer, Role::Reader]
        } else {
            &[Role::Writer]
        };
        let keys = self.sim.plan.keys.iter();
        let watched: Vec<_> =
            keys.flat_map(|key| roles.iter().map(move |role| (&**key, *role))).collect();
        loop {
            sleep(Duration::from_millis(100)).await;
            let now = Instant::now();
            for &(key, role) in &watched {
                let free = self.servers.iter().filter(|server| server.is_free(key, role)).count();
                let faults_enabled = self.sim.faults_enabled.load(Ordering::Relaxed);
                let must_yield = role == Role::Reader && self.sim.has_waiting_writer(key);
                if free < majority_size(self.servers.len()) || faults_enabled || must_yield {
                    free_since.remove(&(key, role));
                    continue;
                }
                let acquired = self.sim.oracle.acquisitions(key);
                let (last_count, since) = *free_since.entry((key, role)).or_insert((acquired, now));
                if acquired != last_count {
                    free_since.insert((key, role), (acquired, now));
                    continue;
                }
                let max_delay = if self.sim.plan.kind.has_faults() {
                    MAX_WAKE_DELAY
                } else {
                    MAX_CALM_WAKE_DELAY
                };
                if now - since > max_delay {
                    let asleep = self.sim.waiting_since(key, now - max_delay);
                    self.sim.oracle.check(asleep.is_empty(), || {
                        format!("{key} is free for a {role:?}, but waiters in {asleep:?} are still asleep")
                    });
                }
            }
            self.sim.oracle.check_exclusion();
        }
    }

    /// Closes the managers of all live processes and checks that no claims, queues or keys are left.
    async fn close_managers(&self) {
        let oracle = &self.sim.oracle;
        sleep(Duration::from_secs(10)).await;
        for client in self.clients.iter().filter(|client| !client.process.is_dead()) {
            let manager = client.manager();
            let open_claims = client.process.run(manager.close()).await;
            let name = &client.process.name;
            oracle.check(open_claims == 0, || {
                format!("{name}: {open_claims} claims left at the end")
            });
            let is_idle = manager.engine().queues.is_empty();
            oracle.check(is_idle, || format!("{name}: queues left at the end"));
        }
        for server in &self.servers {
            oracle.check_leftovers(&server.name, server.locks());
        }
        oracle.check_exclusion();
        if !self.sim.plan.kind.has_faults() {
            let (waits, waited) = *lock(&self.sim.wait_stats);
            oracle.check_refusal_budget(waits, waited);
        }
    }

    /// Drops the managers and checks that their background tasks exit.
    async fn drop_managers(&self) {
        for client in self.clients.iter().filter(|client| !client.process.is_dead()) {
            let registry = Arc::downgrade(&client.replace_manager().engine().registry);
            sleep(DRAIN_TIMEOUT).await;
            let name = &client.process.name;
            let has_ended = registry.strong_count() == 0;
            self.sim
                .oracle
                .check(has_ended, || format!("{name}: the background task did not exit"));
        }
    }
}
