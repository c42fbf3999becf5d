//! Where the connections to a Redis node come from: addresses or a caller's pool.

pub(super) mod access;
#[cfg(feature = "cluster")]
mod cluster;
pub(crate) mod credentials;
mod direct;
mod making;
#[cfg(feature = "cluster")]
mod pace;
#[cfg(feature = "deadpool")]
mod pool;
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
mod secure;
#[cfg(feature = "sentinel")]
mod sentinel;
#[cfg(all(feature = "sentinel", feature = "deadpool"))]
mod sentinel_pool;
mod server;
mod tcp;
#[cfg(feature = "cluster")]
mod visits;

#[cfg(test)]
use std::sync::Arc;
use std::{borrow::Cow, time::Duration};

#[cfg(feature = "deadpool")]
use deadpool_redis::Pool;
use futures_util::future::BoxFuture;
use redis::{
    Client, ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisError,
    aio::{AsyncPushSender, MultiplexedConnection},
};
#[cfg(test)]
use tokio::io::split;
use tokio::sync::Semaphore;

use self::access::Access;
#[cfg(feature = "cluster")]
use self::cluster::Cluster;
#[cfg(feature = "sentinel")]
use self::sentinel::Sentinel;
use super::{lane::transport::Opened, stranger::Stranger, url};
use crate::protocol::error::Failure;
#[cfg(test)]
use crate::simulation::Server;

/// A Redis deployment, and how to connect to it.
#[derive(Clone)]
pub(crate) enum Source {
    Server(Box<Client>, Access),
    #[cfg(feature = "cluster")]
    Cluster(Box<Cluster>),
    #[cfg(feature = "sentinel")]
    Sentinel(Box<Sentinel>),
    #[cfg(feature = "deadpool")]
    Pool(Pool),
    #[cfg(all(feature = "cluster", feature = "deadpool"))]
    ClusterPool(deadpool_redis::cluster::Pool),
    #[cfg(all(feature = "sentinel", feature = "deadpool"))]
    SentinelPool(deadpool_redis::sentinel::Pool),
    #[cfg(test)]
    Simulated(Arc<Server>),
}

/// A new connection for a lane.
pub(crate) struct Connected {
    pub(crate) opened: Opened,
    /// `None` unless the server is a master under Sentinel.
    pub(crate) failover: Option<Failover>,
}

/// Completes when another master has replaced the server of a connection. Dropping it stops the polling.
pub(crate) type Failover = BoxFuture<'static, ()>;

/// How the servers of a deployment work together.
#[allow(dead_code, reason = "which there are depends on the features")]
enum Topology {
    Server,
    Cluster,
    Sentinel,
}

#[allow(unreachable_patterns, reason = "which others there are depends on the features")]
impl Source {
    /// Has connections begin in another way. `None`: a pool opens them in its own.
    pub(crate) fn with_settings(
        self,
        change: impl Fn(RedisConnectionInfo) -> RedisConnectionInfo,
    ) -> Option<Self> {
        match self {
            Self::Server(client, access) => {
                let info = server::with_settings(client.get_connection_info().clone(), change);
                Client::open(info).ok().map(|client| Self::Server(Box::new(client), access))
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => {
                cluster.with_settings(change).ok().map(|cluster| Self::Cluster(Box::new(cluster)))
            }
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                Some(Self::Sentinel(Box::new(sentinel.with_settings(change))))
            }
            _ => None,
        }
    }

    /// Has connections let in in another way. `None`: a pool's are in its own.
    pub(crate) fn with_access(
        self,
        change: impl FnOnce(&mut Access),
    ) -> Option<Result<Self, RedisError>> {
        match self {
            Self::Server(client, access) => {
                let settings = client.get_connection_info().redis_settings();
                let access = access.changed(change, settings);
                let info = access.certified(client.get_connection_info().clone());
                let client = info.and_then(Client::open);
                Some(client.map(|client| Self::Server(Box::new(client), access)))
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => {
                let cluster = cluster.with_access(change);
                Some(cluster.map(|cluster| Self::Cluster(Box::new(cluster))))
            }
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                let sentinel = sentinel.with_access(change);
                Some(sentinel.map(|sentinel| Self::Sentinel(Box::new(sentinel))))
            }
            _ => None,
        }
    }

