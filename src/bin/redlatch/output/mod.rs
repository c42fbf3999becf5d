//! Writes the results of subcommands to stdout. Events and errors go to stderr through [`Reporter`].

pub(crate) mod event;
pub(crate) mod format;
pub(crate) mod holder;
pub(crate) mod library_log;
pub(crate) mod progress;
pub(crate) mod readers;
pub(crate) mod reporter;
pub(crate) mod settings;

use std::{
    fmt::Display,
    io::{self, ErrorKind, Write, stdout},
    sync::Mutex,
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use serde::Serialize;
use tokio::{select, time::sleep};

use self::reporter::Reporter;
use crate::{args::Options, exit::Failure};

/// The first error from writing to stdout, other than a broken pipe.
static WRITE_ERROR: Mutex<Option<io::Error>> = Mutex::new(None);

/// How often to check whether stdout has been closed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints a result as text or as one line of JSON. Prints nothing with `--quiet`.
pub(crate) fn print_report(report: &(impl Display + Serialize), options: &Options) {
    if !options.quiet {
        print_problem(report, options);
    }
}

/// Like [`print_report`], but also with `--quiet`.
pub(crate) fn print_problem(report: &(impl Display + Serialize), options: &Options) {
    let text = match options.json {
        true => serde_json::to_string(report).unwrap_or_else(|error| error.to_string()),
        false => report.to_string(),
    };
    print(format!("{text}\n").as_bytes());
}

/// Writes `text` to stdout. A broken pipe is ignored, and [`final_exit_code`] reports any other error.
pub(crate) fn print(text: &[u8]) {
    let mut stdout = stdout();
    let written = stdout.write_all(text).and_then(|()| stdout.flush());
    record_write(written);
}

/// Records the result of a write to stdout.
pub(crate) fn record_write(written: io::Result<()>) {
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
        && let Ok(mut first_error) = WRITE_ERROR.lock()
    {
        first_error.get_or_insert(error);
    }
}

/// Returns `code`, unless a write to stdout failed. In that case reports the error and returns its exit code.
pub(crate) fn final_exit_code(code: u8, reporter: &Reporter) -> u8 {
    match take_write_error() {
        Some(error) => reporter.os_error(&error),
        None => code,
    }
}

/// Takes the recorded write error, if any.
pub(crate) fn take_write_error() -> Option<io::Error> {
    let error = WRITE_ERROR.lock().ok()?.take()?;
    Some(io::Error::other(format!("cannot write the answer: {error}")))
}

/// Runs a subcommand that prints continuously, until it finishes or stdout is closed.
pub(crate) async fn until_stdout_closed(
    task: impl Future<Output = Result<u8, Failure>>,
) -> Result<u8, Failure> {
    let closed = async {
        while !is_stdout_closed() {
            sleep(POLL_INTERVAL).await;
        }
    };
    select! {
        biased;
        code = task => code,
        () = closed => Ok(0),
    }
}

/// Whether a write has failed, or stdout is a pipe or socket whose other end is closed.
fn is_stdout_closed() -> bool {
    if WRITE_ERROR.lock().is_ok_and(|first_error| first_error.is_some()) {
        return true;
    }
    let stdout = stdout();
    // macOS may report no HUP unless some event is requested.
    let mut fds = [PollFd::new(&stdout, PollFlags::OUT)];
    let polled: Result<usize, Errno> = poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }));
    polled.is_ok() && fds[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}
