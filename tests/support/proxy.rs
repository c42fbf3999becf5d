//! A TCP proxy that injects network faults between a client and a server.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use redlatch::deadpool_redis::redis;

use super::frames::{Frame, Frames};
use super::server::Server;

/// Forwards traffic to a server and back, unchanged until a fault is enabled.
#[derive(Debug)]
pub(crate) struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    upstream: AtomicU16,
    /// If set, the proxy replies to `INFO` with this text instead of forwarding the command.
    info: Mutex<Option<String>>,
    faults: Mutex<Faults>,
    /// Set if whole RESP frames are forwarded instead of bytes.
    frames: OnceLock<Frames>,
    sockets: Mutex<Vec<TcpStream>>,
    /// Connections accepted so far.
    accepted: AtomicUsize,
    /// Connections with these IDs are closed at once.
    rejected: Mutex<Range<usize>>,
    /// Connections with an ID up to this one drop all traffic.
    blackholed: AtomicUsize,
    /// Connections with these IDs hold back their requests.
    stalled: Mutex<Range<usize>>,
    /// Request chunks dropped so far.
    dropped: AtomicUsize,
    /// Request chunks held back so far.
    held: AtomicUsize,
    stopped: AtomicBool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    drop_requests: bool,
    hold_requests: bool,
    drop_replies: bool,
    hold_replies: bool,
    hold_replies_from: Option<&'static str>,
    disconnect_all_on: Option<&'static str>,
    disconnect_on: Option<&'static str>,
    reject_scripts: Option<&'static str>,
    reject_turn_key: Option<&'static str>,
    turn_key_rejections: usize,
    replace_replies: Option<&'static str>,
    reply_delay: Duration,
    handshake_delay: Duration,
}

impl Proxy {
    pub(crate) fn start(server: &Server) -> Self {
        Self::with_listener(Self::bind(), server)
    }

    /// Starts a proxy that parses RESP, so that [`frames`](Self::frames) can inject faults. It cannot carry TLS.
    pub(crate) fn start_framed(server: &Server) -> Self {
        let proxy = Self::start(server);
        proxy.shared.frames.get_or_init(Frames::default);
        proxy
    }

    /// Drops, duplicates and swaps single commands and replies.
    pub(crate) fn frames(&self) -> &Frames {
        self.shared.frames.get().expect("the proxy was started with `start_framed`")
    }

