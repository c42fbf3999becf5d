//! A faulty network in front of a server.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use super::frames::{Frame, Frames};
use super::server::Server;

/// Forwards bytes to a server and back, until told otherwise.
#[derive(Debug)]
pub(crate) struct Proxy {
    port: u16,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    upstream: AtomicU16,
    /// What is said in the server's place of itself.
    info: Mutex<Option<String>>,
    faults: Mutex<Faults>,
    /// Set if whole RESP frames are forwarded instead of bytes.
    frames: OnceLock<Frames>,
    sockets: Mutex<Vec<TcpStream>>,
    /// Connections accepted so far.
    accepted: AtomicUsize,
    /// The connections up to this one pass nothing any more.
    forgotten: AtomicUsize,
    /// The connections up to this one keep what is sent on them.
    stalled: AtomicUsize,
    /// Requests lost so far.
    swallowed: AtomicUsize,
    /// Requests kept so far.
    held: AtomicUsize,
    ended: AtomicBool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Faults {
    swallow_requests: bool,
    hold_requests: bool,
    swallow_replies: bool,
    hold_replies: bool,
    hang_up_at: Option<&'static str>,
    turn_away_at: Option<&'static str>,
    refuse_scripts: Option<&'static str>,
    deny_replies: Option<&'static str>,
    reply_delay: Duration,
    handshake_delay: Duration,
}

impl Proxy {
    pub(crate) fn start(server: &Server) -> Self {
        Self::listening(Self::listener(), server)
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

    /// Something to listen with, whose port can be told before there is a server.
    pub(crate) fn listener() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").expect("a free port is found")
    }

    pub(crate) fn listening(listener: TcpListener, server: &Server) -> Self {
        let port = listener.local_addr().expect("it is bound").port();
        let upstream = AtomicU16::new(server.port());
        let shared = Arc::new(Shared { upstream, ..Shared::default() });
        let accepting = Arc::clone(&shared);
        spawn(move || accept(&listener, &accepting));
        Self { port, shared }
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Lets requests through and loses every reply from now on.
    pub(crate) fn swallow_replies(&self) {
        self.shared.faults().swallow_replies = true;
    }

    /// Loses every request from now on.
    pub(crate) fn swallow_requests(&self) {
        self.shared.faults().swallow_requests = true;
    }

    /// How often something was lost by [`swallow_requests`](Self::swallow_requests).
    pub(crate) fn swallowed_requests(&self) -> usize {
        self.shared.swallowed.load(Ordering::SeqCst)
    }

    /// Keeps every request from now on until [`heal`](Self::heal); then they go on in their order.
    pub(crate) fn hold_requests(&self) {
        self.shared.faults().hold_requests = true;
    }

    /// How often something was kept by [`hold_requests`](Self::hold_requests).
    pub(crate) fn held_requests(&self) -> usize {
        self.shared.held.load(Ordering::SeqCst)
    }

    /// Lets requests through and keeps every reply until [`heal`](Self::heal).
    pub(crate) fn hold_replies(&self) {
        self.shared.faults().hold_replies = true;
    }

    /// Lets replies through again, also those that were kept, whatever becomes of requests.
    pub(crate) fn pass_replies(&self) {
        self.shared.faults().hold_replies = false;
    }

    /// Answers every script with this error from now on, as a server does that cannot work at this time. Nothing else may
    /// be under way.
    pub(crate) fn refuse_scripts(&self, error: &'static str) {
        self.shared.faults().refuse_scripts = Some(error);
    }

    /// Has the server carry everything out, and answers with this error in its place, as proxies do that have waited for it
    /// long enough.
    pub(crate) fn deny_replies(&self, error: &'static str) {
        self.shared.faults().deny_replies = Some(error);
    }

    /// Lets each reply through this much later.
    pub(crate) fn delay_replies(&self, delay: Duration) {
        self.shared.faults().reply_delay = delay;
    }

    /// Lets the first reply on each connection through this much later, or once healed.
    pub(crate) fn delay_handshakes(&self, delay: Duration) {
        self.shared.faults().handshake_delay = delay;
    }

    /// Turns everybody away who sends this command.
    pub(crate) fn turn_away_at(&self, command: &'static str) {
        self.shared.faults().turn_away_at = Some(command);
    }

    /// Hangs up on everybody when somebody sends this command, as proxies do that do not know it.
    pub(crate) fn hang_up_at(&self, command: &'static str) {
        self.shared.faults().hang_up_at = Some(command);
    }

    /// Answers `INFO` in the server's place: it runs under this ID and claims to have been up for so many seconds.
    pub(crate) fn claim(&self, run_id: &str, uptime: i64) {
        let info = format!("# Server\r\nrun_id:{run_id}\r\nuptime_in_seconds:{uptime}\r\n");
        *self.shared.info() = Some(info);
    }

    /// Leads to another server from the next connection on, as a name does that was changed.
    pub(crate) fn lead_to(&self, server: &Server) {
        self.shared.upstream.store(server.port(), Ordering::SeqCst);
    }

    /// How many connections were made.
    pub(crate) fn accepted(&self) -> usize {
        self.shared.accepted.load(Ordering::SeqCst)
    }

    /// Forgets the connections there are, as what lies between does with idle ones: they stay open and pass
    /// nothing any more, in either direction. New ones work.
    pub(crate) fn forget(&self) {
        self.shared.forgotten.store(self.accepted(), Ordering::SeqCst);
    }

    /// Keeps what is sent on the connections there are until [`go_on`](Self::go_on). New ones work.
    pub(crate) fn stall(&self) {
        self.shared.stalled.store(self.accepted(), Ordering::SeqCst);
    }

    /// Lets through what was kept by [`stall`](Self::stall).
    pub(crate) fn go_on(&self) {
        self.shared.stalled.store(0, Ordering::SeqCst);
    }

    /// Ends all faults; what was swallowed stays lost.
    pub(crate) fn heal(&self) {
        *self.shared.faults() = Faults::default();
    }

    /// Cuts all connections; new ones are accepted.
    pub(crate) fn cut(&self) {
        self.shared.cut();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        self.cut();
        drop(TcpStream::connect(("127.0.0.1", self.port)));
    }
}

impl Shared {
    fn forward(
        &self,
        stream: (usize, Frame),
        from: TcpStream,
        to: TcpStream,
        pass: impl FnMut(&[u8]) -> bool,
    ) {
        match self.frames.get() {
            Some(frames) => frames.pump(stream, &from, &to, pass),
            None => pump(from, to, pass),
        }
    }

