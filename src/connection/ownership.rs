//! Which task runs a node's connect or health check, and how another runtime takes over if that task stalls.
//!
//! The *owner* is a task on the runtime of the caller that needed the connection. That runtime may stop running tasks
//! at any time, as a current-thread runtime does when `block_on` returns. So every other runtime that depends on the
//! connect gets a *standby* task: the runtimes of later callers, and that of the manager's background task. A standby
//! starts the connect again if the owner has not been polled for two ticks. A slow connect keeps ticking, and is never
//! interrupted.
//!
//! The old owner is then *superseded*. Only the owner may send the waiting requests or change the phase, so requests
//! keep their order (safety rule 2 in docs/proofs.md), however late a superseded task wakes up.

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
/// An owner has stalled if it has not been polled for this many ticks.
const STALLED_AFTER_TICKS: u32 = 2;

/// Numbers the connects and health checks of one node, in the order in which they were started.
pub(super) type ConnectId = u64;

#[derive(Default)]
pub(super) struct Ownership {
    owner: Option<Owner>,
    last_id: ConnectId,
    /// The runtimes that have a standby task, at most one each. An entry is alive for as long as its task.
    standbys: Vec<Weak<runtime::Id>>,
}

struct Owner {
    id: ConnectId,
    connect_attempt: ConnectAttempt,
    runtime: Option<runtime::Id>,
    last_polled_at: Instant,
}

impl Ownership {
    /// Records a new owner that is about to be spawned on `runtime`.
    pub(super) fn assign(
        &mut self,
        connect_attempt: ConnectAttempt,
        runtime: Option<runtime::Id>,
    ) -> ConnectId {
        self.last_id += 1;
        let id = self.last_id;
        self.owner = Some(Owner { id, connect_attempt, runtime, last_polled_at: Instant::now() });
        id
    }

    /// Records that the task `id` is being polled. Returns `false` if it has been superseded.
    pub(super) fn record_progress(&mut self, id: ConnectId) -> bool {
        let owner = self.owner.as_mut().filter(|owner| owner.id == id);
        owner.map(|owner| owner.last_polled_at = Instant::now()).is_some()
    }

    /// Returns `false` if the task `id` has been superseded. Otherwise it no longer can be, and must apply its result.
    pub(super) fn finish(&mut self, id: ConnectId) -> bool {
        self.owner.take_if(|owner| owner.id == id).is_some()
    }

    /// Supersedes an owner on another runtime that has not been polled for `limit`. The caller must start the returned
    /// connect.
    fn take_stalled(&mut self, runtime: runtime::Id, limit: Duration) -> Option<ConnectAttempt> {
        let is_stalled = |owner: &mut Owner| {
            owner.runtime != Some(runtime) && owner.last_polled_at.elapsed() >= limit
        };
        self.owner.take_if(is_stalled).map(|owner| owner.connect_attempt)
    }

    /// Registers a standby for `runtime` until the returned value is dropped. Returns `None` if that runtime already
    /// has the owner or a standby.
    fn add_standby(&mut self, runtime: runtime::Id) -> Option<Arc<runtime::Id>> {
        self.standbys.retain(|standby| standby.strong_count() > 0);
        let has_owner = self.owner.as_ref().is_some_and(|owner| owner.runtime == Some(runtime));
        if has_owner || self.standbys.iter().filter_map(Weak::upgrade).any(|id| *id == runtime) {
            return None;
        }
        let registration = Arc::new(runtime);
        self.standbys.push(Arc::downgrade(&registration));
        Some(registration)
    }
}

impl Shared {
    /// How often the owner and the standbys wake up.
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
        let Some(registration) = state.ownership.add_standby(runtime.id()) else { return };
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
            state.ownership.take_stalled(*registration, tick_interval * STALLED_AFTER_TICKS)
        };
        if let Some(connect_attempt) = stalled {
            shared.connect(connect_attempt);
        }
        drop(shared);
        sleep(tick_interval).await;
    }
}