    /// Binds a listener for [`with_listener`](Self::with_listener), so that the port is known before the server exists.
    pub(crate) fn bind() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").expect("a free port is found")
    }

    pub(crate) fn with_listener(listener: TcpListener, server: &Server) -> Self {
        let address = listener.local_addr().expect("the listener is bound");
        let upstream = AtomicU16::new(server.port());
        let shared = Arc::new(Shared { upstream, ..Shared::default() });
        let for_thread = Arc::clone(&shared);
        spawn(move || accept(&listener, &for_thread));
        Self { address, shared }
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Forwards requests but drops every reply from now on.
    pub(crate) fn drop_replies(&self) {
        self.shared.faults().drop_replies = true;
    }

    /// Drops every request from now on.
    pub(crate) fn drop_requests(&self) {
        self.shared.faults().drop_requests = true;
    }

    /// How many chunks [`drop_requests`](Self::drop_requests) has dropped.
    pub(crate) fn dropped_requests(&self) -> usize {
        self.shared.dropped.load(Ordering::SeqCst)
    }

    /// Holds back every request until [`heal`](Self::heal), then forwards them in order.
    pub(crate) fn hold_requests(&self) {
        self.shared.faults().hold_requests = true;
    }

    /// How many chunks [`hold_requests`](Self::hold_requests) or [`stall`](Self::stall) has held back.
    pub(crate) fn held_requests(&self) -> usize {
        self.shared.held.load(Ordering::SeqCst)
    }

    /// Forwards requests but holds back every reply until [`heal`](Self::heal).
    pub(crate) fn hold_replies(&self) {
        self.shared.faults().hold_replies = true;
    }

    /// Starts to [hold back replies](Self::hold_replies) at the next request that contains `text`.
    pub(crate) fn hold_replies_from(&self, text: &'static str) {
        self.shared.faults().hold_replies_from = Some(text);
    }

    /// Forwards replies again, including those held back. Faults that affect requests stay enabled.
    pub(crate) fn resume_replies(&self) {
        self.shared.faults().hold_replies = false;
    }

    /// Replies to every script with `error` instead of forwarding it, like a server that is temporarily unavailable. No
    /// other command may be in flight, because the replies would be out of order.
    pub(crate) fn reject_scripts(&self, error: &'static str) {
        self.shared.faults().reject_scripts = Some(error);
    }

    /// Replies with `error` to every script that declares three keys. Needs [`start_framed`](Self::start_framed).
    pub(crate) fn reject_turn_key(&self, error: &'static str) {
        self.shared.faults().reject_turn_key = Some(error);
    }

    /// How many scripts were rejected because of [`reject_turn_key`](Self::reject_turn_key).
    pub(crate) fn turn_key_rejections(&self) -> usize {
        self.shared.faults().turn_key_rejections
    }

    /// Forwards every command but replaces its reply with `error`, like a proxy that timed out waiting for the server.
    /// Error replies pass unchanged. Needs [`start_framed`](Self::start_framed), because a chunk can end within a reply.
    pub(crate) fn replace_replies(&self, error: &'static str) {
        assert!(self.shared.frames.get().is_some(), "start the proxy with `start_framed`");
        self.shared.faults().replace_replies = Some(error);
    }

    /// Delays each reply by `delay`.
    pub(crate) fn delay_replies(&self, delay: Duration) {
        self.shared.faults().reply_delay = delay;
    }

    /// Delays the first reply on each connection by `delay`, or until [`heal`](Self::heal).
    pub(crate) fn delay_handshakes(&self, delay: Duration) {
        self.shared.faults().handshake_delay = delay;
    }

    /// Closes any connection that sends `command`.
    pub(crate) fn disconnect_on(&self, command: &'static str) {
        self.shared.faults().disconnect_on = Some(command);
    }

    /// Closes all connections when one of them sends `command`, as some proxies do for an unsupported command.
    pub(crate) fn disconnect_all_on(&self, command: &'static str) {
        self.shared.faults().disconnect_all_on = Some(command);
    }

    /// Replies to `INFO` on behalf of the server, with this run ID and this uptime in seconds.
    pub(crate) fn fake_info(&self, run_id: &str, uptime: i64) {
        let info = format!("# Server\r\nrun_id:{run_id}\r\nuptime_in_seconds:{uptime}\r\n");
        *self.shared.info() = Some(info);
    }

    /// Forwards new connections to another server, as after a DNS change.
    pub(crate) fn set_upstream(&self, server: &Server) {
        self.set_upstream_port(server.port());
    }

    /// Forwards new connections to the TLS port of `server`.
    pub(crate) fn set_tls_upstream(&self, server: &Server) {
        self.set_upstream_port(Server::tls_port(server.port()));
    }

    /// Forwards new connections to this port of 127.0.0.1.
    pub(crate) fn set_upstream_port(&self, port: u16) {
        self.shared.upstream.store(port, Ordering::SeqCst);
    }

    /// Lets the next `skip` connections through, and closes the `count` connections after them at once.
    pub(crate) fn reject_connections(&self, skip: usize, count: usize) {
        let first = self.accepted() + 1 + skip;
        *self.shared.rejected() = first..first.saturating_add(count);
    }

    /// How many connections the proxy has accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.shared.accepted.load(Ordering::SeqCst)
    }

    /// Keeps the existing connections open but drops their traffic in both directions, like a NAT or firewall that has
    /// expired an idle connection. New connections work.
    pub(crate) fn blackhole(&self) {
        self.shared.blackholed.store(self.accepted(), Ordering::SeqCst);
    }

    /// Holds back requests on the existing connections until [`unstall`](Self::unstall). New connections work.
    pub(crate) fn stall(&self) {
        *self.shared.stalled.lock().unwrap() = 0..self.accepted() + 1;
    }

    /// Like [`stall`](Self::stall), but only for the newest connection.
    pub(crate) fn stall_newest(&self) {
        *self.shared.stalled.lock().unwrap() = self.accepted()..self.accepted() + 1;
    }

    /// Forwards the requests that [`stall`](Self::stall) held back.
    pub(crate) fn unstall(&self) {
        *self.shared.stalled.lock().unwrap() = 0..0;
    }

    /// Disables all faults except [`blackhole`](Self::blackhole), [`stall`](Self::stall),
    /// [`reject_connections`](Self::reject_connections), [`fake_info`](Self::fake_info) and those of
    /// [`frames`](Self::frames). Dropped data stays lost.
    pub(crate) fn heal(&self) {
        *self.shared.faults() = Faults::default();
    }

    /// Closes all existing connections. New connections are still accepted.
    pub(crate) fn disconnect_all(&self) {
        self.shared.disconnect_all();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        self.disconnect_all();
        drop(TcpStream::connect(self.address));
    }
}

