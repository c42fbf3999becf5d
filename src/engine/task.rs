//! The manager's background task, which renews locks and retries releases, and the runtimes it can run on.
//!
//! The task starts on the runtime where the manager is first used. When that runtime shuts down, the task moves to
//! another runtime that the manager has been used on. If there is none, pending work stays in the registry until the
//! next call of `ensure_task`, or until the [stall check](super::stall_check) moves the task to the dedicated runtime.

use std::{
    mem,
    panic::AssertUnwindSafe,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{
    FutureExt,
    stream::{FuturesUnordered, StreamExt},
};
use tokio::{
    runtime::{self, Handle},
    sync::{
        mpsc::{self, error::TrySendError},
        oneshot,
    },
    time::{Instant, sleep_until},
};

use super::{Engine, registry::Registry, renewal::Scheduler};
use crate::{
    claim::Claim,
    logging,
    rt::{
        self,
        background::Background,
        clock, lock,
        task_slot::{SlotTask, TaskSlot},
    },
    targets,
};

/// Once a release retry or a loss has waited this long for the background task, a call on another runtime spawns a standby task
/// for it. The background task's runtime may never run again, and each queued retry or loss keeps its lock in memory.
const MAX_TASK_DELAY: Duration = Duration::from_secs(1);

/// The state of the background task. Dropping it, as a runtime shutdown does, restarts the task on another runtime.
struct Task {
    /// Wakes the task when the registry has a new request for timers.
    inbox: mpsc::Receiver<()>,
    pub(super) engine: Weak<Engine>,
    registry: Arc<Registry>,
    /// The runtime that the task runs on.
    runtime: runtime::Id,
    /// Keeps the dedicated runtime, if any, alive for as long as the task.
    background: Background,
}

impl Drop for Task {
    fn drop(&mut self) {
        // Cleared before the inbox closes, which is what allows the next task to start.
        self.background.set_task_runtime(None);
        self.inbox.close();
        let has_migrated =
            self.engine.upgrade().is_some_and(|engine| engine.migrate_from(self.runtime));
        if !has_migrated {
            self.registry.warn_orphaned();
        }
    }
}

/// Runs the background task until the manager and all its guards are dropped and every release has finished.
async fn run(mut task: Task) {
    let registry = task.registry.clone();
    // Each batch is wrapped in `catch_unwind`, so that a panic in one does not abort the others.
    let mut batches = FuturesUnordered::new();
    let mut scheduler = Scheduler::new(registry.quorum().clone(), registry.clone());
    // The inbox closes when the engine is dropped. From then on, the task only finishes the pending work.
    let mut is_inbox_open = true;
    loop {
        let changed = registry.changed();
        registry.emit_queued_losses();
        if !is_inbox_open && batches.is_empty() && registry.is_idle() {
            return;
        }
        let retry_at = registry.next_retry_at();
        tokio::select! {
            biased;
            // Polled first so that a flood of releases cannot delay renewals. Its work per poll is bounded.
            batch = scheduler.next() => batches.push(AssertUnwindSafe(batch).catch_unwind()),
            received = task.inbox.recv(), if is_inbox_open => match received {
                // The next call of `scheduler.next` takes the requests.
                Some(()) => {}
                None => {
                    is_inbox_open = false;
                    registry.enable_settle_notifications();
                }
            },
            Some(_result) = batches.next(), if !batches.is_empty() => {}
            () = sleep_until(retry_at.map_or_else(Instant::now, clock::next_check_at)), if retry_at.is_some() => registry.retry_due_releases(),
            () = changed => {}
        }
    }
}

/// Where the background task runs, and where it can be restarted.
#[derive(Debug, Default)]
pub(super) struct Runtimes {
    /// The channel to the most recently started task. It is closed if that task has ended.
    inbox: Option<Inbox>,
    /// The runtimes that the manager has been used on and that have not shut down.
    known_runtimes: Vec<KnownRuntime>,
    /// Whether the warning about locks dropped after runtime shutdown has been logged.
    has_warned_no_runtime: bool,
}

/// The sending side of the background task's channel.
#[derive(Debug)]
struct Inbox {
    sender: mpsc::Sender<()>,
    slot: Arc<TaskSlot>,
    /// The runtime that the task runs on.
    runtime: runtime::Id,
}

/// A runtime that the manager was used on.
#[derive(Debug)]
struct KnownRuntime {
    runtime: Handle,
    /// Dropping this ends the task that holds the [`RuntimeExitGuard`] for this runtime.
    _drop_tx: oneshot::Sender<!>,
}

/// Held by an otherwise idle task, which its runtime drops at shutdown. Dropping the guard removes that runtime from
/// [`Runtimes::known_runtimes`].
struct RuntimeExitGuard {
    engine: Weak<Engine>,
    runtime: runtime::Id,
}

impl Engine {
    /// Starts the background task if it is not running and a runtime is available. Also records that runtime as one
    /// that the task can move to, and spawns a standby task on it if queued work has waited for [`MAX_TASK_DELAY`].
    pub(crate) fn ensure_task(self: &Arc<Self>) {
        let Some(runtime) = self.settings.background.runtime() else { return };
        if self.task_runtime() == Some(runtime.id()) {
            return;
        }
        let drop_rx = lock(&self.runtimes).register(&runtime);
        self.ensure_task_on(&runtime);
        // The background task's own runtime needs no exit guard, because dropping the task detects the shutdown.
        if self.task_runtime() == Some(runtime.id()) {
            return;
        }
        if let Some(drop_rx) = drop_rx {
            let guard = RuntimeExitGuard { engine: Arc::downgrade(self), runtime: runtime.id() };
            rt::spawn(&runtime, async move {
                let _guard = guard;
                let _result = drop_rx.await;
            });
        }
        if self.registry.oldest_work_due_at().is_some_and(|at| at + MAX_TASK_DELAY <= clock::now())
        {
            let registry = Arc::downgrade(&self.registry);
            rt::spawn(&runtime, async move {
                let Some(registry) = registry.upgrade() else { return };
                registry.retry_due_releases();
                registry.emit_queued_losses();
            });
        }
    }

    /// Starts the background task on `runtime`, unless it is already running, and hands it all locks that need renewal. If
    /// the dedicated thread has been selected since the caller chose `runtime`, the task runs there instead.
    fn ensure_task_on(self: &Arc<Self>, runtime: &Handle) {
        let mut runtimes = lock(&self.runtimes);
        if runtimes.inbox().is_some() {
            return;
        }
        // Under the mutex, so that a move either finds this task, or has already selected the thread.
        let selected = self.settings.background.selected_runtime();
        let runtime = selected.as_ref().unwrap_or(runtime);
        let (sender, receiver) = mpsc::channel(1);
        // The claims own user callbacks, whose destructors must not run under the mutex. So `claims` is kept until
        // after the unlock below.
        let claims = self.registry.open_claims();
        for claim in &claims {
            if claim.was_held() && !claim.is_withdrawn() && claim.schedule.reset_timers() {
                self.registry.request_timers(claim);
            }
        }
        let task = SlotTask::new(run(Task {
            inbox: receiver,
            engine: Arc::downgrade(self),
            registry: self.registry.clone(),
            runtime: runtime.id(),
            background: self.settings.background.clone(),
        }));
        self.settings.background.set_task_runtime(Some(runtime.clone()));
        runtimes.inbox = Some(Inbox { sender, slot: task.slot().clone(), runtime: runtime.id() });
        runtimes.has_warned_no_runtime = false;
        // Unlock before spawning: a runtime that is shutting down drops the task at once, and `Task::drop` takes this
        // mutex again.
        drop(runtimes);
        rt::spawn(runtime, task);
    }

    /// Selects the dedicated thread. A background task that is already running stays on its runtime, and under the stall check.
    pub(super) fn use_dedicated_thread_unless_task_runs(&self) {
        let runtimes = lock(&self.runtimes);
        if runtimes.inbox().is_none() {
            self.settings.background.use_dedicated_thread();
        }
    }

    /// Restarts the background task on the dedicated runtime, which must have been selected.
    pub(super) fn move_task_to_dedicated_runtime(self: &Arc<Self>) {
        // Starts a task that is gone. Otherwise this records the runtime, to which the drop of the task then migrates it.
        self.ensure_task();
        let dedicated = self.settings.background.selected_runtime().map(|runtime| runtime.id());
        let runtimes = lock(&self.runtimes);
        let elsewhere = runtimes.inbox().filter(|inbox| Some(inbox.runtime) != dedicated);
        let slot = elsewhere.map(|inbox| inbox.slot.clone());
        drop(runtimes);
        slot.iter().for_each(|slot| slot.end());
    }

    /// Restarts the background task on another known runtime after `ended_runtime` has shut down. Returns whether the
    /// task is running again.
    fn migrate_from(self: &Arc<Self>, ended_runtime: runtime::Id) -> bool {
        self.remove_runtime(ended_runtime);
        let other_runtimes: Vec<_> =
            lock(&self.runtimes).known_runtimes.iter().map(|known| known.runtime.clone()).collect();
        other_runtimes.iter().for_each(|runtime| self.ensure_task_on(runtime));
        self.is_task_running()
    }

    fn remove_runtime(&self, ended_runtime: runtime::Id) {
        lock(&self.runtimes).known_runtimes.retain(|known| known.runtime.id() != ended_runtime);
    }

    /// The runtime of the background task, if it is running.
    pub(super) fn task_runtime(&self) -> Option<runtime::Id> {
        lock(&self.runtimes).inbox().map(|inbox| inbox.runtime)
    }

    /// The slot of the background task, if it is running.
    pub(super) fn task_slot(&self) -> Option<Arc<TaskSlot>> {
        lock(&self.runtimes).inbox().map(|inbox| inbox.slot.clone())
    }

    pub(super) fn is_task_running(&self) -> bool {
        self.task_runtime().is_some()
    }

    /// Whether the background task is running, or is about to be restarted on another runtime.
    pub(super) fn has_runtime(&self) -> bool {
        let runtimes = lock(&self.runtimes);
        runtimes.inbox().is_some() || !runtimes.known_runtimes.is_empty()
    }

    /// Wakes the background task. Returns `false` if it is not running.
    pub(super) fn wake_task(&self) -> bool {
        // A full inbox has already woken the task.
        let wake = |inbox: &Inbox| inbox.sender.try_send(()) != Err(TrySendError::Closed(()));
        lock(&self.runtimes).inbox().is_some_and(wake)
    }

    /// Warns about the first lock that is dropped when no runtime is left to release it.
    pub(super) fn warn_no_runtime(&self, claim: &Claim) {
        if super::events::take_orphaned_warning(claim)
            && !mem::replace(&mut lock(&self.runtimes).has_warned_no_runtime, true)
        {
            let advice = if self.registry.is_closed() {
                "drop all guards before you close the manager"
            } else {
                "await LockManager::close() before the runtime ends"
            };
            logging::warn!(
                target: targets::LOCK,
                key = claim.key(),
                "lock dropped after the runtime ended: it may stay until its TTL is over, as may any lock dropped later; \
                 {advice}"
            );
        }
    }
}

impl Runtimes {
    /// The channel to the background task, if the task is running.
    fn inbox(&self) -> Option<&Inbox> {
        self.inbox.as_ref().filter(|inbox| !inbox.sender.is_closed())
    }

    /// Records a runtime. The entry must be removed at shutdown, because a `Handle` keeps the runtime's file
    /// descriptors open.
    ///
    /// Returns `None` if the runtime is already known. Otherwise returns a receiver that completes when the entry is
    /// dropped, at the latest together with the manager.
    fn register(&mut self, runtime: &Handle) -> Option<oneshot::Receiver<!>> {
        if self.known_runtimes.iter().any(|known| known.runtime.id() == runtime.id()) {
            return None;
        }
        let (drop_tx, drop_rx) = oneshot::channel();
        self.known_runtimes.push(KnownRuntime { runtime: runtime.clone(), _drop_tx: drop_tx });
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
