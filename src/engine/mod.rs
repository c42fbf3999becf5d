//! The keeper: what all clones of a manager share, and what goes on behind their callers' backs.

pub(crate) mod claim_guard;
mod events;
pub(crate) mod extend;
pub(crate) mod outage;
pub(crate) mod queue;
pub(crate) mod quorum;
mod registry;
mod renewal;
mod task;

use std::{
    future::Future,
    sync::{Arc, Mutex, Weak},
};

use tokio::runtime::Handle;

use self::{queue::Queues, quorum::Quorum, registry::Registry, task::Runtimes};
use crate::{
    claim::{Claim, options::RenewalConfig},
    error::{Error, LossReason, Result},
    node::Node,
    rt::background::is_in_task,
    types::{
        key::{Fencing, Key},
        settings::Settings,
    },
};

/// What all clones of a manager, its requests and its guards share.
#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) settings: Settings,
    pub(crate) quorum: Arc<Quorum>,
    pub(crate) registry: Arc<Registry>,
    /// Who waits for what in this process.
    pub(crate) queues: Arc<Queues>,
    runtimes: Mutex<Runtimes>,
}

impl Engine {
    pub(crate) fn new(nodes: Vec<Node>, settings: Settings) -> Self {
        let queues = Arc::<Queues>::default();
        let registry = Arc::new_cyclic(|registry: &Weak<Registry>| {
            let registry = registry.clone();
            let on_release = move |claim: &Arc<Claim>, progress| {
                if let Some(registry) = registry.upgrade() {
                    registry.on_release_progress(claim, progress);
                }
            };
            let quorum = Quorum::new(nodes, &settings, &queues, Arc::new(on_release));
            Registry::new(quorum, queues.clone(), &settings)
        });
        let quorum = registry.quorum().clone();
        Self { settings, quorum, registry, queues, runtimes: Mutex::default() }
    }

    /// Names what a lock is kept under, unless some node cannot keep it.
    pub(crate) fn key(&self, name: String, fencing: Fencing) -> Result<Key> {
        let key = Key::new(&self.settings.key_prefix, name, fencing)?;
        if self.quorum.has_cluster() && !key.is_single_slot() {
            return Err(Error::config(format!(
                "key `{}` has no valid hash tag, so its fencing counter would be in another slot: avoid `}}`, or use `unfenced`",
                key.lock_name()
            )));
        }
        Ok(key)
    }

    /// Refuses work that begins after `close`.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.registry.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }

    /// Refuses to wait for a node where tokio cannot wake anybody.
    pub(crate) fn check_runtime(&self) -> Result<()> {
        match Handle::try_current() {
            Ok(_) => self.settings.background.check(),
            Err(_) => Err(Error::config("locks need a tokio runtime: call this from inside one")),
        }
    }

    /// Has a lock renewed and its loss told.
    pub(crate) fn schedule_renewal(self: &Arc<Self>, claim: &Arc<Claim>) {
        if claim.renewal().is_none() {
            return;
        }
        if !self.send_to_task(claim) {
            // It finds the lock in the ledger.
            self.ensure_task();
        }
    }

    /// Lets the background see a lock that it is to renew.
    pub(crate) async fn yield_to_renewal_task(&self, renewal: Option<&RenewalConfig>) {
        if renewal.is_some() {
            self.settings.background.yield_to_tasks().await;
        }
    }

    /// Refuses new work, ends every live guard, and waits for the releases. Returns how many claims are left.
    pub(crate) async fn close(self: &Arc<Self>) -> usize {
        self.invalidate_all();
        let registry = &self.registry;
        if Handle::try_current().is_ok() && !registry.is_empty() {
            self.ensure_task();
            // Whether they all made it is counted next.
            let _drained = self.with_release_timeout(registry.drained()).await;
        }
        registry.unreleased_count()
    }

    /// Refuses new work, and ends every live guard.
    fn invalidate_all(&self) {
        self.registry.close();
        for claim in self.registry.open_claims().iter().filter(|claim| !claim.is_withdrawn()) {
            claim.mark_lost(LossReason::Closed);
            events::emit_lost(claim, None);
        }
    }

    /// Closes the manager, and waits on this thread for the releases, unless it runs an async task.
    pub(crate) fn close_blocking(self: &Arc<Self>) -> usize {
        self.invalidate_all();
        if !self.registry.is_empty() && !is_in_task() {
            // Without a thread for its timers it cannot wait. What is left is counted next.
            let _waited = self.settings.background.block_on(self.close());
        }
        self.registry.unreleased_count()
    }

    /// Waits on this thread for what `method` does, where that blocks no async task.
    pub(crate) fn block_on<T>(
        &self,
        method: &str,
        future: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if is_in_task() {
            return Err(Error::config(format!(
                "a blocking call would hold up its async task: await `{method}` instead"
            )));
        }
        // A background task that has begun elsewhere goes on there.
        if !self.is_task_running() {
            self.settings.background.use_dedicated_thread();
        }
        self.settings.background.block_on(future)?
    }
}

#[cfg(test)]
#[cfg(feature = "test-util")]
pub(crate) mod tests;
