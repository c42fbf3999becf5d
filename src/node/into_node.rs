//! Conversions from URLs, pools and clients to a [`Node`].

#[cfg(feature = "deadpool")]
use deadpool_redis::Pool;
#[cfg(feature = "deadpool")]
use redis::Client;

use super::Node;
use crate::error::Result;
#[cfg(feature = "deadpool")]
use crate::transport::Connector;

#[cfg(feature = "deadpool")]
impl From<Client> for Node {
    /// Connects as you set up the client, which comes from [`redlatch::redis`](crate::redis), for example with your own
    /// certificates. `TCP_NODELAY` is turned on, and keepalive too if the client has none.
    ///
    /// ```
    /// use redlatch::{LockManager, redis::Client};
    ///
    /// let client = Client::open("redis://127.0.0.1:6379")?;
    /// let manager = LockManager::single(client).build()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    fn from(client: Client) -> Self {
        Self::from_connector(Connector::client(client))
    }
}

#[cfg(feature = "deadpool")]
impl From<Pool> for Node {
    /// The pool's manager opens one extra connection at the lock manager's first use. It is not part of the pool, and
    /// does not count against its size.
    fn from(pool: Pool) -> Self {
        Self::from_connector(Connector::Pool(pool))
    }
}

#[cfg(all(feature = "cluster", feature = "deadpool"))]
impl From<deadpool_redis::cluster::Pool> for Node {
    /// The pool's manager opens one extra connection at the lock manager's first use. The whole cluster is one node.
    ///
    /// A key that has a `}` but no hash tag is refused with [`Error::Config`](crate::Error::Config), because its
    /// locks](crate::guide::promises#what-a-failover-can-break). The node receives release notices only with
    /// [`with_notices`](Node::with_notices); one from [`Node::cluster`] always does.
    /// [`with_notices`](Node::with_notices); one from [`Node::cluster`] always does.
    ///
    /// ```
    /// use redlatch::{LockManager, deadpool_redis::cluster};
    ///
    /// let urls = ["redis://127.0.0.1:7000".to_owned(), "redis://127.0.0.1:7001".to_owned()];
    /// let pool = cluster::Config::from_urls(urls).create_pool(None)?;
    /// let manager = LockManager::single(pool).build()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    fn from(pool: deadpool_redis::cluster::Pool) -> Self {
        Self::from_connector(Connector::ClusterPool(pool))
    }
}

#[cfg(all(feature = "sentinel", feature = "deadpool"))]
impl From<deadpool_redis::sentinel::Pool> for Node {
    /// The pool's manager opens one extra connection at the lock manager's first use, and another after each failover.
    /// It also opens short-lived connections to detect a planned failover. The master and its replicas are one node.
    ///
    /// A failover [can lose locks](crate::guide::promises#what-a-failover-can-break). The node receives release notices
    /// only with [`with_notices`](Node::with_notices); one from [`Node::sentinel`] always does.
    ///
    /// ```
    /// use redlatch::{LockManager, deadpool_redis::sentinel::{Config, SentinelServerType}};
    ///
    /// let urls = ["redis://127.0.0.1:26379".to_owned()];
    /// let config = Config::from_urls(urls, "mymaster".to_owned(), SentinelServerType::Master);
    /// let manager = LockManager::single(config.create_pool(None)?).build()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    fn from(pool: deadpool_redis::sentinel::Pool) -> Self {
        Self::from_connector(Connector::SentinelPool(pool))
    }
}

/// Everything that a manager accepts as a node: a [`Node`], a URL, a client or a pool.
pub trait IntoNode: sealed::Sealed {
    /// Converts the value into a node.
    ///
    /// # Errors
    ///
    /// [`Error::Config`](crate::Error::Config) if it is an invalid URL.
    fn into_node(self) -> Result<Node>;
}

#[expect(unnameable_types, reason = "the unnameable supertrait seals `IntoNode`")]
mod sealed {
    pub trait Sealed {}
}

/// Implements [`IntoNode`] for types that turn into a node.
macro_rules! into_node {
    ($($(#[$cfg:meta])? $type:ty: $self:ident => $node:expr;)*) => {$(
        $(#[$cfg])?
        impl sealed::Sealed for $type {}
        $(#[$cfg])?
        impl IntoNode for $type {
            fn into_node($self) -> Result<Node> { $node }
        }
    )*};
}

into_node! {
    Node: self => Ok(self);
    &str: self => Node::open(self);
    String: self => Node::open(self);
    &String: self => Node::open(self);
    #[cfg(feature = "deadpool")]
    Client: self => Ok(self.into());
    #[cfg(feature = "deadpool")]
    Pool: self => Ok(self.into());
    #[cfg(all(feature = "cluster", feature = "deadpool"))]
    deadpool_redis::cluster::Pool: self => Ok(self.into());
    #[cfg(all(feature = "sentinel", feature = "deadpool"))]
    deadpool_redis::sentinel::Pool: self => Ok(self.into());
}
