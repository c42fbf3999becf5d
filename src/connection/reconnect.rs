//! How a lane stands: with a connection, without one, or opening one.
//!
//! Opening a connection, or proving that the one there is still lives.

use std::{collections::VecDeque, convert::Infallible, mem, pin::pin, sync::Arc, time::Duration};

use redis::{ErrorKind, RedisError, Value, cmd, from_redis_value};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep, timeout},
};

use super::{
    Shared,
    context::DownReason,
    established::{Connection, Entry, VoteEligibility},
    native_driver,
    pipeline::{Disconnect, WriteBuffer},
    quarantine::{Run, Topology, UptimeUnknown},
    redis_rs_driver,
};
use crate::{
    claim::command::ConnectionId,
    protocol::error::Failure,
    rt::{self, lock, timeout::stall_tolerant_timeout},
    targets,
    transport::{Connected, Failover, redis_rs::RawConnection},
    types::{backoff::Backoff, retry::jitter},
};

const BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

/// How long a connection that is doubted may take to prove alive before another is opened beside it; with a shorter node
/// timeout a quarter of that, which leaves time to connect and to ask.
const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct ConnectionState {
    pub(crate) phase: Phase,
    /// What waits for a connection, in the order in which it came.
    pub(crate) waiting: VecDeque<Entry>,
    /// The connections out of use on which something may yet be carried out.
    retired: Vec<Arc<Connection>>,
    /// Nobody will ask anything any more.
    pub(crate) is_closing: bool,
}

/// Whether there is a connection.
pub(crate) enum Phase {
    Up(Arc<Connection>),
    /// There is none, and none is being opened.
    Down(Disconnect),
    /// One is being opened, after so many that came to nothing; after a failure nobody waits for it but the call that began
    /// it.
    Connecting {
        failures: u32,
        cause: Failure,
    },
    /// There is one that has been silent for long. It is being proved or replaced, and everybody waits for that.
    Checking(Arc<Connection>),
}

/// Where something that is asked goes.
pub(crate) enum Routing {
    /// To this connection.
    Ready(Arc<Connection>, Entry),
    /// It waits for one that is being opened.
    Queued,
    /// It waits for one that is to be opened now.
    Connect(ConnectJob),
    Rejected(Entry, Failure),
}

/// A connection is to be opened, after so many that came to nothing, unless this one proves alive.
pub(crate) struct ConnectJob {
    pub(crate) failures: u32,
    pub(crate) suspect: Option<Arc<Connection>>,
}

impl ConnectionState {
    pub(crate) fn new() -> Self {
        let disconnect =
            Disconnect { since: Instant::now(), cause: Failure::NotConnected, failures: 0 };
        Self {
            phase: Phase::Down(disconnect),
            waiting: VecDeque::new(),
            retired: Vec::new(),
            is_closing: false,
        }
    }

    /// Finds the way for something that is asked.
    ///
    /// A caller that finds the lane down has a new connection opened and waits for it. The others wait too, unless the node has
    /// failed us before: then they fail fast, so that a dead node costs one caller per back-off.
    pub(crate) fn route(&mut self, entry: Entry) -> Routing {
        self.undo(&entry);
        match &self.phase {
            Phase::Up(connection) => return Routing::Ready(connection.clone(), entry),
            Phase::Checking(_) | Phase::Connecting { failures: 0, .. } => {
                self.waiting.push_back(entry);
                return Routing::Queued;
            }
            Phase::Connecting { cause, .. } => return Routing::Rejected(entry, cause.clone()),
            Phase::Down(_) => {}
        }
        match self.start_reconnect() {
            Ok(job) => {
                self.waiting.push_back(entry);
                Routing::Connect(job)
            }
            Err(cause) => Routing::Rejected(entry, cause),
        }
    }

    /// Has a connection prove that it is alive. `Err`: it is not the one in use any more.
    pub(crate) fn start_health_check(
        &mut self,
        suspect: Arc<Connection>,
        entry: Entry,
    ) -> Result<ConnectJob, Entry> {
        match &self.phase {
            Phase::Up(current) if Arc::ptr_eq(current, &suspect) => {}
            _ => return Err(entry),
        }
        self.waiting.push_back(entry);
        self.phase = Phase::Checking(suspect.clone());
        Ok(ConnectJob { failures: suspect.failures(), suspect: Some(suspect) })
    }

