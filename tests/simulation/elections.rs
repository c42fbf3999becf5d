//! The election workload, with candidates and observers, and its oracle checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    ops::ControlFlow,
    pin::Pin,
    slice::from_ref,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    client::{Client, FOREVER, Worker},
    oracle::Oracle,
    plan::{ELECTION, Kind},
    process::{Process, now},
    world::{Sim, World},
};
use crate::{Election, Error, Leader, LockGuard, claim::command::Response, rt::lock};

/// How long a campaign may take, allowing for the locks of killed processes to expire.
const CAMPAIGN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an observer's poll may take, allowing for dead connections to time out first.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The oracle's record of election terms.
#[derive(Default)]
pub(super) struct Terms {
    /// The terms that any server has granted. An observer may report any of them: a poll is not atomic, so votes that
    /// never formed a majority at the same time can appear as one.
    granted: BTreeSet<u64>,
    /// The active observers by ID, each with the terms that it has seen, in order.
    observers: BTreeMap<u64, Observer>,
}

struct Observer {
    process: Arc<Process>,
    terms: Vec<u64>,
}

impl Client {
    fn election(&self, sim: &Sim) -> Election {
        self.manager().election(ELECTION).ttl(sim.plan.election_ttl).holder(&*self.process.name)
    }
}

impl Worker {
    /// Takes part in the election through `campaign` or `lead`, until it has been the leader or is cancelled.
    pub(super) async fn election_round(&self) {
        let (sim, rng, key) = (&self.sim, &self.sim.rng, ELECTION.to_owned());
        let (election, started) = (self.client().election(sim), now());
        let cancel_after = if rng.chance(25) { rng.millis(0..1_000) } else { FOREVER };
        if rng.chance(40) {
            self.log("campaigns");
            return match self
                .wait_or_cancel(from_ref(&key), cancel_after, election.campaign())
                .await
            {
                Some(Ok(guard)) => {
                    sim.oracle.acquired(&self.client().process, &guard, started, false);
                    self.hold(guard).await;
                }
                outcome => self.record_outcome(outcome.map(|outcome| outcome.map(drop))),
            };
        }
        self.log("calls lead");
        let (work_sim, process) = (sim.clone(), self.client().process.clone());
        let lead = async move {
            let work = async move |guard: &LockGuard| {
                work_sim.oracle.acquired(&process, guard, started, false);
                let duration = work_sim.rng.millis(0..2_000);
                CheckedWork {
                    process: &process,
                    guard,
                    oracle: &work_sim.oracle,
                    inner: Box::pin(busy_work(duration)),
                }
                .await;
                work_sim.oracle.on_release_start(guard);
                let should_stop = work_sim.is_stopping() || work_sim.rng.chance(50);
                if should_stop { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            election.lead(work).await
        };
        self.record_outcome(self.wait_or_cancel(from_ref(&key), cancel_after, lead).await);
    }
}

/// Work that is polled every few milliseconds for `duration`.
async fn busy_work(duration: Duration) {
    let end = now() + duration;
    while now() < end {
        sleep(Duration::from_millis(7)).await;
    }
}

/// Wraps a leader's work. Checks at every poll that the lock is valid, and reports a loss to the oracle on drop.
struct CheckedWork<'a> {
    process: &'a Arc<Process>,
    guard: &'a LockGuard,
    oracle: &'a Oracle,
    inner: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Future for CheckedWork<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let term = self.guard.fencing_token();
        self.oracle.check(self.guard.is_valid(), || format!("work polled after term {term} ended"));
        self.inner.as_mut().poll(cx)
    }
}

impl Drop for CheckedWork<'_> {
    fn drop(&mut self) {
        if let Some(reason) = self.guard.loss().reason() {
            self.oracle.on_lost(self.process, self.guard, reason);
        }
    }
}

impl World {
    /// Starts one observer in each process, if this schedule has an election.
    pub(super) fn start_observers(&self) -> JoinSet<()> {
        let mut observers = JoinSet::new();
        let is_election = self.sim.plan.kind == Kind::Elections;
        for client in self.clients.iter().filter(|_| is_election) {
            let observing = observe(self.sim.clone(), client.clone());
            observers.spawn(client.process.run(observing));
        }
        observers
    }

