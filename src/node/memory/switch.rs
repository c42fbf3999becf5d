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
pub(crate) struct Switch {
    fault: watch::Sender<Fault>,
    /// What came while the node hung is carried out in the order in which it came.
    queue: Mutex<()>,
    /// How many commands are in the queue.
    queued: AtomicUsize,
}

/// A command in the queue.
struct Queued<'a>(&'a AtomicUsize);

impl<'a> Queued<'a> {
    fn new(queued: &'a AtomicUsize) -> Self {
        queued.fetch_add(1, Ordering::SeqCst);
        Self(queued)
    }
}

impl Drop for Queued<'_> {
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
    Late(Duration),
}

impl Switch {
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
    pub(super) fn is_heard(&self) -> bool {
        !self.get().is_out()
    }

    /// Carries something out, if the node is there, and answers when it does.
    pub(super) async fn pass<T>(
        &self,
        node: &Arc<str>,
        node_timeout: Duration,
        carry_out: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        if self.is_clear() {
            return carry_out();
        }
        // Boxed, so that calls to other nodes need no room for it.
        Box::pin(self.fail(node, node_timeout, carry_out)).await
    }

    async fn fail<T>(
        &self,
        node: &Arc<str>,
        node_timeout: Duration,
        carry_out: impl FnOnce() -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        let silent = || NodeError::new(node, Failure::TimedOut(node_timeout));
        let turn = async {
            let turn = (Queued::new(&self.queued), self.queue.lock().await);
            self.comes(|fault| fault != Fault::Hung).await;
            turn
        };
        // Unconstrained: a task that has used up its budget would be turned away, and lose its place.
        let turn = unconstrained(timeout(node_timeout, turn)).await.map_err(|_elapsed| silent())?;
        match self.get() {
            Fault::None | Fault::Hung => carry_out(),
            Fault::Down => {
                let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
                Err(NodeError::new(node, Failure::Redis(refused.into())))
            }
            Fault::Late(by) => {
                let answer = carry_out();
                drop(turn);
                sleep(by.min(node_timeout)).await;
                if by < node_timeout { answer } else { Err(silent()) }
            }
        }
    }

    /// Waits until the node has gone and is back.
    pub(super) async fn comes_back(&self) {
        self.comes(Fault::is_out).await;
        self.comes(|fault| !fault.is_out()).await;
    }

    async fn comes(&self, is_so: fn(Fault) -> bool) {
        // It cannot fail: the sender is in our hands.
        let mut fault = self.fault.subscribe();
        let _seen = fault.wait_for(|fault| is_so(*fault)).await;
    }
}

impl Fault {
    const fn is_out(self) -> bool {
        matches!(self, Self::Down | Self::Hung)
    }
}
