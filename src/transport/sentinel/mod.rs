//! Connects to the master of a Sentinel deployment, and detects when it is replaced.
//!
//! After a planned failover the old master accepts writes for about ten more seconds, so its connections show no
//! error. The Sentinels are therefore polled for as long as a connection is open.
//!
//! A *report* is the result of one poll: the master's address and its configuration *epoch*, which every failover
//! increases. A Sentinel is *stale* if it still reports an earlier master.
//!
//! After the first report, a connect waits for a majority of the Sentinels to agree, and then up to [`MAX_REPORT_GRACE`] for
//! the rest. The total wait is at most half the node timeout. A master that does not reply within twice the node timeout
//! is skipped if there is another candidate.
//!
//! The driver of a command connection does the polling, and retires the connection when the Sentinels report a newer
//! master. The pub/sub connection does the same.

mod poller;
mod reports;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use redis::{
    Client, ConnectionInfo, PushInfo, PushKind, RedisConnectionInfo, RedisError, Value,
    aio::{AsyncPushSender, MultiplexedConnection},
    cmd, from_redis_value,
};
use tokio::{
    runtime::Handle,
    sync::mpsc,
    time::{Instant, timeout},
};

use self::{
    poller::{PollTimeouts, Poller},
    reports::{Master, SentinelReports},
};
use super::{
    Connected, FailoverWatch,
    auth::AuthConfig,
    connect_timeout,
    diagnose::ConnectDiagnoser,
    dns, is_tls,
    redis_rs::RawConnection,
    standalone::{self, Address},
    url,
};
use crate::{
    logging,
    protocol::error::Failure,
    rt::{self, lock, timeout::stall_tolerant_timeout},
    targets,
};

/// The longest time that a connect waits for the remaining Sentinels once a majority agrees on the master.
const MAX_REPORT_GRACE: Duration = Duration::from_millis(250);

/// A deployment under Sentinel.
#[derive(Clone)]
pub(crate) struct Sentinel {
    sentinels: Vec<ConnectionInfo>,
    master_name: String,
    /// The handshake settings for the master.
    settings: RedisConnectionInfo,
    auth: AuthConfig,
    /// The master that was last chosen, so that a stale Sentinel cannot lead a new connection back to an earlier one.
    last_master: Arc<Mutex<Option<Master>>>,
    /// The host of the possible master that a connect tried last.
    last_tried_host: Arc<Mutex<Option<String>>>,
}

impl Sentinel {
    pub(super) fn new(
        sentinels: Vec<ConnectionInfo>,
        master_name: String,
        settings: RedisConnectionInfo,
    ) -> Self {
        Self {
            sentinels,
            master_name,
            settings,
            auth: AuthConfig::default(),
            last_master: Arc::default(),
            last_tried_host: Arc::default(),
        }
    }

    /// Modifies the credentials provider or the certificates. Certificates also apply to the Sentinels.
    pub(super) fn with_auth(
        mut self,
        change: impl FnOnce(&mut AuthConfig),
    ) -> Result<Self, RedisError> {
        self.auth = self.auth.with_change(change, &self.settings);
        let sentinels = self.sentinels.into_iter().map(|info| self.auth.apply_certificates(info));
        self.sentinels = sentinels.collect::<Result<_, _>>()?;
        Ok(self)
    }

    pub(super) fn sentinels(&self) -> &[ConnectionInfo] {
        &self.sentinels
    }

    pub(super) const fn auth(&self) -> &AuthConfig {
        &self.auth
    }

    pub(super) fn master_name(&self) -> &str {
        &self.master_name
    }

    /// The name of the node: the addresses of the Sentinels, followed by the master name.
    pub(super) fn name(&self) -> String {
        format!("{}/{}", url::names(&self.sentinels), self.master_name)
    }

    /// The host of the master, if a connect has found it and its DNS lookup is still running.
    pub(super) fn unresolved_master(&self) -> Option<String> {
        let host = lock(&self.last_tried_host).clone();
        host.filter(|host| dns::is_running(host))
    }

    pub(super) fn database(&self) -> i64 {
        self.settings.db()
    }

    /// Modifies the handshake settings for the master.
    pub(super) fn with_settings(
        self,
        change: impl FnOnce(RedisConnectionInfo) -> RedisConnectionInfo,
    ) -> Self {
        Self { settings: change(self.settings), ..self }
    }

    /// Whether the deployment uses TLS. The master is assumed to use it if any Sentinel's URL does.
    pub(super) fn is_tls(&self) -> bool {
        self.sentinels.iter().any(is_tls)
    }

    /// Opens a command connection to the current master.
    pub(super) async fn connect(
        &self,
        diagnoser: &ConnectDiagnoser,
        node_timeout: Duration,
    ) -> Result<Connected, Failure> {
        let open = |address| async move { self.open(&address, diagnoser, node_timeout).await };
        let (opened, failover_watch) = self.find_master(open, node_timeout).await?;
        Ok(Connected { connection: opened, failover_watch: Some(failover_watch) })
    }