    /// Whether a connection is the one in use. One that is being proved still is: it may bring the answers to what was asked
    /// just before.
    pub(crate) fn is_current(&self, connection_id: ConnectionId) -> bool {
        self.current().is_some_and(|current| {
            current.connection_id == connection_id && current.disconnect_reason().is_none()
        })
    }

    /// Undoes on the connections out of use what a release is about: on its own connection, and only there, an undo cannot
    /// overtake what it undoes.
    pub(crate) fn undo(&self, entry: &Entry) {
        if let Some(release) = entry.release() {
            self.retired.iter().for_each(|connection| connection.undo(release));
        }
    }

    /// Notes that the connection is out of use, if it is by now.
    pub(crate) fn retire_if_disconnected(&mut self) {
        let Phase::Up(connection) = &self.phase else { return };
        if let Some(disconnect) = connection.disconnect_reason() {
            let connection = connection.clone();
            self.retire(connection);
            self.phase = Phase::Down(disconnect);
        }
    }

    /// Keeps a connection out of use as long as something may be carried out there.
    pub(crate) fn retire(&mut self, connection: Arc<Connection>) {
        // Its driver may have nothing more to do.
        connection.flush();
        self.retired.retain(|connection| !connection.is_broken());
        self.retired.push(connection);
    }

    /// Begins to open a connection, if there is none and the back-off is over. `Err`: why there is none.
    pub(crate) fn start_reconnect(&mut self) -> Result<ConnectJob, Failure> {
        let Phase::Down(Disconnect { failures, since, cause }) = &self.phase else {
            return Err(Failure::NotConnected);
        };
        let failures = *failures;
        let cause = cause.clone();
        if since.elapsed() < backoff(failures) {
            return Err(cause);
        }
        self.phase = Phase::Connecting { failures, cause };
        Ok(ConnectJob { failures, suspect: None })
    }

    /// When a new connection is to be opened, if there is none: a little late, so that not all processes come at once.
    pub(crate) fn reconnect_at(&self) -> Option<Instant> {
        let Phase::Down(Disconnect { failures, since, .. }) = &self.phase else { return None };
        let delay = backoff(*failures);
        Some(*since + delay + jitter(delay / 4))
    }

    pub(crate) fn close(&mut self) {
        self.is_closing = true;
        // What waits for a proof still needs the connection. The end of the proof closes the lane once more.
        if !matches!(self.phase, Phase::Checking(_)) {
            self.connections().for_each(|connection| connection.close());
        }
    }

    /// The one in use, and those out of use.
    pub(crate) fn connections(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.current().into_iter().chain(&self.retired)
    }

    const fn current(&self) -> Option<&Arc<Connection>> {
        match &self.phase {
            Phase::Up(connection) | Phase::Checking(connection) => Some(connection),
            Phase::Down(_) | Phase::Connecting { .. } => None,
        }
    }
}

/// The pause after so many failures in a row: none at first, then doubling from 50 ms to 1 s.
fn backoff(failures: u32) -> Duration {
    match failures {
        0 => Duration::ZERO,
        failures => BACKOFF.delay(failures - 1),
    }
}

impl Shared {
    /// Opens a connection, unless the doubted one proves alive, on the background's runtime, which may be that of the
    /// caller. If that runtime ends, so does the connection, and the next call opens another on its own.
    pub(crate) fn connect(self: &Arc<Self>, job: ConnectJob) {
        let mut guard = ConnectGuard { shared: self.clone(), job, opened: None };
        // Where there is no runtime, the lane goes on with what it has.
        let Some(runtime) = self.background.runtime() else { return };
        rt::spawn(&runtime, async move {
            let shared = guard.shared.clone();
            let ConnectJob { failures, suspect } = &guard.job;
            let connect_timeout = shared.connector.connect_timeout(shared.context.node_timeout);
            let opened = pin!(shared.check_or_open(suspect.clone(), *failures));
            let opened = tokio::select! {
                biased;
                opened = stall_tolerant_timeout(connect_timeout, opened) => opened,
                never = shared.keep_expiring_waiting() => match never {},
            };
            guard.opened = Some(opened.unwrap_or(Err(Failure::TimedOut(connect_timeout))));
            drop(guard);
        });
    }

    /// Connecting may take longer than any caller waits.
    async fn keep_expiring_waiting(&self) -> Infallible {
        loop {
            sleep(self.context.request_timeout() / 4).await;
            self.expire_waiting();
        }
    }

