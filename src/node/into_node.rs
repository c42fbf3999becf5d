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
    /// Connects with the settings of `client`, such as your own certificates. The client must come from
    /// [`redlatch::redis`](crate::redis). `TCP_NODELAY` is turned on, and so is TCP keepalive unless the client has
    /// already configured it.
    ///
    /// A redis-rs `ConnectionManager` cannot be used as a node. Pass the `Client` from which you created it.
    ///
    /// ```
    /// use redlatch::{LockManager, redis::Client};
    ///
    /// let client = Client::open("redis://127.0.0.1:6379")?;
    /// let manager = LockManager::single(client).build()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    fn from(client: Client) -> Self {
        Self::from_connector(Connector::from_client(client))
    }
}

#[cfg(feature = "deadpool")]
impl From<Pool> for Node {
    /// When the lock manager is first used, it opens one extra connection with the pool's settings. That connection is
    /// not part of the pool, and does not count against the pool's size.
    ///
    /// The pool's hooks, such as `post_create`, are not run for it. The database and the credentials must therefore be in
    /// the pool's URL or connection settings.
    fn from(pool: Pool) -> Self {
        Self::from_connector(Connector::Pool(pool))
    }
}

#[cfg(all(feature = "cluster", feature = "deadpool"))]
impl From<deadpool_redis::cluster::Pool> for Node {
    /// When the lock manager is first used, it opens one extra connection with the pool's settings, and without its
    /// hooks. The whole cluster is one node.
    ///
    /// A key that has a `}` but no hash tag is rejected with [`Error::Config`](crate::Error::Config), because its
    /// fencing counter could not be stored in the same hash slot. A failover [can lose
    /// locks](crate::guide::promises#what-a-failover-can-break). The node receives release notices only if you call
    /// [`with_notices`](Node::with_notices), whereas a node from [`Node::cluster`] always receives them.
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
    /// The lock manager opens one extra connection with the pool's settings when it is first used, and another after
    /// each failover. It also opens short-lived connections to detect a planned failover. It does not run the pool's
    /// hooks. The master and its replicas are one node.
    ///
    /// A failover [can lose locks](crate::guide::promises#what-a-failover-can-break). The node receives release notices
    /// only if you call [`with_notices`](Node::with_notices), whereas a node from [`Node::sentinel`] always receives
    /// them.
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
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a Redis node for redlatch",
    label = "expected a URL, a `Node`, a `redis::Client` or a `deadpool_redis` pool",
    note = "a pool must come from deadpool-redis 0.23 and a client from redis 1; `cargo tree -d` shows if you have another version",
    note = "pools and clients need redlatch's feature `deadpool`, and pools for a cluster or Sentinel also need `cluster` or `sentinel`",
    note = "passing the server's URL works beside any other major version of redis"
)]
pub trait IntoNode: sealed::Sealed {
    /// Converts the value into a node.
    ///
    /// # Errors
    ///
    /// [`Error::Config`](crate::Error::Config) if the value is an invalid URL.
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
    #[cfg(feature = "deadpool")]
    &Pool: self => Ok(self.clone().into());
    #[cfg(all(feature = "cluster", feature = "deadpool"))]
    &deadpool_redis::cluster::Pool: self => Ok(self.clone().into());
    #[cfg(all(feature = "sentinel", feature = "deadpool"))]
    &deadpool_redis::sentinel::Pool: self => Ok(self.clone().into());
}
