//! What happens while a command is run, for people and as JSON.

use std::{
    fmt::{self, Display},
    time::Duration,
};

use serde::Serialize;

use super::{
    format::{printable, short_duration},
    holder::HolderInfo,
};
use crate::commands::doctor::SharedSettings;

/// An event; in JSON its name is in `event`.
#[derive(Debug, Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub(crate) enum Event {
    /// The lock is somebody else's.
    Waiting {
        key: String,
        #[serde(flatten)]
        holding: HolderInfo,
    },
    /// Too few servers answer, and it is tried again.
    Unreachable { key: String, message: String },
    /// They answer again.
    Reachable { key: String },
    /// The lock is ours. `waited`: we have said that we were waiting.
    Acquired {
        key: String,
        owner: String,
        fencing_token: u64,
        #[serde(skip)]
        waited: bool,
    },
    /// We lead.
    Elected { key: String, leader: String, term: u64 },
    /// The servers cannot hold an election now. It is tried again.
    NotElected { key: String, message: String },
    /// The lock was not to be had.
    NotAcquired {
        key: String,
        #[serde(flatten)]
        holding: HolderInfo,
        message: String,
    },
    /// The command has succeeded lately, and is to do so once.
    Done { key: String, forgotten_in_ms: Option<u64> },
    /// A signal ended the waiting.
    Interrupted { key: String, signal: i32 },
    /// A renewal failed after one that worked.
    RenewalFailed { key: String, remaining_ms: u64, message: String },
    /// A renewal worked after one that failed.
    Renewed { key: String },
    /// The command is told to end, because the lock has ended or is about to.
    Ending { key: String, reason: TerminationReason, remaining_ms: u64 },
    /// The command and all of its group has ended. `remaining_ms`: what is left of the lock.
    Ended { key: String, remaining_ms: u64 },
    /// The lock was renewed after the command had been told to end.
    RenewedTooLate { key: String },
    /// The command has left something running, which is told to end.
    EndingLeftovers { key: String },
    /// What was sent KILL is there all the same.
    NotKilled { key: String },
    /// The command runs as another user, so that a signal could not be passed on.
    NotSignalled { key: String, signal: i32 },
    /// The command was stopped because it wants the terminal, which is somebody else's now.
    NeedsTerminal { key: String },
    /// Somebody wanted to suspend the command.
    NotSuspended { key: String },
    /// The command has ended by itself, and the lock is released.
    Released { key: String, exit_code: u8 },
    /// The command has ended by itself, but the servers did not confirm the release.
    NotReleased { key: String, message: String },
    /// The command has succeeded, but the servers did not confirm that they will remember.
    NotRemembered { key: String, message: String },
    /// The command exited with 0 after TERM or INT, which `--once` does not count as success.
    NotDone { key: String, signal: i32 },
    /// The lock had ended before the command did.
    Unprotected { key: String },
    /// A setting is probably not what was meant.
    Warning { message: String },
    /// What hosts that share locks have in common.
    Settings(SharedSettings),
    /// Something else went wrong.
    Failed { message: String, exit_code: u8 },
}

/// Why a command is told to end.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TerminationReason {
    /// The lock ends soon and could not be renewed.
    NotRenewed,
    /// The lock has ended unnoticed, as when the machine was suspended.
    Expired,
    /// Its key is gone or another's.
    Taken,
    /// It has lasted as long as it may (`--max-hold`).
    MaxHold,
}

impl Event {
    pub(crate) const fn failed(message: String, exit_code: u8) -> Self {
        Self::Failed { message, exit_code }
    }

    /// What `--quiet` spares people.
    pub(crate) const fn is_progress(&self) -> bool {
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
                | Self::Released { .. }
                | Self::Settings(_)
        )
    }

    /// What only programs want to know.
    pub(crate) const fn is_routine(&self) -> bool {
        matches!(self, Self::Acquired { waited: false, .. } | Self::Released { .. })
    }
}

impl Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting { key, holding } => {
                write!(f, "waiting for {}, {holding}", printable(key))
            }
            Self::Unreachable { key, message } => {
                write!(f, "still waiting for {}: {message}", printable(key))
            }
            Self::Reachable { key } => {
                write!(f, "the servers answer again; waiting for {}", printable(key))
            }
            Self::Acquired { key, fencing_token, .. } => {
                write!(f, "acquired {}, fencing token {fencing_token}", printable(key))
            }
            Self::Elected { key, term, .. } => write!(f, "leading {}, term {term}", printable(key)),
            Self::NotElected { key, message } => {
                write!(f, "cannot campaign for {} now, trying again: {message}", printable(key))
            }
            Self::NotAcquired { key, holding, .. }
                if holding.held_by.is_some() && !holding.done =>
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
            Self::Settings(settings) => settings.fmt(f),
            Self::Warning { message } | Self::Failed { message, .. } => f.write_str(message),
            event => event.fmt_termination(f),
        }
    }
}

impl Event {
    /// How it ends.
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
                    TerminationReason::MaxHold => f.write_str("ending the command: it has reached --max-hold"),
                }
            }
            Self::Ended { remaining_ms: 0, .. } => f.write_str("the command ended after the lock was lost"),
            Self::Ended { remaining_ms, .. } => {
                write!(f, "the command ended {} before the lock expired", format_ms(*remaining_ms))
            }
            Self::RenewedTooLate { key } => {
                write!(f, "{} was renewed after all, but the command had already been told to end", printable(key))
            }
            Self::EndingLeftovers { .. } => f.write_str("ending processes that the command left running"),
            Self::NotKilled { .. } => f.write_str("a process of the command is still there after KILL"),
            Self::NotSignalled { signal, .. } => {
                write!(f, "signal {signal} did not reach the command, which runs as another user: run redlatch itself as that user")
            }
            Self::NeedsTerminal { .. } => {
                f.write_str("the command is waiting for the terminal: bring it to the foreground, or redirect its input")
            }
            Self::NotSuspended { .. } => f.write_str("a command that holds a lock cannot be suspended"),
            Self::NotReleased { key, message } => {
                write!(f, "could not confirm the release of {}; it may stay locked until its TTL expires: {message}", printable(key))
            }
            Self::NotRemembered { key, message } => {
                write!(f, "could not confirm that {} is marked as done; the command may run again: {message}", printable(key))
            }
            Self::NotDone { key, signal } => {
                write!(f, "{} is not marked as done: the command was interrupted by signal {signal}, and may run again", printable(key))
            }
            Self::Unprotected { key } => {
                write!(f, "{} was lost before the command ended: the last part of it ran without the lock", printable(key))
            }
            Self::Released { key, .. } => write!(f, "released {}", printable(key)),
            // The others come before the end, and are put above.
            _ => Ok(()),
        }
    }
}

fn format_ms(ms: u64) -> String {
    short_duration(Duration::from_millis(ms))
}
