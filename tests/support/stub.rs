//! A fake server that accepts every connection and sends canned replies.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread::spawn;

/// The reply of a server in protected mode, padded to the 1,101 bytes of the longest real one (Redis 6.2). The cause comes
/// last, so that a truncated reply lacks it.
pub(crate) static PROTECTED_MODE_REPLY: LazyLock<String> =
    LazyLock::new(|| format!("-DENIED {:.>1091}\r\n", " this stub is in protected mode"));

/// Accepts connections until it is dropped, and replies to each command as its handler decides.
#[derive(Debug)]
pub(crate) struct Stub {
    port: u16,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    accepted: AtomicUsize,
    /// Keeps the sockets open, so that a client whose command is ignored keeps waiting.
    sockets: Mutex<Vec<TcpStream>>,
    stopped: AtomicBool,
}

/// Chooses a reply from the command's position on its connection (starting at 1) and its name in upper case.
type Handler = fn(usize, &str) -> StubReply;

#[derive(Clone, Copy, Debug)]
pub(crate) enum StubReply {
    Send(&'static str),
    /// Sends the reply, then closes the connection.
    SendAndClose(&'static str),
    Ignore,
}

impl Stub {
    pub(crate) fn start(handler: Handler) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port is found");
        let port = listener.local_addr().expect("the listener is bound").port();
        let shared = Arc::<Shared>::default();
        let for_thread = Arc::clone(&shared);
        spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if for_thread.stopped.load(Ordering::SeqCst) {
                    return;
                }
                for_thread.accepted.fetch_add(1, Ordering::SeqCst);
                let socket = client.try_clone().expect("a socket can be cloned");
                for_thread.sockets.lock().unwrap_or_else(PoisonError::into_inner).push(socket);
                spawn(move || serve(&client, handler));
            }
        });
        Self { port, shared }
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// How many connections the stub has accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.shared.accepted.load(Ordering::SeqCst)
    }
}

impl Drop for Stub {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        drop(TcpStream::connect(("127.0.0.1", self.port)));
    }
}

fn serve(mut client: &TcpStream, handler: Handler) {
    let mut requests = BufReader::new(client);
    for number in 1.. {
        let Some(command) = read_command(&mut requests) else { break };
        let action = handler(number, &command);
        let written = match action {
            StubReply::Send(reply) | StubReply::SendAndClose(reply) => {
                client.write_all(reply.as_bytes()).is_ok()
            }
            StubReply::Ignore => true,
        };
        if !written || matches!(action, StubReply::SendAndClose(_)) {
            break;
        }
    }
    drop(client.shutdown(std::net::Shutdown::Both));
}

/// Reads a command, and returns its name.
fn read_command(requests: &mut impl BufRead) -> Option<String> {
    let argc = read_length(b'*', requests)?;
    let mut name = None;
    for _ in 0..argc {
        let mut arg = vec![0; read_length(b'$', requests)? + 2];
        requests.read_exact(&mut arg).ok()?;
        name.get_or_insert_with(|| String::from_utf8_lossy(&arg).trim().to_uppercase());
    }
    name
}

fn read_length(prefix: u8, requests: &mut impl BufRead) -> Option<usize> {
    let mut line = String::new();
    requests.read_line(&mut line).ok()?;
    line.strip_prefix(char::from(prefix))?.trim().parse().ok()
}
