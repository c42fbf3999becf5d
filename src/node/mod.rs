//! Nodes: the independent Redis deployments, or in-memory stores, that vote on locks. A lock is held once a majority of
//! the nodes have granted it.
//!
//! [`Node`] only describes where to connect. Each manager creates its own [`client::NodeClient`] from it.

pub(crate) mod aof_replay;
mod auth;
#[cfg(feature = "tls-rustls")]
pub(crate) mod certificates;
pub(crate) mod client;
pub(crate) mod info;
pub(crate) mod into_node;
pub(crate) mod memory;
pub(crate) mod missing_masters;
pub(crate) mod read;
pub(crate) mod subscriber;

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use redis::RedisConnectionInfo;

use self::memory::Store;
use crate::{
    config::{ListSource, urls},
    error::{Error, NodeError, Result},
    protocol::error::Failure,
    transport::{Connector, tls_provider, url},
};

/// One Redis deployment that votes on locks, or an in-memory replacement. A lock needs a majority of the votes.
///
/// A `Node` only describes where to connect: connections open at the manager's first use. `Debug` and
/// [`name`](Self::name) never show credentials.
///
/// ```
/// use redlatch::{LockManager, Node};
///
/// let node = Node::open("redis://user:secret@127.0.0.1/3")?;
/// assert_eq!(node.name(), "127.0.0.1:6379");
/// let manager = LockManager::single(node).build()?;
/// # Ok::<(), redlatch::Error>(())
/// ```
#[derive(Clone)]
pub struct Node {
    name: Arc<str>,
    kind: Kind,
    /// Where to subscribe to release notices, if that was set with [`with_notices`](Self::with_notices).
    notice_connector: Option<Connector>,
    /// The error of an invalid `with_*` call, returned when a manager is built.
    config_error: Option<Arc<str>>,
    /// Whether the URL has a user but no password, and no credentials provider has been added.
    lacks_password: bool,
}

#[derive(Clone)]
enum Kind {
    Redis(Connector),
    Memory(Arc<Store>),
}

impl Node {
    /// Parses the URL of a server, a cluster, or a master that is monitored by Sentinels. Does not connect.
    ///
    /// A server's URL is `redis://user:password@host:port/database`, with the user and the password percent-encoded. The
    /// guide lists [all schemes and parameters](crate::guide::configuration#urls).
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the URL is invalid, or needs a feature that is not enabled. The
    /// message explains how to fix it, and never contains credentials.
    pub fn open(url: impl AsRef<str>) -> Result<Self> {
        let (connector, lacks_password) = Connector::from_node_url(url.as_ref())?;
        Ok(Self { lacks_password, ..Self::from_connector(connector) })
    }

    /// Creates a node from the `redis://` or `rediss://` URLs of some servers of a Redis Cluster. Pass several URLs:
    /// any one server that is running is enough to discover the rest. The whole cluster is one node.
    ///
    /// All URLs must have the same user, password and database. A key that has a `}` but no hash tag is rejected with
    /// [`Error::Config`], because its fencing counter could not be stored in the same hash slot.
    /// After a failover, the new master is found automatically, but [locks can be
    /// lost](crate::guide::promises#what-a-failover-can-break).
    ///
    /// ```
    /// use redlatch::{LockManager, Node};
    ///
    /// # #[cfg(feature = "cluster")] {
    /// let node = Node::cluster(["redis://127.0.0.1:7000", "redis://127.0.0.1:7001"])?;
    /// assert_eq!(node.name(), "127.0.0.1:7000,127.0.0.1:7001");
    /// let manager = LockManager::single(node).build()?;
    /// # }
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if there is no URL, if one is invalid, if they contradict one another,
    /// or if the feature `cluster` is not enabled.
    pub fn cluster<U: AsRef<str>>(urls: impl IntoIterator<Item = U>) -> Result<Self> {
        let (servers, lacks_password) = url::parse_seed_servers(urls)?;
        if servers.is_empty() {
            return Err(Error::config("a cluster needs the URL of at least one of its servers"));
        }
        Ok(Self { lacks_password, ..Self::from_connector(Connector::cluster(servers)?) })
    }

