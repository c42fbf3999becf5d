//! The network between processes and servers: ordered connections that delay, stall, swallow and break.

use std::{
    collections::VecDeque,
    fmt, io,
    ops::{Deref, DerefMut},
    sync::{Arc, Mutex},
    time::Duration,
};

use redis::{
    AsyncConnectionConfig, ProtocolVersion, RedisConnectionInfo, RedisResult,
    aio::{AsyncPushSender, MultiplexedConnection},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    sync::Notify,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until},
};

use super::{
    process::{Process, in_this_process},
    resp::{Value, take_command},
    server::{Server, claimed_by, released_by},
};
use crate::rt::lock;

/// How long a connection is silent before it is doubted: less than in life, so that it happens often.
pub(crate) const IDLE_CHECK_AFTER: Duration = Duration::from_millis(400);

const BUFFER_SIZE: usize = 1 << 20;

/// A client's end of a connection. As in production, its driver ends with the last clone.
#[derive(Clone)]
pub(crate) struct SimConnection {
    connection: MultiplexedConnection,
    _driver: Arc<Driver>,
}

struct Driver(JoinHandle<()>);

impl Drop for Driver {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Deref for SimConnection {
    type Target = MultiplexedConnection;

    fn deref(&self) -> &MultiplexedConnection {
        &self.connection
    }
}

impl DerefMut for SimConnection {
    fn deref_mut(&mut self) -> &mut MultiplexedConnection {
        &mut self.connection
    }
}

impl Server {
    /// In which of the two ways of the crate a connection is made.
    pub(crate) fn roll_native_driver(&self) -> bool {
        self.sim.rng.chance(75)
    }

    pub(crate) async fn connect(self: &Arc<Self>, queue_size: usize) -> RedisResult<SimConnection> {
        let config = config().set_pipeline_buffer_size(queue_size);
        let info = RedisConnectionInfo::default();
        let (connection, driver) = self.open(info, config).await?;
        Ok(SimConnection { connection, _driver: Arc::new(Driver(driver)) })
    }

    pub(crate) async fn connect_for_pushes(
        self: &Arc<Self>,
        push_sender: impl AsyncPushSender,
    ) -> RedisResult<MultiplexedConnection> {
        let info = RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP3);
        let (connection, _driver) = self.open(info, config().set_push_sender(push_sender)).await?;
        Ok(connection)
    }

    async fn open(
        self: &Arc<Self>,
        info: RedisConnectionInfo,
        config: AsyncConnectionConfig,
    ) -> RedisResult<(MultiplexedConnection, JoinHandle<()>)> {
        let stream = self.open_stream().await?;
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&info, stream, config).await?;
        Ok((connection, tokio::spawn(in_this_process(driver))))
    }

    /// Opens a stream to it.
    pub(crate) async fn open_stream(self: &Arc<Self>) -> RedisResult<DuplexStream> {
        let sim = &self.sim;
        sleep(sim.connect_delay()).await;
        if lock(&self.state).is_down || sim.roll_refusal() {
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
        }
        let (client_end, server_end) = duplex(BUFFER_SIZE);
        let guard = ConnGuard { server: self.clone(), conn: Conn::new(self) };
        tokio::spawn(serve(guard, server_end));
        Ok(client_end)
    }
}

fn config() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None)
}

/// A server's end of a connection.
pub(super) struct Conn {
    pub(super) id: u64,
    pub(super) process: Option<Arc<Process>>,
    server: Arc<Server>,
    wake: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Commands on their way, and when they arrive.
    inbound: VecDeque<(Instant, Vec<Vec<u8>>)>,
    /// Replies on their way.
    outbound: VecDeque<(Instant, Vec<u8>)>,
    last_in: Option<Instant>,
    last_out: Option<Instant>,
    is_closed: bool,
    drops_requests: bool,
    drops_replies: bool,
    /// Nothing passes before this.
    stalled_until: Option<Instant>,
}

impl Conn {
    fn new(server: &Arc<Server>) -> Arc<Self> {
        let mut state = lock(&server.state);
        state.next_conn += 1;
        let conn = Arc::new(Self {
            id: state.next_conn,
            process: Process::current(),
            server: server.clone(),
            wake: Notify::new(),
            state: Mutex::default(),
        });
        state.conns.insert(conn.id, conn.clone());
        conn
    }

    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Breaks it. The first `arrived` commands on their way have arrived before.
    pub(super) fn disconnect(self: &Arc<Self>, delivered: usize) {
        for _ in 0..delivered {
            let Some((_, args)) = lock(&self.state).inbound.pop_front() else { break };
            let _lost_reply = self.server.run(self, &args);
        }
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.inbound.drain(..).for_each(|(_, args)| self.on_command_lost(&args));
        state.outbound.clear();
        drop(state);
        self.wake();
    }

