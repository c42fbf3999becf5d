//! The event log of a schedule. Each line has a time, a source and a message.

use std::{fmt::Display, sync::Mutex, time::Duration};

use super::process::now;
use crate::rt::lock;

/// Whether to record the trace. Formatting it takes longer than the rest of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tracing {
    On,
    Off,
}

#[derive(Debug)]
pub(super) struct Trace {
    tracing: Tracing,
    start: tokio::time::Instant,
    lines: Mutex<Vec<String>>,
}

impl Trace {
    pub(super) fn start(tracing: Tracing) -> Self {
        Self { tracing, start: now(), lines: Mutex::default() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        now() - self.start
    }

    pub(super) fn log(&self, source: impl Display, message: impl Display) {
        if self.tracing == Tracing::Off {
            return;
        }
        let millis = self.elapsed().as_secs_f64() * 1e3;
        lock(&self.lines).push(format!("{millis:>12.3} ms  {source:<9} {message}"));
    }

    pub(super) fn lines(&self) -> Vec<String> {
        lock(&self.lines).clone()
    }
}
