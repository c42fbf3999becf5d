//! A master that Sentinels know, and its replicas.

use std::time::Duration;

use futures_util::{
    FutureExt,
    future::BoxFuture,
    stream::{FuturesUnordered, StreamExt},
};
use redis::{
    Client, ConnectionInfo, RedisConnectionInfo, RedisError, Value,
    aio::{AsyncPushSender, MultiplexedConnection},
    cmd, from_redis_value,
};
use tokio::time::{sleep, timeout};

use super::{
    super::{failure::Failure, lane::transport::Opened, stranger::Stranger, url},
    access::Access,
    is_tls,
    server::{self, Address},
};

/// A deployment under Sentinel.
#[derive(Clone)]
pub(in crate::node) struct Sentinel {
    sentinels: Vec<ConnectionInfo>,
    master_name: String,
    /// What is said to the master at first.
    settings: RedisConnectionInfo,
    access: Access,
}

impl Sentinel {
    pub(super) fn new(
        sentinels: Vec<ConnectionInfo>,
        master_name: String,
        settings: RedisConnectionInfo,
    ) -> Self {
        Self { sentinels, master_name, settings, access: Access::default() }
    }

    /// The same deployment, whose master lets in in another way. Certificates are for the Sentinels too.
    pub(super) fn with_access(
        mut self,
        change: impl FnOnce(&mut Access),
    ) -> Result<Self, RedisError> {
        self.access = self.access.changed(change, &self.settings);
        let sentinels = self.sentinels.into_iter().map(|info| self.access.certified(info));
        self.sentinels = sentinels.collect::<Result<_, _>>()?;
        Ok(self)
    }

    pub(super) fn sentinels(&self) -> &[ConnectionInfo] {
        &self.sentinels
    }

    pub(super) fn master_name(&self) -> &str {
        &self.master_name
    }

    pub(super) fn database(&self) -> i64 {
        self.settings.db()
    }

    /// The same deployment, to whose master other things are said at first.
    pub(super) fn with_settings(
        self,
        change: impl FnOnce(RedisConnectionInfo) -> RedisConnectionInfo,
    ) -> Self {
        Self { settings: change(self.settings), ..self }
    }

    /// The Sentinels and their master speak TLS, or none of them does.
    pub(super) fn is_tls(&self) -> bool {
        self.sentinels.iter().any(is_tls)
    }

    /// Connects a lane to the present master. Nothing of it is kept: it is looked for with every connection, which is rare.
    pub(super) async fn connect(
        &self,
        stranger: &Stranger,
        node_timeout: Duration,
    ) -> Result<Opened, Failure> {
        let mut search = self.search(node_timeout);
        loop {
            let address = search.next().await?;
            match self.open(&address, stranger, node_timeout).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => search.note(&address, failure),
            }
        }
    }

    async fn open(
        &self,
        address: &Address,
        stranger: &Stranger,
        node_timeout: Duration,
    ) -> Result<Opened, Failure> {
        let client = Client::open(self.server(address)?)?;
        let mut connection = server::connect(&client, &self.access, stranger, node_timeout).await?;
        prove_master(&mut connection).await?;
        Ok(connection)
    }

    /// Opens a connection to the present master on which pushes are heard.
    pub(super) async fn connect_for_pushes(
        &self,
        hear: impl AsyncPushSender + Clone,
        node_timeout: Duration,
    ) -> Result<MultiplexedConnection, Failure> {
        let mut search = self.search(node_timeout);
        loop {
            let address = search.next().await?;
            match self.open_for_pushes(&address, hear.clone()).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => search.note(&address, failure),
            }
        }
    }

    async fn open_for_pushes(
        &self,
        address: &Address,
        hear: impl AsyncPushSender,
    ) -> Result<MultiplexedConnection, Failure> {
        let (_, credentials) = self.access.ask().await?;
        let connection =
            server::connect_for_pushes(&self.server(address)?, credentials, hear).await?;
        prove_master(&mut Opened::server(connection.clone())).await?;
        Ok(connection)
    }

    /// How to connect to a server that a Sentinel has named.
    fn server(&self, address: &Address) -> Result<ConnectionInfo, RedisError> {
        let server = server::named(address.clone(), self.is_tls(), self.settings.clone())?;
        self.access.certified(server)
    }

    /// Asks one Sentinel after the other, each a little later: one that is silent must not hold up the others.
    fn search(&self, node_timeout: Duration) -> MasterSearch<'_> {
        let ask = |(at, sentinel)| {
            async move {
                sleep(BETWEEN_QUESTIONS * at).await;
                let patience = node_timeout * 2;
                let answer = timeout(patience, self.ask(sentinel)).await;
                answer.unwrap_or(Err(Failure::TimedOut(patience))).map_err(|failure| {
                    failure.of(format!("Sentinel {}", url::name(sentinel.addr())))
                })
            }
            .boxed()
        };
        let asked = (0..).zip(&self.sentinels).map(ask).collect();
        MasterSearch { asked, tried: Vec::new(), of_sentinels: Vec::new(), of_master: None }
    }

    /// Asks a Sentinel for the master. One that wants a password, though it has none of its own, often has its master's.
    async fn ask(&self, sentinel: &ConnectionInfo) -> Result<Address, Failure> {
        match self.ask_as(sentinel.clone()).await {
            Err(failure) if failure.code() == Some("NOAUTH") => {
                let settings = match self.access.ask().await? {
                    (Some(credentials), _) => credentials.apply(self.settings.clone()),
                    (None, _) => self.settings.clone(),
                };
                let Some(password) = settings.password() else { return Err(failure) };
                let log_in = |to_sentinel: RedisConnectionInfo| {
                    let to_sentinel = to_sentinel.set_password(password);
                    match settings.username() {
                        Some(user) => to_sentinel.set_username(user),
                        None => to_sentinel,
                    }
                };
                self.ask_as(server::with_settings(sentinel.clone(), log_in)).await
            }
            answer => answer,
        }
    }

    async fn ask_as(&self, sentinel: ConnectionInfo) -> Result<Address, Failure> {
        let client = Client::open(sentinel)?;
        let config = server::config(None);
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        let mut question = cmd("SENTINEL");
        question.arg("GET-MASTER-ADDR-BY-NAME").arg(&self.master_name);
        let address: Option<Address> = question.query_async(&mut connection).await?;
        if let Some(address) = address {
            return Ok(address);
        }
        let all = cmd("SENTINEL").arg("MASTERS").query_async(&mut connection).await;
        Err(match all {
            Ok(Value::Array(all)) if all.is_empty() => Failure::WatchesNothing,
            _ => Failure::UnknownMaster(self.master_name.as_str().into()),
        })
    }
}

