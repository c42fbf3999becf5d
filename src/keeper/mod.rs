//! The keeper: what all clones of a manager share, and what goes on behind their callers' backs.

pub(crate) mod claim_guard;
pub(crate) mod extend;
pub(crate) mod grant;
pub(crate) mod ledger;
pub(crate) mod observers;
pub(crate) mod outage;
pub(crate) mod queue;
pub(crate) mod quorum;
mod renewal;
mod task;
mod tell;

use std::{
    convert::Infallible,
    future::Future,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::{
    runtime::{self, Handle},
    sync::{mpsc, oneshot},
    time::Instant,
};

use self::{
    ledger::Ledger,
    queue::Queues,
    quorum::Quorum,
    task::{Presence, run},
};
use crate::{
    claim::{Claim, origin::Renewal},
    host::{background::is_in_task, sync::lock, tasks},
    node::Node,
    types::{
        error::{Error, LossReason, Result},
        fencing::Fencing,
        key::Key,
        settings::Settings,
    },
};

/// What all clones of a manager, its requests and its guards share.
#[derive(Debug)]
pub(crate) struct Keeper {
    pub(crate) settings: Settings,
    pub(crate) quorum: Arc<Quorum>,
    pub(crate) ledger: Arc<Ledger>,
    /// Who waits for what in this process.
    pub(crate) queues: Arc<Queues>,
    inbox: Mutex<Option<Inbox>>,
    /// The runtimes that the manager was used on and that have not ended.
    runtimes: Mutex<Vec<Known>>,
    /// The log knows that locks are dropped after the runtime has ended.
    has_told_late: AtomicBool,
}

/// The way to the background task.
#[derive(Debug)]
struct Inbox {
    sender: mpsc::UnboundedSender<Arc<Claim>>,
    /// Where the task runs.
    runtime: runtime::Id,
}

/// A runtime that the manager was used on.
#[derive(Debug)]
struct Known {
    runtime: Handle,
    /// The manager's stay there ends when this is dropped.
    _end: oneshot::Sender<Infallible>,
}

/// The manager's stay on a runtime, which ends with that.
struct Stay {
    keeper: Weak<Keeper>,
    runtime: runtime::Id,
}

impl Drop for Stay {
    fn drop(&mut self) {
        if let Some(keeper) = self.keeper.upgrade() {
            keeper.forget(self.runtime);
        }
    }
}

impl Keeper {
    pub(crate) fn new(nodes: Vec<Node>, settings: Settings) -> Self {
        let queues = Arc::<Queues>::default();
        let ledger = Arc::new_cyclic(|ledger: &Weak<Ledger>| {
            let ledger = ledger.clone();
            let on_release = move |claim: &Arc<Claim>, turn| {
                ledger.upgrade().into_iter().for_each(|ledger| ledger.follow(claim, turn));
            };
            let quorum = Quorum::new(nodes, &settings, &queues, Arc::new(on_release));
            Ledger::new(quorum, queues.clone(), &settings)
        });
        let quorum = ledger.quorum().clone();
        let (inbox, runtimes, has_told_late) = Default::default();
        Self { settings, quorum, ledger, queues, inbox, runtimes, has_told_late }
    }

    /// Names what a lock is kept under, unless some node cannot keep it.
    pub(crate) fn key(&self, name: String, fencing: Fencing) -> Result<Key> {
        let key = Key::new(&self.settings.key_prefix, name, fencing)?;
        if self.quorum.has_cluster() && !key.keeps_to_one_slot() {
            return Err(Error::config(format!(
                "key `{}` has no valid hash tag, so its fencing counter would be in another slot: avoid `}}`, or use `unfenced`",
                key.lock_name()
            )));
        }
        Ok(key)
    }

    /// Refuses work that begins after `close`.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.ledger.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }

    /// Refuses to wait for a node where tokio cannot wake anybody.
    pub(crate) fn check_runtime(&self) -> Result<()> {
        match Handle::try_current() {
            Ok(_) => self.settings.background.check(),
            Err(_) => Err(Error::config("locks need a tokio runtime: call this from inside one")),
        }
    }

    /// Has a lock renewed and its loss told.
    pub(crate) fn watch(self: &Arc<Self>, claim: &Arc<Claim>) {
        if claim.renewal().is_none() {
            return;
        }
        if !self.deliver(claim) {
            // It finds the lock in the ledger.
            self.start();
        }
    }

    /// Has a claim released that nobody needs any more, or undone, whatever has become of it.
    ///
    /// Rules 1, 7 and 8: from the withdrawal on no claiming command can follow, and whatever the manager asks a node after this
    /// comes behind the release.
    pub(crate) fn release(self: &Arc<Self>, claim: &Arc<Claim>) {
        claim.withdraw();
        self.ledger.release(claim);
        if self.is_running() || self.ledger.is_settled() {
            return;
        }
        self.start();
        if !self.is_running() {
            self.tell_late(claim);
        }
    }

    /// Lets the background see a lock that it is to renew.
    pub(crate) async fn let_renewal_begin(&self, renewal: Option<&Renewal>) {
        if renewal.is_some() {
            self.settings.background.let_begin().await;
        }
    }

    /// Refuses new work, ends every live guard, and waits for the releases. Returns how many claims are left.
    pub(crate) async fn close(self: &Arc<Self>) -> usize {
        self.end_all();
        let ledger = &self.ledger;
        if Handle::try_current().is_ok() && !ledger.is_empty() {
            self.start();
            // Whether they all made it is counted next.
            let _drained = self.see_through(ledger.drained()).await;
        }
        ledger.unreleased()
    }

    /// Waits for what follows from releases, as long as one may take.
    pub(crate) async fn see_through<F: Future>(&self, event: F) -> Option<F::Output> {
        let until = Instant::now().checked_add(self.settings.release_timeout);
        // The background task asks again for the releases that are due. If it lives on another runtime, that may rest.
        if Handle::try_current().is_ok_and(|runtime| self.is_running_on(runtime.id())) {
            return self.quorum.attend(event, until).await;
        }
        Box::pin(self.quorum.attend(self.ledger.retrying(event), until)).await
    }

    /// Refuses new work, and ends every live guard.
    fn end_all(&self) {
        self.ledger.close();
        for claim in self.ledger.open().iter().filter(|claim| !claim.is_withdrawn()) {
            claim.lose(LossReason::Closed);
            tell::tell_loss(claim, None);
        }
    }

    /// Closes the manager, and waits on this thread for the releases, unless it runs an async task.
    pub(crate) fn close_blocking(self: &Arc<Self>) -> usize {
        self.end_all();
        if !self.ledger.is_empty() && !is_in_task() {
            // Without a thread for its timers it cannot wait. What is left is counted next.
            let _waited = self.settings.background.block_on(self.close());
        }
        self.ledger.unreleased()
    }

    /// Waits on this thread for what `method` does, where that blocks no async task.
    pub(crate) fn block_on<T>(
        &self,
        method: &str,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if is_in_task() {
            return Err(Error::config(format!(
                "a blocking call would hold up its async task: await `{method}` instead"
            )));
        }
        // A background task that has begun elsewhere goes on there.
        if !self.is_running() {
            self.settings.background.choose_own_thread();
        }
        self.settings.background.block_on(call)?
    }

    /// Makes sure that the background task runs: from the first use on, and again when the runtime it lived on
    /// has ended. Without any runtime, what is to do stays in the ledger for the next start.
    pub(crate) fn start(self: &Arc<Self>) {
        let Some(runtime) = self.settings.background.runtime() else { return };
        let ended = self.remember(&runtime);
        self.start_on(&runtime);
        // Where the background task runs, its presence tells of the runtime's end.
        if let Some(ended) = ended
            && !self.is_running_on(runtime.id())
        {
            let stay = Stay { keeper: Arc::downgrade(self), runtime: runtime.id() };
            tasks::spawn(&runtime, async move {
                let _stay = stay;
                let _ended = ended.await;
            });
        }
    }

    /// Remembers a runtime until it ends: a handle keeps descriptors of it open. Returns what tells that the manager has
    /// gone, if the runtime is new.
    fn remember(&self, runtime: &Handle) -> Option<oneshot::Receiver<Infallible>> {
        let mut runtimes = lock(&self.runtimes);
        if runtimes.iter().any(|known| known.runtime.id() == runtime.id()) {
            return None;
        }
        let (end, ended) = oneshot::channel();
        runtimes.push(Known { runtime: runtime.clone(), _end: end });
        Some(ended)
    }

    fn forget(&self, ended: runtime::Id) {
        lock(&self.runtimes).retain(|known| known.runtime.id() != ended);
    }

    fn start_on(self: &Arc<Self>, runtime: &Handle) {
        let mut inbox = lock(&self.inbox);
        if inbox.as_ref().is_some_and(Inbox::is_open) {
            return;
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        let is_watched = |claim: &Arc<Claim>| {
            claim.renewal().is_some() && claim.was_held() && !claim.is_withdrawn()
        };
        for watched in self.ledger.open().into_iter().filter(is_watched) {
            // The receiver is alive: it is two lines above.
            let _sent = sender.send(watched);
        }
        *inbox = Some(Inbox { sender, runtime: runtime.id() });
        self.has_told_late.store(false, Ordering::Relaxed);
        // Unlocked first: a runtime that is ending drops the task, and so its presence, at once.
        drop(inbox);
        let presence = Presence {
            inbox: receiver,
            keeper: Arc::downgrade(self),
            quorum: self.quorum.clone(),
            ledger: self.ledger.clone(),
            runtime: runtime.id(),
            _background: self.settings.background.clone(),
        };
        tasks::spawn(runtime, run(presence));
    }

    /// Goes on elsewhere, if the manager was used on another runtime than the one that has ended. Returns whether it
    /// does.
    fn move_from(self: &Arc<Self>, ended: runtime::Id) -> bool {
        self.forget(ended);
        let others: Vec<_> =
            lock(&self.runtimes).iter().map(|known| known.runtime.clone()).collect();
        others.iter().for_each(|runtime| self.start_on(runtime));
        self.is_running()
    }

    fn is_running_on(&self, runtime: runtime::Id) -> bool {
        let is_there = |inbox: &Inbox| inbox.is_open() && inbox.runtime == runtime;
        lock(&self.inbox).as_ref().is_some_and(is_there)
    }

    fn is_running(&self) -> bool {
        lock(&self.inbox).as_ref().is_some_and(Inbox::is_open)
    }

    /// Tells the log of the first lock that is dropped where there is no runtime any more.
    fn tell_late(&self, claim: &Claim) {
        if claim.strand() && !self.has_told_late.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                key = claim.key(),
                "lock dropped after the runtime ended: it stays until its TTL is over, as will any lock dropped later; \
                 await LockManager::close() before the runtime ends"
            );
        }
    }

    /// Gives a lock to the background task. `false`: there is none.
    fn deliver(&self, claim: &Arc<Claim>) -> bool {
        let inbox = lock(&self.inbox);
        inbox.as_ref().is_some_and(|inbox| inbox.sender.send(claim.clone()).is_ok())
    }
}

impl Inbox {
    fn is_open(&self) -> bool {
        !self.sender.is_closed()
    }
}