    /// Has connections begin without `CLIENT SETINFO`. A pool opens them in its own way.
    pub(crate) fn without_client_info(self) -> Self {
        let changed = self.clone().with_settings(RedisConnectionInfo::set_skip_set_lib_name);
        changed.unwrap_or(self)
    }

    const fn topology(&self) -> Topology {
        match self {
            #[cfg(feature = "cluster")]
            Self::Cluster(_) => Topology::Cluster,
            #[cfg(all(feature = "cluster", feature = "deadpool"))]
            Self::ClusterPool(_) => Topology::Cluster,
            #[cfg(feature = "sentinel")]
            Self::Sentinel(_) => Topology::Sentinel,
            #[cfg(all(feature = "sentinel", feature = "deadpool"))]
            Self::SentinelPool(_) => Topology::Sentinel,
            _ => Topology::Server,
        }
    }

    const fn is_pool(&self) -> bool {
        match self {
            #[cfg(feature = "deadpool")]
            Self::Pool(_) => true,
            #[cfg(all(feature = "cluster", feature = "deadpool"))]
            Self::ClusterPool(_) => true,
            #[cfg(all(feature = "sentinel", feature = "deadpool"))]
            Self::SentinelPool(_) => true,
            _ => false,
        }
    }

    /// Whether a connection can be had on which notices are heard.
    pub(crate) const fn can_hear(&self) -> bool {
        !self.is_pool()
    }

    /// Whether it connects with TLS, as far as it tells.
    pub(crate) fn is_tls(&self) -> bool {
        match self {
            Self::Server(client, _) => is_tls(client.get_connection_info()),
            #[cfg(feature = "deadpool")]
            Self::Pool(pool) => pool::is_tls(pool),
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => cluster.servers().iter().any(is_tls),
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => sentinel.is_tls(),
            _ => false,
        }
    }

    /// How many commands may be under way, if the connection's queue is short: a pool's and those of a cluster have room
    /// for 50, and a caller that finds one full loses its place in the order.
    pub(crate) const fn room(&self) -> usize {
        if self.is_pool() || self.is_cluster() { 32 } else { Semaphore::MAX_PERMITS }
    }

    /// Whether keys are spread over servers by their slots.
    pub(crate) const fn is_cluster(&self) -> bool {
        matches!(self.topology(), Topology::Cluster)
    }

    /// Whether it replaces its masters by their replicas.
    pub(crate) const fn fails_over(&self) -> bool {
        !matches!(self.topology(), Topology::Server)
    }