    fn faults(&self) -> std::sync::MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn info(&self) -> std::sync::MutexGuard<'_, Option<String>> {
        self.info.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether somebody has said what ends connections.
    fn hangs_up(&self, piece: &[u8], client: &TcpStream) -> bool {
        let is_command =
            |command: &str| piece.windows(command.len()).any(|word| word == command.as_bytes());
        let (hang_up_at, turn_away_at) = {
            let faults = self.faults();
            (faults.hang_up_at, faults.turn_away_at)
        };
        if hang_up_at.is_some_and(is_command) {
            self.cut();
            return true;
        }
        let is_turned_away = turn_away_at.is_some_and(is_command);
        if is_turned_away {
            drop(client.shutdown(Shutdown::Both));
        }
        is_turned_away
    }

    /// Says of the server what it should say of itself. Returns whether it did.
    fn claims(&self, piece: &[u8], mut client: &TcpStream) -> bool {
        let info = self.info().clone().filter(|_| piece.windows(8).any(|it| it == b"\r\nINFO\r\n"));
        let Some(info) = info else { return false };
        drop(client.write_all(format!("${}\r\n{info}\r\n", info.len()).as_bytes()));
        true
    }

    fn cut(&self) {
        for socket in self.sockets().drain(..) {
            drop(socket.shutdown(Shutdown::Both));
        }
    }

    fn is_forgotten(&self, connection: usize) -> bool {
        connection <= self.forgotten.load(Ordering::SeqCst)
    }

    fn passes_request(&self, connection: usize) -> bool {
        self.keep_request(connection);
        let lost = self.faults().swallow_requests;
        self.swallowed.fetch_add(usize::from(lost), Ordering::SeqCst);
        !lost
    }

    /// Answers scripts in the server's place. Returns whether it did.
    fn refuses_scripts(&self, piece: &[u8], mut client: &TcpStream) -> bool {
        let Some(error) = self.faults().refuse_scripts else { return false };
        // `EVAL` and `EVALSHA`, as the first words of their commands.
        let scripts = piece.windows(6).filter(|word| word == b"\r\nEVAL").count();
        let replies = format!("-{error}\r\n").repeat(scripts);
        drop(client.write_all(replies.as_bytes()));
        scripts > 0
    }

