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
    context::{OnRelease, Presence, Site},
    duplicates::Servers,
    established::{Entry, Posted, Query, Replies, Unposted, Write},
    quarantine::Runs,
    reconnect::{LaneState, Phase, Way},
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
pub(crate) type Recovered = Arc<dyn Fn() + Send + Sync>;

/// The lane to one Redis node.
pub(crate) struct Lane {
    shared: Arc<SharedLane>,
}

struct SharedLane {
    site: Arc<Site>,
    source: Connector,
    /// How long after its restart the node does not vote.
    quarantine: Option<Duration>,
    runs: Arc<Runs>,
    /// Which servers the manager's nodes lead to.
    servers: Arc<Servers>,
    background: Background,
    state: Mutex<LaneState>,
    /// Notified when a connection was opened, or could not be.
    changed: Notify,
    stranger: ConnectDiagnoser,
    recovered: Recovered,
}

impl Lane {
    pub(crate) fn new(
        (name, index): (Arc<str>, usize),
        servers: Arc<Servers>,
        source: Connector,
        database: Arc<Database>,
        settings: &Settings,
        (recovered, on_release): (Recovered, OnRelease),
    ) -> Self {
        let presence = Presence::new(name.clone());
        let node_timeout = settings.node_timeout;
        let site = Site { name, index, node_timeout, database, presence, on_release };
        let shared = SharedLane {
            site: Arc::new(site),
            source,
            quarantine: settings.restart_quarantine,
            runs: Runs::of_this_process(),
            servers,
            background: settings.background.clone(),
            state: Mutex::new(LaneState::new()),
            changed: Notify::new(),
            stranger: ConnectDiagnoser::default(),
            recovered,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Asks something on behalf of a claim, where the answer is noted.
    pub(crate) fn post(&self, claim: Arc<Claim>, asked: Request, write: Write) {
        self.shared.post(Entry::Command(Posted::new(claim, asked)), write);
    }

    /// Writes what was posted to be written later.
    pub(crate) fn flush(&self) {
        let state = lock(&self.shared.state);
        if let Phase::Up(connection) = &state.phase {
            connection.flush();
        }
    }

    /// Gives up what is not answered in time, where the connections' own tasks do not run.
    pub(crate) fn give_up_late(&self) {
        self.shared.give_up_late();
    }

    /// Whether a connection is the one in use.
    pub(crate) fn stands(&self, via: ConnectionId) -> bool {
        lock(&self.shared.state).stands(via)
    }

    pub(crate) fn is_up(&self) -> bool {
        match &lock(&self.shared.state).phase {
            Phase::Up(connection) => connection.end().is_none(),
            Phase::Proving(_) => true,
            Phase::Down(_) | Phase::Connecting { .. } => false,
        }
    }

    /// Opens a connection whenever there is none and the back-off is over, for those who wait for the node to come back.
    pub(crate) async fn mend(&self) -> Infallible {
        let lane = &self.shared;
        loop {
            let mut changed = pin!(lane.changed.notified());
            changed.as_mut().enable();
            let due = {
                let mut state = lock(&lane.state);
                state.note_end();
                state.opens_at()
            };
            tokio::select! {
                biased;
                () = &mut changed => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    let dial = lock(&lane.state).reopen();
                    if let Ok(dial) = dial {
                        lane.connect(dial);
                    }
                }
            }
        }
    }

    /// The time that a `PING` takes, connecting included.
    pub(crate) async fn ping(&self) -> Result<Duration, NodeError> {
        let start = Instant::now();
        let pong = self.query_at(None, redis::cmd("PING")).await;
        pong.map(|_| start.elapsed()).map_err(|failure| self.error(failure))
    }

    /// Asks about a lock on behalf of no claim.
    pub(crate) async fn ask(
        &self,
        whose: &Identity,
        command: Command,
    ) -> Result<Response, NodeError> {
        let delivery =
            if self.is_to_cluster() { Delivery::AtLeastOnce } else { Delivery::AtMostOnce };
        let route =
            Route { delivery, database: self.shared.site.database.get(), can_publish: true };
        let mut encoding = Encoding::Hash;
        let reply = loop {
            let request_id = RequestId::random();
            let cmd =
                EncodedCommand { command, identity: whose, encoding, route, request_id }.cmd();
            let (query, replies) = Query::new(SmallVec::from_elem(cmd, 1), None);
            let query =
                Query { request_id: Some(request_id), is_vote: command.is_release(), ..query };
            let reply = self.send(query, replies).await.and_then(one);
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
        self.send(query, replies).await
    }

    /// Asks the server of a cluster that has this address, or the one server that there is.
    pub(crate) async fn query_at(&self, server: Option<&str>, cmd: Cmd) -> Result<Value, Failure> {
        let (query, replies) = Query::new(SmallVec::from_elem(cmd, 1), server.map(str::to_owned));
        self.send(query, replies).await.and_then(one)
    }

    async fn send(&self, query: Query, replies: oneshot::Receiver<Replies>) -> Replies {
        Handle::try_current().map_err(|_| Failure::NoRuntime)?;
        let lane = &self.shared;
        lane.post(Entry::Query(query.into()), Write::Now);
        let told = timeout_with_tick(replies, lane.site.patience(), None, || {
            lane.give_up_late();
            true
        });
        told.await.and_then(Result::ok).unwrap_or(Err(Failure::NotConnected))
    }

    pub(crate) fn error(&self, failure: Failure) -> NodeError {
        self.shared.site.error(failure)
    }

    pub(crate) fn is_to_cluster(&self) -> bool {
        self.shared.source.is_cluster()
    }
}

impl SharedLane {
    /// Puts something behind all that was asked before, on the connection or in front of one that is to come.
    fn post(self: &Arc<Self>, mut entry: Entry, write: Write) {
        loop {
            let way = lock(&self.state).way(entry);
            let (connection, posted) = match way {
                Way::On(connection, entry) => (connection, entry),
                Way::Waits => return,
                // Unlocked first: a runtime that is ending drops the task, and so its result, at once.
                Way::Opens(dial) => return self.connect(dial),
                Way::Nowhere(entry, failure) => return self.site.refuse(entry, failure),
            };
            entry = match connection.post(posted, write) {
                Ok(()) => return,
                Err(Unposted::Failed(entry, failure)) => return self.site.refuse(entry, *failure),
                Err(Unposted::Ended(entry)) => {
                    lock(&self.state).note_end();
                    entry
                }
                Err(Unposted::Silent(entry)) => {
                    let doubted = lock(&self.state).doubt(connection, entry);
                    match doubted {
                        Ok(dial) => return self.connect(dial),
                        Err(entry) => entry,
                    }
                }
            };
        }
    }

    /// Gives up what is not answered in time, where the connections' own tasks do not run, and what has waited for a connection
    /// for too long.
    fn give_up_late(&self) {
        let connections: Vec<_> = lock(&self.state).connections().cloned().collect();
        connections.iter().for_each(|connection| connection.give_up_for_driver());
        self.refuse_late();
    }

    /// Tells those who have waited for a connection for too long.
    fn refuse_late(&self) {
        let failure = Failure::TimedOut(self.site.node_timeout);
        let now = host_clock::now();
        let mut late = Vec::new();
        let mut state = lock(&self.state);
        while state.waiting.front().is_some_and(|entry| entry.sent() + self.site.patience() <= now)
        {
            late.extend(state.waiting.pop_front());
        }
        drop(state);
        late.into_iter().for_each(|entry| self.site.refuse(entry, failure.clone()));
    }
}

fn one(mut replies: SmallList<Result<Value, Failure>>) -> Result<Value, Failure> {
    replies.pop().unwrap_or(Err(Failure::UnexpectedReply))
}

/// How many bytes the first reply has, if it is whole.
#[cfg(feature = "model")]
pub(crate) fn reply_length(received: &[u8]) -> Option<usize> {
    let mut rest = received;
    resp::parse_reply(&mut rest).is_ok().then(|| received.len() - rest.len())
}

impl Drop for Lane {
    fn drop(&mut self) {
        lock(&self.shared.state).close();
    }
}

impl fmt::Debug for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Lane").field(&self.shared.site.name).finish()
    }
}

#[cfg(test)]
mod tests;
