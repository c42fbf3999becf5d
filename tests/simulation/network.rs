//! The network between processes and servers: ordered connections that can delay, stall, drop data and break.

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
    server::{Server, released_by},
};
use crate::{rt::lock, transport::SetResetOnClose};

/// The idle time after which a connection is checked with a PING. Shorter than in production, so that it happens often.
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
    /// Randomly decides whether a new connection uses the native driver or redis-rs.
    pub(crate) fn randomly_use_native_driver(&self) -> bool {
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
        let (stream, _) = self.open_stream().await?;
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&info, stream, config).await?;
        Ok((connection, tokio::spawn(in_this_process(driver))))
    }

    /// Opens a byte stream to this server.
    pub(crate) async fn open_stream(
        self: &Arc<Self>,
    ) -> RedisResult<(DuplexStream, SetResetOnClose)> {
        let sim = &self.sim;
        sleep(sim.connect_delay()).await;
        sim.links.cross(&self.name).await;
        if lock(&self.state).is_down || sim.randomly_refuse_connection() {
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into());
        }
        let (client_end, server_end) = duplex(BUFFER_SIZE);
        let guard = ConnGuard { server: self.clone(), conn: Conn::new(self) };
        let conn = Arc::downgrade(&guard.conn);
        let set_reset_on_close = move |is_on| {
            conn.upgrade().iter().for_each(|conn| lock(&conn.state).resets_on_close = is_on);
        };
        tokio::spawn(serve(guard, server_end));
        Ok((client_end, Box::new(set_reset_on_close)))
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
    /// Commands in transit, with their arrival times.
    inbound: VecDeque<(Instant, Vec<Vec<u8>>)>,
    /// Replies in transit, with their arrival times.
    outbound: VecDeque<(Instant, Vec<u8>)>,
    last_in: Option<Instant>,
    last_out: Option<Instant>,
    is_closed: bool,
    drops_requests: bool,
    drops_replies: bool,
    /// Nothing is delivered before this time.
    stalled_until: Option<Instant>,
    /// Whether the client has set `SO_LINGER` to 0.
    resets_on_close: bool,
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

    /// Breaks the connection. The server still runs the first `delivered` commands in transit; the rest are lost.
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

    /// Exempts an owner from the leftover check if its release is lost here after the server ran a release for it on
    /// another connection. That release may have overtaken the acquire and found no key, in which case the client
    /// considers the node clean and the key stays until it expires.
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

    /// Silently drops requests, replies or both from now on, like a half-open connection.
    pub(super) fn blackhole(&self, requests: bool, replies: bool) {
        let mut state = lock(&self.state);
        state.drops_requests |= requests;
        state.drops_replies |= replies;
        if requests {
            state.inbound.drain(..).for_each(|(_, args)| self.on_command_lost(&args));
        }
    }

    /// Holds back all traffic for `duration`.
    pub(super) fn stall(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        let mut state = lock(&self.state);
        state.stalled_until = state.stalled_until.max(Some(deadline));
        drop(state);
        self.wake();
    }

    /// Handles the client's close while a stall holds back its commands. The kernel goes on retransmitting them, one segment
    /// first, and the reply to that draws a RST which discards the others. With `SO_LINGER` at 0, it discards them all.
    fn on_client_close(&self) {
        let mut state = lock(&self.state);
        if state.inbound.is_empty() || state.stalled_until.is_none_or(|end| end <= Instant::now()) {
            return;
        }
        let (sim, count) = (&self.server.sim, state.inbound.len());
        let delivered = if state.resets_on_close { 0 } else { 1 + sim.rng.index(count) };
        let message =
            format_args!("{self} is closed, and delivers {delivered} of {count} commands");
        sim.trace.log(&self.server.name, message);
        state.inbound.drain(delivered..).for_each(|(_, args)| self.on_command_lost(&args));
    }

    /// Queues a reply or a push message for delivery to the client.
    pub(super) fn reply(&self, value: &Value) {
        let mut bytes = Vec::new();
        value.write(&mut bytes);
        let at = Instant::now() + self.server.delay_for(self.process.as_deref());
        let mut state = lock(&self.state);
        let at = Some(at).max(state.last_out).unwrap_or(at);
        state.last_out = Some(at);
        state.outbound.push_back((at, bytes));
        drop(state);
        self.wake();
    }

    /// Parses the complete commands in `buffer` and queues them for delivery to the server.
    fn receive(&self, buffer: &mut Vec<u8>) {
        while let Some(args) = take_command(buffer) {
            // A cluster connection reports a command when it takes it over from the crate.
            if !self.server.is_cluster() {
                self.server.on_send(&args, self.process.as_ref());
            }
            let at = Instant::now() + self.server.delay_for(self.process.as_deref());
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

    /// Takes the next reply or command that is due, or else returns what to wait for.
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
            let (_, bytes) = state.outbound.pop_front().expect("a reply is due");
            return if state.drops_replies { Next::At(now) } else { Next::Reply(bytes) };
        }
        if inbound.is_some_and(|at| at <= now) {
            return Next::Command(state.inbound.pop_front().expect("a command is due").1);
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
    /// Commands are queued, but the server is hung.
    Blocked,
    Idle,
}

/// Removes a connection from its server on drop. This also breaks their `Arc` cycle when the schedule ends.
struct ConnGuard {
    server: Arc<Server>,
    conn: Arc<Conn>,
}

impl Drop for ConnGuard {
    fn drop(&mut self) {
        self.server.remove_conn(self.conn.id);
    }
}

/// Serves a connection until it breaks, or until the client has closed it and its remaining commands have run.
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
                if server.sim.randomly_lose_reply() {
                    server
                        .sim
                        .trace
                        .log(&server.name, format_args!("{conn} breaks before the reply"));
                    conn.disconnect(0);
                }
                continue;
            }
            Next::Reply(bytes) => {
                // The write fails only if the client has closed the connection.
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
                if eof {
                    conn.on_client_close();
                }
            }
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
    }
}
