//! Captures the commands that a server receives, using `MONITOR`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::mpsc::{Receiver, channel};
use std::thread::spawn;

use super::server::Server;
use super::wait::MAX_WAIT;

/// Records every command that a server receives after [`Monitor::start`].
#[derive(Debug)]
pub(crate) struct Monitor<'a> {
    server: &'a Server,
    lines: Receiver<String>,
    socket: TcpStream,
}

impl<'a> Monitor<'a> {
    pub(crate) fn start(server: &'a Server) -> Self {
        // Open the admin connection first, so that its handshake is not recorded.
        server.command(&["PING"]);
        let address = ("127.0.0.1", server.port());
        let mut socket = TcpStream::connect(address).expect("the server accepts the connection");
        socket.write_all(b"MONITOR\r\n").expect("MONITOR can be sent");
        let mut reader = BufReader::new(socket.try_clone().expect("a socket can be cloned"));
        let mut first = String::new();
        reader.read_line(&mut first).expect("the server replies to MONITOR");
        assert_eq!(first.trim(), "+OK", "MONITOR is accepted");
        let (sender, lines) = channel();
        spawn(move || {
            let received = reader.lines().map_while(Result::ok);
            received.take_while(|line| sender.send(line.clone()).is_ok()).for_each(drop);
        });
        Self { server, lines, socket }
    }

    /// The commands that clients have sent since the previous call, excluding those issued by scripts.
    pub(crate) fn commands(&self) -> Vec<String> {
        self.server.command(&["ECHO", END_MARKER]);
        let mut commands = Vec::new();
        loop {
            let line = self.lines.recv_timeout(MAX_WAIT).expect("the end marker arrives");
            if line.contains(END_MARKER) {
                return commands;
            }
            if !line.contains(" lua] ") {
                commands.push(line);
            }
        }
    }
}

impl Drop for Monitor<'_> {
    fn drop(&mut self) {
        drop(self.socket.shutdown(std::net::Shutdown::Both));
    }
}

const END_MARKER: &str = "the-monitor-ends-here";