impl Shared {
    fn forward(
        &self,
        stream: (usize, Frame),
        from: TcpStream,
        to: TcpStream,
        filter: impl FnMut(&[u8]) -> bool,
    ) {
        match self.frames.get() {
            Some(frames) => frames.pump(stream, &from, &to, filter),
            None => pump(from, to, filter),
        }
    }

    fn faults(&self) -> std::sync::MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn info(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.info.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rejected(&self) -> std::sync::MutexGuard<'_, Range<usize>> {
        self.rejected.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Disconnects if `chunk` contains a command that is configured to trigger it. Returns whether it did.
    fn maybe_disconnect(&self, chunk: &[u8], client: &TcpStream) -> bool {
        let has_command = |command| contains(chunk, command);
        let (disconnect_all_on, disconnect_on) = {
            let faults = self.faults();
            (faults.disconnect_all_on, faults.disconnect_on)
        };
        if disconnect_all_on.is_some_and(has_command) {
            self.disconnect_all();
            return true;
        }
        let must_disconnect = disconnect_on.is_some_and(has_command);
        if must_disconnect {
            drop(client.shutdown(Shutdown::Both));
        }
        must_disconnect
    }

    fn maybe_hold_replies(&self, chunk: &[u8]) {
        let mut faults = self.faults();
        if faults.hold_replies_from.take_if(|text| contains(chunk, text)).is_some() {
            faults.hold_replies = true;
        }
    }

    /// Sends the fake `INFO` reply if one is set and `chunk` contains that command. Returns whether it did.
    fn maybe_fake_info(&self, chunk: &[u8], mut client: &TcpStream) -> bool {
        let info = self.info().clone().filter(|_| contains(chunk, "\r\nINFO\r\n"));
        let Some(info) = info else { return false };
        drop(client.write_all(format!("${}\r\n{info}\r\n", info.len()).as_bytes()));
        true
    }

    fn disconnect_all(&self) {
        for socket in self.sockets().drain(..) {
            drop(socket.shutdown(Shutdown::Both));
        }
    }

    fn is_blackholed(&self, connection: usize) -> bool {
        connection <= self.blackholed.load(Ordering::SeqCst)
    }

    fn filter_request(&self, connection: usize) -> bool {
        self.wait_while_held(connection);
        let lost = self.faults().drop_requests;
        self.dropped.fetch_add(usize::from(lost), Ordering::SeqCst);
        !lost
    }

    /// Replies to the scripts in `chunk` with the configured error, if any. Returns whether it did.
    fn maybe_reject_scripts(&self, chunk: &[u8], mut client: &TcpStream) -> bool {
        let Some(error) = self.faults().reject_scripts else { return false };
        // Counts the command names `EVAL` and `EVALSHA`.
        let scripts = chunk.windows(6).filter(|window| window == b"\r\nEVAL").count();
        let replies = format!("-{error}\r\n").repeat(scripts);
        drop(client.write_all(replies.as_bytes()));
        scripts > 0
    }

    /// If `command` is a script with three keys, makes the server reply with the configured error instead, which keeps
    /// the replies in order. Returns whether it did.
    fn maybe_reject_turn_key(&self, command: &[u8], mut server: &TcpStream) -> bool {
        let Some(error) = self.faults().reject_turn_key else { return false };
        let text = String::from_utf8_lossy(command);
        let args: Vec<_> = text.split("\r\n").skip(2).step_by(2).collect();
        if !matches!(args[..], ["EVAL" | "EVALSHA", _, "3", ..]) {
            return false;
        }
        self.faults().turn_key_rejections += 1;
        let rejection = redis::cmd("EVAL").arg("return {err = ARGV[1]}").arg(0).arg(error).take();
        drop(server.write_all(&rejection.get_packed_command()));
        true
    }

    /// Sends the configured error, if any, in place of `reply`, unless that is an error already. Returns whether it did.
    fn maybe_replace_reply(&self, reply: &[u8], mut client: &TcpStream) -> bool {
        let error = self.faults().replace_replies.filter(|_| !reply.starts_with(b"-"));
        let Some(error) = error else { return false };
        drop(client.write_all(format!("-{error}\r\n").as_bytes()));
        true
    }

    /// Blocks while requests on `connection` are held back.
    fn wait_while_held(&self, connection: usize) {
        let is_stalled = || self.stalled.lock().unwrap().contains(&connection);
        let is_held = || {
            (self.faults().hold_requests || is_stalled()) && !self.stopped.load(Ordering::SeqCst)
        };
        self.held.fetch_add(usize::from(is_held()), Ordering::SeqCst);
        while is_held() {
            sleep(Duration::from_millis(1));
        }
    }

    fn filter_reply(&self) -> bool {
        let faults = *self.faults();
        sleep(faults.reply_delay);
        while self.faults().hold_replies && !self.stopped.load(Ordering::SeqCst) {
            sleep(Duration::from_millis(1));
        }
        !faults.drop_replies
    }

    /// Blocks for the handshake delay. Called before a connection's first reply.
    fn wait_handshake_delay(&self) {
        let started = Instant::now();
        while started.elapsed() < self.faults().handshake_delay
            && !self.stopped.load(Ordering::SeqCst)
        {
            sleep(Duration::from_millis(1));
        }
    }

    fn sockets(&self) -> std::sync::MutexGuard<'_, Vec<TcpStream>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn contains(chunk: &[u8], text: &str) -> bool {
    chunk.windows(text.len()).any(|window| window == text.as_bytes())
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    for client in listener.incoming().map_while(Result::ok) {
        if shared.stopped.load(Ordering::SeqCst) {
            return;
        }
        let id = shared.accepted.fetch_add(1, Ordering::SeqCst) + 1;
        if shared.rejected().contains(&id) {
            continue;
        }
        if let Ok(server) =
            TcpStream::connect(("127.0.0.1", shared.upstream.load(Ordering::SeqCst)))
        {
            spawn_pumps(id, client, server, shared);
        }
    }
}

fn spawn_pumps(id: usize, client: TcpStream, server: TcpStream, shared: &Arc<Shared>) {
    let copy = |socket: &TcpStream| socket.try_clone().expect("a socket can be cloned");
    drop(client.set_nodelay(true));
    drop(server.set_nodelay(true));
    shared.sockets().extend([copy(&client), copy(&server)]);
    let (from_client, to_server) = (copy(&client), copy(&server));
    let (outbound, to_client, upstream) = (Arc::clone(shared), copy(&client), copy(&server));
    spawn(move || {
        outbound.forward((id, Frame::Command), from_client, to_server, |chunk| {
            outbound.maybe_hold_replies(chunk);
            !outbound.maybe_disconnect(chunk, &to_client)
                && outbound.filter_request(id)
                && !outbound.is_blackholed(id)
                && !outbound.maybe_reject_scripts(chunk, &to_client)
                && !outbound.maybe_reject_turn_key(chunk, &upstream)
                && !outbound.maybe_fake_info(chunk, &to_client)
        });
    });
    let inbound = Arc::clone(shared);
    let (mut is_first, to_client) = (true, copy(&client));
    spawn(move || {
        inbound.forward((id, Frame::Reply), server, client, |chunk| {
            if std::mem::take(&mut is_first) {
                inbound.wait_handshake_delay();
            }
            inbound.filter_reply()
                && !inbound.is_blackholed(id)
                && !inbound.maybe_replace_reply(chunk, &to_client)
        });
    });
}

/// Copies bytes until either side closes. Drops the chunks for which `filter` returns false.
fn pump(mut from: TcpStream, mut to: TcpStream, mut filter: impl FnMut(&[u8]) -> bool) {
    let mut chunk = [0; 4096];
    loop {
        match from.read(&mut chunk) {
            Ok(0) => break,
            Ok(n) if filter(&chunk[..n]) && to.write_all(&chunk[..n]).is_err() => break,
            Err(error) if error.kind() != ErrorKind::Interrupted => break,
            _ => {}
        }
    }
    drop(from.shutdown(Shutdown::Both));
    drop(to.shutdown(Shutdown::Both));
}
