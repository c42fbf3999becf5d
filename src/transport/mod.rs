//! Where the connections to a Redis node come from: addresses or a caller's pool.
//!
//! What sources are made of.

pub(crate) mod auth;
#[cfg(feature = "cluster")]
mod cluster;
pub(crate) mod diagnose;
mod handshake;
#[cfg(feature = "deadpool")]
mod pool;
pub(crate) mod redis_rs;
#[cfg(feature = "sentinel")]
mod sentinel;
#[cfg(all(feature = "sentinel", feature = "deadpool"))]
mod sentinel_pool;
mod standalone;
#[cfg(all(feature = "tls-rustls", not(feature = "tls-native-tls")))]
mod tls;
pub(crate) mod tls_provider;
pub(crate) mod url;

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

#[cfg(feature = "cluster")]
use self::cluster::Cluster;
#[cfg(feature = "sentinel")]
use self::sentinel::Sentinel;
use self::{auth::AuthConfig, diagnose::ConnectDiagnoser, redis_rs::RawConnection, url::Target};
#[cfg(test)]
use crate::simulation::Server;
use crate::{
    error::{Error, Result},
    protocol::error::Failure,
};

const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A Redis deployment, and how to connect to it.
#[derive(Clone)]
pub(crate) enum Connector {
    Standalone(Box<Client>, AuthConfig),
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
    pub(crate) opened: RawConnection,
    /// `None` unless the server is a master under Sentinel.
    pub(crate) failover: Option<Failover>,
}

/// Completes when another master has replaced the server of a connection. Dropping it stops the polling.
pub(crate) type Failover = BoxFuture<'static, ()>;

/// How the servers of a deployment work together.
#[allow(dead_code, reason = "which there are depends on the features")]
enum Topology {
    Standalone,
    Cluster,
    Sentinel,
}