    /// Gives an error for what the server has carried out. Returns whether it did.
    fn denies_replies(&self, piece: &[u8], mut client: &TcpStream) -> bool {
        let Some(error) = self.faults().deny_replies else { return false };
        drop(client.write_all(denied(piece, error).as_bytes()));
        true
    }

    /// Waits while requests are kept.
    fn keep_request(&self, connection: usize) {
        let is_stalled = || connection <= self.stalled.load(Ordering::SeqCst);
        let is_kept =
            || (self.faults().hold_requests || is_stalled()) && !self.ended.load(Ordering::SeqCst);
        self.held.fetch_add(usize::from(is_kept()), Ordering::SeqCst);
        while is_kept() {
            sleep(Duration::from_millis(1));
        }
    }

    fn passes_reply(&self) -> bool {
        let faults = *self.faults();
        sleep(faults.reply_delay);
        while self.faults().hold_replies && !self.ended.load(Ordering::SeqCst) {
            sleep(Duration::from_millis(1));
        }
        !faults.swallow_replies
    }

    /// Holds the first reply up.
    fn shake_hands(&self) {
        let began = Instant::now();
        while began.elapsed() < self.faults().handshake_delay && !self.ended.load(Ordering::SeqCst)
        {
            sleep(Duration::from_millis(1));
        }
    }

    fn sockets(&self) -> std::sync::MutexGuard<'_, Vec<TcpStream>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn accept(listener: &TcpListener, shared: &Arc<Shared>) {
    for client in listener.incoming().map_while(Result::ok) {
        if shared.ended.load(Ordering::SeqCst) {
            return;
        }
        let number = shared.accepted.fetch_add(1, Ordering::SeqCst) + 1;
        if let Ok(server) =
            TcpStream::connect(("127.0.0.1", shared.upstream.load(Ordering::SeqCst)))
        {
            connect(number, client, server, shared);
        }
    }
}

fn connect(number: usize, client: TcpStream, server: TcpStream, shared: &Arc<Shared>) {
    let copy = |socket: &TcpStream| socket.try_clone().expect("a socket can be cloned");
    drop(client.set_nodelay(true));
    drop(server.set_nodelay(true));
    shared.sockets().extend([copy(&client), copy(&server)]);
    let (requests, onward) = (copy(&client), copy(&server));
    let (there, asker) = (Arc::clone(shared), copy(&client));
    spawn(move || {
        there.forward((number, Frame::Command), requests, onward, |piece| {
            !there.hangs_up(piece, &asker)
                && there.passes_request(number)
                && !there.is_forgotten(number)
                && !there.refuses_scripts(piece, &asker)
                && !there.claims(piece, &asker)
        });
    });
    let back = Arc::clone(shared);
    let (mut is_first, asker) = (true, copy(&client));
    spawn(move || {
        back.forward((number, Frame::Reply), server, client, |piece| {
            if std::mem::take(&mut is_first) {
                back.shake_hands();
            }
            back.passes_reply() && !back.is_forgotten(number) && !back.denies_replies(piece, &asker)
        });
    });
}

/// Whole replies, each replaced by this error unless it is one.
fn denied(replies: &[u8], error: &str) -> String {
    let replies = String::from_utf8_lossy(replies);
    let (mut lines, mut errors) = (replies.split_terminator("\r\n"), String::new());
    let mut open: usize = 0;
    while let Some(line) = lines.next() {
        if open == 0 {
            let error = line.strip_prefix('-').unwrap_or(error);
            errors.extend(["-", error, "\r\n"]);
            open = 1;
        }
        open -= 1;
        match line.split_at_checked(1).unwrap_or_default() {
            ("*", count) => open += count.parse::<usize>().unwrap_or_default(),
            ("$", length) if length != "-1" => {
                let _text = lines.next();
            }
            _ => {}
        }
    }
    errors
}

/// Copies bytes until either side ends; a piece that `pass` refuses is lost.
fn pump(mut from: TcpStream, mut to: TcpStream, mut pass: impl FnMut(&[u8]) -> bool) {
    let mut piece = [0; 4096];
    loop {
        match from.read(&mut piece) {
            Ok(0) => break,
            Ok(n) if pass(&piece[..n]) && to.write_all(&piece[..n]).is_err() => break,
            Err(error) if error.kind() != ErrorKind::Interrupted => break,
            _ => {}
        }
    }
    drop(from.shutdown(Shutdown::Both));
    drop(to.shutdown(Shutdown::Both));
}
