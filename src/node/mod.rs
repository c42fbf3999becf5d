//! A node: one independent deployment that votes, whether a Redis or this process' memory.
//!
//! Several nodes in one text.

mod auth;
#[cfg(feature = "tls-rustls")]
pub(crate) mod certificates;
pub(crate) mod client;
pub(crate) mod info;
pub(crate) mod into_node;
pub(crate) mod memory;
pub(crate) mod read;
pub(crate) mod subscriber;

use std::{borrow::Cow, fmt, sync::Arc, time::Duration};

use redis::RedisConnectionInfo;

use self::memory::Store;
use crate::{
    config::parse::urls,
    error::{Error, NodeError, Result},
    protocol::{error::Failure, message},
    transport::{Connector, tls_provider, url},
};

/// One Redis deployment that votes on locks, or an in-memory replacement.
///
/// It only describes where to connect: connections open at the manager's first use. `Debug` and [`name`](Self::name)
/// never show credentials.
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
    notices: Option<Connector>,
    /// What was asked of it in vain.
    config_error: Option<Arc<str>>,
}

#[derive(Clone)]
enum Kind {
    Redis(Connector),
    Memory(Arc<Store>),
}

impl Node {
    /// Reads the URL of a server, a cluster, or a master that Sentinels watch. Does not connect.
    ///
    /// | URL | connects to |
    /// |---|---|
    /// | `redis://user:password@host:port/database` | a server; `valkey://` is the same, and `rediss://` uses TLS |
    /// | `redis+unix:///path?user=..&pass=..&db=..` | a server's Unix socket |
    /// | `redis-cluster://user:password@host1:port,host2:port` | a cluster with these servers: see [`cluster`](Self::cluster); with TLS, `rediss-cluster://` |
    /// | `redis-sentinel://user:password@host1:port,host2:port/master-name/database` | the master that these Sentinels watch: see [`sentinel`](Self::sentinel); user and password are the *master's*; with TLS for both, `rediss-sentinel://` |
    ///
    /// The default port is 6379, or 26379 for Sentinels. The default database is 0; `?db=3` also sets it. Add
    /// `?protocol=resp3` for servers that require it. Percent-encode user and password (`#` as `%23`, `/` as `%2F`, `?`
    /// as `%3F`, `@` as `%40`, `:` as `%3A`, `%` as `%25`).
    ///
    /// For Sentinels with a user and password of their own, add `?sentinel_user=..&sentinel_pass=..`.
    ///
    /// What asks for TLS, a login or a database in another way is refused. Other unknown parameters, a user without a
    /// password and anything after a `#` have no effect but a warning in the log. So there is no `#insecure`, and
    /// certificates are always checked.
    ///
    /// # Errors
    ///
    /// [`Error::Config`](crate::Error::Config) if the URL is invalid, or needs a feature that is not enabled. The
    /// message says how to fix it, and never repeats credentials.
    pub fn open(url: impl AsRef<str>) -> Result<Self> {
        Ok(Self::from_connector(Connector::url(url.as_ref())?))
    }

    /// Creates a node from the `redis://` or `rediss://` URLs of some servers of a Redis Cluster. Name several: the
    /// others are found through any one of them that runs. The whole cluster is one node.
    ///
    /// All URLs must have the same user, password and database. A key that has a `}` but no hash tag is refused with
    /// [`Error::Config`](crate::Error::Config), because its fencing counter could not share its slot. After a failover,
    /// the new master is found automatically, but [locks can be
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
    /// [`Error::Config`](crate::Error::Config) if there is no URL, if one is invalid, if they contradict one another,
    /// or if the feature `cluster` is not enabled.
    pub fn cluster<U: AsRef<str>>(urls: impl IntoIterator<Item = U>) -> Result<Self> {
        let servers = url::parse_servers(urls)?;
        if servers.is_empty() {
            return Err(Error::config("a cluster needs the URL of at least one of its servers"));
        }
        Ok(Self::from_connector(Connector::cluster(servers)?))
    }

