//! Which task runs a node's connect or health check, and how another runtime takes over if that task stalls.
//!
//! The *active* task runs on the runtime of the caller that needed the connection. That runtime may stop running tasks
//! at any time, as a current-thread runtime does when `block_on` returns. So every other runtime that depends on the
//! connect gets a *standby* task: the runtimes of later callers, and that of the manager's background task. A standby
//! starts the connect again if the active task has not been polled for two ticks. A connect that merely waits for a
//! slow server keeps ticking, and is not interrupted.
//!
//! The old task is then *superseded*. Only the active task may send the waiting requests or change the phase, so
//! requests keep their order (safety rule 2 in docs/proofs.md), however late a superseded task wakes up.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{
    runtime::{self, Handle},
    time::{Instant, sleep},
};

use super::{Shared, reconnect::ConnectAttempt};
use crate::rt::{self, lock};

/// The longest tick, so that a long node timeout does not delay a takeover.
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(1);
/// An active task has stalled if it has not been polled for this many ticks.
const STALLED_AFTER_TICKS: u32 = 2;

/// Numbers the connects and health checks of one node, in the order in which they were started.
pub(super) type ConnectId = u64;

#[derive(Default)]
pub(super) struct ConnectTasks {
    active: Option<ActiveTask>,
    last_id: ConnectId,
    /// Takeovers since a connect last finished. Each doubles the time after which an active task counts as stalled,
    /// so that two runtimes cannot supersede each other forever if a step of connecting blocks its thread.
    takeover_count: u32,
    /// The runtimes that have a standby task, at most one each. An entry is alive for as long as its task.
    standbys: Vec<Weak<runtime::Id>>,
}

struct ActiveTask {
    id: ConnectId,
    connect_attempt: ConnectAttempt,
    runtime: Option<runtime::Id>,
    last_polled_at: Instant,
}

impl ConnectTasks {
    /// Records a new active task that is about to be spawned on `runtime`.
    pub(super) fn assign(
        &mut self,
        connect_attempt: ConnectAttempt,
        runtime: Option<runtime::Id>,
    ) -> ConnectId {
        self.last_id += 1;
        let id = self.last_id;
        self.active =
            Some(ActiveTask { id, connect_attempt, runtime, last_polled_at: Instant::now() });
        id
    }

    /// Records that the task `id` is being polled. Returns `false` if it has been superseded.
    pub(super) fn record_progress(&mut self, id: ConnectId) -> bool {
        let task = self.active.as_mut().filter(|task| task.id == id);
        task.map(|task| task.last_polled_at = Instant::now()).is_some()
    }

    /// Returns `false` if the task `id` has been superseded. Otherwise it no longer can be, and must apply its result.
    pub(super) fn finish(&mut self, id: ConnectId) -> bool {
        let is_active = self.active.take_if(|task| task.id == id).is_some();
        if is_active {
            self.takeover_count = 0;
        }
        is_active
    }

    /// Supersedes an active task on another runtime that has not been polled for `limit`. The caller must start the
    /// returned connect.
    fn take_stalled(&mut self, runtime: runtime::Id, limit: Duration) -> Option<ConnectAttempt> {
        let limit = limit.saturating_mul(2_u32.saturating_pow(self.takeover_count));
        let is_stalled = |task: &mut ActiveTask| {
            task.runtime != Some(runtime) && task.last_polled_at.elapsed() >= limit
        };
        let task = self.active.take_if(is_stalled)?;
        self.takeover_count = self.takeover_count.saturating_add(1);
        Some(task.connect_attempt)
    }

    /// Registers a standby for `runtime` until the returned value is dropped. Returns `None` if that runtime already
    /// has the active task or a standby.
    fn add_standby(&mut self, runtime: runtime::Id) -> Option<Arc<runtime::Id>> {
        self.standbys.retain(|standby| standby.strong_count() > 0);
        let has_active_task =
            self.active.as_ref().is_some_and(|task| task.runtime == Some(runtime));
        if has_active_task
            || self.standbys.iter().filter_map(Weak::upgrade).any(|id| *id == runtime)
        {
            return None;
        }
        let registration = Arc::new(runtime);
        self.standbys.push(Arc::downgrade(&registration));
        Some(registration)
    }
}

impl Shared {
    /// How often the active task and the standbys wake up.
    pub(super) fn tick_interval(&self) -> Duration {
        MAX_TICK_INTERVAL.min(self.context.node_timeout / 4)
    }

    /// If a connect or health check is in progress on another runtime, makes sure that `runtime` has a standby.
    pub(super) fn ensure_standby(self: &Arc<Self>, runtime: Option<Handle>) {
        let Some(runtime) = runtime else { return };
        let mut state = lock(&self.state);
        if !state.is_connecting() {
            return;
        }
        let Some(registration) = state.connect_tasks.add_standby(runtime.id()) else { return };
        drop(state);
        rt::spawn(&runtime, stand_by(Arc::downgrade(self), registration, self.tick_interval()));
    }
}

/// Restarts a stalled connect on the current runtime. Ends once no connect is in progress.
async fn stand_by(shared: Weak<Shared>, registration: Arc<runtime::Id>, tick_interval: Duration) {
    loop {
        let Some(shared) = shared.upgrade() else { return };
        let stalled = {
            let mut state = lock(&shared.state);
            if !state.is_connecting() {
                // Unregister under the mutex, so that the next connect does not rely on this task.
                return drop(registration);
            }
            state.connect_tasks.take_stalled(*registration, tick_interval * STALLED_AFTER_TICKS)
        };
        if let Some(connect_attempt) = stalled {
            shared.connect(connect_attempt);
        }
        drop(shared);
        sleep(tick_interval).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_takeover_doubles_stall_limit() {
        let limit = Duration::from_millis(100);
        let mut connect_tasks = ConnectTasks::default();
        let connect_attempt = ConnectAttempt { failure_count: 0, idle_connection: None };
        for expected in [1, 2, 4] {
            connect_tasks.assign(connect_attempt.clone(), None);
            let mut waited = 0;
            while connect_tasks.take_stalled(Handle::current().id(), limit).is_none() {
                advance(limit).await;
                waited += 1;
            }
            assert_eq!(waited, expected);
        }
    }
}