    /// Connects to the server at `address`, and verifies that it is a master.
    async fn open(
        &self,
        address: &Address,
        diagnoser: &ConnectDiagnoser,
        node_timeout: Duration,
    ) -> Result<RawConnection, Failure> {
        let client = Client::open(self.connection_info(address)?)?;
        let mut connection =
            standalone::connect(&client, &self.auth, diagnoser, node_timeout).await?;
        verify_master(&mut connection).await?;
        Ok(connection)
    }

    /// Opens a pub/sub connection to the current master. A failover is reported to `on_push` as a disconnection.
    pub(super) async fn connect_for_pushes(
        &self,
        on_push: impl AsyncPushSender + Clone,
        node_timeout: Duration,
    ) -> Result<MultiplexedConnection, Failure> {
        // Nothing is sent on this channel. The connection owns the callback `forward`, which owns a sender, so the
        // channel closes when the connection ends. That stops the task below.
        let (alive_tx, mut alive_rx) = mpsc::channel::<()>(1);
        let open = |address| {
            let (on_push, alive_tx) = (on_push.clone(), alive_tx.clone());
            let forward = move |push| {
                let _alive = &alive_tx;
                on_push.send(push)
            };
            async move { self.open_for_pushes(&address, forward).await }
        };
        let (connection, failover_watch) = self.find_master(open, node_timeout).await?;
        rt::spawn(&Handle::current(), async move {
            tokio::select! {
                biased;
                _ = alive_rx.recv() => {}
                () = failover_watch => {
                    let push = PushInfo { kind: PushKind::Disconnection, data: Vec::new() };
                    let _sent = on_push.send(push);
                }
            }
        });
        Ok(connection)
    }

    async fn open_for_pushes(
        &self,
        address: &Address,
        on_push: impl AsyncPushSender,
    ) -> Result<MultiplexedConnection, Failure> {
        let (_, credentials) = self.auth.fetch_credentials().await?;
        let connection =
            standalone::connect_for_pushes(&self.connection_info(address)?, credentials, on_push)
                .await?;
        verify_master(&mut RawConnection::from_server(connection.clone())).await?;
        Ok(connection)
    }

    /// Builds the `ConnectionInfo` of a server that a Sentinel has reported.
    fn connection_info(&self, address: &Address) -> Result<ConnectionInfo, RedisError> {
        let server =
            standalone::connection_info(address.clone(), self.is_tls(), self.settings.clone())?;
        self.auth.apply_certificates(server)
    }

    /// Starts to poll the Sentinels, and returns once their reports are enough to choose a master.
    async fn poll_sentinels(&self, node_timeout: Duration, step_timeout: Duration) -> Poller {
        // The rest of the connect timeout is for the master, or for reporting which Sentinel has failed.
        let connect = connect_timeout(node_timeout) / 4 * 3;
        let mut poller = Poller::new(self, PollTimeouts { connect, query: step_timeout });
        poller
            .update_until(|reports| reports.best_master().is_some() || reports.is_complete())
            .await;
        // The fastest Sentinel may be stale, so wait for a majority to agree, and then briefly for the rest. Unreachable
        // Sentinels must leave the request that started this connect enough of its timeout.
        let more_reports = async {
            poller.update_until(|reports| reports.has_agreement() || reports.is_complete()).await;
            let grace = MAX_REPORT_GRACE.min(node_timeout / 4);
            stall_tolerant_timeout(grace, poller.update_until(SentinelReports::is_complete)).await;
        };
        stall_tolerant_timeout(node_timeout / 2, more_reports).await;
        poller
    }

