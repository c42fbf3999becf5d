//! The events that are written to stderr, as text or as JSON.
//!
//! "The command" is the child process that `redlatch run` or `redlatch lead` starts under the lock. In all variants,
//! `holding` describes the lock's current holder.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use redlatch::LockStatus;
use serde::Serialize;

use super::{
    format::{printable, short_duration},
    holder::HolderInfo,
    settings::SharedSettings,
};

/// Why a reader does not get a lock that only readers hold, according to the lock's `status`.
pub(crate) fn reader_refusal(status: &LockStatus) -> &'static str {
    match status.writer_waiting_since() {
        Some(_) => "a writer is waiting",
        None => "a writer came first, or there are too many readers",
    }
}

/// An event. In JSON, the `event` field holds the name of the variant.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub(crate) enum Event {
    /// Another owner holds the lock. `reader_refusal` is set if this process is a reader, and so are the holders.
    Waiting {
        key: String,
        #[serde(flatten)]
        holding: HolderInfo,
        #[serde(skip)]
        reader_refusal: Option<&'static str>,
    },
    /// Too few servers are reachable. The wait continues.
    Unreachable { key: String, message: String },
    /// The outage is over.
    Reachable { key: String },
    /// The lock was acquired. `waited` is `true` if a holder or an outage was reported during the wait.
    Acquired {
        key: String,
        owner: String,
        fencing_token: u64,
        #[serde(skip)]
        waited: bool,
    },
    /// This process became the leader.
    Elected { key: String, leader: String, term: u64 },
    /// An attempt to become the leader failed because of an outage, and will be retried.
    NotElected { key: String, message: String },
    /// The lock is held, marked as done or left to an earlier waiter, so `redlatch run` does not run the command.
    NotAcquired {
        key: String,
        #[serde(flatten)]
        holding: HolderInfo,
        message: String,
    },
    /// `--once` skipped the command, because it succeeded recently. It can run again after `forgotten_in_ms`.
    Done { key: String, forgotten_in_ms: Option<u64> },
    /// A signal ended the wait for the lock.
    Interrupted { key: String, signal: i32 },
    /// Renewals have started to fail.
    RenewalFailed { key: String, remaining_ms: u64, message: String },
    /// A renewal succeeded after a failure.
    Renewed { key: String },
    /// The command is sent TERM, because the lock is lost or about to expire.
    Ending { key: String, reason: TerminationReason, remaining_ms: u64 },
    /// All processes of the command have ended. `remaining_ms` is the lock's remaining validity.
    Ended { key: String, remaining_ms: u64 },
    /// The lock was renewed after the command had been sent TERM.
    RenewedTooLate { key: String },
    /// The command has succeeded, and other processes of its group are still running.
    WaitingForLeftovers { key: String },
    /// Processes that outlived the command are sent TERM.
    EndingLeftovers { key: String },
    /// A process survived KILL.
    NotKilled { key: String },
    /// A signal could not be forwarded, because the command runs as another user.
    NotSignalled { key: String, signal: i32 },
    /// The command was stopped for accessing the terminal while redlatch is in the background.
    NeedsTerminal { key: String },
    /// An attempt to suspend redlatch or the command was ignored.
    NotSuspended { key: String },
    /// The command exited, and the lock was released.
    Released { key: String, exit_code: u8 },
    /// The command exited, but the servers did not confirm the release.
    NotReleased { key: String, message: String },
    /// Like `NotReleased`, for a release that was to keep the key for `--min-hold`.
    #[serde(rename = "not-released")]
    MinHoldUnconfirmed { key: String, message: String },
    /// The command succeeded under `--once`, but the servers did not confirm that the key is marked as done.
    NotRemembered { key: String, message: String },
    /// The command exited with 0, but TERM, INT or QUIT interrupted the job, which `--once` does not count as success.
    NotDone { key: String, signal: i32 },
    /// The lock was lost before the command ended.
    Unprotected { key: String },
    /// A setting is probably wrong, a wait may deadlock, the watchdog could not be started, `list` reached its limit, or
    /// `leader --watch` cannot query.
    Warning { message: String },
    /// The library logged an event about one node, such as that it is unreachable.
    Node { node: String, message: String },
    /// The settings that must match on all hosts that share locks.
    Settings(SharedSettings),
    /// Any other error.
    Failed { message: String, exit_code: u8 },
}

/// Why the command is terminated.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TerminationReason {
    /// The lock could not be renewed and is about to expire.
    NotRenewed,
    /// The lock has already expired, for example while the machine was suspended.
    Expired,
    /// The key was deleted or has another owner.
    Taken,
    /// Only the grace time is left until `--max-hold` ends the lock.
    MaxHold,
}

impl Event {
    pub(crate) const fn failed(message: String, exit_code: u8) -> Self {
        Self::Failed { message, exit_code }
    }

    /// Whether `--quiet` suppresses the event.
    pub(super) const fn is_hidden_by_quiet(&self) -> bool {
        matches!(
            self,
            Self::Waiting { .. }
                | Self::Acquired { .. }
                | Self::Elected { .. }
                | Self::Unreachable { .. }
                | Self::Reachable { .. }
                | Self::NotAcquired { .. }
                | Self::Done { .. }
                | Self::Interrupted { .. }
                | Self::WaitingForLeftovers { .. }
                | Self::Released { .. }
                | Self::Settings(_)
        )
    }

