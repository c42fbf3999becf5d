//! The background task of a manager: it renews, and repeats releases.
//!
//! The runtimes that a manager is used on, and on which of them its background task lives.
//!
//! The task begins on the runtime of the first use. When that ends, the task moves to another. If there is none, what is to
//! do stays in the ledger until the next use.

use std::{
    convert::Infallible,
    mem,
    panic::AssertUnwindSafe,
    sync::{Arc, Weak},
};

use futures_util::{
    FutureExt,
    stream::{FuturesUnordered, StreamExt},
};
use tokio::{
    runtime::{self, Handle},
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};

use super::{Keeper, registry::Ledger, renewal::Schedule};
use crate::{
    claim::Claim,
    rt::{self, background::Background, clock, lock},
    targets,
};

/// What the background task owns. If its runtime ends before the manager, the task moves on.
pub(super) struct Task {
    /// The locks to watch over.
    pub(super) inbox: mpsc::UnboundedReceiver<Arc<Claim>>,
    pub(super) keeper: Weak<Keeper>,
    pub(super) ledger: Arc<Ledger>,
    pub(super) runtime: runtime::Id,
    /// It lasts as long as the task.
    pub(super) _background: Background,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.inbox.close();
        let goes_on = self.keeper.upgrade().is_some_and(|keeper| keeper.move_from(self.runtime));
        if !goes_on {
            self.ledger.tell_stranded();
        }
    }
}

/// The background task. It ends when the manager and all its guards are gone and everything is released.
pub(super) async fn run(mut task: Task) {
    let ledger = task.ledger.clone();
    // A panic in one, as of a callback, is no end of the others.
    let mut batches = FuturesUnordered::new();
    let mut schedule = Schedule::new(ledger.quorum().clone(), ledger.clone());
    let mut is_open = true;
    loop {
        let changed = ledger.changed();
        if !is_open && batches.is_empty() && ledger.is_settled() {
            return;
        }
        let retry = ledger.next_retry();
        tokio::select! {
            biased;
            // First, since it is never busy for long: a flood of releases must not hold renewals up.
            batch = schedule.next() => batches.push(AssertUnwindSafe(batch).catch_unwind()),
            watched = task.inbox.recv(), if is_open => match watched {
                Some(claim) => schedule.watch(&claim),
                None => {
                    is_open = false;
                    ledger.watch_settled();
                }
            },
            Some(_ended) = batches.next(), if !batches.is_empty() => {}
            () = sleep_until(retry.map_or_else(Instant::now, clock::wake_at)), if retry.is_some() => ledger.retry(),
            () = changed => {}
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Runtimes {
    inbox: Option<Inbox>,
    /// Those that the manager was used on and that have not ended.
    used: Vec<Used>,
    /// The log knows that locks are dropped after the runtime has ended.
    has_told_late: bool,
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
struct Used {
    runtime: Handle,
    /// The manager's stay there ends when this is dropped.
    _end: oneshot::Sender<Infallible>,
}

/// The manager's stay on a runtime, which ends with that.
struct Stay {
    keeper: Weak<Keeper>,
    runtime: runtime::Id,
}

impl Keeper {
    /// Makes sure that the background task runs, if there is a runtime for it.
    pub(crate) fn start(self: &Arc<Self>) {
        let Some(runtime) = self.settings.background.runtime() else { return };
        if self.runs_on() == Some(runtime.id()) {
            return;
        }
        let ended = lock(&self.runtimes).remember(&runtime);
        self.start_on(&runtime);
        // Where the background task runs, its own end tells of the runtime's.
        if let Some(ended) = ended
            && self.runs_on() != Some(runtime.id())
        {
            let stay = Stay { keeper: Arc::downgrade(self), runtime: runtime.id() };
            rt::spawn(&runtime, async move {
                let _stay = stay;
                let _ended = ended.await;
            });
        }
    }

    fn start_on(self: &Arc<Self>, runtime: &Handle) {
        let mut runtimes = lock(&self.runtimes);
        if runtimes.inbox().is_some() {
            return;
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        // The claims own callbacks of the user's, and so are dropped after the mutex.
        let open = self.ledger.open();
        for claim in &open {
            if claim.renewal().is_some() && claim.was_held() && !claim.is_withdrawn() {
                // The receiver is still here.
                let _sent = sender.send(claim.clone());
            }
        }
        runtimes.inbox = Some(Inbox { sender, runtime: runtime.id() });
        runtimes.has_told_late = false;
        // A runtime that is ending drops the task at once, and the end of the task takes this mutex.
        drop(runtimes);
        let task = Task {
            inbox: receiver,
            keeper: Arc::downgrade(self),
            ledger: self.ledger.clone(),
            runtime: runtime.id(),
            _background: self.settings.background.clone(),
        };
        rt::spawn(runtime, run(task));
    }

    /// Goes on elsewhere, if the manager was used on another runtime than the one that has ended. Returns whether it
    /// does.
    pub(super) fn move_from(self: &Arc<Self>, ended: runtime::Id) -> bool {
        self.forget(ended);
        let others: Vec<_> =
            lock(&self.runtimes).used.iter().map(|used| used.runtime.clone()).collect();
        others.iter().for_each(|runtime| self.start_on(runtime));
        self.is_running()
    }

    fn forget(&self, ended: runtime::Id) {
        lock(&self.runtimes).used.retain(|used| used.runtime.id() != ended);
    }

    /// Where the background task runs, if it does.
    pub(super) fn runs_on(&self) -> Option<runtime::Id> {
        lock(&self.runtimes).inbox().map(|inbox| inbox.runtime)
    }

    pub(super) fn is_running(&self) -> bool {
        self.runs_on().is_some()
    }

    /// Gives a lock to the background task. `false`: there is none.
    pub(super) fn deliver(&self, claim: &Arc<Claim>) -> bool {
        lock(&self.runtimes).inbox().is_some_and(|inbox| inbox.sender.send(claim.clone()).is_ok())
    }

    /// Tells the log of the first lock that is dropped where there is no runtime any more.
    pub(super) fn tell_late(&self, claim: &Claim) {
        if claim.mark_orphaned() && !mem::replace(&mut lock(&self.runtimes).has_told_late, true) {
            tracing::warn!(
                target: targets::LOCK,
                key = claim.key(),
                "lock dropped after the runtime ended: it stays until its TTL is over, as will any lock dropped later; \
                 await LockManager::close() before the runtime ends"
            );
        }
    }
}

impl Runtimes {
    fn inbox(&self) -> Option<&Inbox> {
        self.inbox.as_ref().filter(|inbox| !inbox.sender.is_closed())
    }

    /// Remembers a runtime until it ends: a handle keeps descriptors of it open. Returns what tells that the manager has
    /// gone, if the runtime is new.
    fn remember(&mut self, runtime: &Handle) -> Option<oneshot::Receiver<Infallible>> {
        if self.used.iter().any(|used| used.runtime.id() == runtime.id()) {
            return None;
        }
        let (end, ended) = oneshot::channel();
        self.used.push(Used { runtime: runtime.clone(), _end: end });
        Some(ended)
    }
}

impl Drop for Stay {
    fn drop(&mut self) {
        if let Some(keeper) = self.keeper.upgrade() {
            keeper.forget(self.runtime);
        }
    }
}