    /// Polls the Sentinels, then calls `open` for each possible master, best first, until a call succeeds. Returns that
    /// connection, and a future that completes at the next failover.
    async fn find_master<T: Send, F: Future<Output = Result<T, Failure>> + Send>(
        &self,
        open: impl Fn(Address) -> F + Send,
        node_timeout: Duration,
    ) -> Result<(T, FailoverWatch), Failure> {
        let step_timeout = node_timeout.saturating_mul(2);
        let started_at = Instant::now();
        let mut poller = self.poll_sentinels(node_timeout, step_timeout).await;
        let mut tried = Vec::new();
        let mut last_failure = None;
        loop {
            let Some(master) = self.next_candidate(&poller.reports, &tried) else {
                // Once a master has failed, a silent Sentinel must not delay the next connect for its whole timeout.
                let time_left = step_timeout.saturating_sub(started_at.elapsed());
                if poller.reports.is_complete()
                    || timeout(time_left, poller.update()).await.is_err()
                {
                    return Err(last_failure.unwrap_or_else(|| poller.reports.failure()));
                }
                continue;
            };
            tried.push(master.address.clone());
            *lock(&self.last_tried_host) = Some(master.address.0.clone());
            // Give up on this candidate after `step_timeout`, but only once there is another to try. The last candidate
            // gets all of the caller's remaining time, because a credentials provider may be slow.
            let give_up = async {
                stall_tolerant_timeout(step_timeout, poller.update_until(|_| false)).await;
                poller.update_until(|reports| self.next_candidate(reports, &tried).is_some()).await;
            };
            let opened = tokio::select! {
                biased;
                opened = Box::pin(open(master.address.clone())) => opened,
                () = give_up => Err(dns::timeout_failure(self.unresolved_master(), step_timeout)),
            };
            match opened {
                Ok(connection) => {
                    self.remember_master(&master);
                    let failover_watch =
                        self.clone().wait_for_failover(master, poller, node_timeout);
                    return Ok((connection, Box::pin(failover_watch)));
                }
                Err(failure) => {
                    let name = url::host_and_port(&master.address.0, master.address.1);
                    last_failure = Some(failure.with_context(format!("master {name}")));
                }
            }
        }
    }

    /// The best candidate for the master whose address is not in `tried`.
    fn next_candidate(&self, reports: &SentinelReports, tried: &[Address]) -> Option<Master> {
        let candidates = reports.candidates(lock(&self.last_master).as_ref());
        candidates.into_iter().find(|master| !tried.contains(&master.address))
    }

    /// Records the chosen master, and logs a change of its address. All connections share the record, so only the first
    /// one to detect a failover logs it.
    fn remember_master(&self, master: &Master) {
        let previous = lock(&self.last_master).replace(master.clone());
        if let Some(previous) = previous.filter(|previous| previous.address != master.address) {
            let [from, to] = [&previous.address, &master.address]
                .map(|(host, port)| url::host_and_port(host, *port));
            logging::info!(target: targets::NODE, node = %self.name(), %from, %to, "master changed");
        }
    }

    /// Returns once the Sentinels have replaced `current`. Failed polls never make it return.
    async fn wait_for_failover(
        self,
        mut current: Master,
        mut poller: Poller,
        node_timeout: Duration,
    ) {
        loop {
            if let Some(best) =
                poller.reports.best_master().filter(|best| **best != current).cloned()
            {
                let is_newer = best.epoch > current.epoch;
                let has_majority = poller.reports.has_majority(&best.address);
                if best.address != current.address {
                    // A master with a higher epoch counts even if it is unreachable: that master grants the new locks,
                    // so renewing a lock on the old master no longer excludes anyone.
                    let is_outvoted = poller.reports.outvotes(&best, &current);
                    if is_newer || is_outvoted && self.is_master(&best.address, node_timeout).await
                    {
                        return self.remember_master(&best);
                    }
                } else if is_newer || has_majority {
                    // Only the epoch has changed. It can also decrease, if the Sentinels are reconfigured.
                    self.remember_master(&best);
                    current = best;
                }
            }
            poller.update().await;
        }
    }

    /// Whether the server at `address` accepts a connection and reports that it is a master.
    async fn is_master(&self, address: &Address, node_timeout: Duration) -> bool {
        let diagnoser = ConnectDiagnoser::default();
        let auth = self.auth.renewed().unwrap_or_else(|| self.auth.clone());
        let deployment = Self { auth, ..self.clone() };
        let open = Box::pin(deployment.open(address, &diagnoser, node_timeout));
        matches!(timeout(connect_timeout(node_timeout), open).await, Ok(Ok(_)))
    }
}

/// Checks that the server is a master. During a failover, a Sentinel's view can be ahead of or behind the servers.
async fn verify_master(server: &mut RawConnection) -> Result<(), Failure> {
    let is_master = match server.query(&cmd("ROLE")).await {
        Ok(Value::Array(role)) => role.first().is_some_and(|role| is_text(role, "master")),
        Ok(_) => false,
        // `ROLE` may be forbidden by an ACL, or not be supported.
        Err(error) if error.code().is_some() => {
            let info =
                match server.query(cmd("INFO").arg("replication")).await.map_err(Failure::from) {
                    // Report the denial of `ROLE`, which is the narrower permission to grant.
                    Err(failure) if failure.is_permanent() && error.code() == Some("NOPERM") => {
                        return Err(error.into());
                    }
                    info => info?,
                };
            let info: String = from_redis_value(info).map_err(RedisError::from)?;
            info.lines().any(|line| line.trim_end() == "role:master")
        }
        Err(error) => return Err(error.into()),
    };
    if is_master { Ok(()) } else { Err(Failure::NotMaster) }
}

fn is_text(value: &Value, text: &str) -> bool {
    match value {
        Value::BulkString(bytes) => bytes == text.as_bytes(),
        Value::SimpleString(value) => value == text,
        _ => false,
    }
}
