//! A TCP proxy that adds a fixed network delay in front of one server.
//!
//! It uses threads rather than tasks, because tokio's timer rounds a delay up to the next millisecond.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, SyncSender},
    },
    thread,
    time::{Duration, Instant},
};

/// Accepts connections until it is dropped. A connection lasts until the client or the server closes it.
pub struct DelayProxy {
    address: SocketAddr,
    is_closed: Arc<AtomicBool>,
}

impl DelayProxy {
    /// Starts a proxy on a free port that delays the data in each direction by `delay`.
    pub fn start(server: SocketAddr, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((server.ip(), 0))?;
        let proxy = Self { address: listener.local_addr()?, is_closed: Arc::default() };
        let is_closed = proxy.is_closed.clone();
        thread::spawn(move || {
            let clients = listener.incoming().take_while(|_| !is_closed.load(Ordering::SeqCst));
            for client in clients.flatten() {
                // A failure closes the client's connection, so the client reports it.
                drop(connect(client, server, delay));
            }
        });
        Ok(proxy)
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Wakes the thread that is blocked in `accept`.
        let address = self.address;
        thread::spawn(move || TcpStream::connect(address));
    }
}

/// The bytes of one read, and the time at which to write them.
struct Chunk {
    due: Instant,
    bytes: Vec<u8>,
}

fn connect(client: TcpStream, server: SocketAddr, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect(server)?;
    forward(client.try_clone()?, server.try_clone()?, delay)?;
    forward(server, client, delay)
}

/// Forwards one direction. Reading has its own thread, so that the delays of pipelined commands do not add up.
fn forward(from: TcpStream, to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel(MAX_QUEUED_CHUNKS);
    thread::spawn(move || read_chunks(from, &sender, delay));
    thread::spawn(move || write_chunks(to, chunks));
    Ok(())
}

fn read_chunks(mut from: TcpStream, chunks: &SyncSender<Chunk>, delay: Duration) {
    let mut buffer = [0; 16 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let chunk = Chunk { due: Instant::now() + delay, bytes: buffer[..length].to_vec() };
        if chunks.send(chunk).is_err() {
            return;
        }
    }
}

fn write_chunks(mut to: TcpStream, chunks: Receiver<Chunk>) -> io::Result<()> {
    for Chunk { due, bytes } in chunks {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        to.write_all(&bytes)?;
    }
    to.shutdown(Shutdown::Write)
}

const MAX_QUEUED_CHUNKS: usize = 1_024;
