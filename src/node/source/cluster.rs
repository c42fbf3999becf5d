//! A Redis Cluster, known by some of its servers.

use std::time::Duration;

use redis::{
    Client, ConnectionInfo, ErrorKind, RedisConnectionInfo, RedisError,
    aio::{AsyncPushSender, MultiplexedConnection},
    cluster::{ClusterClient, ClusterClientBuilder, ClusterConfig},
    cluster_async::ClusterConnection,
    cluster_routing::{RoutingInfo, SingleNodeRoutingInfo},
    cmd,
};
use tokio::time::timeout;

use super::{
    access::Access,
    is_tls,
    server::{self, Address},
    tcp::tcp_settings,
    visits::Visits,
};
use crate::{
    node::{lane::transport::Opened, stranger::Stranger, url},
    protocol::error::Failure,
    rt::random,
};

/// A Redis Cluster.
#[derive(Clone)]
pub(crate) struct Cluster {
    client: ClusterClient,
    /// Those that the caller has named, of which any leads to the others.
    servers: Vec<ConnectionInfo>,
    access: Access,
}

impl Cluster {
    pub(super) fn new(servers: Vec<ConnectionInfo>, access: Access) -> Result<Self, RedisError> {
        let servers = servers.into_iter().map(|info| access.certified(info));
        let servers = servers.collect::<Result<Vec<_>, _>>()?;
        let mut builder = ClusterClientBuilder::new(servers.clone())
            .tcp_settings(tcp_settings())
            .overall_response_timeout(None)
            .retries(RETRIES)
            .min_retry_wait(10)
            .max_retry_wait(200)
            .retry_wait_formula(10, 2);
        if let Some(provider) = &access.provider {
            builder = builder.set_credentials_provider(provider.of_many_connections());
        }
        #[cfg(feature = "tls-rustls")]
        if let Some(certificates) = &access.certificates {
            builder = builder.certs(certificates.clone());
        }
        Ok(Self { client: builder.build()?, servers, access })
    }

    /// The same cluster, let in in another way.
    pub(super) fn with_access(self, change: impl FnOnce(&mut Access)) -> Result<Self, RedisError> {
        let settings = self.servers.first().map(|server| server.redis_settings().clone());
        let access = self.access.changed(change, &settings.unwrap_or_default());
        Self::new(self.servers, access)
    }

    pub(super) fn servers(&self) -> &[ConnectionInfo] {
        &self.servers
    }

    /// The same cluster, to whose servers other things are said at first.
    pub(super) fn with_settings(
        self,
        change: impl Fn(RedisConnectionInfo) -> RedisConnectionInfo,
    ) -> Result<Self, RedisError> {
        let servers = self.servers.into_iter();
        let servers = servers.map(|info| server::with_settings(info, &change)).collect();
        Self::new(servers, self.access)
    }

    /// Connects to all servers.
    pub(super) async fn connect(
        &self,
        stranger: &Stranger,
        node_timeout: Duration,
    ) -> Result<Opened, Failure> {
        let _together = match &self.access.provider {
            Some(provider) => Some(provider.ask_for_all().await?),
            None => None,
        };
        let visits = Visits::default();
        let config = ClusterConfig::new()
            .set_connection_timeout(node_timeout)
            .set_response_timeout(node_timeout.saturating_mul(2))
            .set_dns_resolver(visits.clone());
        let opened = tokio::select! {
            biased;
            opened = self.client.get_async_connection_with_config(config) => opened,
            failure = stranger.speaks_plainly(&self.servers[0], node_timeout / 2) => return Err(failure),
        };
        let visited = visits.end();
        let mut connection = match opened {
            Ok(connection) => connection,
            Err(error) => return Err(self.explain(error.into(), node_timeout).await),
        };
        if !leads_anywhere(&mut connection, &visits).await {
            drop(connection);
            return Err(self.explain_nowhere(visited, node_timeout).await);
        }
        visits.free();
        stranger.forget();
        Ok(Opened::cluster(connection))
    }

