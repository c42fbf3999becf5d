//! Elections: members that campaign and lead, observers that look on, and what the oracle makes of it.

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
    world::{Setting, World},
};
use crate::{Election, Error, Leader, LockGuard, claim::command::Response, rt::lock};

/// How long it may take to be elected where others may have died.
const LONGEST_CAMPAIGN: Duration = Duration::from_secs(20);
/// How long an observer's look may take, if connections have to be given up first.
const LONGEST_LOOK: Duration = Duration::from_secs(3);

/// What is known of the terms of the election.
#[derive(Default)]
pub(super) struct Terms {
    /// Those that a server has given. A look takes time, so that votes may seem to be a majority which never were one.
    given: BTreeSet<u64>,
    /// Who was told of which, the last one last.
    told: BTreeMap<u64, Told>,
}

struct Told {
    process: Arc<Process>,
    terms: Vec<u64>,
}

impl Client {
    fn election(&self, setting: &Setting) -> Election {
        self.manager().election(ELECTION).ttl(setting.plan.term).holder(&*self.process.name)
    }
}

impl Worker {
    /// Takes part in the election until it has led, or gives up.
    pub(super) async fn turn_to_lead(&self) {
        let (setting, dice, key) = (&self.setting, &self.setting.dice, ELECTION.to_owned());
        let (election, began) = (self.me().election(setting), now());
        let cancelled = if dice.chance(25) { dice.millis(0..1_000) } else { FOREVER };
        if dice.chance(40) {
            self.note("campaigns");
            return match self.within(from_ref(&key), cancelled, election.campaign()).await {
                Some(Ok(guard)) => {
                    setting.oracle.acquired(&self.me().process, &guard, began, false);
                    self.hold(guard).await;
                }
                outcome => self.tell(outcome.map(|outcome| outcome.map(drop))),
            };
        }
        self.note("leads");
        let (of_work, process) = (setting.clone(), self.me().process.clone());
        let lead = async move {
            let work = async move |guard: &LockGuard| {
                of_work.oracle.acquired(&process, guard, began, false);
                let time = of_work.dice.millis(0..2_000);
                Work {
                    process: &process,
                    guard,
                    oracle: &of_work.oracle,
                    rest: Box::pin(toil(time)),
                }
                .await;
                of_work.oracle.ends(guard);
                let is_enough = of_work.is_over() || of_work.dice.chance(50);
                if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            election.lead(work).await
        };
        self.tell(self.within(from_ref(&key), cancelled, lead).await);
    }
}

/// Work that does something each few milliseconds.
async fn toil(time: Duration) {
    let end = now() + time;
    while now() < end {
        sleep(Duration::from_millis(7)).await;
    }
}

/// The work of a leader. The oracle sees each step of it, and its end.
struct Work<'a> {
    process: &'a Arc<Process>,
    guard: &'a LockGuard,
    oracle: &'a Oracle,
    rest: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl Future for Work<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let term = self.guard.fencing_token();
        self.oracle.check(self.guard.is_valid(), || format!("works after the end of term {term}"));
        self.rest.as_mut().poll(cx)
    }
}

impl Drop for Work<'_> {
    fn drop(&mut self) {
        if let Some(reason) = self.guard.loss().reason() {
            self.oracle.lost(self.process, self.guard, reason);
        }
    }
}

impl World {
    /// Has somebody in each process look on.
    pub(super) fn start_observers(&self) -> JoinSet<()> {
        let mut observers = JoinSet::new();
        let elects = self.setting.plan.kind == Kind::Elections;
        for client in self.clients.iter().filter(|_| elects) {
            let observing = observe(self.setting.clone(), client.clone());
            observers.spawn(client.process.run(observing));
        }
        observers
    }

    /// Has others lead once nothing breaks any more: whoever observes is told of each of them.
    pub(super) async fn lead_in_peace(&self) {
        let (setting, oracle) = (&self.setting, &self.setting.oracle);
        let alive: Vec<_> = self.clients.iter().filter(|one| !one.process.is_dead()).collect();
        for _ in 0..3 {
            let (client, began) = (*setting.dice.pick(&alive), now());
            let campaign = client.process.run(client.election(setting).campaign());
            let Ok(Ok(guard)) = timeout(LONGEST_CAMPAIGN, campaign).await else {
                return oracle.fail("nobody is elected in peace");
            };
            oracle.acquired(&client.process, &guard, began, false);
            let term = guard.fencing_token().get();
            let all_know = async {
                while let Some(name) = oracle.who_misses(term) {
                    setting.trace.note(name, "does not know who leads");
                    sleep(Duration::from_millis(50)).await;
                }
            };
            let longest = setting.plan.term / 3 + LONGEST_LOOK;
            let is_known = timeout(longest, all_know).await.is_ok();
            oracle.check(is_known, || format!("term {term} is not seen"));
            oracle.ends(&guard);
            let released = client.process.run(guard.release()).await;
            setting.trace.note(&client.process.name, format_args!("resigns: {released:?}"));
        }
    }
}

/// Observes the election, through one manager after the other.
async fn observe(setting: Arc<Setting>, client: Arc<Client>) {
    loop {
        let (mut watch, number) = (client.election(&setting).observe(), setting.dice.next());
        setting.oracle.observes(number, &client.process);
        loop {
            let patience =
                if setting.dice.chance(30) { setting.dice.millis(1..60) } else { FOREVER };
            match timeout(patience, watch.changed()).await {
                Ok(Ok(leader)) => setting.oracle.told(number, leader.as_ref()),
                Ok(Err(Error::Closed)) => break,
                Ok(Err(error)) => return setting.oracle.fail(format!("observers end: {error}")),
                Err(_) => {}
            }
        }
        setting.oracle.observes_no_more(number);
        // The manager that takes the place of a closed one is there already.
        sleep(Duration::from_millis(1)).await;
    }
}

impl Oracle {
    /// A server has answered somebody who campaigns.
    pub(super) fn counted(&self, answer: &Response) {
        if let Response::Granted { token } | Response::Ours { token, .. } = answer {
            lock(&self.state).terms.given.insert(*token);
        }
    }

    fn observes(&self, number: u64, process: &Arc<Process>) {
        let told = Told { process: process.clone(), terms: Vec::new() };
        lock(&self.state).terms.told.insert(number, told);
    }

    fn observes_no_more(&self, number: u64) {
        lock(&self.state).terms.told.remove(&number);
    }

    /// An observer was told who leads.
    fn told(&self, number: u64, leader: Option<&Leader>) {
        let mut state = lock(&self.state);
        let Terms { given, told } = &mut state.terms;
        let Some(Told { process, terms }) = told.get_mut(&number) else { return };
        let (name, last) = (process.name.clone(), terms.last().copied());
        self.trace.note(&name, format_args!("is told of {leader:?}"));
        let Some(term) = leader.map(|leader| leader.term().get()) else {
            drop(state);
            return self.check(last.is_some(), || format!("{name}: told of nobody at first"));
        };
        terms.push(term);
        let is_real = given.contains(&term);
        drop(state);
        self.check(is_real, || format!("{name}: told of term {term}, which nobody had"));
        self.check(last < Some(term), || format!("{name}: told of term {term} after {last:?}"));
    }

    /// Somebody who observes and was not told of this term.
    fn who_misses(&self, term: u64) -> Option<String> {
        let state = lock(&self.state);
        let mut told = state.terms.told.values();
        let missing = |told: &&Told| !told.process.is_dead() && told.terms.last() != Some(&term);
        told.find(missing).map(|told| told.process.name.clone())
    }
}
