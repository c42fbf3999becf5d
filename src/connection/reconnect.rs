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
    SharedLane,
    context::Absence,
    established::{Connection, Entry, Standing},
    native_driver,
    pipeline::{Bytes, End},
    quarantine::{Ageless, Behind, Run},
    redis_rs_driver,
};
use crate::{
    claim::command::ConnectionId,
    protocol::error::Failure,
    rt::{self, lock, timeout::stall_tolerant_timeout},
    targets,
    transport::{Connected, Failover, redis_rs::RawConnection},
    types::retry::{doubled, jitter},
};

const FIRST_BACK_OFF: Duration = Duration::from_millis(50);
const LONGEST_BACK_OFF: Duration = Duration::from_secs(1);

/// How long a connection that is doubted may take to prove alive before another is opened beside it; with a shorter node
/// timeout a quarter of that, which leaves time to connect and to ask.
const LONGEST_PROOF: Duration = Duration::from_secs(1);

pub(crate) struct LaneState {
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
    Down(End),
    /// One is being opened, after so many that came to nothing; after a failure nobody waits for it but the call that began
    /// it.
    Connecting {
        failures: u32,
        cause: Failure,
    },
    /// There is one that has been silent for long. It is being proved or replaced, and everybody waits for that.
    Proving(Arc<Connection>),
}

/// Where something that is asked goes.
pub(crate) enum Way {
    /// To this connection.
    On(Arc<Connection>, Entry),
    /// It waits for one that is being opened.
    Waits,
    /// It waits for one that is to be opened now.
    Opens(Dial),
    Nowhere(Entry, Failure),
}

/// A connection is to be opened, after so many that came to nothing, unless this one proves alive.
pub(crate) struct Dial {
    pub(crate) failures: u32,
    pub(crate) doubted: Option<Arc<Connection>>,
}

impl LaneState {
    pub(crate) fn new() -> Self {
        let end = End { since: Instant::now(), cause: Failure::NotConnected, failures: 0 };
        Self {
            phase: Phase::Down(end),
            waiting: VecDeque::new(),
            retired: Vec::new(),
            is_closing: false,
        }
    }

    /// Finds the way for something that is asked.
    ///
    /// A caller that finds the lane down has a new connection opened and waits for it. The others wait too, unless the node has
    /// failed us before: then they fail fast, so that a dead node costs one caller per back-off.
    pub(crate) fn way(&mut self, entry: Entry) -> Way {
        self.undo(&entry);
        match &self.phase {
            Phase::Up(connection) => return Way::On(connection.clone(), entry),
            Phase::Proving(_) | Phase::Connecting { failures: 0, .. } => {
                self.waiting.push_back(entry);
                return Way::Waits;
            }
            Phase::Connecting { cause, .. } => return Way::Nowhere(entry, cause.clone()),
            Phase::Down(_) => {}
        }
        match self.reopen() {
            Ok(dial) => {
                self.waiting.push_back(entry);
                Way::Opens(dial)
            }
            Err(cause) => Way::Nowhere(entry, cause),
        }
    }

    /// Has a connection prove that it is alive. `Err`: it is not the one in use any more.
    pub(crate) fn doubt(&mut self, doubted: Arc<Connection>, entry: Entry) -> Result<Dial, Entry> {
        match &self.phase {
            Phase::Up(current) if Arc::ptr_eq(current, &doubted) => {}
            _ => return Err(entry),
        }
        self.waiting.push_back(entry);
        self.phase = Phase::Proving(doubted.clone());
        Ok(Dial { failures: doubted.failures(), doubted: Some(doubted) })
    }

    /// Whether a connection is the one in use. One that is being proved still is: it may bring the answers to what was asked
    /// just before.
    pub(crate) fn stands(&self, via: ConnectionId) -> bool {
        self.current().is_some_and(|current| current.via == via && current.end().is_none())
    }

    /// Undoes on the connections out of use what a release is about: on its own connection, and only there, an undo cannot
    /// overtake what it undoes.
    pub(crate) fn undo(&self, entry: &Entry) {
        if let Some(release) = entry.release() {
            self.retired.iter().for_each(|connection| connection.undo(release));
        }
    }

