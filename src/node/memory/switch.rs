//! Fault injection for an in-memory node: controls whether and when it replies.

use std::{
    io,
    mem::DropGuard,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, watch},
    task::unconstrained,
    time::{sleep, timeout},
};

use crate::{error::NodeError, protocol::error::Failure};

/// The current fault of an in-memory node, and the queue of commands that the fault delays.
#[derive(Debug)]
pub(crate) struct FaultSwitch {
    fault: watch::Sender<Fault>,
    /// A fair mutex, so that commands that arrive while the node hangs are executed in order.
    queue: Mutex<()>,
    /// How many commands are in the queue.
    queued_count: AtomicUsize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "test-util"), expect(dead_code, reason = "only tests inject faults"))]
pub(super) enum Fault {
    None,
    /// Every command fails at once.
    Down,
    /// The node executes nothing until the fault ends.
    Hung,
    /// The node executes commands at once, but replies only after this delay.
    Delayed(Duration),
}

impl FaultSwitch {
    pub(super) fn new() -> Self {
        Self {
            fault: watch::Sender::new(Fault::None),
            queue: Mutex::default(),
            queued_count: AtomicUsize::new(0),
        }
    }

    #[cfg(feature = "test-util")]
    pub(super) fn set(&self, fault: Fault) {
        self.fault.send_replace(fault);
    }

    pub(super) fn get(&self) -> Fault {
        *self.fault.borrow()
    }

    /// Whether the node accepts connections. A hung node does.
    pub(crate) fn is_up(&self) -> bool {
        self.get() != Fault::Down
    }

    /// Whether a command can be executed immediately: there is no fault, and no earlier command is queued.
    pub(super) fn can_run_immediately(&self) -> bool {
        self.get() == Fault::None && self.queued_count.load(Ordering::SeqCst) == 0
    }

    /// Whether subscribers can rely on being notified of releases: the node is neither down nor hung.
    pub(super) fn publishes_notices(&self) -> bool {
        !self.get().is_unavailable()
    }

    /// Runs `operation`, subject to the current fault.
    pub(super) async fn run<T>(
        &self,
        node_name: &Arc<str>,
        node_timeout: Duration,
        operation: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        if self.can_run_immediately() {
            return operation();
        }
        // Boxed so that this rare path does not enlarge the future of every call, including those to Redis nodes.
        Box::pin(self.run_with_fault(node_name, node_timeout, operation)).await
    }

    async fn run_with_fault<T>(
        &self,
        node_name: &Arc<str>,
        node_timeout: Duration,
        operation: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        let timeout_error = || NodeError::new(node_name, Failure::TimedOut(node_timeout));
        let queue_slot = async {
            self.queued_count.fetch_add(1, Ordering::SeqCst);
            let counted = DropGuard::new(&self.queued_count, |count| {
                count.fetch_sub(1, Ordering::SeqCst);
            });
            let queue_slot = (counted, self.queue.lock().await);
            self.wait_until(|fault| fault != Fault::Hung).await;
            queue_slot
        };
        // Without `unconstrained`, a task that has exhausted its tokio budget would get `Pending` before it joins the
        // queue, and a later command could overtake it.
        let queue_slot = unconstrained(timeout(node_timeout, queue_slot))
            .await
            .map_err(|_elapsed| timeout_error())?;
        match self.get() {
            Fault::None | Fault::Hung => operation(),
            Fault::Down => {
                let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
                Err(NodeError::new(node_name, Failure::Redis(refused.into())))
            }
            Fault::Delayed(delay) => {
                let result = operation();
                drop(queue_slot);
                sleep(delay.min(node_timeout)).await;
                if delay < node_timeout { result } else { Err(timeout_error()) }
            }
        }
    }

    /// Waits until the node has become unavailable and then recovered.
    pub(super) async fn wait_for_recovery(&self) {
        self.wait_until(Fault::is_unavailable).await;
        self.wait_until(|fault| !fault.is_unavailable()).await;
    }

    async fn wait_until(&self, condition: fn(Fault) -> bool) {
        // `wait_for` cannot fail, because `self` owns the sender.
        let mut fault = self.fault.subscribe();
        let _seen = fault.wait_for(|fault| condition(*fault)).await;
    }
}

impl Fault {
    const fn is_unavailable(self) -> bool {
        matches!(self, Self::Down | Self::Hung)
    }
}
