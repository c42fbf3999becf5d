//! Whether a connection is still in use.
//!
//! A status only moves forward, from `Open` to `Retired` to `Broken`, and reconnecting creates a connection with a new
//! ID. So if a [`ConnectionId`] is [still open](PipelineStatus::is_open), the same connection has been in use since any reply
//! that carried that ID. A single server cannot have restarted meanwhile, because that ends its connections.
//! `ConnectionState::is_current` relies on this.

use std::{
    mem,
    sync::atomic::{AtomicU64, Ordering},
};

use tokio::time::Instant;

use crate::{claim::command::ConnectionId, protocol::error::Failure};

/// Returns an ID that no other connection of this process has. The serial number 0 is reserved for in-memory nodes.
pub(super) fn next_connection_id(is_single_server: bool) -> ConnectionId {
    static NEXT_SERIAL: AtomicU64 = AtomicU64::new(1);
    ConnectionId { serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed), is_single_server }
}

pub(super) enum PipelineStatus {
    Open,
    /// Replies may still arrive. The only new requests are undos, the backlog, and commands that are sent again in
    /// another encoding.
    Retired(Retirement),
    /// The connection has ended, so no more replies can arrive. It counts as retired too.
    Broken(Retirement),
}

/// When and why a connection was retired.
#[derive(Clone, Debug)]
pub(super) struct Retirement {
    pub(super) since: Instant,
    pub(super) cause: Failure,
    /// Number of consecutive failed connections, which determines the back-off.
    pub(super) failure_count: u32,
}

impl PipelineStatus {
    pub(super) const fn is_open(&self) -> bool {
        matches!(self, Self::Open)
    }

    pub(super) const fn is_broken(&self) -> bool {
        matches!(self, Self::Broken(_))
    }

    pub(super) const fn retirement(&self) -> Option<&Retirement> {
        match self {
            Self::Open => None,
            Self::Retired(retirement) | Self::Broken(retirement) => Some(retirement),
        }
    }

    /// Moves from `Open` to `Retired`. An earlier retirement is kept.
    pub(super) fn retire(&mut self, retirement: Retirement) {
        if self.is_open() {
            *self = Self::Retired(retirement);
        }
    }

    /// Moves to `Broken`. An earlier retirement is kept.
    pub(super) fn mark_broken(&mut self, retirement: Retirement) {
        *self = Self::Broken(match mem::replace(self, Self::Open) {
            Self::Open => retirement,
            Self::Retired(earlier) | Self::Broken(earlier) => earlier,
        });
    }
}