    /// Notes a command that is lost. A lock that has arrived while the release behind it is lost is left to its TTL where
    /// the client has asked on another connection too, before, and was told that there is nothing.
    fn on_command_lost(&self, args: &[Vec<u8>]) {
        let (server, oracle) = (&self.server.name, &self.server.sim.oracle);
        let released = released_by(args);
        if let Some(owner) =
            released.filter(|owner| oracle.is_released_on_other_conn(server, self, owner))
        {
            oracle.exempt(&owner);
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        lock(&self.state).inbound.len()
    }

    /// Lets requests or replies vanish from now on: a half-open connection.
    pub(super) fn blackhole(&self, requests: bool, replies: bool) {
        let mut state = lock(&self.state);
        state.drops_requests |= requests;
        state.drops_replies |= replies;
        if requests {
            state.inbound.drain(..).for_each(|(_, args)| self.on_command_lost(&args));
        }
    }

    /// Holds all up for a while.
    pub(super) fn stall(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        let mut state = lock(&self.state);
        state.stalled_until = state.stalled_until.max(Some(deadline));
        drop(state);
        self.wake();
    }

    /// Sends a reply or a push on its way.
    pub(super) fn reply(&self, value: &Value) {
        let mut bytes = Vec::new();
        value.write(&mut bytes);
        let at = Instant::now() + self.server.sim.delay();
        let mut state = lock(&self.state);
        let at = Some(at).max(state.last_out).unwrap_or(at);
        state.last_out = Some(at);
        state.outbound.push_back((at, bytes));
        drop(state);
        self.wake();
    }

    /// Takes what was received on its way to the server.
    fn receive(&self, buffer: &mut Vec<u8>) {
        while let Some(args) = take_command(buffer) {
            if let (Some(owner), Some(process)) = (claimed_by(&args), &self.process) {
                self.server.sim.oracle.on_send(&owner, process);
            }
            let at = Instant::now() + self.server.sim.delay();
            let mut state = lock(&self.state);
            if state.drops_requests {
                self.on_command_lost(&args);
                continue;
            }
            let at = Some(at).max(state.last_in).unwrap_or(at);
            state.last_in = Some(at);
            state.inbound.push_back((at, args));
        }
    }

    /// The next thing that is due, or when.
    fn next(&self) -> Next {
        let is_hung = lock(&self.server.state).is_hung;
        let (mut state, now) = (lock(&self.state), Instant::now());
        if state.is_closed {
            return Next::Closed;
        }
        let stalled = state.stalled_until.filter(|deadline| *deadline > now);
        let due = |at: Option<&Instant>| at.map(|at| Some(*at).max(stalled).unwrap_or(*at));
        let inbound = due(state.inbound.front().map(|(at, _)| at)).filter(|_| !is_hung);
        let outbound = due(state.outbound.front().map(|(at, _)| at));
        if outbound.is_some_and(|at| at <= now) {
            let (_, bytes) = state.outbound.pop_front().expect("it was there");
            return if state.drops_replies { Next::At(now) } else { Next::Reply(bytes) };
        }
        if inbound.is_some_and(|at| at <= now) {
            return Next::Command(state.inbound.pop_front().expect("it was there").1);
        }
        match [inbound, outbound].into_iter().flatten().min() {
            Some(at) => Next::At(at),
            None if state.inbound.is_empty() => Next::Idle,
            None => Next::Blocked,
        }
    }
}

impl fmt::Display for Conn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let process = self.process.as_ref().map_or("-", |process| &*process.name);
        write!(f, "[{process} c{}]", self.id)
    }
}

enum Next {
    Closed,
    Command(Vec<Vec<u8>>),
    Reply(Vec<u8>),
    At(Instant),
    /// Commands wait for the server to go on.
    Blocked,
    Idle,
}

/// A connection's place at its server. It ends with the schedule too: the two hold each other.
struct ConnGuard {
    server: Arc<Server>,
    conn: Arc<Conn>,
}

impl Drop for ConnGuard {
    fn drop(&mut self) {
        self.server.remove_conn(self.conn.id);
    }
}

/// Tends a server's end of a connection until it breaks or the client has gone and been served.
async fn serve(guard: ConnGuard, mut stream: DuplexStream) {
    let ConnGuard { server, conn } = &guard;
    let mut buffer = Vec::new();
    let mut eof = false;
    loop {
        let deadline = match conn.next() {
            Next::Closed => break,
            Next::Idle if eof => break,
            Next::Command(args) => {
                let reply = server.run(conn, &args);
                conn.reply(&reply);
                continue;
            }
            Next::Reply(bytes) => {
                // A client that has gone misses nothing.
                let _written = stream.write_all(&bytes).await;
                continue;
            }
            Next::At(at) => Some(at),
            Next::Blocked | Next::Idle => None,
        };
        tokio::select! {
            biased;
            () = conn.wake.notified() => {}
            read = stream.read_buf(&mut buffer), if !eof => {
                eof = read.is_ok_and(|count| count == 0);
                conn.receive(&mut buffer);
            }
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
    }
}