    /// Creates a node from the `redis://` or `rediss://` URLs of Sentinels, with *their* users and passwords, and the
    /// name of the master that they watch. Set the master's own with [`with_password`](Self::with_password). With
    /// `rediss://`, the connection to the master uses TLS too.
    ///
    /// Each connection asks the Sentinels for the present master, so a new one is found as soon as they have agreed on
    /// it. After a failover, [locks can be lost](crate::guide::promises#what-a-failover-can-break). A restricted user
    /// needs the right to `role` or `info`.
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
    /// [`Error::Config`](crate::Error::Config) if there is no URL, if one is invalid or names a database (Sentinels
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
    /// Clones share one store, so managers on clones exclude each other. Expiry follows tokio's clock, which a test can
    /// pause.
    #[must_use]
    pub fn in_memory() -> Self {
        let store = Store::new();
        Self {
            name: store.name.clone(),
            kind: Kind::Memory(Arc::new(store)),
            notices: None,
            config_error: None,
        }
    }

    /// Sets the URL of this node for release notices.
    ///
    /// A node from a URL hears releases anyway. A pool cannot open the extra connection that this needs, so without a
    /// URL, waiters on such a node ask after the holder's TTL and their retry delays.
    ///
    /// # Errors
    ///
    /// [`Error::Config`](crate::Error::Config) if the URL is invalid, or needs a TLS feature that is not enabled.
    pub fn with_notices(mut self, url: impl AsRef<str>) -> Result<Self> {
        let notices = Connector::url(url.as_ref())?;
        if let Kind::Redis(connector) = &self.kind
            && connector.is_anonymous()
        {
            self.name = format!("{} {}", connector.name(), notices.name()).into();
        }
        self.notices = Some(notices);
        Ok(self)
    }

