//! Public fault injection for in-memory nodes, for testing programs that use locks.

use std::{fmt, sync::Arc, time::Duration};

use super::{Store, switch::Fault};
use crate::node::{Kind, Node};

/// Injects faults into an in-memory node. Created by [`Node::in_memory_with_faults`]. Clones control the same node.
///
/// A fault concerns the `Node` that was returned with this handle, and its clones. To cut off only one instance of a
/// service, give each instance a node from [`add_client`](Self::add_client).
///
/// A node has one fault at a time: the last one that you set, which lasts until you call [`up`](Self::up). All timing
/// uses tokio's clock, so a test with a paused clock can simulate an hour of outage instantly.
///
/// ```
/// # use std::time::Duration;
/// # use redlatch::{LockManager, LossReason, Node};
/// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> redlatch::Result<()> {
/// let (node, faults) = Node::in_memory_with_faults();
/// let manager = LockManager::single(node).renewed_ttl(Duration::from_secs(10)).build()?;
/// let guard = manager.lock("k").await?;
/// faults.down();
/// assert!(manager.lock("other").try_acquire().await.unwrap_err().is_unavailable());
/// assert_eq!(guard.lost().await, LossReason::Expired); // ten seconds later
/// faults.up();
/// assert!(manager.lock("other").try_acquire().await.is_ok());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Faults {
    store: Arc<Store>,
}

impl Node {
    /// Creates an in-memory node and a handle that injects faults into it. Use them to test what a service does when it
    /// loses its lock or when the nodes are down.
    ///
    /// Requires the feature `test-util`.
    #[must_use]
    pub fn in_memory_with_faults() -> (Self, Faults) {
        Self::with_faults(Store::new())
    }

    fn with_faults(store: Store) -> (Self, Faults) {
        let store = Arc::new(store);
        let name = store.name.clone();
        let kind = Kind::Memory(store.clone());
        (
            Self { name, kind, notice_connector: None, config_error: None, lacks_password: false },
            Faults { store },
        )
    }
}

impl Faults {
    /// Returns another node for the same data, and a handle for its own faults. It starts without a fault.
    ///
    /// Use it to imitate the crash or the partition of one instance of a service. [`down`](Self::down),
    /// [`hang`](Self::hang), [`delay`](Self::delay) and [`up`](Self::up) concern only their handle's node and its clones,
    /// but [`lose`](Self::lose) deletes a key for all clients. A client that is down or hung gets no release notices,
    /// and only `up` wakes its waiters afterwards.
    ///
    /// A quorum refuses two clients of one node, as it refuses two clones.
    ///
    /// ```
    /// # use redlatch::{LockManager, Node};
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> redlatch::Result<()> {
    /// let (first_node, first_faults) = Node::in_memory_with_faults();
    /// let (second_node, _second_faults) = first_faults.add_client();
    /// let first = LockManager::single(first_node).build()?;
    /// let second = LockManager::single(second_node).build()?;
    ///
    /// let guard = first.lock("k").await?;
    /// first_faults.down();
    /// assert!(second.lock("k").try_acquire().await.unwrap_err().is_contended());
    /// let _successor = second.lock("k").await?; // once the first lock has expired
    /// assert!(!guard.is_valid());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn add_client(&self) -> (Node, Self) {
        Node::with_faults(self.store.add_client())
    }

    /// Makes every command to the node fail at once, as if the server were down. No command is executed.
    pub fn down(&self) {
        self.store.faults.set(Fault::Down);
    }

    /// Makes the node stop replying, like a server that hangs or is cut off from the network. Calls wait until the
    /// fault ends or the node timeout elapses. A command that times out is never executed.
    pub fn hang(&self) {
        self.store.faults.set(Fault::Hung);
    }

    /// Delays each reply by `delay`. The node executes commands immediately, even if their replies would come after the
    /// node timeout.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::{LockManager, Node};
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> redlatch::Result<()> {
    /// let (node, faults) = Node::in_memory_with_faults();
    /// let manager = LockManager::single(node).build()?;
    /// faults.delay(Duration::from_millis(200)); // a busy server, or one that is far away
    /// let guard = manager.lock("report").ttl(Duration::from_secs(10)).await?;
    /// assert!(guard.remaining() < Duration::from_millis(9_800));
    /// # Ok(()) }
    /// ```
    pub fn delay(&self, delay: Duration) {
        self.store.faults.set(Fault::Delayed(delay));
    }

    /// Deletes a key for all clients of the node, as a server that loses data would. `key` is the full name in Redis,
    /// including the manager's prefix. The holder detects the loss at the next extend or renewal.
    pub fn lose(&self, key: &str) {
        self.store.remove_key(key);
    }

    /// Ends the fault. Callers that are waiting for the node retry immediately, as after a reconnect.
    pub fn up(&self) {
        self.store.faults.set(Fault::None);
        self.store.notify_missed();
    }
}

impl fmt::Debug for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Faults").field(&self.store.name).field(&self.store.faults.get()).finish()
    }
}