    /// Has the doubted connection prove that it is alive. If it does not soon, another is opened beside it, and the first to
    /// answer is used: a server that is merely slow keeps its connection, and a dead one costs a part of the node timeout.
    /// Nothing of a lock's goes out before: what must not be overtaken cannot be.
    async fn check_or_open(
        self: &Arc<Self>,
        suspect: Option<Arc<Connection>>,
        failures: u32,
    ) -> Result<Arc<Connection>, Failure> {
        let Some(suspect) = suspect else { return self.open(failures).await };
        let mut health_check = pin!(suspect.is_alive());
        match timeout(self.check_timeout(), &mut health_check).await {
            Ok(true) => return Ok(suspect.clone()),
            Ok(false) => return self.open(failures).await,
            Err(_elapsed) => {}
        }
        tokio::select! {
            biased;
            true = &mut health_check => Ok(suspect.clone()),
            opened = self.open(failures) => opened,
        }
    }

    async fn open(self: &Arc<Self>, failures: u32) -> Result<Arc<Connection>, Failure> {
        let pending_check = self.duplicates.start_check(self.context.index);
        let mut connected =
            self.connector.connect(&self.diagnoser, self.context.node_timeout).await?;
        self.context.database.record(connected.opened.database());
        let runs = self.fetch_run_ids(&mut connected).await?;
        // From the answer on: when the server read its uptime nobody knows.
        let quarantined_until = self.quarantined_until(&runs)?;
        let ids = runs.into_iter().filter_map(|run| run.id).collect();
        let excluded = pending_check.finish(ids, self.check_timeout()).await;
        Ok(self.establish(connected, failures, VoteEligibility { quarantined_until, excluded }))
    }

    /// Begins to use a connection.
    fn establish(
        self: &Arc<Self>,
        Connected { opened, failover }: Connected,
        failures: u32,
        eligibility: VoteEligibility,
    ) -> Arc<Connection> {
        let is_single_server = !opened.is_cluster();
        let idle_check_after = opened.idle_check_after();
        let new_connection = |buffer| {
            let context = self.context.clone();
            Connection::new(
                context,
                failures,
                eligibility,
                is_single_server,
                idle_check_after,
                buffer,
            )
        };
        match opened {
            RawConnection::Native(stream) => {
                let connection = new_connection(Some(WriteBuffer::new(stream.writer)));
                let driver = native_driver::NativeDriver::new(
                    connection.clone(),
                    stream.reader,
                    stream.received,
                );
                spawn_driver(driver.run(), &connection, failover);
                connection
            }
            RawConnection::RedisRs(transport) => {
                let connection = new_connection(None);
                let shared = Arc::downgrade(self);
                let max_in_flight = self.connector.max_in_flight();
                let driver = redis_rs_driver::RedisRsDriver::new(
                    shared,
                    connection.clone(),
                    transport,
                    max_in_flight,
                );
                spawn_driver(driver.run(), &connection, failover);
                connection
            }
        }
    }

    /// Asks who is there, if that matters. Where only the other nodes want to know, nobody has to tell.
    async fn fetch_run_ids(&self, connected: &mut Connected) -> Result<Vec<Run>, Failure> {
        let opened = &mut connected.opened;
        if self.quarantine.is_some() {
            return Ok(fetch_runs(opened).await?);
        }
        if !self.duplicates.has_multiple_nodes() {
            return Ok(Vec::new());
        }
        if opened.is_cluster() {
            // One of its servers may be silent, which must not hold up the others.
            let result = timeout(self.check_timeout(), fetch_runs(opened)).await;
            return Ok(result.map(Result::unwrap_or_default).unwrap_or_default());
        }
        match fetch_runs(opened).await {
            Err(error) if error.is_unrecoverable_error() => {
                // Proxies hang up at what they do not know.
                *connected =
                    self.connector.connect(&self.diagnoser, self.context.node_timeout).await?;
                Ok(Vec::new())
            }
            result => Ok(result.unwrap_or_default()),
        }
    }

    fn quarantined_until(&self, runs: &[Run]) -> Result<Option<Instant>, Failure> {
        let (Some(duration), [run]) = (self.quarantine, runs) else { return Ok(None) };
        let topology =
            if self.connector.has_failover() { Topology::Failover } else { Topology::SingleServer };
        let until = self.restarts.quarantined_until(&self.context.name, topology, run, duration);
        until.map_err(|UptimeUnknown| {
            let message = "the server does not report its uptime";
            Failure::Redis((ErrorKind::UnexpectedReturnType, message).into())
        })
    }

