//! Fault injection for individual RESP messages in the [proxy](super::Proxy): drops, duplicates or swaps commands and
//! replies.
//!
//! Faults begin with a connection's first script, so they do not affect handshakes or pub/sub connections.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    Command,
    Reply,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Drop,
    /// The frame is sent twice in a row.
    Duplicate,
    /// The frame is sent now, and again just before the next one, when a request is waiting for a reply.
    DuplicateLate,
    /// The frame is sent after the next one.
    Swap,
}

/// What a client has sent on one connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connection {
    /// The name and the first argument of each command, in upper case.
    pub(crate) commands: Vec<String>,
    pub(crate) has_scripts: bool,
    pub(crate) is_closed: bool,
}

/// Injects faults into the frames of all connections of one proxy.
#[derive(Debug, Default)]
pub(crate) struct Frames(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    next: Option<(Frame, Fault)>,
    random: Option<(Rng, u64)>,
    injected: usize,
    connections: BTreeMap<usize, Connection>,
}

impl Frames {
    /// Applies `fault` once, to the next script or to the next reply other than `PONG`.
    pub(crate) fn inject(&self, frame: Frame, fault: Fault) {
        self.state().next = Some((frame, fault));
    }

    /// Applies a random fault to one frame in `one_in`, on average.
    pub(crate) fn inject_randomly(&self, seed: u64, one_in: u64) {
        self.state().random = Some((Rng::new(seed), one_in));
    }

    /// How many faults were applied so far.
    pub(crate) fn injected(&self) -> usize {
        self.state().injected
    }

    /// The connections on which scripts were sent, oldest first.
    pub(crate) fn command_connections(&self) -> Vec<Connection> {
        self.state().connections.values().filter(|it| it.has_scripts).cloned().collect()
    }

    /// Copies frames until either side closes. Drops the frames for which `filter` returns false.
    pub(super) fn pump(
        &self,
        (connection, frame): (usize, Frame),
        from: &TcpStream,
        mut to: &TcpStream,
        mut filter: impl FnMut(&[u8]) -> bool,
    ) {
        let mut reader = BufReader::new(from);
        let (mut before_next, mut after_next) = (Vec::new(), Vec::new());
        while let Some(bytes) = read_frame(&mut reader) {
            if !filter(&bytes) {
                continue;
            }
            let before = std::mem::take(&mut before_next);
            let after = std::mem::take(&mut after_next);
            let fault = self.state().on_frame(connection, frame, &bytes);
            let copies = match fault {
                None => 1,
                Some(Fault::Drop) => 0,
                Some(Fault::Duplicate) => 2,
                Some(Fault::DuplicateLate) => {
                    before_next.clone_from(&bytes);
                    1
                }
                Some(Fault::Swap) => {
                    after_next.clone_from(&bytes);
                    0
                }
            };
            if to.write_all(&[before, bytes.repeat(copies), after].concat()).is_err() {
                break;
            }
        }
        self.state().connections.entry(connection).or_default().is_closed = true;
        drop(from.shutdown(Shutdown::Both));
        drop(to.shutdown(Shutdown::Both));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Records a frame and chooses its fault.
    fn on_frame(&mut self, connection: usize, frame: Frame, bytes: &[u8]) -> Option<Fault> {
        let connection = self.connections.entry(connection).or_default();
        let is_target = match frame {
            Frame::Command => {
                let command = summary(bytes);
                let is_script = command.starts_with("EVAL");
                connection.has_scripts |= is_script;
                connection.commands.push(command);
                is_script
            }
            Frame::Reply => bytes != b"+PONG\r\n",
        };
        if !connection.has_scripts {
            return None;
        }
        let next = self.next.take_if(|(wanted, _)| is_target && *wanted == frame);
        let fault = next.map(|(_, fault)| fault).or_else(|| self.random_fault())?;
        self.injected += 1;
        Some(fault)
    }

    fn random_fault(&mut self) -> Option<Fault> {
        let (rng, one_in) = self.random.as_mut()?;
        (rng.below(*one_in) == 0).then(|| match rng.below(4) {
            0 => Fault::Drop,
            1 => Fault::Duplicate,
            2 => Fault::DuplicateLate,
            _ => Fault::Swap,
        })
    }
}

/// The name and the first argument of a command, in upper case.
fn summary(command: &[u8]) -> String {
    let text = String::from_utf8_lossy(command).to_uppercase();
    text.split_terminator("\r\n").skip(2).step_by(2).take(2).collect::<Vec<_>>().join(" ")
}

/// Reads one RESP2 or RESP3 value with its nested values; `None` at the end of the stream.
fn read_frame(reader: &mut BufReader<&TcpStream>) -> Option<Vec<u8>> {
    let (mut bytes, mut remaining) = (Vec::new(), 1);
    while remaining > 0 {
        remaining -= 1;
        let start = bytes.len();
        reader.read_until(b'\n', &mut bytes).ok()?;
        let (&kind, rest) = bytes[start..].strip_suffix(b"\r\n")?.split_first()?;
        // The length of a null is -1, which does not parse.
        match (kind, String::from_utf8_lossy(rest).parse::<usize>()) {
            (b'*' | b'>' | b'~', Ok(count)) => remaining += count,
            (b'%', Ok(pairs)) => remaining += 2 * pairs,
            (b'$' | b'=' | b'!', Ok(length)) => {
                let start = bytes.len();
                bytes.resize(start + length + 2, 0);
                reader.read_exact(&mut bytes[start..]).ok()?;
            }
            _ => {}
        }
    }
    Some(bytes)
}