    /// Notes that the connection is out of use, if it is by now.
    pub(crate) fn note_end(&mut self) {
        let Phase::Up(connection) = &self.phase else { return };
        if let Some(end) = connection.end() {
            let connection = connection.clone();
            self.retire(connection);
            self.phase = Phase::Down(end);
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
    pub(crate) fn reopen(&mut self) -> Result<Dial, Failure> {
        let Phase::Down(End { failures, since, cause }) = &self.phase else {
            return Err(Failure::NotConnected);
        };
        let failures = *failures;
        let cause = cause.clone();
        if since.elapsed() < back_off(failures) {
            return Err(cause);
        }
        self.phase = Phase::Connecting { failures, cause };
        Ok(Dial { failures, doubted: None })
    }

    /// When a new connection is to be opened, if there is none: a little late, so that not all processes come at once.
    pub(crate) fn opens_at(&self) -> Option<Instant> {
        let Phase::Down(End { failures, since, .. }) = &self.phase else { return None };
        let pause = back_off(*failures);
        Some(*since + pause + jitter(pause / 4))
    }

    pub(crate) fn close(&mut self) {
        self.is_closing = true;
        // What waits for a proof still needs the connection. The end of the proof closes the lane once more.
        if !matches!(self.phase, Phase::Proving(_)) {
            self.connections().for_each(|connection| connection.close());
        }
    }

    /// The one in use, and those out of use.
    pub(crate) fn connections(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.current().into_iter().chain(&self.retired)
    }

    const fn current(&self) -> Option<&Arc<Connection>> {
        match &self.phase {
            Phase::Up(connection) | Phase::Proving(connection) => Some(connection),
            Phase::Down(_) | Phase::Connecting { .. } => None,
        }
    }
}

/// The pause after so many failures in a row: none at first, then doubling from 50 ms to 1 s.
fn back_off(failures: u32) -> Duration {
    match failures {
        0 => Duration::ZERO,
        failures => LONGEST_BACK_OFF.min(doubled(FIRST_BACK_OFF, failures - 1)),
    }
}

impl SharedLane {
    /// Opens a connection, unless the doubted one proves alive, on the background's runtime, which may be that of the
    /// caller. If that runtime ends, so does the connection, and the next call opens another on its own.
    pub(crate) fn connect(self: &Arc<Self>, dial: Dial) {
        let mut opening = Opening { lane: self.clone(), dial, opened: None };
        // Where there is no runtime, the lane goes on with what it has.
        let Some(runtime) = self.background.runtime() else { return };
        rt::spawn(&runtime, async move {
            let lane = opening.lane.clone();
            let Dial { failures, doubted } = &opening.dial;
            let patience = lane.source.connect_timeout(lane.site.node_timeout);
            let opened = pin!(lane.prove_or_open(doubted.clone(), *failures));
            let opened = tokio::select! {
                biased;
                opened = stall_tolerant_timeout(patience, opened) => opened,
                never = lane.tend_waiting() => match never {},
            };
            opening.opened = Some(opened.unwrap_or(Err(Failure::TimedOut(patience))));
            drop(opening);
        });
    }

    /// Connecting may take longer than any caller waits.
    async fn tend_waiting(&self) -> Infallible {
        loop {
            sleep(self.site.patience() / 4).await;
            self.refuse_late();
        }
    }

    /// Has the doubted connection prove that it is alive. If it does not soon, another is opened beside it, and the first to
    /// answer is used: a server that is merely slow keeps its connection, and a dead one costs a part of the node timeout.
    /// Nothing of a lock's goes out before: what must not be overtaken cannot be.
    async fn prove_or_open(
        self: &Arc<Self>,
        doubted: Option<Arc<Connection>>,
        failures: u32,
    ) -> Result<Arc<Connection>, Failure> {
        let Some(doubted) = doubted else { return self.open(failures).await };
        let mut proof = pin!(doubted.proves());
        match timeout(self.soon(), &mut proof).await {
            Ok(true) => return Ok(doubted.clone()),
            Ok(false) => return self.open(failures).await,
            Err(_elapsed) => {}
        }
        tokio::select! {
            biased;
            true = &mut proof => Ok(doubted.clone()),
            opened = self.open(failures) => opened,
        }
    }

    async fn open(self: &Arc<Self>, failures: u32) -> Result<Arc<Connection>, Failure> {
        let roll_call = self.servers.ask(self.site.index);
        let mut connected = self.source.connect(&self.stranger, self.site.node_timeout).await?;
        self.site.database.record(connected.opened.database());
        let runs = self.meet(&mut connected).await?;
        // From the answer on: when the server read its uptime nobody knows.
        let quarantined_until = self.quarantined_until(&runs)?;
        let ids = runs.into_iter().filter_map(|run| run.id).collect();
        let barred = roll_call.answered(ids, self.soon()).await;
        Ok(self.begin(connected, failures, Standing { quarantined_until, barred }))
    }

    /// Begins to use a connection.
    fn begin(
        self: &Arc<Self>,
        Connected { opened, failover }: Connected,
        failures: u32,
        standing: Standing,
    ) -> Arc<Connection> {
        let is_to_one = !opened.is_cluster();
        let silence = opened.idle_check_after();
        let new = |bytes| {
            let site = self.site.clone();
            Connection::new(site, failures, standing, is_to_one, silence, bytes)
        };
        match opened {
            RawConnection::Native(stream) => {
                let connection = new(Some(Bytes::new(stream.writer)));
                let driver =
                    native_driver::Driver::new(connection.clone(), stream.reader, stream.received);
                spawn_driver(driver.run(), &connection, failover);
                connection
            }
            RawConnection::RedisRs(transport) => {
                let connection = new(None);
                let lane = Arc::downgrade(self);
                let room = self.source.max_in_flight();
                let driver =
                    redis_rs_driver::LibraryDriver::new(lane, connection.clone(), transport, room);
                spawn_driver(driver.run(), &connection, failover);
                connection
            }
        }
    }

    /// Asks who is there, if that matters. Where only the other nodes want to know, nobody has to tell.
    async fn meet(&self, connected: &mut Connected) -> Result<Vec<Run>, Failure> {
        let opened = &mut connected.opened;
        if self.quarantine.is_some() {
            return Ok(fetch_runs(opened).await?);
        }
        if !self.servers.are_several() {
            return Ok(Vec::new());
        }
        if opened.is_cluster() {
            // One of its servers may be silent, which must not hold up the others.
            let told = timeout(self.soon(), fetch_runs(opened)).await;
            return Ok(told.map(Result::unwrap_or_default).unwrap_or_default());
        }
        match fetch_runs(opened).await {
            Err(error) if error.is_unrecoverable_error() => {
                // Proxies hang up at what they do not know.
                *connected = self.source.connect(&self.stranger, self.site.node_timeout).await?;
                Ok(Vec::new())
            }
            told => Ok(told.unwrap_or_default()),
        }
    }

    fn quarantined_until(&self, runs: &[Run]) -> Result<Option<Instant>, Failure> {
        let (Some(length), [run]) = (self.quarantine, runs) else { return Ok(None) };
        let behind = if self.source.has_failover() { Behind::Several } else { Behind::OneServer };
        let until = self.runs.quarantine(&self.site.name, behind, run, length);
        until.map_err(|Ageless| {
            let unknown = "the server does not report its uptime";
            Failure::Redis((ErrorKind::UnexpectedReturnType, unknown).into())
        })
    }

    /// How long to wait for what can do without.
    fn soon(&self) -> Duration {
        LONGEST_PROOF.min(self.site.node_timeout / 4)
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
            () = failover => connection.replace(),
            () = &mut driver => return,
        }
        // Commands in flight still need their replies, or their undo.
        driver.await;
    });
}

