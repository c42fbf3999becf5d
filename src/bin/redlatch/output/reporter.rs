//! Writes events to stderr. On a terminal it can also show a *status line*, which is updated in place.

use std::{
    env,
    io::{self, IsTerminal, Write, stderr},
    sync::{
        Arc, Mutex,
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::Duration,
};

use super::event::Event;
use crate::{
    args::Options,
    exit,
    process::{signals, terminal},
};

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying a write that failed with `WouldBlock`.
const WOULD_BLOCK_DELAY: Duration = Duration::from_millis(10);
/// Returns the cursor to the start of the line, and erases the line.
const ERASE_LINE: &str = "\r\x1b[K";
const DISABLE_WRAP: &str = "\x1b[?7l";
const ENABLE_WRAP: &str = "\x1b[?7h";

/// Writes events from a dedicated thread, so that a blocked terminal or pipe cannot delay a renewal.
#[derive(Clone, Debug)]
pub(crate) struct Reporter {
    lines: Sender<Line>,
    json: bool,
    quiet: bool,
    verbose: bool,
    /// Whether a status line can be shown: stderr is a capable terminal, and neither `--json` nor `--quiet` is set.
    has_status_line: bool,
    /// The warnings about settings so far.
    setting_warnings: Arc<Mutex<Vec<String>>>,
}

#[derive(Debug)]
enum Line {
    /// An ordinary line of output.
    Permanent(String),
    /// The new status line, which the next `Line` of either kind overwrites. `None` only erases the current one.
    Status(Option<String>),
}

/// Waits for the writer thread, which exits once all reporters are dropped.
#[derive(Debug)]
pub(crate) struct FlushHandle(Receiver<()>);

impl Reporter {
    pub(crate) fn start(options: &Options) -> (Self, FlushHandle) {
        let Options { json, quiet, verbose, .. } = *options;
        let (lines, lines_rx) = channel();
        let (flushed_tx, flushed_rx) = channel();
        // If the thread cannot be spawned, events are lost, but everything else still works.
        let _started = signals::spawn_thread("stderr", move || {
            terminal::allow_background_writes();
            write_lines(&lines_rx);
            drop(flushed_tx);
        });
        let is_dumb = env::var_os("TERM").is_none_or(|terminal| terminal == "dumb");
        let has_status_line = !json && !quiet && !is_dumb && stderr().is_terminal();
        let setting_warnings = Arc::default();
        let reporter = Self { lines, json, quiet, verbose, has_status_line, setting_warnings };
        (reporter, FlushHandle(flushed_rx))
    }

    /// Queues `event` for writing, unless the verbosity options suppress it. Never blocks.
    pub(crate) fn emit(&self, event: &Event) {
        let is_suppressed = self.quiet && event.is_hidden_by_quiet()
            || !self.verbose && event.is_verbose_only(self.json);
        if is_suppressed {
            return;
        }
        let line = match self.json {
            true => serde_json::to_string(event).unwrap_or_else(|error| error.to_string()),
            false => format!("redlatch: {event}"),
        };
        // Sending fails if the writer thread has exited because stderr is closed.
        let _sent = self.lines.send(Line::Permanent(line));
    }

    /// Warns that a setting is probably wrong, unless the same warning was already given.
    pub(crate) fn warn_about_setting(&self, message: String) {
        let Ok(mut warnings) = self.setting_warnings.lock() else { return };
        if !warnings.contains(&message) {
            warnings.push(message.clone());
            self.emit(&Event::Warning { message });
        }
    }

    /// The warnings about settings so far.
    pub(crate) fn setting_warnings(&self) -> Vec<String> {
        self.setting_warnings.lock().map(|warnings| warnings.clone()).unwrap_or_default()
    }

    /// Reports an operating system error, and returns its exit code.
    pub(crate) fn os_error(&self, error: &io::Error) -> u8 {
        self.emit(&Event::failed(error.to_string(), exit::OS_ERROR));
        exit::OS_ERROR
    }

    /// Whether a status line can be shown.
    pub(super) const fn has_status_line(&self) -> bool {
        self.has_status_line
    }

    /// Replaces the status line, or erases it if `line` is `None`. Does nothing unless [`Self::has_status_line`].
    pub(super) fn set_status_line(&self, line: Option<String>) {
        if self.has_status_line {
            let _sent = self.lines.send(Line::Status(line));
        }
    }
}

impl FlushHandle {
    /// Waits until all events are written, for at most `FLUSH_TIMEOUT`.
    pub(crate) fn wait(self) {
        let _ended = self.0.recv_timeout(FLUSH_TIMEOUT);
    }
}

fn write_lines(lines: &Receiver<Line>) {
    let mut status_line: Option<String> = None;
    for line in lines {
        let mut text = status_line.take().map_or("", |_| ERASE_LINE).to_owned();
        match line {
            Line::Permanent(message) => text.extend([&*message, "\n"]),
            Line::Status(next) => {
                text.extend(
                    next.iter().flat_map(|next| [DISABLE_WRAP, "redlatch: ", next, ENABLE_WRAP]),
                );
                status_line = next;
            }
        }
        // Use a single write, so that the line is not interleaved with the child command's output.
        match write_all_blocking(text.as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return,
            // Other errors, such as a full disk, may be temporary.
            _ => {}
        }
    }
}

/// Like `write_all`, but retries on `WouldBlock`. The child command shares stderr, and may have made it non-blocking.
fn write_all_blocking(mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        match stderr().write(text) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => text = &text[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                thread::sleep(WOULD_BLOCK_DELAY);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