#[allow(unreachable_patterns, reason = "which others there are depends on the features")]
impl Connector {
    /// Has connections begin in another way. `None`: a pool opens them in its own.
    pub(crate) fn with_settings(
        self,
        change: impl Fn(RedisConnectionInfo) -> RedisConnectionInfo,
    ) -> Option<Self> {
        match self {
            Self::Standalone(client, auth) => {
                let info = standalone::with_settings(client.get_connection_info().clone(), change);
                Client::open(info).ok().map(|client| Self::Standalone(Box::new(client), auth))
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
    pub(crate) fn with_auth(
        self,
        change: impl FnOnce(&mut AuthConfig),
    ) -> Option<Result<Self, RedisError>> {
        match self {
            Self::Standalone(client, auth) => {
                let settings = client.get_connection_info().redis_settings();
                let auth = auth.modified(change, settings);
                let info = auth.apply_certificates(client.get_connection_info().clone());
                let client = info.and_then(Client::open);
                Some(client.map(|client| Self::Standalone(Box::new(client), auth)))
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => {
                let cluster = cluster.with_auth(change);
                Some(cluster.map(|cluster| Self::Cluster(Box::new(cluster))))
            }
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                let sentinel = sentinel.with_auth(change);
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
            _ => Topology::Standalone,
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
    pub(crate) const fn supports_pubsub(&self) -> bool {
        !self.is_pool()
    }

    /// Whether it connects with TLS, as far as it tells.
    pub(crate) fn is_tls(&self) -> bool {
        match self {
            Self::Standalone(client, _) => is_tls(client.get_connection_info()),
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
    pub(crate) const fn max_in_flight(&self) -> usize {
        if self.is_pool() || self.is_cluster() { 32 } else { Semaphore::MAX_PERMITS }
    }

    /// Whether keys are spread over servers by their slots.
    pub(crate) const fn is_cluster(&self) -> bool {
        matches!(self.topology(), Topology::Cluster)
    }

    /// Whether it replaces its masters by their replicas.
    pub(crate) const fn has_failover(&self) -> bool {
        !matches!(self.topology(), Topology::Standalone)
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
        self.is_pool() && self.has_failover()
    }

    /// How long connecting may go on, though each caller waits for no longer than the node timeout: where servers are
    /// asked the way, each answer takes its time, and a provider of credentials may have to ask far away.
    pub(crate) fn connect_timeout(&self, node_timeout: Duration) -> Duration {
        let needs_lookup = match self {
            Self::Standalone(_, auth) => auth.provider.is_some(),
            _ => self.has_failover(),
        };
        if needs_lookup {
            DISCOVERY_TIMEOUT.max(node_timeout.saturating_mul(4))
        } else {
            node_timeout
        }
    }

    /// The number of the database, as far as it is known here.
    pub(crate) fn database(&self) -> i64 {
        match self {
            Self::Standalone(client, _) => client.get_connection_info().redis_settings().db(),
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
            Self::Standalone(client, _) => url::name(client.get_connection_info().addr()),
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
        on_push: impl AsyncPushSender + Clone,
        node_timeout: Duration,
    ) -> Result<MultiplexedConnection, Failure> {
        #[cfg(not(any(feature = "cluster", feature = "sentinel")))]
        let _ = node_timeout;
        match self {
            Self::Standalone(client, auth) => {
                let (_, credentials) = auth.fetch_credentials().await?;
                standalone::connect_for_pushes(client.get_connection_info(), credentials, on_push)
                    .await
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => cluster.connect_for_pushes(on_push, node_timeout).await,
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                Box::pin(sentinel.connect_for_pushes(on_push, node_timeout)).await
            }
            #[cfg(test)]
            Self::Simulated(server) => Ok(server.connect_for_pushes(on_push).await?),
            _ => Err(Failure::NotConnected),
        }
    }

    /// Opens a connection of our own. Of a pool it is the manager that is asked for one: a connection out of
    /// the pool may have been moved to another database by its last borrower or lead to a master that was, and
    /// a pool in full use has none. The end of [`patience`](Self::patience) is the caller's to see to.
    pub(crate) async fn connect(
        &self,
        diagnoser: &ConnectDiagnoser,
        node_timeout: Duration,
    ) -> Result<Connected, Failure> {
        let opened = match self {
            // Boxed, since it is rare and large.
            Self::Standalone(client, auth) => {
                Box::pin(standalone::connect(client, auth, diagnoser, node_timeout)).await
            }
            #[cfg(feature = "cluster")]
            Self::Cluster(cluster) => Box::pin(cluster.connect(diagnoser, node_timeout)).await,
            #[cfg(feature = "sentinel")]
            Self::Sentinel(sentinel) => {
                return Box::pin(sentinel.connect(diagnoser, node_timeout)).await;
            }
            #[cfg(feature = "deadpool")]
            Self::Pool(pool) => pool::create(pool.manager()).await.map(RawConnection::server),
            #[cfg(all(feature = "sentinel", feature = "deadpool"))]
            Self::SentinelPool(pool) => return sentinel_pool::connect(pool).await,
            #[cfg(all(feature = "cluster", feature = "deadpool"))]
            Self::ClusterPool(pool) => {
                let created = deadpool::managed::Manager::create(pool.manager()).await;
                Ok(RawConnection::cluster(created?))
            }
            #[cfg(test)]
            Self::Simulated(server) if server.roll_native_driver() => {
                let settings = RedisConnectionInfo::default();
                let stream = server.open_stream().await?;
                Ok(RawConnection::Native(standalone::handshake(&settings, stream, split).await?))
            }
            #[cfg(test)]
            Self::Simulated(server) => {
                Ok(RawConnection::simulated(server.connect(standalone::QUEUE_SIZE).await?))
            }
        }?;
        Ok(Connected { opened, failover: None })
    }
}

fn is_tls(info: &ConnectionInfo) -> bool {
    matches!(info.addr(), ConnectionAddr::TcpTls { .. })
}

impl Connector {
    /// Reads a URL. It may hold a password, so that no error repeats it.
    pub(crate) fn url(url: &str) -> Result<Self> {
        match url::parse(url)? {
            Target::Standalone(info) => Self::server(with_tcp_settings(info)),
            Target::Cluster(servers) => Self::cluster(servers),
            Target::Sentinel { sentinels, master_name, settings } => {
                Self::sentinel(sentinels, master_name, settings)
            }
        }
    }

    /// A client that the caller has set up.
    #[cfg(feature = "deadpool")]
    pub(crate) fn client(client: Client) -> Self {
        let info = standalone::with_tcp_defaults(client.get_connection_info().clone());
        Self::Standalone(Box::new(Client::open(info).unwrap_or(client)), AuthConfig::default())
    }

    fn server(info: ConnectionInfo) -> Result<Self> {
        let client = Client::open(info).map_err(|error| config_error("a node's URL", &error))?;
        Ok(Self::Standalone(Box::new(client), AuthConfig::default()))
    }

    /// A cluster, known by some of its servers.
    #[cfg(feature = "cluster")]
    pub(crate) fn cluster(servers: Vec<ConnectionInfo>) -> Result<Self> {
        let name = url::names(&servers);
        // The library takes the settings of one server for all.
        let differ = |one: &RedisConnectionInfo, other: &RedisConnectionInfo| {
            one.username() != other.username()
                || one.password() != other.password()
                || one.db() != other.db()
        };
        let settings = servers.iter().map(ConnectionInfo::redis_settings);
        if settings.clone().zip(settings.skip(1)).any(|(one, other)| differ(one, other)) {
            return Err(Error::config(format!(
                "the URLs of the cluster {name} differ in user, password or database"
            )));
        }
        let servers = servers.into_iter().map(with_tcp_settings).collect();
        let cluster = Cluster::new(servers, AuthConfig::default());
        let cluster =
            cluster.map_err(|error| config_error(&format!("the cluster {name}"), &error))?;
        Ok(Self::Cluster(Box::new(cluster)))
    }

    #[cfg(not(feature = "cluster"))]
    pub(crate) fn cluster(servers: Vec<ConnectionInfo>) -> Result<Self> {
        let name = url::names(&servers);
        Err(Error::config(format!("the cluster {name} needs the feature `cluster` of redlatch")))
    }

    /// The master that Sentinels know by this name.
    #[cfg(feature = "sentinel")]
    pub(crate) fn sentinel(
        sentinels: Vec<ConnectionInfo>,
        master_name: String,
        settings: RedisConnectionInfo,
    ) -> Result<Self> {
        let sentinels = sentinels.into_iter().map(with_tcp_settings).collect();
        Ok(Self::Sentinel(Box::new(Sentinel::new(sentinels, master_name, settings))))
    }

    #[cfg(not(feature = "sentinel"))]
    pub(crate) fn sentinel(
        sentinels: Vec<ConnectionInfo>,
        master_name: String,
        _: RedisConnectionInfo,
    ) -> Result<Self> {
        let names = url::names(&sentinels);
        Err(Error::config(format!(
            "the master {master_name:?} of the Sentinels {names} needs the feature `sentinel` of redlatch"
        )))
    }
}

/// The same server, reached with our TCP settings.
fn with_tcp_settings(info: ConnectionInfo) -> ConnectionInfo {
    info.set_tcp_settings(standalone::tcp_settings())
}

/// That something cannot be connected to; the library's words hold no credentials.
fn config_error(subject: &str, error: &RedisError) -> Error {
    Error::config(format!("{subject} is not usable: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_url_is_refused_without_repeating_it() {
        for url in
            ["", "http://secret@x", "redis://:secret@", "redis://h:99999999/secret", "secret"]
        {
            let message = Connector::url(url).err().map(|error| error.to_string());
            assert!(!message.unwrap_or_default().contains("secret"), "{url}");
        }
    }

    #[cfg(not(all(feature = "cluster", feature = "sentinel")))]
    #[test]
    fn what_the_crate_was_built_without_is_named() {
        for (feature, url) in [
            ("cluster", "redis-cluster://:secret@a,b"),
            ("sentinel", "redis-sentinel://:secret@a,b/locks"),
        ] {
            let Err(error) = Connector::url(url) else { continue };
            let said = error.to_string();
            assert!(said.contains(&format!("the feature `{feature}`")), "{said}");
            assert!(said.contains("a:") && !said.contains("secret"), "{said}");
        }
        assert!(Source::url("redis-cluster://a").is_ok() == cfg!(feature = "cluster"));
        assert!(Source::url("redis-sentinel://a/locks").is_ok() == cfg!(feature = "sentinel"));
    }
}