    /// What tells a pool from others that keep their addresses to themselves.
    pub(crate) fn pool(&self) -> Option<Cow<'static, str>> {
        match self {
            #[cfg(all(feature = "cluster", feature = "deadpool"))]
            Self::ClusterPool(pool) => Some(format!("{:p}", pool.manager()).into()),
            #[cfg(all(feature = "sentinel", feature = "deadpool"))]
            Self::SentinelPool(pool) => Some(format!("{:p}", pool.manager()).into()),
            _ => None,
        }
    }

    /// Whether the source cannot tell where it connects to: these pools keep their addresses to themselves.
    pub(crate) const fn is_anonymous(&self) -> bool {
        self.is_pool() && self.fails_over()
    }

    /// How long connecting may go on, though each caller waits for no longer than the node timeout: where servers are
    /// asked the way, each answer takes its time, and a provider of credentials may have to ask far away.
    pub(crate) fn patience(&self, node_timeout: Duration) -> Duration {
        let asks = match self {
            Self::Server(_, access) => access.provider.is_some(),
            _ => self.fails_over(),
        };
        if asks { ASKING.max(node_timeout.saturating_mul(4)) } else { node_timeout }
    }

    /// The number of the database, as far as it is known here.
    pub(crate) fn database(&self) -> i64 {
        match self {
            Self::Server(client, _) => client.get_connection_info().redis_settings().db(),
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => {
                cluster.servers().first().map_or(0, |server| server.redis_settings().db())
            }
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => sentinel.database(),
            _ => 0,
        }
    }

    /// The name of the node: `host:port`, a list of them, or the path of its socket.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Server(client, _) => url::name(client.get_connection_info().addr()),
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => url::names(cluster.servers()),
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                format!("{}/{}", url::names(sentinel.sentinels()), sentinel.master_name())
            }
            #[cfg(feature = "deadpool")]
            Self::Pool(pool) => pool::address_of(pool).unwrap_or_else(|| "pool".to_owned()),
            #[cfg(all(feature = "cluster", feature = "deadpool"))]
            Self::ClusterPool(_) => "cluster".to_owned(),
            #[cfg(all(feature = "sentinel", feature = "deadpool"))]
            Self::SentinelPool(_) => "sentinel".to_owned(),
            #[cfg(test)]
            Self::Simulated(server) => server.name.clone(),
        }
    }

    /// Opens a connection on which pushes are heard. From a pool alone nobody can open one. The end of
    /// [`patience`](Self::patience) is the caller's to see to.
    pub(crate) async fn connect_for_pushes(
        &self,
        hear: impl AsyncPushSender + Clone,
        node_timeout: Duration,
    ) -> Result<MultiplexedConnection, Failure> {
        #[cfg(not(any(feature = "cluster", feature = "sentinel")))]
        let _ = node_timeout;
        match self {
            Self::Server(client, access) => {
                let (_, credentials) = access.ask().await?;
                server::connect_for_pushes(client.get_connection_info(), credentials, hear).await
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => cluster.connect_for_pushes(hear, node_timeout).await,
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                Box::pin(sentinel.connect_for_pushes(hear, node_timeout)).await
            }
            #[cfg(test)]
            Self::Simulated(server) => Ok(server.connect_for_pushes(hear).await?),
            _ => Err(Failure::NotConnected),
        }
    }

    /// Opens a connection of our own. Of a pool it is the manager that is asked for one: a connection out of
    /// the pool may have been moved to another database by its last borrower or lead to a master that was, and
    /// a pool in full use has none. The end of [`patience`](Self::patience) is the caller's to see to.
    pub(crate) async fn connect(
        &self,
        stranger: &Stranger,
        node_timeout: Duration,
    ) -> Result<Connected, Failure> {
        let opened = match self {
            // Boxed, since it is rare and large.
            Self::Server(client, access) => {
                Box::pin(server::connect(client, access, stranger, node_timeout)).await
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => Box::pin(cluster.connect(stranger, node_timeout)).await,
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                return Box::pin(sentinel.connect(stranger, node_timeout)).await;
            }
            #[cfg(feature = "deadpool")]
            Self::Pool(pool) => pool::create(pool.manager()).await.map(Opened::server),
            #[cfg(all(feature = "sentinel", feature = "deadpool"))]
            Self::SentinelPool(pool) => return sentinel_pool::connect(pool).await,
            #[cfg(all(feature = "cluster", feature = "deadpool"))]
            Self::ClusterPool(pool) => {
                let created = deadpool::managed::Manager::create(pool.manager()).await;
                Ok(Opened::cluster(created?))
            }
            #[cfg(test)]
            Self::Simulated(server) if server.is_reached_directly() => {
                let settings = RedisConnectionInfo::default();
                let stream = server.reach().await?;
                Ok(Opened::Ours(direct::begin(&settings, stream, split).await?))
            }
            #[cfg(test)]
            Self::Simulated(server) => {
                Ok(Opened::simulated(server.connect(server::QUEUE_SIZE).await?))
            }
        }?;
        Ok(Connected { opened, failover: None })
    }
}

fn is_tls(info: &ConnectionInfo) -> bool {
    matches!(info.addr(), ConnectionAddr::TcpTls { .. })
}

const ASKING: Duration = Duration::from_secs(5);
