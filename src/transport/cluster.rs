//! A Redis Cluster, known by some of its servers.
//!
//! Where a cluster's client connects to: it has every address resolved here, and tells nobody which it could not reach.
//!
//! The pace at which the client of a cluster connects.

use std::{
    collections::HashMap,
    io, mem,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt;
use redis::{
    Client, ConnectionInfo, ErrorKind, RedisConnectionInfo, RedisError, RedisFuture,
    aio::{AsyncPushSender, MultiplexedConnection},
    cluster::{ClusterClient, ClusterClientBuilder, ClusterConfig},
    cluster_async::ClusterConnection,
    cluster_routing::{RoutingInfo, SingleNodeRoutingInfo},
    cmd,
    io::AsyncDNSResolver,
};
use tokio::{
    net::lookup_host,
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use super::{
    auth::Access,
    diagnose::Stranger,
    is_tls,
    redis_rs::Opened,
    standalone::{self, Address, tcp_settings},
    url,
};
use crate::{
    protocol::error::Failure,
    rt::{lock, random},
};

/// How many addresses are told.
const MOST_NAMED: usize = 5;
/// How often a command is sent again, along redirections and where its slot is on the way or without a master, with
/// pauses from 10 to 200 ms in between: for less than the node timeout by default, so that its error is told.
const RETRIES: u32 = 6;

const REST: Duration = Duration::from_millis(10);

/// The time for two connections to one server: the second is for a client that has two reasons at once.
const FOR_TWO: Duration = Duration::from_millis(500);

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
        let servers = servers.map(|info| standalone::with_settings(info, &change)).collect();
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
        let opening = standalone::connect(&client, &self.access, &stranger, patience);
        let opened = timeout(patience, opening).await;
        opened.unwrap_or(Err(Failure::TimedOut(patience))).err().map(|failure| failure.of(name))
    }

    /// How to connect to another server of the cluster.
    fn server_at(&self, address: Address) -> Result<ConnectionInfo, RedisError> {
        let known = &self.servers[0];
        let server = standalone::named(address, is_tls(known), known.redis_settings().clone())?;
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
            let opening = standalone::connect_for_pushes(&server, credentials, hear.clone());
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

/// The addresses that one connection to a cluster begins with.
#[derive(Clone, Default)]
pub(super) struct Visits(Arc<SharedVisits>);

#[derive(Default)]
struct SharedVisits {
    state: Mutex<VisitState>,
    turned_away: Notify,
}

enum VisitState {
    Noted(Vec<Address>),
    Forbidden,
    Free(Pace),
}

impl Default for VisitState {
    fn default() -> Self {
        Self::Noted(Vec::new())
    }
}

impl Visits {
    /// The addresses so far. From now on the client must not visit any, until it is [free](Self::free) to.
    pub(super) fn end(&self) -> Vec<Address> {
        match mem::replace(&mut *lock(&self.0.state), VisitState::Forbidden) {
            VisitState::Noted(visited) => visited,
            VisitState::Forbidden | VisitState::Free(_) => Vec::new(),
        }
    }

    /// Lets the client visit what it wants, though not again and again.
    pub(super) fn free(&self) {
        *lock(&self.0.state) = VisitState::Free(Pace::default());
    }

    /// Resolves when the client wants to visit something although it must not.
    pub(super) async fn turned_away(&self) {
        self.0.turned_away.notified().await;
    }

    fn is_allowed(&self, host: &str, port: u16) -> bool {
        match &mut *lock(&self.0.state) {
            VisitState::Noted(visited) => {
                let address = (host.to_owned(), port);
                if !visited.contains(&address) {
                    visited.push(address);
                }
                true
            }
            VisitState::Forbidden => false,
            VisitState::Free(pace) => pace.allows(host, port),
        }
    }
}

impl AsyncDNSResolver for Visits {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        host: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        async move {
            if !self.is_allowed(host, port) {
                self.0.turned_away.notify_one();
                // It comes back at once.
                sleep(REST).await;
                return Err(io::Error::from(io::ErrorKind::NotConnected).into());
            }
            let addresses: Vec<_> = lookup_host((host, port)).await?.collect();
            Ok(Box::new(addresses.into_iter()) as Box<dyn Iterator<Item = SocketAddr> + Send>)
        }
        .boxed()
    }
}

/// When each server was connected to last, and before that.
///
/// Where the client loses its servers, it asks those that it knows anew, with a new connection each time and without a pause.
/// It cannot be told to rest, but it can be turned down.
#[derive(Debug, Default)]
pub(super) struct Pace(HashMap<Address, [Option<Instant>; 2]>);

impl Pace {
    /// Whether a server may be connected to now; notes that it is.
    pub(super) fn allows(&mut self, host: &str, port: u16) -> bool {
        let now = Instant::now();
        let tries = self.0.entry((host.to_owned(), port)).or_default();
        let [last, before] = *tries;
        let is_free = before.is_none_or(|before| now.duration_since(before) >= FOR_TWO);
        if is_free {
            *tries = [Some(now), last];
        }
        is_free
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_server_is_connected_to_twice_at_once_and_then_four_times_a_second() {
        let (mut pace, mut tries) = (Pace::default(), Vec::new());
        for millis in 0..2_000 {
            let came = (0..10).filter(|_| pace.allows("127.0.0.1", 1)).count();
            tries.extend([millis].repeat(came));
            advance(Duration::from_millis(1)).await;
        }
        assert_eq!(tries, [0, 0, 500, 500, 1_000, 1_000, 1_500, 1_500]);
        assert!(pace.allows("127.0.0.1", 2), "another is another's affair");
    }
}
