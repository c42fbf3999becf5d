//! Exit codes, which follow `sysexits.h` and shell conventions, and the [`Failure`] type that maps errors to them.
//!
//! "The command" is the child process that `redlatch run` or `redlatch lead` starts under the lock.

use std::{
    fmt::{self, Display},
    io,
    sync::atomic::{AtomicI32, Ordering},
};

use redlatch::{Error, Waiter};
use rustix::process::Signal;

use crate::{output::format, process::signals::TERMINATING};

/// The lock is not held.
pub(crate) const FREE: u8 = 1;
pub(crate) const USAGE: u8 = 64;
pub(crate) const UNAVAILABLE: u8 = 69;
pub(crate) const LOST: u8 = 70;
pub(crate) const OS_ERROR: u8 = 71;
pub(crate) const HELD: u8 = 75;
pub(crate) const CONFIG: u8 = 78;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
/// Shells report death by signal n as 128 + n.
const SIGNAL_BASE: u8 = 128;

/// The table of exit codes in `--help`. A test checks that `docs/cli.md` has the same table.
const DESCRIPTIONS: &[(u8, &str)] = &[
    (0, "success; run and lead exit with the command's own code, which can be any of these"),
    (FREE, "inspect, break: the lock is free, or KEY is a semaphore; leader: there is no leader"),
    (USAGE, "an option, URL or key is invalid, or confirmation needs a terminal; nothing was done"),
    (
        UNAVAILABLE,
        "too few servers are usable: down, wrong password, missing ACL permission, or quarantine",
    ),
    (
        LOST,
        "run, lead: the lock was lost while the command ran; the command was terminated if possible",
    ),
    (OS_ERROR, "operating system error"),
    (
        HELD,
        "run: the lock is held (see -E); break: foreign, unbreakable, declined, or other holder",
    ),
    (
        CONFIG,
        "doctor: a critical problem was found; run: a key has no expiry, or its mark is too old",
    ),
    (NOT_EXECUTABLE, "run, lead: the command cannot be executed"),
    (NOT_FOUND, "run, lead: the command was not found"),
    (
        SIGNAL_BASE,
        "run, lead: signal n terminated the command, or interrupted a wait or a --once job",
    ),
];

/// The signal that most recently ended the command or the wait for the lock, or 0 if the command exited normally.
static LAST_SIGNAL: AtomicI32 = AtomicI32::new(0);

/// Formats the table of exit codes for `--help`.
pub(crate) fn help() -> String {
    let lines = table().map(|(code, description)| format!("  {code:<7}{description}"));
    ["Exit codes:".to_owned()].into_iter().chain(lines).collect::<Vec<_>>().join("\n")
}

/// The exit codes as they are displayed, each with its description.
pub(crate) fn table() -> impl Iterator<Item = (String, &'static str)> {
    DESCRIPTIONS.iter().map(|(code, description)| (code_label(*code), *description))
}

fn code_label(code: u8) -> String {
    if code == SIGNAL_BASE { "128+n".to_owned() } else { code.to_string() }
}

/// The exit code that a shell uses for a command that could not be started.
pub(crate) fn from_spawn_error(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE }
}

/// Returns TERM or INT if `code` resulted from that signal. The code alone does not show that, because a command can
/// also exit normally with 130 or 143.
pub(crate) fn ending_signal(code: u8) -> Option<Signal> {
    let last = LAST_SIGNAL.load(Ordering::Relaxed);
    TERMINATING.iter().copied().find(|signal| signal.as_raw() == last && signal_code(last) == code)
}

/// Records that the command exited normally with `code`, by clearing `LAST_SIGNAL`. Returns `code` as a `u8`.
pub(crate) fn record_exit(code: i32) -> Option<u8> {
    LAST_SIGNAL.store(0, Ordering::Relaxed);
    u8::try_from(code).ok()
}

/// Records in `LAST_SIGNAL` that `signal` ended the command or the wait for the lock. Returns the exit code for it.
pub(crate) fn record_signal(signal: Signal) -> u8 {
    record_raw_signal(signal.as_raw())
}

/// Like [`record_signal`], for a signal number.
pub(crate) fn record_raw_signal(signal: i32) -> u8 {
    LAST_SIGNAL.store(signal, Ordering::Relaxed);
    signal_code(signal)
}

/// The exit code for death by `signal`: 128 + its number.
pub(crate) fn signal_code(signal: i32) -> u8 {
    u8::try_from(signal).map_or(u8::MAX, |signal| signal.saturating_add(SIGNAL_BASE))
}

/// An error that makes a subcommand fail.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Invalid arguments or settings.
    Usage(String),
    /// An error from the lock manager.
    Lock(Error),
    /// An error of `list`, whose key is a pattern and not a lock.
    List(Error),
    /// The servers that are down decide who holds the lock. Has the message.
    UnknownHolder(String),
}

impl Failure {
    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Usage(_)
            | Self::Lock(Error::Config { .. })
            | Self::List(Error::Config { .. }) => USAGE,
            Self::Lock(Error::NotHeld { .. } | Error::Lost { .. } | Error::Closed) => LOST,
            Self::Lock(error) if error.is_contended() => HELD,
            // Includes servers that replied too slowly for the TTL.
            Self::Lock(_) | Self::List(_) | Self::UnknownHolder(_) => UNAVAILABLE,
        }
    }

    /// Whether a majority of the nodes answered, but did not agree.
    pub(crate) fn is_disagreement(&self) -> bool {
        matches!(self.last_cause(), Some(Error::Unavailable { needed, reached, .. }) if reached >= needed)
    }

    /// The waiter to which the last attempt had to yield, if any.
    pub(crate) fn yielded_to(&self) -> Option<Waiter> {
        match self.last_cause()? {
            Error::AlreadyHeld { yielded_to, .. } => *yielded_to,
            _ => None,
        }
    }

    /// The library's error, or that of the last attempt if an acquire gave up.
    fn last_cause(&self) -> Option<&Error> {
        let Self::Lock(error) = self else { return None };
        let mut last_cause = error;
        while let Error::WaitTimeout { source, .. } | Error::RetriesExhausted { source, .. } =
            last_cause
        {
            last_cause = source;
        }
        Some(last_cause)
    }

    /// The key of the lock that the error concerns, if any.
    pub(crate) fn key(&self) -> Option<&str> {
        match self {
            Self::Usage(_) | Self::List(_) | Self::UnknownHolder(_) => None,
            Self::Lock(error) => error.key(),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Lock(error)
    }
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(message) | Self::UnknownHolder(message) => f.write_str(message),
            Self::Lock(error) => f.write_str(&format::error_chain(error)),
            Self::List(error) => {
                let subject = format!("lock {:?} is unavailable", error.key().unwrap_or_default());
                f.write_str(&format::error_chain(error).replacen(
                    &subject,
                    "cannot list the locks",
                    1,
                ))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_table_in_guide_matches_help() {
        let guide = include_str!("../../../docs/cli.md");
        let (_, table) = guide.split_once("| exit code | |\n|---|---|\n").unwrap();
        let rows = table.lines().take_while(|line| line.starts_with('|'));
        let expected = DESCRIPTIONS
            .iter()
            .map(|(code, description)| format!("| {} | {description} |", code_label(*code)));
        assert_eq!(rows.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
}