    /// How long to wait for what can do without.
    fn check_timeout(&self) -> Duration {
        MAX_CHECK_TIMEOUT.min(self.context.node_timeout / 4)
    }
}

/// Runs a connection's driver, and retires the connection after a failover. Polling for one ends with the driver.
fn spawn_driver(
    driver: impl Future<Output = ()> + Send + 'static,
    connection: &Arc<Connection>,
    failover: Option<Failover>,
) {
    let runtime = Handle::current();
    let Some(failover) = failover else { return rt::spawn(&runtime, driver) };
    let connection = connection.clone();
    rt::spawn(&runtime, async move {
        let mut driver = pin!(driver);
        tokio::select! {
            // A busy driver would use up the task's budget and starve the polling if it came first.
            biased;
            () = failover => connection.mark_replaced(),
            () = &mut driver => return,
        }
        // Commands in flight still need their replies, or their undo.
        driver.await;
    });
}

impl Connection {
    /// Whether it is alive: asks the server for a sign, and waits for it or the end of the connection.
    async fn is_alive(&self) -> bool {
        // An error of the server's is a sign too.
        self.send_query(cmd("PING")).await.is_ok() && self.disconnect_reason().is_none()
    }
}

/// A connect under way. Its end tells the lane, also if the runtime ends first.
struct ConnectGuard {
    shared: Arc<Shared>,
    job: ConnectJob,
    opened: Option<Result<Arc<Connection>, Failure>>,
}

impl ConnectGuard {
    /// What it has come to, and how many connections in a row have come to nothing by now.
    fn outcome(&mut self) -> (Result<Arc<Connection>, Failure>, u32) {
        let ConnectJob { failures, suspect } = &self.job;
        match (self.opened.take(), suspect) {
            (Some(Ok(connection)), _) => (Ok(connection), *failures),
            (Some(Err(cause)), _) => {
                let node = &self.shared.context.name;
                tracing::debug!(target: targets::NODE, %node, %cause, "connecting failed");
                self.shared.context.reachability.mark_down(DownReason::Unreachable, &cause);
                (Err(cause), failures.saturating_add(1))
            }
            // Nothing is known of it: the next call asks on its own runtime.
            (None, Some(suspect)) => (Ok(suspect.clone()), 0),
            (None, None) => (Err(Failure::NoRuntime), *failures),
        }
    }
}

impl Drop for ConnectGuard {
    fn drop(&mut self) {
        let (opened, failures) = self.outcome();
        let suspect = self.job.suspect.take();
        let shared = &self.shared;
        let dead =
            suspect.filter(|suspect| !opened.as_ref().is_ok_and(|used| Arc::ptr_eq(used, suspect)));
        if dead.is_some() {
            tracing::debug!(
                target: targets::NODE,
                node = %shared.context.name,
                "idle connection was dead"
            );
        }
        let mut state = lock(&shared.state);
        let waiting = mem::take(&mut state.waiting);
        if let Some(dead) = dead {
            dead.mark_replaced();
            state.retire(dead);
            // What is unanswered there is undone there.
            waiting.iter().for_each(|entry| state.undo(entry));
        }
        let (rejected, is_up) = match opened {
            Ok(connection) => {
                let rejected = connection.send_all(waiting);
                let is_up = !connection.is_excluded();
                state.phase = Phase::Up(connection);
                (rejected, is_up)
            }
            Err(cause) => {
                let rejected = waiting.into_iter().map(|entry| (entry, cause.clone())).collect();
                state.phase = Phase::Down(Disconnect { since: Instant::now(), cause, failures });
                (rejected, false)
            }
        };
        if state.is_closing {
            state.close();
        }
        drop(state);
        rejected.into_iter().for_each(|(entry, failure)| shared.context.reject(entry, failure));
        shared.changed.notify_waiters();
        // One that only takes the place of another is no news: those who wait would find what they have found before, and
        // have the next opened.
        if is_up && failures > 0 {
            (shared.on_reconnect)();
        }
    }
}

/// What the server says of its run, or each master of a cluster of its own.
async fn fetch_runs(opened: &mut RawConnection) -> Result<Vec<Run>, RedisError> {
    let infos: Vec<String> = match opened.query(cmd("INFO").arg("server")).await? {
        Value::Map(infos) => {
            let infos = infos.into_iter().map(|(_address, info)| from_redis_value(info));
            infos.collect::<Result<_, _>>()?
        }
        info => vec![from_redis_value(info)?],
    };
    Ok(infos.iter().map(|info| Run::parse(info)).collect())
}