    /// Elects three more leaders after fault injection has stopped, and checks that every observer sees each of them.
    pub(super) async fn elect_without_faults(&self) {
        let (sim, oracle) = (&self.sim, &self.sim.oracle);
        let alive: Vec<_> =
            self.clients.iter().filter(|client| !client.process.is_dead()).collect();
        for _ in 0..3 {
            let (client, started) = (*sim.rng.pick(&alive), now());
            let campaign = client.process.run(client.election(sim).campaign());
            let Ok(Ok(guard)) = timeout(CAMPAIGN_TIMEOUT, campaign).await else {
                return oracle.fail("no leader was elected after the faults stopped");
            };
            oracle.acquired(&client.process, &guard, started, false);
            let term = guard.fencing_token().get();
            let all_observed = async {
                while let Some(name) = oracle.lagging_observer(term) {
                    sim.trace.log(name, "has not observed the leader yet");
                    sleep(Duration::from_millis(50)).await;
                }
            };
            let limit = sim.plan.election_ttl / 3 + POLL_TIMEOUT;
            let is_observed = timeout(limit, all_observed).await.is_ok();
            oracle.check(is_observed, || format!("term {term} was not observed in time"));
            oracle.on_release_start(&guard);
            let released = client.process.run(guard.release()).await;
            sim.trace.log(&client.process.name, format_args!("resigns: {released:?}"));
        }
    }
}

/// Observes the election, switching to the client's new manager whenever the current one is closed.
async fn observe(sim: Arc<Sim>, client: Arc<Client>) {
    loop {
        let (mut watch, id) = (client.election(&sim).observe(), sim.rng.next());
        sim.oracle.add_observer(id, &client.process);
        loop {
            let cancel_after = if sim.rng.chance(30) { sim.rng.millis(1..60) } else { FOREVER };
            match timeout(cancel_after, watch.changed()).await {
                Ok(Ok(leader)) => sim.oracle.on_observed(id, leader.as_ref()),
                Ok(Err(Error::Closed)) => break,
                Ok(Err(error)) => return sim.oracle.fail(format!("observer failed: {error}")),
                Err(_) => {}
            }
        }
        sim.oracle.remove_observer(id);
        // A manager is replaced before it is closed, so the next iteration gets the new one.
        sleep(Duration::from_millis(1)).await;
    }
}

impl Oracle {
    /// Records the fencing token in a server's response as a granted term.
    pub(super) fn record_term(&self, response: &Response) {
        if let Response::Granted { token } | Response::AlreadyOwned { token, .. } = response {
            lock(&self.state).terms.granted.insert(*token);
        }
    }

    fn add_observer(&self, id: u64, process: &Arc<Process>) {
        let observer = Observer { process: process.clone(), terms: Vec::new() };
        lock(&self.state).terms.observers.insert(id, observer);
    }

    fn remove_observer(&self, id: u64) {
        lock(&self.state).terms.observers.remove(&id);
    }

    /// Checks a change that an observer reported: the first must have a leader, and terms must be granted and increase.
    fn on_observed(&self, id: u64, leader: Option<&Leader>) {
        let mut state = lock(&self.state);
        let Terms { granted, observers } = &mut state.terms;
        let Some(Observer { process, terms }) = observers.get_mut(&id) else { return };
        let (name, last) = (process.name.clone(), terms.last().copied());
        self.trace.log(&name, format_args!("observes {leader:?}"));
        let Some(term) = leader.map(|leader| leader.term().get()) else {
            drop(state);
            return self.check(last.is_some(), || format!("{name}: first change has no leader"));
        };
        terms.push(term);
        let was_granted = granted.contains(&term);
        drop(state);
        self.check(was_granted, || format!("{name}: observed term {term}, which no node granted"));
        self.check(last < Some(term), || format!("{name}: observed term {term} after {last:?}"));
    }

    /// The name of a live process whose observer has not seen `term` yet, if any.
    fn lagging_observer(&self, term: u64) -> Option<String> {
        let state = lock(&self.state);
        let mut observer = state.terms.observers.values();
        let is_lagging = |observer: &&Observer| {
            !observer.process.is_dead() && observer.terms.last() != Some(&term)
        };
        observer.find(is_lagging).map(|observer| observer.process.name.clone())
    }
}