impl Connection {
    /// Whether it is alive: asks the server for a sign, and waits for it or the end of the connection.
    async fn proves(&self) -> bool {
        // An error of the server's is a sign too.
        self.ask(cmd("PING")).await.is_ok() && self.end().is_none()
    }
}

/// A connect under way. Its end tells the lane, also if the runtime ends first.
struct Opening {
    lane: Arc<SharedLane>,
    dial: Dial,
    opened: Option<Result<Arc<Connection>, Failure>>,
}

impl Opening {
    /// What it has come to, and how many connections in a row have come to nothing by now.
    fn outcome(&mut self) -> (Result<Arc<Connection>, Failure>, u32) {
        let Dial { failures, doubted } = &self.dial;
        match (self.opened.take(), doubted) {
            (Some(Ok(connection)), _) => (Ok(connection), *failures),
            (Some(Err(cause)), _) => {
                let node = &self.lane.site.name;
                tracing::debug!(target: targets::NODE, %node, %cause, "connecting failed");
                self.lane.site.presence.goes(Absence::Silent, &cause);
                (Err(cause), failures.saturating_add(1))
            }
            // Nothing is known of it: the next call asks on its own runtime.
            (None, Some(doubted)) => (Ok(doubted.clone()), 0),
            (None, None) => (Err(Failure::NoRuntime), *failures),
        }
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        let (opened, failures) = self.outcome();
        let doubted = self.dial.doubted.take();
        let lane = &self.lane;
        let dead =
            doubted.filter(|doubted| !opened.as_ref().is_ok_and(|used| Arc::ptr_eq(used, doubted)));
        if dead.is_some() {
            tracing::debug!(
                target: targets::NODE,
                node = %lane.site.name,
                "idle connection was dead"
            );
        }
        let mut state = lock(&lane.state);
        let waiting = mem::take(&mut state.waiting);
        if let Some(dead) = dead {
            dead.replace();
            state.retire(dead);
            // What is unanswered there is undone there.
            waiting.iter().for_each(|entry| state.undo(entry));
        }
        let (refused, is_up) = match opened {
            Ok(connection) => {
                let refused = connection.post_all(waiting);
                let is_up = !connection.is_barred();
                state.phase = Phase::Up(connection);
                (refused, is_up)
            }
            Err(cause) => {
                let refused = waiting.into_iter().map(|entry| (entry, cause.clone())).collect();
                state.phase = Phase::Down(End { since: Instant::now(), cause, failures });
                (refused, false)
            }
        };
        if state.is_closing {
            state.close();
        }
        drop(state);
        refused.into_iter().for_each(|(entry, failure)| lane.site.refuse(entry, failure));
        lane.changed.notify_waiters();
        // One that only takes the place of another is no news: those who wait would find what they have found before, and
        // have the next opened.
        if is_up && failures > 0 {
            (lane.recovered)();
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
    Ok(infos.iter().map(|info| Run::read(info)).collect())
}
