//! The lane: the one ordered way to a node, from the first connect to the replacement of a dead connection.
//!
//! Everything a manager says to a node goes down its lane in the order of the calls, so that a release can never overtake the
//! acquire it undoes.

pub(crate) mod context;
mod dispatch;
pub(crate) mod duplicates;
pub(crate) mod established;
mod native_driver;
mod pipeline;
mod quarantine;
mod reconnect;
mod redis_rs_driver;

use std::{
    convert::Infallible,
    fmt,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use redis::{Cmd, Value};
use smallvec::SmallVec;
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot},
    time::{Instant, sleep_until},
};

use self::{
    context::{NodeContext, OnRelease, ReachabilityLog},
    duplicates::DuplicateDetector,
    established::{ClaimCommand, Entry, Query, Replies, SendError, WriteMode},
    quarantine::RestartTracker,
    reconnect::{ConnectionState, Phase, Routing},
};
use crate::{
    claim::{
        Claim,
        command::{Command, ConnectionId, Identity, Request, Response},
    },
    error::NodeError,
    protocol::{
        Delivery, EncodedCommand, Encoding, Route,
        decode::{RequestId, decode},
        error::Failure,
        message::Database,
        resp,
    },
    rt::{background::Background, clock as host_clock, lock, timeout::timeout_with_tick},
    transport::{Connector, diagnose::ConnectDiagnoser},
    types::{SmallList, settings::Settings},
};

/// Is called when there is a connection again. It is called under no mutex and must not block.
pub(crate) type OnReconnect = Arc<dyn Fn() + Send + Sync>;

/// The lane to one Redis node.
pub(crate) struct ManagedConnection {
    shared: Arc<Shared>,
}

struct Shared {
    context: Arc<NodeContext>,
    connector: Connector,
    /// How long after its restart the node does not vote.
    quarantine: Option<Duration>,
    restarts: Arc<RestartTracker>,
    /// Which servers the manager's nodes lead to.
    duplicates: Arc<DuplicateDetector>,
    background: Background,
    state: Mutex<ConnectionState>,
    /// Notified when a connection was opened, or could not be.
    changed: Notify,
    diagnoser: ConnectDiagnoser,
    on_reconnect: OnReconnect,
}

