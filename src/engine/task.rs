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

use super::{Engine, registry::Registry, renewal::Scheduler};
use crate::{
    claim::Claim,
    rt::{self, background::Background, clock, lock},
    targets,
};

/// What the background task owns. If its runtime ends before the manager, the task moves on.
pub(super) struct Task {
    /// The locks to watch over.
    pub(super) inbox: mpsc::UnboundedReceiver<Arc<Claim>>,
    pub(super) engine: Weak<Engine>,
    pub(super) registry: Arc<Registry>,
    pub(super) runtime: runtime::Id,
    /// It lasts as long as the task.
    pub(super) _background: Background,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.inbox.close();
        let migrated =
            self.engine.upgrade().is_some_and(|engine| engine.migrate_from(self.runtime));
        if !migrated {
            self.registry.warn_orphaned();
        }
    }
}

/// The background task. It ends when the manager and all its guards are gone and everything is released.
pub(super) async fn run(mut task: Task) {
    let registry = task.registry.clone();
    // A panic in one, as of a callback, is no end of the others.
    let mut batches = FuturesUnordered::new();
    let mut scheduler = Scheduler::new(registry.quorum().clone(), registry.clone());
    let mut is_open = true;
    loop {
        let changed = registry.changed();
        if !is_open && batches.is_empty() && registry.is_settled() {
            return;
        }
        let retry_at = registry.next_retry();
        tokio::select! {
            biased;
            // First, since it is never busy for long: a flood of releases must not hold renewals up.
            batch = scheduler.next() => batches.push(AssertUnwindSafe(batch).catch_unwind()),
            received = task.inbox.recv(), if is_open => match received {
                Some(claim) => scheduler.add(&claim),
                None => {
                    is_open = false;
                    registry.enable_settle_notifications();
                }
            },
            Some(_result) = batches.next(), if !batches.is_empty() => {}
            () = sleep_until(retry_at.map_or_else(Instant::now, clock::wake_at)), if retry_at.is_some() => registry.retry_due(),
            () = changed => {}
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Runtimes {
    inbox: Option<Inbox>,
    /// Those that the manager was used on and that have not ended.
    known: Vec<KnownRuntime>,
    /// The log knows that locks are dropped after the runtime has ended.
    warned_no_runtime: bool,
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
struct KnownRuntime {
    runtime: Handle,
    /// The manager's stay there ends when this is dropped.
    _drop_tx: oneshot::Sender<Infallible>,
}

/// The manager's stay on a runtime, which ends with that.
struct RuntimeExitGuard {
    engine: Weak<Engine>,
    runtime: runtime::Id,
}

impl Engine {
    /// Makes sure that the background task runs, if there is a runtime for it.
    pub(crate) fn ensure_task(self: &Arc<Self>) {
        let Some(runtime) = self.settings.background.runtime() else { return };
        if self.task_runtime() == Some(runtime.id()) {
            return;
        }
        let drop_rx = lock(&self.runtimes).register(&runtime);
        self.ensure_task_on(&runtime);
        // Where the background task runs, its own end tells of the runtime's.
        if let Some(drop_rx) = drop_rx
            && self.task_runtime() != Some(runtime.id())
        {
            let guard = RuntimeExitGuard { engine: Arc::downgrade(self), runtime: runtime.id() };
            rt::spawn(&runtime, async move {
                let _guard = guard;
                let _result = drop_rx.await;
            });
        }
    }

    fn ensure_task_on(self: &Arc<Self>, runtime: &Handle) {
        let mut runtimes = lock(&self.runtimes);
        if runtimes.inbox().is_some() {
            return;
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        // The claims own callbacks of the user's, and so are dropped after the mutex.
        let claims = self.registry.open_claims();
        for claim in &claims {
            if claim.renewal().is_some() && claim.was_held() && !claim.is_withdrawn() {
                // The receiver is still here.
                let _sent = sender.send(claim.clone());
            }
        }
        runtimes.inbox = Some(Inbox { sender, runtime: runtime.id() });
        runtimes.warned_no_runtime = false;
        // A runtime that is ending drops the task at once, and the end of the task takes this mutex.
        drop(runtimes);
        let task = Task {
            inbox: receiver,
            engine: Arc::downgrade(self),
            registry: self.registry.clone(),
            runtime: runtime.id(),
            _background: self.settings.background.clone(),
        };
        rt::spawn(runtime, run(task));
    }

    /// Goes on elsewhere, if the manager was used on another runtime than the one that has ended. Returns whether it
    /// does.
    pub(super) fn migrate_from(self: &Arc<Self>, ended: runtime::Id) -> bool {
        self.remove_runtime(ended);
        let others: Vec<_> =
            lock(&self.runtimes).known.iter().map(|known| known.runtime.clone()).collect();
        others.iter().for_each(|runtime| self.ensure_task_on(runtime));
        self.is_task_running()
    }

    fn remove_runtime(&self, ended: runtime::Id) {
        lock(&self.runtimes).known.retain(|known| known.runtime.id() != ended);
    }

    /// Where the background task runs, if it does.
    pub(super) fn task_runtime(&self) -> Option<runtime::Id> {
        lock(&self.runtimes).inbox().map(|inbox| inbox.runtime)
    }

    pub(super) fn is_task_running(&self) -> bool {
        self.task_runtime().is_some()
    }

    /// Gives a lock to the background task. `false`: there is none.
    pub(super) fn send_to_task(&self, claim: &Arc<Claim>) -> bool {
        lock(&self.runtimes).inbox().is_some_and(|inbox| inbox.sender.send(claim.clone()).is_ok())
    }

    /// Tells the log of the first lock that is dropped where there is no runtime any more.
    pub(super) fn warn_no_runtime(&self, claim: &Claim) {
        if claim.mark_orphaned() && !mem::replace(&mut lock(&self.runtimes).warned_no_runtime, true)
        {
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
    fn register(&mut self, runtime: &Handle) -> Option<oneshot::Receiver<Infallible>> {
        if self.known.iter().any(|known| known.runtime.id() == runtime.id()) {
            return None;
        }
        let (drop_tx, drop_rx) = oneshot::channel();
        self.known.push(KnownRuntime { runtime: runtime.clone(), _drop_tx: drop_tx });
        Some(drop_rx)
    }
}

impl Drop for RuntimeExitGuard {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.upgrade() {
            engine.remove_runtime(self.runtime);
        }
    }
}