    /// Why none of the servers lets us in. The library says it of one of them, but not of which, and in its own words.
    async fn explain(&self, failure: Failure, patience: Duration) -> Failure {
        if failure.is_lasting() {
            return failure;
        }
        self.failure_at(self.servers[0].clone(), patience).await.unwrap_or(failure)
    }

    /// Why nothing can be reached although a server has told where the others are: often it calls them by names or
    /// addresses that only they know.
    async fn explain_nowhere(&self, visited: Vec<Address>, patience: Duration) -> Failure {
        let named = |(host, port): &Address| url::host_and_port(host, *port);
        let ours: Vec<_> = self.servers.iter().map(|server| url::name(server.addr())).collect();
        let told: Vec<_> =
            visited.into_iter().filter(|address| !ours.contains(&named(address))).collect();
        let Some(first) = told.first() else {
            return self.explain(Failure::NotConnected, patience).await;
        };
        let failure = match self.server_at(first.clone()) {
            Ok(first) => self.failure_at(first, patience).await,
            Err(error) => Some(error.into()),
        };
        let names: Vec<_> = told.iter().take(MOST_NAMED).map(named).collect();
        let whole = if told.len() > MOST_NAMED { ", .." } else { "" };
        let failure = failure.unwrap_or(Failure::NotConnected);
        failure.of(format!("the cluster sends its clients to {}{whole}", names.join(", ")))
    }

    /// What happens to a client that connects to this server alone.
    async fn failure_at(&self, server: ConnectionInfo, patience: Duration) -> Option<Failure> {
        let name = url::name(server.addr());
        let client = Client::open(server).ok()?;
        let stranger = Stranger::default();
        let opening = server::connect(&client, &self.access, &stranger, patience);
        let opened = timeout(patience, opening).await;
        opened.unwrap_or(Err(Failure::TimedOut(patience))).err().map(|failure| failure.of(name))
    }

    /// How to connect to another server of the cluster.
    fn server_at(&self, address: Address) -> Result<ConnectionInfo, RedisError> {
        let known = &self.servers[0];
        let server = server::named(address, is_tls(known), known.redis_settings().clone())?;
        self.access.certified(server)
    }

    /// Opens a connection to any of the servers: each passes on what is published at another.
    pub(super) async fn connect_for_pushes(
        &self,
        hear: impl AsyncPushSender + Clone,
        node_timeout: Duration,
    ) -> Result<MultiplexedConnection, Failure> {
        let mut servers = self.servers.clone();
        let mut failure = Failure::NotConnected;
        // Not always the same, if that one is silent; and not all processes at one.
        servers.rotate_left(random::index(self.servers.len()));
        for server in servers {
            let (_, credentials) = self.access.ask().await?;
            let opening = server::connect_for_pushes(&server, credentials, hear.clone());
            match timeout(node_timeout, opening).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(cause)) => failure = cause,
                Err(_elapsed) => failure = Failure::TimedOut(node_timeout),
            }
        }
        Err(failure)
    }
}

/// Whether a connection has reached any server. The library is content with one that has not, and begins anew with each
/// command.
async fn leads_anywhere(connection: &mut ClusterConnection, visits: &Visits) -> bool {
    let anywhere = RoutingInfo::SingleNode(SingleNodeRoutingInfo::Random);
    tokio::select! {
        biased;
        pong = connection.route_command(cmd("PING"), anywhere) => {
            !pong.is_err_and(|error| error.kind() == ErrorKind::ClusterConnectionNotFound)
        }
        () = visits.turned_away() => false,
    }
}

/// How many addresses are told.
const MOST_NAMED: usize = 5;
/// How often a command is sent again, along redirections and where its slot is on the way or without a master, with
/// pauses from 10 to 200 ms in between: for less than the node timeout by default, so that its error is told.
const RETRIES: u32 = 6;
