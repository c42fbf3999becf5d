//! The ways in which `redlatch run` can end without its lock.

use std::time::Duration;

use rustix::process::Signal;

use crate::{
    exit::{self, Failure},
    output::holder::HolderInfo,
};

/// Why the lock was not acquired.
#[derive(Debug)]
pub(super) enum NotAcquired {
    Signal(Signal),
    Failure(Failure),
    /// With `--once`: another process is running the command.
    RunningElsewhere {
        holder: Option<String>,
    },
    /// Without `--once`: the key holds a done mark.
    MarkedDone(Box<HolderInfo>),
    /// With `--once`: the command has already succeeded, and the done mark expires after `retry_after`.
    Done {
        retry_after: Option<Duration>,
    },
}

impl NotAcquired {
    /// Whether the request has given up because others hold the lock.
    pub(super) fn is_held(&self) -> bool {
        match self {
            Self::Failure(failure) => failure.code() == exit::HELD,
            Self::RunningElsewhere { .. } => true,
            Self::Signal(_) | Self::MarkedDone(_) | Self::Done { .. } => false,
        }
    }
}

impl<T: Into<Failure>> From<T> for NotAcquired {
    fn from(failure: T) -> Self {
        Self::Failure(failure.into())
    }
}