    /// Creates a node from the `redis://` or `rediss://` URLs of Sentinels, and the name of the master that they
    /// monitor. Users and passwords in the URLs are those of the *Sentinels*. Set the master's credentials with
    /// [`with_password`](Self::with_password). With `rediss://`, the connection to the master uses TLS too.
    ///
    /// Each new connection queries the Sentinels for the current master, so after a failover by Sentinel, the new
    /// master is found as soon as they have agreed on it. After a failover,
    /// [locks can be lost](crate::guide::promises#what-a-failover-can-break). A restricted user needs the ACL permission for
    /// `role` or `info`.
    ///
    /// ```
    /// use redlatch::{LockManager, Node};
    ///
    /// # #[cfg(feature = "sentinel")] {
    /// let urls = ["redis://:watch@10.0.0.1:26379", "redis://:watch@10.0.0.2:26379"];
    /// let node = Node::sentinel(urls, "mymaster")?.with_password("locks", "secret");
    /// assert_eq!(node.name(), "10.0.0.1:26379,10.0.0.2:26379/mymaster");
    /// let manager = LockManager::single(node).build()?;
    /// # }
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if there is no URL, if one is invalid or names a database (Sentinels
    /// have none), if the master's name is invalid, or if the feature `sentinel` is not enabled.
    pub fn sentinel<U: AsRef<str>>(
        urls: impl IntoIterator<Item = U>,
        master_name: impl AsRef<str>,
    ) -> Result<Self> {
        let sentinels = url::parse_sentinels(urls)?;
        let name = master_name.as_ref();
        url::check_master_name(name)?;
        let settings = RedisConnectionInfo::default();
        Ok(Self::from_connector(Connector::sentinel(sentinels, name.to_owned(), settings)?))
    }

    /// Creates an in-memory node, which behaves like a server.
    ///
    /// Clones share one store, so managers that use clones of one node compete for the same locks. Expiry follows
    /// tokio's clock, which a test can pause. Pause the clock only if all nodes are in memory: a paused clock jumps
    /// ahead while a task waits for a real server, so requests to that server time out.
    #[must_use]
    pub fn in_memory() -> Self {
        let store = Store::new();
        Self {
            name: store.name.clone(),
            kind: Kind::Memory(Arc::new(store)),
            notice_connector: None,
            config_error: None,
            lacks_password: false,
        }
    }

    /// Sets the URL at which to subscribe to this node's release notices, which wake waiters when a lock is released.
    ///
    /// A node created from a URL receives release notices without this call. A node created from a `deadpool-redis`
    /// pool cannot open the extra connection that notices need. Unless you set this URL, waiters get no notices from
    /// such a node and have to check the lock repeatedly, at times that depend on the holder's TTL and on their retry
    /// delays.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the URL is invalid, or needs a TLS feature that is not enabled.
    pub fn with_notices(mut self, url: impl AsRef<str>) -> Result<Self> {
        let notice_connector = Connector::from_url(url.as_ref())?;
        if let Kind::Redis(connector) = &self.kind
            && connector.has_unknown_addresses()
        {
            self.name = format!("{} {}", connector.name(), notice_connector.name()).into();
        }
        self.notice_connector = Some(notice_connector);
        Ok(self)
    }

    /// Skips the `CLIENT SETINFO` at the start of each connection, for proxies that disconnect on it, such as
    /// twemproxy. `?client_info=no` in the URL does the same. By default the library's name is sent so that it appears
    /// in `CLIENT LIST`, and an error reply is ignored.
    ///
    /// This applies to connections made from a URL, including that of an earlier [`with_notices`](Self::with_notices). For
    /// a pool, use `redis::RedisConnectionInfo::set_skip_set_lib_name`.
    ///
    /// ```
    /// use redlatch::{LockManager, Node};
    ///
    /// let node = Node::open("redis://127.0.0.1:22121")?.without_client_info();
    /// let manager = LockManager::single(node).build()?;
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    #[must_use]
    pub fn without_client_info(mut self) -> Self {
        if let Kind::Redis(connector) = self.kind {
            self.kind = Kind::Redis(connector.without_client_info());
        }
        self.notice_connector = self.notice_connector.map(Connector::without_client_info);
        self
    }

    /// Returns `host:port`, with brackets around an IPv6 address, or the path of the node's socket. For a cluster,
    /// returns the addresses that you passed. For Sentinels, returns their addresses followed by `/master-name`. The
    /// name never contains credentials.
    ///
    /// Cluster and Sentinel pools do not expose their addresses. Their nodes are called `cluster` or `sentinel`,
    /// followed by the `host:port` of [`with_notices`](Self::with_notices) if you set it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the node's [`name`](Self::name), followed by the database number unless that is 0. Used by the
    /// `redlatch` command.
    #[doc(hidden)]
    #[must_use]
    pub fn place(&self) -> String {
        self.with_database(&self.name)
    }

    /// Like [`place`](Self::place), for each server that the node's URL lists. Used by the `redlatch` command.
    #[doc(hidden)]
    #[must_use]
    pub fn server_places(&self) -> Vec<String> {
        self.canonical_addresses().iter().map(|address| self.with_database(address)).collect()
    }

    fn with_database(&self, name: &str) -> String {
        match &self.kind {
            Kind::Redis(connector) if connector.database() != 0 => {
                format!("{name}/{}", connector.database())
            }
            _ => name.to_owned(),
        }
    }

    #[cfg(test)]
    pub(crate) fn simulated(server: Arc<crate::simulation::Server>) -> Self {
        let connector =
            if server.is_cluster() { Connector::SimulatedCluster } else { Connector::Simulated };
        Self::from_connector(connector(server))
    }

    fn from_connector(connector: Connector) -> Self {
        Self {
            name: connector.name().into(),
            kind: Kind::Redis(connector),
            notice_connector: None,
            config_error: None,
            lacks_password: false,
        }
    }

    /// Returns the addresses that identify the node's servers. Nodes that share an address are the same server and fail
    /// together, whatever their credentials or databases.
    pub(crate) fn canonical_addresses(&self) -> Vec<Cow<'_, str>> {
        match &self.kind {
            Kind::Redis(connector) if connector.has_unknown_addresses() => {
                connector.pool_id().into_iter().collect()
            }
            _ => url::canonical_addresses(&self.name),
        }
    }

