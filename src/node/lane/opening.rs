//! Opening a connection, or proving that the one there is still lives.

use std::{convert::Infallible, mem, pin::pin, sync::Arc, time::Duration};

use redis::{ErrorKind, RedisError, Value, cmd, from_redis_value};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep, timeout},
};

use super::{
    SharedLane,
    bytes::Bytes,
    connection::{Connection, Standing},
    driver, library,
    queue::End,
    state::{Dial, Phase},
};
use crate::{
    node::{
        presence::Absence,
        runs::{Ageless, Behind, Run},
    },
    protocol::error::Failure,
    rt::{self, lock, timeout::unless_silent},
    targets,
    transport::{Connected, Failover, redis_rs::Opened},
};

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
            let patience = lane.source.patience(lane.site.node_timeout);
            let opened = pin!(lane.prove_or_open(doubted.clone(), *failures));
            let opened = tokio::select! {
                biased;
                opened = unless_silent(patience, opened) => opened,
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
        self.site.database.found(connected.opened.database());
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
        let is_to_one = !opened.is_to_cluster();
        let silence = opened.longest_silence();
        let new = |bytes| {
            let site = self.site.clone();
            Connection::new(site, failures, standing, is_to_one, silence, bytes)
        };
        match opened {
            Opened::Ours(stream) => {
                let connection = new(Some(Bytes::new(stream.writer)));
                let driver =
                    driver::Driver::new(connection.clone(), stream.reader, stream.received);
                spawn_driver(driver.run(), &connection, failover);
                connection
            }
            Opened::Library(transport) => {
                let connection = new(None);
                let lane = Arc::downgrade(self);
                let room = self.source.room();
                let driver = library::LibraryDriver::new(lane, connection.clone(), transport, room);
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
        if opened.is_to_cluster() {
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
        let behind = if self.source.fails_over() { Behind::Several } else { Behind::OneServer };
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

/// How long a connection that is doubted may take to prove alive before another is opened beside it; with a shorter node
/// timeout a quarter of that, which leaves time to connect and to ask.
const LONGEST_PROOF: Duration = Duration::from_secs(1);

/// What the server says of its run, or each master of a cluster of its own.
async fn fetch_runs(opened: &mut Opened) -> Result<Vec<Run>, RedisError> {
    let infos: Vec<String> = match opened.ask(cmd("INFO").arg("server")).await? {
        Value::Map(infos) => {
            let infos = infos.into_iter().map(|(_address, info)| from_redis_value(info));
            infos.collect::<Result<_, _>>()?
        }
        info => vec![from_redis_value(info)?],
    };
    Ok(infos.iter().map(|info| Run::read(info)).collect())
}
