//! Polls every Sentinel for the current master, each on a connection of its own. The result of a poll is a *report*.
//!
//! Subscribing to `+switch-master` would not be enough: the Sentinel that runs a failover publishes that event only
//! after all replicas are reconfigured, and events are lost while a connection is down.

use std::{collections::HashMap, future::pending, sync::Arc, time::Duration};

use futures_util::stream::{BoxStream, SelectAll, StreamExt, unfold};
use redis::{Client, ConnectionInfo, Value, aio::MultiplexedConnection, cmd};
use tokio::time::sleep;

use super::{
    Sentinel,
    reports::{Master, SentinelReports},
};
use crate::{
    protocol::error::Failure,
    rt::timeout::stall_tolerant_timeout,
    transport::{
        dns,
        standalone::{self, Address},
        url,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay after a failed poll that had to open a new connection.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The delay after a poll that failed permanently, for example because of a wrong password.
const PERMANENT_ERROR_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(super) struct PollTimeouts {
    /// For a poll that must open a connection first.
    pub(super) connect: Duration,
    /// For a poll on an open connection.
    pub(super) query: Duration,
}

/// Polls all Sentinels of a deployment. It spawns no task, so polls only advance while [`update`](Self::update) is
/// awaited. Dropping it closes its connections.
pub(super) struct Poller {
    /// One endless stream of reports for each Sentinel, tagged with the Sentinel's index.
    polls: SelectAll<BoxStream<'static, (usize, Result<Master, Failure>)>>,
    pub(super) reports: SentinelReports,
}

impl Poller {
    pub(super) fn new(deployment: &Sentinel, timeouts: PollTimeouts) -> Self {
        let shared = Arc::new(deployment.clone());
        let polls = deployment.sentinels.iter().enumerate().map(|(index, info)| {
            let client = SentinelClient {
                deployment: shared.clone(),
                info: info.clone(),
                connection: None,
                delay: None,
            };
            let poll = move |mut client: SentinelClient| async move {
                Some(((index, client.poll(timeouts).await), client))
            };
            unfold(client, poll).boxed()
        });
        Self { polls: polls.collect(), reports: SentinelReports::new(deployment.sentinels.len()) }
    }

    /// Waits for the next report and records it. Cancel-safe.
    pub(super) async fn update(&mut self) {
        match self.polls.next().await {
            Some((index, report)) => self.reports.record(index, report),
            None => pending().await,
        }
    }

    pub(super) async fn update_until(
        &mut self,
        condition: impl Fn(&SentinelReports) -> bool + Send,
    ) {
        while !condition(&self.reports) {
            self.update().await;
        }
    }
}

/// Polls one Sentinel.
struct SentinelClient {
    deployment: Arc<Sentinel>,
    info: ConnectionInfo,
    /// The connection of the last poll, if that poll succeeded.
    connection: Option<MultiplexedConnection>,
    /// The delay before the next poll.
    delay: Option<Duration>,
}

impl SentinelClient {
    async fn poll(&mut self, timeouts: PollTimeouts) -> Result<Master, Failure> {
        if let Some(delay) = self.delay {
            sleep(delay).await;
        }
        let was_connected = self.connection.is_some();
        let timeout = if was_connected { timeouts.query } else { timeouts.connect };
        let report = stall_tolerant_timeout(timeout, Box::pin(self.connect_and_query())).await;
        let report = report.unwrap_or_else(|| {
            Err(dns::timeout_failure(dns::unresolved_host(&self.info), timeout))
        });
        self.delay = Some(match &report {
            Err(failure) if failure.is_permanent() => PERMANENT_ERROR_DELAY,
            Err(_) if !was_connected => RECONNECT_DELAY,
            _ => POLL_INTERVAL,
        });
        report.map_err(|failure| {
            failure.with_context(format!("Sentinel {}", url::name(self.info.addr())))
        })
    }

    async fn connect_and_query(&mut self) -> Result<Master, Failure> {
        let report = match self.connection.take() {
            Some(connection) => self.query(connection).await,
            None => self.query_on_new_connection(self.info.clone()).await,
        };
        match report {
            // A Sentinel that requires a password often has the same password as its master, so try that one.
            Err(failure) if failure.code() == Some("NOAUTH") => {
                let info = self.with_master_login().await?.ok_or(failure)?;
                self.query_on_new_connection(info).await
            }
            report => report,
        }
    }

    /// This Sentinel's `ConnectionInfo` with the master's user and password, or `None` if the master has no password.
    async fn with_master_login(&self) -> Result<Option<ConnectionInfo>, Failure> {
        let master = self.deployment.settings.clone();
        let master = match self.deployment.auth.fetch_credentials().await? {
            (Some(credentials), _) => credentials.apply_to(master),
            (None, _) => master,
        };
        let Some(password) = master.password() else { return Ok(None) };
        Ok(Some(standalone::with_settings(self.info.clone(), |settings| match master.username() {
            Some(user) => settings.set_password(password).set_username(user),
            None => settings.set_password(password),
        })))
    }

    async fn query_on_new_connection(&mut self, info: ConnectionInfo) -> Result<Master, Failure> {
        // The poller lives as long as the connection to the master, which may be longer than a certificate.
        let info = match self.deployment.auth.renewed() {
            Some(auth) => auth.apply_certificates(info)?,
            None => info,
        };
        let (client, config) = (Client::open(info)?, standalone::build_config(None));
        self.query(standalone::connect_redis_rs(&client, &config).await?).await
    }

    /// Reads the master's address and epoch. On success, keeps `connection` for the next poll.
    async fn query(&mut self, mut connection: MultiplexedConnection) -> Result<Master, Failure> {
        let name = self.deployment.master_name();
        // `SENTINEL MASTER` provides the configuration epoch. It comes first, so that a failover between the two
        // commands cannot pair the old address with the new epoch. Its reply also has an address, which is not used
        // because it remains the old master's until the failover has ended.
        let mut pipeline = redis::pipe();
        pipeline.cmd("SENTINEL").arg("MASTER").arg(name);
        pipeline.cmd("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(name);
        let replies = connection.send_packed_commands(&pipeline, 0, 2).await?;
        let [state, address] =
            <[Value; 2]>::try_from(replies).map_err(|_| Failure::UnexpectedReply)?;
        let address: Option<Address> =
            redis::from_redis_value(address.extract_error()?).map_err(redis::RedisError::from)?;
        if let Some(address) = address {
            self.connection = Some(connection);
            return Ok(Master { address, epoch: config_epoch(state).unwrap_or(0) });
        }
        Err(match cmd("SENTINEL").arg("MASTERS").query_async(&mut connection).await {
            Ok(Value::Array(masters)) if masters.is_empty() => Failure::NoMonitoredMasters,
            _ => Failure::UnknownMaster(name.into()),
        })
    }
}

fn config_epoch(state: Value) -> Option<u64> {
    let mut fields: HashMap<String, Value> = redis::from_redis_value(state).ok()?;
    redis::from_redis_value(fields.remove("config-epoch")?).ok()
}
