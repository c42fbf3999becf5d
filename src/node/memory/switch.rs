//! The switch for the faults of a node in memory: whether and when it answers.

use std::{
    io,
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

/// How a node in memory fares.
#[derive(Debug)]
pub(crate) struct FaultSwitch {
    fault: watch::Sender<Fault>,
    /// What came while the node hung is carried out in the order in which it came.
    queue: Mutex<()>,
    /// How many commands are in the queue.
    queued: AtomicUsize,
}

/// A command in the queue.
struct QueuedGuard<'a>(&'a AtomicUsize);

impl<'a> QueuedGuard<'a> {
    fn new(queued: &'a AtomicUsize) -> Self {
        queued.fetch_add(1, Ordering::SeqCst);
        Self(queued)
    }
}

impl Drop for QueuedGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "test-util"), expect(dead_code, reason = "tests alone ask for faults"))]
pub(crate) enum Fault {
    None,
    Down,
    Hung,
    Delayed(Duration),
}

impl FaultSwitch {
    pub(super) fn new() -> Self {
        Self {
            fault: watch::Sender::new(Fault::None),
            queue: Mutex::default(),
            queued: AtomicUsize::new(0),
        }
    }

    #[cfg(feature = "test-util")]
    pub(crate) fn set(&self, fault: Fault) {
        self.fault.send_replace(fault);
    }

    pub(crate) fn get(&self) -> Fault {
        *self.fault.borrow()
    }

    /// Whether the node can be asked without connecting first.
    pub(crate) fn is_up(&self) -> bool {
        self.get() != Fault::Down
    }

    /// Whether a command is carried out at once.
    pub(super) fn is_clear(&self) -> bool {
        self.get() == Fault::None && self.queued.load(Ordering::SeqCst) == 0
    }

    /// Whether the node says when a key is released.
    pub(super) fn publishes_notices(&self) -> bool {
        !self.get().is_unavailable()
    }

    /// Carries something out, if the node is there, and answers when it does.
    pub(super) async fn run<T>(
        &self,
        node: &Arc<str>,
        node_timeout: Duration,
        operation: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        if self.is_clear() {
            return operation();
        }
        // Boxed, so that calls to other nodes need no room for it.
        Box::pin(self.run_with_fault(node, node_timeout, operation)).await
    }

    async fn run_with_fault<T>(
        &self,
        node: &Arc<str>,
        node_timeout: Duration,
        operation: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        let timed_out = || NodeError::new(node, Failure::TimedOut(node_timeout));
        let turn = async {
            let turn = (QueuedGuard::new(&self.queued), self.queue.lock().await);
            self.wait_until(|fault| fault != Fault::Hung).await;
            turn
        };
        // Unconstrained: a task that has used up its budget would be turned away, and lose its place.
        let turn =
            unconstrained(timeout(node_timeout, turn)).await.map_err(|_elapsed| timed_out())?;
        match self.get() {
            Fault::None | Fault::Hung => operation(),
            Fault::Down => {
                let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
                Err(NodeError::new(node, Failure::Redis(refused.into())))
            }
            Fault::Delayed(delay) => {
                let result = operation();
                drop(turn);
                sleep(delay.min(node_timeout)).await;
                if delay < node_timeout { result } else { Err(timed_out()) }
            }
        }
    }

    /// Waits until the node has gone and is back.
    pub(super) async fn wait_for_recovery(&self) {
        self.wait_until(Fault::is_unavailable).await;
        self.wait_until(|fault| !fault.is_unavailable()).await;
    }

    async fn wait_until(&self, condition: fn(Fault) -> bool) {
        // It cannot fail: the sender is in our hands.
        let mut fault = self.fault.subscribe();
        let _seen = fault.wait_for(|fault| condition(*fault)).await;
    }
}

impl Fault {
    const fn is_unavailable(self) -> bool {
        matches!(self, Self::Down | Self::Hung)
    }
}