    /// Skips the `CLIENT SETINFO` that begins each connection, for proxies that hang up on it, such as twemproxy.
    /// `?client_info=no` in the URL does the same. Default: the server learns the client's name for `CLIENT LIST`, and
    /// a refusal is ignored.
    ///
    /// This applies to connections made from a URL, including that of [`with_notices`](Self::with_notices). For a pool,
    /// use `redis::RedisConnectionInfo::set_skip_set_lib_name`. Connections to a cluster always send it.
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
        self.notices = self.notices.map(Connector::without_client_info);
        self
    }

    /// Returns `host:port`, with brackets around an IPv6 address, or the path of the node's socket. For a cluster,
    /// returns the servers that you named; for Sentinels, these and `/master-name`. Never contains credentials.
    ///
    /// Pools of a cluster or of Sentinels hide their addresses. Their nodes are called `cluster` or `sentinel`,
    /// followed by the `host:port` of [`with_notices`](Self::with_notices) if you set it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Where its locks are: its [`name`](Self::name), and the number of its database if that is not 0. For the command
    /// `redlatch`.
    #[doc(hidden)]
    #[must_use]
    pub fn place(&self) -> String {
        match &self.kind {
            Kind::Redis(connector) if connector.database() != 0 => {
                format!("{}/{}", self.name, connector.database())
            }
            _ => self.name.to_string(),
        }
    }

    #[cfg(test)]
    pub(crate) fn simulated(server: Arc<crate::simulation::Server>) -> Self {
        Self::from_connector(Connector::Simulated(server))
    }

    fn from_connector(connector: Connector) -> Self {
        Self {
            name: connector.name().into(),
            kind: Kind::Redis(connector),
            notices: None,
            config_error: None,
        }
    }

    /// What it has in common with whatever fails together with it: they are one server, whatever the credentials or the
    /// database.
    pub(crate) fn canonical_addresses(&self) -> Vec<Cow<'_, str>> {
        match &self.kind {
            Kind::Redis(connector) if connector.is_anonymous() => {
                connector.pool().into_iter().collect()
            }
            _ => url::canonical_addresses(&self.name),
        }
    }

    /// Refuses what was asked of it in vain.
    pub(crate) fn check_config(&self) -> Result<()> {
        self.config_error.as_deref().map_or(Ok(()), |config_error| Err(Error::config(config_error)))
    }

    /// Refuses what was asked of it in vain, and TLS that cannot begin.
    pub(crate) fn check(&self) -> Result<()> {
        self.check_config()?;
        let connector = match &self.kind {
            Kind::Redis(connector) => Some(connector),
            Kind::Memory(_) => None,
        };
        let is_tls = connector.into_iter().chain(&self.notices).any(Connector::is_tls);
        if !is_tls || tls_provider::has_provider() {
            return Ok(());
        }
        Err(Error::config(format!("node {}: {}", self.name, tls_provider::NO_PROVIDER)))
    }

    /// That the node answered something else than was asked.
    pub(crate) fn unexpected_reply_error(&self) -> NodeError {
        NodeError::new(&self.name, Failure::UnexpectedReply)
    }

    /// That the node gave no answer in the time that a caller had.
    pub(crate) fn timeout_error(&self, timeout: Duration) -> NodeError {
        let truncated =
            Duration::from_millis(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        NodeError::new(&self.name, Failure::TimedOut(truncated))
    }

    /// Whether the node is a cluster, which wants the keys of a command in one slot.
    pub(crate) const fn is_cluster(&self) -> bool {
        matches!(&self.kind, Kind::Redis(connector) if connector.is_cluster())
    }

    pub(crate) const fn is_in_memory(&self) -> bool {
        matches!(self.kind, Kind::Memory(_))
    }

    /// Whether the node replaces its masters by their replicas: it is a cluster or a deployment under Sentinel.
    pub(crate) const fn fails_over(&self) -> bool {
        matches!(&self.kind, Kind::Redis(connector) if connector.has_failover())
    }

    /// Whether release notices are heard with the same credentials that the lane has.
    pub(crate) const fn subscribes_as_same_user(&self) -> bool {
        self.notices.is_none()
            && matches!(&self.kind, Kind::Redis(connector) if connector.supports_pubsub())
    }
}

/// What a message tells of a release.
#[cfg(feature = "model")]
pub(crate) fn parse_release(payload: &[u8]) -> Option<(u64, Option<i64>)> {
    message::ReleaseMessage::parse(payload).map(|message| (message.token, message.database))
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.name).finish()
    }
}

impl Node {
    /// Reads a list of URLs, as it is written in an environment variable or a file: with commas, spaces or line ends
    /// between them. Does not connect.
    ///
    /// It reads what the command `redlatch` reads in `REDLATCH_NODES`. A part without `://` is one more server of the
    /// URL before it, as in `redis-cluster://a:7000,b:7000`. A byte order mark, white space at the ends and one pair of
    /// quotes around the whole list are dropped. An empty text has no nodes, which
    /// [`build`](crate::LockManagerBuilder::build) refuses.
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
    /// [`Error::Config`](crate::Error::Config) if a URL is invalid, or needs a feature that is not enabled. Of several,
    /// the message says which.
    pub fn list(text: &str) -> Result<Vec<Self>> {
        let mut nodes: Vec<_> = urls(text).into_iter().map(|(_, url)| Self::open(url)).collect();
        number_errors(&mut nodes);
        nodes.into_iter().collect()
    }
}

/// Has each error say which of several nodes it is about.
pub(crate) fn number_errors(nodes: &mut [Result<Node>]) {
    let total = nodes.len();
    for (index, node) in nodes.iter_mut().enumerate().filter(|_| total > 1) {
        if let Err(Error::Config { message }) = node {
            message.insert_str(0, &format!("node {} of {total}: ", index + 1));
        }
    }
}