/// A search for the master.
struct MasterSearch<'a> {
    asked: FuturesUnordered<BoxFuture<'a, Result<Address, Failure>>>,
    tried: Vec<Address>,
    of_sentinels: Vec<Failure>,
    of_master: Option<Failure>,
}

impl MasterSearch<'_> {
    /// The next server that is called the master.
    async fn next(&mut self) -> Result<Address, Failure> {
        while let Some(answer) = self.asked.next().await {
            match answer {
                Ok(address) if self.tried.contains(&address) => {}
                Ok(address) => {
                    self.tried.push(address.clone());
                    return Ok(address);
                }
                Err(failure) => self.of_sentinels.push(failure),
            }
        }
        Err(self.verdict())
    }

    /// Notes why a server could not be used.
    fn note(&mut self, (host, port): &Address, failure: Failure) {
        let master = format!("master {}", url::host_and_port(host, *port));
        self.of_master = Some(failure.of(master));
    }

    /// Why there is no master. What is wrong with a minority of the Sentinels alone does not end a wait.
    fn verdict(&mut self) -> Failure {
        if let Some(failure) = self.of_master.take() {
            return failure;
        }
        self.of_sentinels.sort_by_key(Failure::is_lasting);
        let middle = self.of_sentinels.len().saturating_sub(1) / 2;
        self.of_sentinels.drain(..).nth(middle).unwrap_or(Failure::NotConnected)
    }
}

/// Asks a server whether it is a master: Sentinels hear of a change before all servers do, or after them.
async fn prove_master(server: &mut Opened) -> Result<(), Failure> {
    let is_master = match server.ask(&cmd("ROLE")).await {
        Ok(Value::Array(role)) => role.first().is_some_and(|role| is_text(role, "master")),
        Ok(_) => false,
        // It may be forbidden, or unknown.
        Err(error) if error.code().is_some() => {
            let info = server.ask(cmd("INFO").arg("replication")).await?;
            let info: String = from_redis_value(info).map_err(RedisError::from)?;
            info.lines().any(|line| line.trim_end() == "role:master")
        }
        Err(error) => return Err(error.into()),
    };
    if is_master { Ok(()) } else { Err(Failure::NoMaster) }
}

fn is_text(value: &Value, text: &str) -> bool {
    match value {
        Value::BulkString(bytes) => bytes == text.as_bytes(),
        Value::SimpleString(value) => value == text,
        _ => false,
    }
}

/// How much later the next Sentinel is asked: most answer by then.
const BETWEEN_QUESTIONS: Duration = Duration::from_millis(50);
