//! A TCP proxy in front of one server, which can make that node slow, throttled or erroring.
//!
//! The server's own faults pass through. Each client connection has its own connection to the server and ends with it,
//! and what a client has sent to a suspended server is delivered even if the client has since disconnected.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{
        TcpListener, TcpSocket, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Data takes [`ONE_WAY_DELAY`] in each direction.
    Slow,
    /// Each connection carries [`BYTES_PER_SECOND`] in each direction.
    Throttled,
    /// Every command gets `-ERR` and has no effect, as from a proxy whose backend is down.
    Erroring,
}

pub struct Proxy {
    address: SocketAddr,
    server: SocketAddr,
    fault: watch::Sender<Option<Fault>>,
    /// The task that accepts connections. It is empty while they are refused.
    acceptor: JoinSet<io::Result<()>>,
    /// Keeps the port while connections are refused.
    reserved: Option<TcpSocket>,
}

impl Proxy {
    /// Starts a proxy on a free loopback port.
    pub fn start(server: SocketAddr) -> io::Result<Self> {
        let socket = bind(SocketAddr::new(server.ip(), 0))?;
        let mut proxy = Self {
            address: socket.local_addr()?,
            server,
            fault: watch::Sender::new(None),
            acceptor: JoinSet::new(),
            reserved: Some(socket),
        };
        proxy.listen()?;
        Ok(proxy)
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Sets or clears the fault, for open connections too.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.fault.send_replace(fault);
    }

    /// Refuses new connections, as the port of a killed server does.
    pub async fn refuse(&mut self) -> io::Result<()> {
        self.acceptor.shutdown().await;
        self.reserved = Some(bind(self.address)?);
        Ok(())
    }

    /// Accepts connections again after [`refuse`](Self::refuse).
    pub fn listen(&mut self) -> io::Result<()> {
        if let Some(socket) = self.reserved.take() {
            self.acceptor.spawn(accept(socket.listen(BACKLOG)?, self.server, self.fault.clone()));
        }
        Ok(())
    }

    /// Fails if the proxy has stopped accepting connections because of an error, which would be an unplanned fault.
    pub fn check(&mut self) -> io::Result<()> {
        self.acceptor.try_join_next().map_or(Ok(()), |ended| ended?)
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

async fn accept(
    listener: TcpListener,
    server: SocketAddr,
    fault: watch::Sender<Option<Fault>>,
) -> io::Result<()> {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(serve(client, server, fault.subscribe()))),
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => return Err(error),
        }
    }
}

type CurrentFault = watch::Receiver<Option<Fault>>;

/// Relays one connection until the server closes it or a reply cannot be delivered.
async fn serve(mut client: TcpStream, server: SocketAddr, fault: CurrentFault) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let commands = async {
        relay(Direction::Commands, from_client, to_server, &fault).await;
        std::future::pending().await // the server still replies to what it has received
    };
    tokio::select! {
        () = commands => {}
        () = relay(Direction::Replies, from_server, to_client, &fault) => {}
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum Direction {
    Commands,
    Replies,
}

/// Copies one direction of a connection, and then its end. Reading stops while the queue is full.
async fn relay(
    direction: Direction,
    from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    fault: &CurrentFault,
) {
    let (sender, mut queue) = mpsc::channel(MAX_QUEUED);
    let read = async move {
        let mut from = BufReader::with_capacity(MAX_CHUNK, from);
        loop {
            let bytes = match direction {
                Direction::Commands => read_command(&mut from).await,
                Direction::Replies => read_chunk(&mut from).await,
            };
            let Some(bytes) = bytes else { break };
            if sender.send((Instant::now(), bytes)).await.is_err() {
                break;
            }
        }
        drop(sender);
        std::future::pending().await // the queue is still delivered
    };
    let write = async {
        while let Some((received, mut bytes)) = queue.recv().await {
            let fault = *fault.borrow();
            match (fault, direction) {
                (Some(Fault::Slow), _) => sleep_until(received + ONE_WAY_DELAY).await,
                (Some(Fault::Throttled), _) => {
                    sleep(Duration::from_secs_f64(bytes.len() as f64 / BYTES_PER_SECOND)).await;
                }
                (Some(Fault::Erroring), Direction::Commands) => bytes = failing_command(),
                (Some(Fault::Erroring), Direction::Replies) | (None, _) => {}
            }
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::select! {
        () = read => {}
        _closed_or_broken = write => {}
    }
}

/// The replacement for a command to an erroring node. The server produces the error, so that it stays in order with
/// the replies to earlier commands, and the proxy need not parse replies.
fn failing_command() -> Vec<u8> {
    let script = "return redis.error_reply('ERR Connection refused')";
    redis::cmd("EVAL").arg(script).arg(0).get_packed_command()
}

/// Reads the bytes that are available; `None` when the connection has ended.
async fn read_chunk(from: &mut BufReader<ReadHalf<'_>>) -> Option<Vec<u8>> {
    let bytes = from.fill_buf().await.ok()?.to_vec();
    from.consume(bytes.len());
    (!bytes.is_empty()).then_some(bytes)
}

/// Reads one array of bulk strings; `None` when the connection has ended.
async fn read_command(from: &mut BufReader<ReadHalf<'_>>) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for _ in 0..read_length(from, &mut bytes).await? {
        let length = read_length(from, &mut bytes).await?;
        let start = bytes.len();
        bytes.resize(start + length + "\r\n".len(), 0);
        from.read_exact(&mut bytes[start..]).await.ok()?;
    }
    Some(bytes)
}

/// Appends a line such as `*3` or `$5` to `bytes`, and returns its number.
async fn read_length(from: &mut BufReader<ReadHalf<'_>>, bytes: &mut Vec<u8>) -> Option<usize> {
    let start = bytes.len();
    from.read_until(b'\n', bytes).await.ok()?;
    str::from_utf8(bytes.get(start + 1..)?).ok()?.strip_suffix("\r\n")?.parse().ok()
}

/// The round trip stays below the node timeout, so a slow node remains connected.
const ONE_WAY_DELAY: Duration = Duration::from_millis(75);
/// Less than a manager sends, but enough for a reply to arrive within each node timeout.
const BYTES_PER_SECOND: f64 = 4096.0;
/// Commands or chunks of replies, per connection and direction.
const MAX_QUEUED: usize = 256;
const MAX_CHUNK: usize = 4096;
const BACKLOG: u32 = 1024;