    /// Whether the event is shown only with `--verbose`.
    pub(super) const fn is_verbose_only(&self, is_json: bool) -> bool {
        match self {
            Self::Node { .. } => true,
            Self::Acquired { waited: false, .. } | Self::Released { .. } => !is_json,
            _ => false,
        }
    }
}

impl Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting { key, holding, reader_refusal: Some(reason) } => {
                write!(f, "waiting for {}, {}: {reason}", printable(key), holding.summary())
            }
            Self::Waiting { key, holding, .. } => {
                write!(f, "waiting for {}, {holding}", printable(key))
            }
            Self::Unreachable { key, message } => {
                write!(f, "still waiting for {}: {message}", printable(key))
            }
            Self::Reachable { key } => {
                write!(f, "the servers are reachable again; waiting for {}", printable(key))
            }
            Self::Acquired { key, fencing_token, .. } => {
                write!(f, "acquired {}, fencing token {fencing_token}", printable(key))
            }
            Self::Elected { key, term, .. } => write!(f, "leading {}, term {term}", printable(key)),
            Self::NotElected { key, message } => {
                write!(f, "cannot campaign for {} now, trying again: {message}", printable(key))
            }
            Self::NotAcquired { key, holding, .. }
                if holding.held_by.is_some() && !holding.done && !holding.is_shared() =>
            {
                write!(f, "did not acquire {}, {holding}", printable(key))
            }
            Self::NotAcquired { message, .. } => f.write_str(message),
            Self::Done { key, forgotten_in_ms } => {
                write!(f, "{} is already done", printable(key))?;
                let remaining = forgotten_in_ms.map(format_ms);
                remaining.map_or(Ok(()), |remaining| write!(f, "; it can run again in {remaining}"))
            }
            Self::Interrupted { key, signal } => {
                write!(f, "stopped waiting for {} on signal {signal}", printable(key))
            }
            Self::RenewalFailed { key, remaining_ms, message } => {
                let remaining = format_ms(*remaining_ms);
                write!(
                    f,
                    "could not renew {}, which expires in {remaining}: {message}",
                    printable(key)
                )
            }
            Self::Renewed { key } => write!(f, "renewed {} again", printable(key)),
            Self::Node { node, message } => write!(f, "{node}: {message}"),
            Self::Settings(settings) => settings.fmt(f),
            Self::Warning { message } | Self::Failed { message, .. } => f.write_str(message),
            event => event.fmt_termination(f),
        }
    }
}

impl Event {
    /// Formats the events about the end of the command.
    fn fmt_termination(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ending { key, reason, remaining_ms } => {
                let key = printable(key);
                match reason {
                    TerminationReason::NotRenewed => {
                        let remaining = format_ms(*remaining_ms);
                        write!(f, "ending the command: {key} could not be renewed and expires in {remaining}")
                    }
                    TerminationReason::Expired => write!(f, "ending the command: {key} has expired"),
                    TerminationReason::Taken => write!(f, "ending the command: {key} was taken away"),
                    TerminationReason::MaxHold => {
                        let remaining = format_ms(*remaining_ms);
                        write!(f, "ending the command: --max-hold ends the lock in {remaining} (--grace sets how early TERM is sent)")
                    }
                }
            }
            Self::Ended { remaining_ms: 0, .. } => f.write_str("the command ended after the lock was lost"),
            Self::Ended { remaining_ms, .. } => {
                write!(f, "the command ended {} before the lock expired", format_ms(*remaining_ms))
            }
            Self::RenewedTooLate { key } => {
                write!(f, "{} was renewed after all, but the command was already being terminated", printable(key))
            }
            Self::WaitingForLeftovers { .. } => f.write_str("waiting for processes that the command left running"),
            Self::EndingLeftovers { .. } => {
                f.write_str("ending processes that the command left running; their work may be incomplete")
            }
            Self::NotKilled { .. } => f.write_str("a process of the command is still running after KILL"),
            Self::NotSignalled { signal, .. } => {
                write!(f, "signal {signal} did not reach the command, which runs as another user: run redlatch itself as that user")
            }
            Self::NeedsTerminal { .. } => {
                f.write_str("the command is waiting for the terminal: bring it to the foreground, or redirect its input")
            }
            Self::NotSuspended { .. } => f.write_str("a command that holds a lock cannot be suspended"),
            event => event.fmt_release(f),
        }
    }

    /// Formats the events about the release.
    fn fmt_release(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotReleased { key, message } => {
                write!(
                    f,
                    "could not confirm the release of {}; it may stay locked until its TTL expires: {message}",
                    printable(key)
                )
            }
            Self::MinHoldUnconfirmed { key, message } => {
                write!(f, "could not confirm the release of {}; {message}", printable(key))
            }
            Self::NotRemembered { key, message } => {
                write!(
                    f,
                    "could not confirm that {} is marked as done; the command may run again: {message}",
                    printable(key)
                )
            }
            Self::NotDone { key, signal } => {
                write!(
                    f,
                    "{} is not marked as done: the command was interrupted by signal {signal}, and may run again",
                    printable(key)
                )
            }
            Self::Unprotected { key } => {
                write!(
                    f,
                    "{} was lost before the command ended: the last part of it ran without the lock",
                    printable(key)
                )
            }
            Self::Released { key, .. } => write!(f, "released {}", printable(key)),
            // `Display::fmt` handles all other events.
            _ => Ok(()),
        }
    }
}

fn format_ms(ms: u64) -> String {
    short_duration(Duration::from_millis(ms))
}