    /// Returns the error of an invalid `with_*` call, if there was one.
    fn check_setter_error(&self) -> Result<()> {
        self.config_error.as_deref().map_or(Ok(()), |config_error| Err(Error::config(config_error)))
    }

    /// Fails if a `with_*` call was invalid, or if the node uses TLS and no crypto provider is available.
    pub(crate) fn validate(&self) -> Result<()> {
        self.check_setter_error()?;
        let connector = match &self.kind {
            Kind::Redis(connector) => Some(connector),
            Kind::Memory(_) => None,
        };
        let is_tls = connector.into_iter().chain(&self.notice_connector).any(Connector::is_tls);
        if !is_tls || tls_provider::has_provider() {
            return Ok(());
        }
        Err(Error::config(format!("node {}: {}", self.name, tls_provider::NO_PROVIDER)))
    }

    /// Logs a warning if the URL's user has no effect. That is only known once the node is part of a manager.
    pub(crate) fn warn_if_password_is_missing(&self) {
        if self.lacks_password {
            url::warn_about_missing_password(&self.name);
        }
    }

    /// Creates the error for a reply that does not fit the request.
    pub(crate) fn unexpected_reply_error(&self) -> NodeError {
        NodeError::new(&self.name, Failure::UnexpectedReply)
    }

    /// Creates the error for a node that did not reply within the caller's `timeout`.
    pub(crate) fn timeout_error(&self, timeout: Duration) -> NodeError {
        let truncated =
            Duration::from_millis(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        NodeError::new(&self.name, Failure::TimedOut(truncated))
    }

    /// Creates the error for a node that an attempt or a scan leaves out.
    pub(crate) fn skipped_error(&self) -> NodeError {
        NodeError::new(&self.name, Failure::Skipped)
    }

    /// Creates the error for a vote whose connection is no longer in use.
    pub(crate) fn discarded_vote_error(&self) -> NodeError {
        NodeError::new(&self.name, Failure::DiscardedVote).into_disconnect()
    }

    /// Whether the node is a cluster, which requires all keys of a command to be in one hash slot.
    pub(crate) const fn is_cluster(&self) -> bool {
        matches!(&self.kind, Kind::Redis(connector) if connector.is_cluster())
    }

    pub(crate) const fn is_in_memory(&self) -> bool {
        matches!(self.kind, Kind::Memory(_))
    }

    /// Whether replicas can be promoted to master, as in a cluster or under Sentinel.
    pub(crate) const fn has_failover(&self) -> bool {
        matches!(&self.kind, Kind::Redis(connector) if connector.has_failover())
    }

    /// Whether the connection for release notices uses the same credentials as the connection for commands.
    pub(crate) const fn subscribes_as_same_user(&self) -> bool {
        self.notice_connector.is_none()
            && matches!(&self.kind, Kind::Redis(connector) if connector.supports_pubsub())
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.name).finish()
    }
}

impl Node {
    /// Parses a list of URLs separated by commas, spaces or line breaks, such as the contents of an environment
    /// variable or a file. Does not connect.
    ///
    /// The format is that of `REDLATCH_NODES` for the `redlatch` command. A part without `://` is another server of the
    /// preceding URL, as in `redis-cluster://a:7000,b:7000`. A byte order mark, surrounding white space and one pair of
    /// quotes around the whole list are ignored. An empty text yields no nodes, which
    /// [`build`](crate::LockManagerBuilder::build) rejects.
    ///
    /// ```
    /// use redlatch::{LockManager, Node};
    ///
    /// let nodes = Node::list("redis://10.0.0.1, redis://10.0.0.2, redis://10.0.0.3")?;
    /// assert_eq!(nodes.len(), 3);
    /// let manager = LockManager::quorum(nodes).build()?; // one node is a quorum of one
    /// # Ok::<(), redlatch::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if a URL is invalid, or needs a feature that is not enabled. If there
    /// are several URLs, the message identifies which. Also if the list
    /// [looks incomplete](crate::guide::configuration#environment), as `redis://a,` does.
    pub fn list(text: &str) -> Result<Vec<Self>> {
        let mut nodes: Vec<_> =
            urls(text, ListSource::Value)?.into_iter().map(|(_, url)| Self::open(url)).collect();
        prefix_errors_with_position(&mut nodes);
        nodes.into_iter().collect()
    }
}

/// Prefixes each error with the node's position, if there are several nodes.
pub(crate) fn prefix_errors_with_position(nodes: &mut [Result<Node>]) {
    let total = nodes.len();
    for (index, node) in nodes.iter_mut().enumerate().filter(|_| total > 1) {
        if let Err(Error::Config { message }) = node {
            message.insert_str(0, &format!("node {} of {total}: ", index + 1));
        }
    }
}