impl ManagedConnection {
    pub(crate) fn new(
        (name, index): (Arc<str>, usize),
        duplicates: Arc<DuplicateDetector>,
        connector: Connector,
        database: Arc<Database>,
        settings: &Settings,
        (on_reconnect, on_release): (OnReconnect, OnRelease),
    ) -> Self {
        let reachability = ReachabilityLog::new(name.clone());
        let node_timeout = settings.node_timeout;
        let context = NodeContext { name, index, node_timeout, database, reachability, on_release };
        let shared = Shared {
            context: Arc::new(context),
            connector,
            quarantine: settings.restart_quarantine,
            restarts: RestartTracker::global(),
            duplicates,
            background: settings.background.clone(),
            state: Mutex::new(ConnectionState::new()),
            changed: Notify::new(),
            diagnoser: ConnectDiagnoser::default(),
            on_reconnect,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Asks something on behalf of a claim, where the answer is noted.
    pub(crate) fn send(&self, claim: Arc<Claim>, request: Request, write: WriteMode) {
        self.shared.send(Entry::Command(ClaimCommand::new(claim, request)), write);
    }

    /// Writes what was posted to be written later.
    pub(crate) fn flush(&self) {
        let state = lock(&self.shared.state);
        if let Phase::Up(connection) = &state.phase {
            connection.flush();
        }
    }

    /// Gives up what is not answered in time, where the connections' own tasks do not run.
    pub(crate) fn expire_requests(&self) {
        self.shared.expire_requests();
    }

    /// Whether a connection is the one in use.
    pub(crate) fn is_current(&self, connection_id: ConnectionId) -> bool {
        lock(&self.shared.state).is_current(connection_id)
    }

    pub(crate) fn is_up(&self) -> bool {
        match &lock(&self.shared.state).phase {
            Phase::Up(connection) => connection.disconnect_reason().is_none(),
            Phase::Checking(_) => true,
            Phase::Down(_) | Phase::Connecting { .. } => false,
        }
    }

    /// Opens a connection whenever there is none and the back-off is over, for those who wait for the node to come back.
    pub(crate) async fn keep_reconnecting(&self) -> Infallible {
        let shared = &self.shared;
        loop {
            let mut changed = pin!(shared.changed.notified());
            changed.as_mut().enable();
            let connect_at = {
                let mut state = lock(&shared.state);
                state.retire_if_disconnected();
                state.reconnect_at()
            };
            tokio::select! {
                biased;
                () = &mut changed => {}
                () = sleep_until(connect_at.unwrap_or_else(Instant::now)), if connect_at.is_some() => {
                    let job = lock(&shared.state).start_reconnect();
                    if let Ok(job) = job {
                        shared.connect(job);
                    }
                }
            }
        }
    }

    /// The time that a `PING` takes, connecting included.
    pub(crate) async fn ping(&self) -> Result<Duration, NodeError> {
        let started = Instant::now();
        let pong = self.query_at(None, redis::cmd("PING")).await;
        pong.map(|_| started.elapsed()).map_err(|failure| self.error(failure))
    }

    /// Asks about a lock on behalf of no claim.
    pub(crate) async fn execute(
        &self,
        identity: &Identity,
        command: Command,
    ) -> Result<Response, NodeError> {
        let delivery = if self.is_cluster() { Delivery::AtLeastOnce } else { Delivery::AtMostOnce };
        let route =
            Route { delivery, database: self.shared.context.database.get(), can_publish: true };
        let mut encoding = Encoding::Hash;
        let reply = loop {
            let request_id = RequestId::random();
            let cmd = EncodedCommand { command, identity, encoding, route, request_id }.cmd();
            let (query, replies) = Query::new(SmallVec::from_elem(cmd, 1), None);
            let query =
                Query { request_id: Some(request_id), is_vote: command.is_release(), ..query };
            let reply = self.send_query(query, replies).await.and_then(single_reply);
            match encoding.fallback(reply.as_ref().map_err(Failure::code)) {
                Some(next) => encoding = next,
                None => break reply,
            }
        };
        reply.and_then(|reply| Ok(decode(command, &reply)?)).map_err(|failure| self.error(failure))
    }

    /// Asks what is about no lock, in one write and within the node timeout, connecting included.
    pub(crate) async fn query(
        &self,
        cmds: &[Cmd],
    ) -> Result<SmallList<Result<Value, Failure>>, Failure> {
        let (query, replies) = Query::new(cmds.into(), None);
        self.send_query(query, replies).await
    }

    /// Asks the server of a cluster that has this address, or the one server that there is.
    pub(crate) async fn query_at(&self, server: Option<&str>, cmd: Cmd) -> Result<Value, Failure> {
        let (query, replies) = Query::new(SmallVec::from_elem(cmd, 1), server.map(str::to_owned));
        self.send_query(query, replies).await.and_then(single_reply)
    }

    async fn send_query(&self, query: Query, replies: oneshot::Receiver<Replies>) -> Replies {
        Handle::try_current().map_err(|_| Failure::NoRuntime)?;
        let shared = &self.shared;
        shared.send(Entry::Query(query.into()), WriteMode::Now);
        let result = timeout_with_tick(replies, shared.context.request_timeout(), None, || {
            shared.expire_requests();
            true
        });
        result.await.and_then(Result::ok).unwrap_or(Err(Failure::NotConnected))
    }

    pub(crate) fn error(&self, failure: Failure) -> NodeError {
        self.shared.context.error(failure)
    }

    pub(crate) fn is_cluster(&self) -> bool {
        self.shared.connector.is_cluster()
    }
}

impl Shared {
    /// Puts something behind all that was asked before, on the connection or in front of one that is to come.
    fn send(self: &Arc<Self>, mut entry: Entry, write: WriteMode) {
        loop {
            let routing = lock(&self.state).route(entry);
            let (connection, routed) = match routing {
                Routing::Ready(connection, entry) => (connection, entry),
                Routing::Queued => return,
                // Unlocked first: a runtime that is ending drops the task, and so its result, at once.
                Routing::Connect(job) => return self.connect(job),
                Routing::Rejected(entry, failure) => return self.context.reject(entry, failure),
            };
            entry = match connection.send(routed, write) {
                Ok(()) => return,
                Err(SendError::Failed(entry, failure)) => {
                    return self.context.reject(entry, *failure);
                }
                Err(SendError::Retired(entry)) => {
                    lock(&self.state).retire_if_disconnected();
                    entry
                }
                Err(SendError::Idle(entry)) => {
                    let check = lock(&self.state).start_health_check(connection, entry);
                    match check {
                        Ok(job) => return self.connect(job),
                        Err(entry) => entry,
                    }
                }
            };
        }
    }

    /// Gives up what is not answered in time, where the connections' own tasks do not run, and what has waited for a connection
    /// for too long.
    fn expire_requests(&self) {
        let connections: Vec<_> = lock(&self.state).connections().cloned().collect();
        connections.iter().for_each(|connection| connection.expire_if_driver_stalled());
        self.expire_waiting();
    }

    /// Tells those who have waited for a connection for too long.
    fn expire_waiting(&self) {
        let failure = Failure::TimedOut(self.context.node_timeout);
        let now = host_clock::now();
        let mut expired = Vec::new();
        let mut state = lock(&self.state);
        while state
            .waiting
            .front()
            .is_some_and(|entry| entry.sent() + self.context.request_timeout() <= now)
        {
            expired.extend(state.waiting.pop_front());
        }
        drop(state);
        expired.into_iter().for_each(|entry| self.context.reject(entry, failure.clone()));
    }
}

fn single_reply(mut replies: SmallList<Result<Value, Failure>>) -> Result<Value, Failure> {
    replies.pop().unwrap_or(Err(Failure::UnexpectedReply))
}

/// How many bytes the first reply has, if it is whole.
#[cfg(feature = "model")]
pub(crate) fn reply_length(received: &[u8]) -> Option<usize> {
    let mut rest = received;
    resp::parse_reply(&mut rest).is_ok().then(|| received.len() - rest.len())
}

impl Drop for ManagedConnection {
    fn drop(&mut self) {
        lock(&self.shared.state).close();
    }
}

impl fmt::Debug for ManagedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Lane").field(&self.shared.context.name).finish()
    }
}

#[cfg(test)]
mod tests;
