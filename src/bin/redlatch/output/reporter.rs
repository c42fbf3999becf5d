//! What is said on the standard error.

use std::{
    env,
    io::{self, IsTerminal, Write, stderr},
    sync::mpsc::{Receiver, Sender, channel},
    thread,
    time::Duration,
};

use super::event::Event;
use crate::{args::Options, exit, process::terminal};

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Before it is tried again to write where there is no room.
const WOULD_BLOCK_DELAY: Duration = Duration::from_millis(10);
/// What terminals do: go to the start of the line and erase it; cut long lines; wrap them again.
const ERASE_LINE: &str = "\r\x1b[K";
const DISABLE_WRAP: &str = "\x1b[?7l";
const ENABLE_WRAP: &str = "\x1b[?7h";

/// Writes events on a thread of its own: a terminal or a pipe that takes nothing must not hold a renewal up.
#[derive(Clone, Debug)]
pub(crate) struct Reporter {
    lines: Sender<Line>,
    json: bool,
    quiet: bool,
    verbose: bool,
    is_live: bool,
}

#[derive(Debug)]
enum Line {
    /// It stays.
    Permanent(String),
    /// It stands below the others until the next takes its place.
    Live(Option<String>),
}

/// The end of the writing.
#[derive(Debug)]
pub(crate) struct FlushHandle(Receiver<()>);

impl Reporter {
    pub(crate) fn start(options: &Options) -> (Self, FlushHandle) {
        let Options { json, quiet, verbose, .. } = *options;
        let (lines, received) = channel();
        let (done, flushed) = channel();
        // Without a thread nothing is said; everything else works.
        let _started = thread::Builder::new().name("stderr".to_owned()).spawn(move || {
            terminal::allow_background_writes();
            write_lines(&received);
            drop(done);
        });
        let is_dumb = env::var_os("TERM").is_none_or(|terminal| terminal == "dumb");
        let is_live = !json && !quiet && !is_dumb && stderr().is_terminal();
        (Self { lines, json, quiet, verbose, is_live }, FlushHandle(flushed))
    }

    pub(crate) fn emit(&self, event: &Event) {
        let is_suppressed =
            self.quiet && event.is_progress() || !self.json && !self.verbose && event.is_routine();
        if is_suppressed {
            return;
        }
        let line = match self.json {
            true => serde_json::to_string(event).unwrap_or_else(|error| error.to_string()),
            false => format!("redlatch: {event}"),
        };
        // The thread ends when the standard error is closed; then nobody listens.
        let _sent = self.lines.send(Line::Permanent(line));
    }

    /// Tells what the operating system refused, and returns the exit code.
    pub(crate) fn os_error(&self, error: &io::Error) -> u8 {
        self.emit(&Event::failed(error.to_string(), exit::OS_ERROR));
        exit::OS_ERROR
    }

    /// Whether there is a terminal on which a line can change.
    pub(crate) const fn is_live(&self) -> bool {
        self.is_live
    }

    /// Shows a line that changes, where there is a terminal for it, in place of the last. `None`: no more.
    pub(crate) fn set_live_line(&self, line: Option<String>) {
        if self.is_live {
            let _sent = self.lines.send(Line::Live(line));
        }
    }
}

impl FlushHandle {
    /// Waits until all is written, but not for ever.
    pub(crate) fn wait(self) {
        let _ended = self.0.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn write_lines(lines: &Receiver<Line>) {
    let mut live: Option<String> = None;
    for line in lines {
        let mut text = live.take().map_or("", |_| ERASE_LINE).to_owned();
        match line {
            Line::Permanent(message) => text.extend([&*message, "\n"]),
            Line::Live(next) => {
                text.extend(
                    next.iter().flat_map(|next| [DISABLE_WRAP, "redlatch: ", next, ENABLE_WRAP]),
                );
                live = next;
            }
        }
        // In one write, since the command may write there too.
        match write_all_blocking(text.as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
            // Of a disk that is full, say, there may be room later.
            _ => {}
        }
    }
}

/// Writes also where the command has made the standard error, which is its own too, one that does not wait.
fn write_all_blocking(mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        match stderr().write(text) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                thread::sleep(WOULD_BLOCK_DELAY)
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
