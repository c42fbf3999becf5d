//! How a lane stands: with a connection, without one, or opening one.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{connection::Connection, entry::Entry, queue::End};
use crate::{
    claim::command::Via,
    protocol::error::Failure,
    types::retry::{below, doubled},
};

pub(crate) struct LaneState {
    pub(crate) phase: Phase,
    /// What waits for a connection, in the order in which it came.
    pub(crate) waiting: VecDeque<Entry>,
    /// The connections out of use on which something may yet be carried out.
    retired: Vec<Arc<Connection>>,
    /// Nobody will ask anything any more.
    pub(crate) is_closing: bool,
}

/// Whether there is a connection.
pub(crate) enum Phase {
    Up(Arc<Connection>),
    /// There is none, and none is being opened.
    Down(End),
    /// One is being opened, after so many that came to nothing; after a failure nobody waits for it but the call that began
    /// it.
    Connecting {
        failures: u32,
        cause: Failure,
    },
    /// There is one that has been silent for long. It is being proved or replaced, and everybody waits for that.
    Proving(Arc<Connection>),
}

/// Where something that is asked goes.
pub(crate) enum Way {
    /// To this connection.
    On(Arc<Connection>, Entry),
    /// It waits for one that is being opened.
    Waits,
    /// It waits for one that is to be opened now.
    Opens(Dial),
    Nowhere(Entry, Failure),
}

/// A connection is to be opened, after so many that came to nothing, unless this one proves alive.
pub(crate) struct Dial {
    pub(crate) failures: u32,
    pub(crate) doubted: Option<Arc<Connection>>,
}

impl LaneState {
    pub(crate) fn new() -> Self {
        let end = End { since: Instant::now(), cause: Failure::NotConnected, failures: 0 };
        Self {
            phase: Phase::Down(end),
            waiting: VecDeque::new(),
            retired: Vec::new(),
            is_closing: false,
        }
    }

    /// Finds the way for something that is asked.
    ///
    /// A caller that finds the lane down has a new connection opened and waits for it. The others wait too, unless the node has
    /// failed us before: then they fail fast, so that a dead node costs one caller per back-off.
    pub(crate) fn way(&mut self, entry: Entry) -> Way {
        self.undo(&entry);
        match &self.phase {
            Phase::Up(connection) => return Way::On(connection.clone(), entry),
            Phase::Proving(_) | Phase::Connecting { failures: 0, .. } => {
                self.waiting.push_back(entry);
                return Way::Waits;
            }
            Phase::Connecting { cause, .. } => return Way::Nowhere(entry, cause.clone()),
            Phase::Down(_) => {}
        }
        match self.reopen() {
            Ok(dial) => {
                self.waiting.push_back(entry);
                Way::Opens(dial)
            }
            Err(cause) => Way::Nowhere(entry, cause),
        }
    }

    /// Has a connection prove that it is alive. `Err`: it is not the one in use any more.
    pub(crate) fn doubt(&mut self, doubted: Arc<Connection>, entry: Entry) -> Result<Dial, Entry> {
        match &self.phase {
            Phase::Up(current) if Arc::ptr_eq(current, &doubted) => {}
            _ => return Err(entry),
        }
        self.waiting.push_back(entry);
        self.phase = Phase::Proving(doubted.clone());
        Ok(Dial { failures: doubted.failures(), doubted: Some(doubted) })
    }

    /// Whether a connection is the one in use. One that is being proved still is: it may bring the answers to what was asked
    /// just before.
    pub(crate) fn stands(&self, via: Via) -> bool {
        self.current().is_some_and(|current| current.via == via && current.end().is_none())
    }

    /// Undoes on the connections out of use what a release is about: on its own connection, and only there, an undo cannot
    /// overtake what it undoes.
    pub(crate) fn undo(&self, entry: &Entry) {
        if let Some(release) = entry.release() {
            self.retired.iter().for_each(|connection| connection.undo(release));
        }
    }

    /// Notes that the connection is out of use, if it is by now.
    pub(crate) fn note_end(&mut self) {
        let Phase::Up(connection) = &self.phase else { return };
        if let Some(end) = connection.end() {
            let connection = connection.clone();
            self.retire(connection);
            self.phase = Phase::Down(end);
        }
    }

    /// Keeps a connection out of use as long as something may be carried out there.
    pub(crate) fn retire(&mut self, connection: Arc<Connection>) {
        // Its driver may have nothing more to do.
        connection.flush();
        self.retired.retain(|connection| !connection.is_broken());
        self.retired.push(connection);
    }

    /// Begins to open a connection, if there is none and the back-off is over. `Err`: why there is none.
    pub(crate) fn reopen(&mut self) -> Result<Dial, Failure> {
        let Phase::Down(End { failures, since, cause }) = &self.phase else {
            return Err(Failure::NotConnected);
        };
        let failures = *failures;
        let cause = cause.clone();
        if since.elapsed() < back_off(failures) {
            return Err(cause);
        }
        self.phase = Phase::Connecting { failures, cause };
        Ok(Dial { failures, doubted: None })
    }

    /// When a new connection is to be opened, if there is none: a little late, so that not all processes come at once.
    pub(crate) fn opens_at(&self) -> Option<Instant> {
        let Phase::Down(End { failures, since, .. }) = &self.phase else { return None };
        let pause = back_off(*failures);
        Some(*since + pause + below(pause / 4))
    }

    pub(crate) fn close(&mut self) {
        self.is_closing = true;
        // What waits for a proof still needs the connection. The end of the proof closes the lane once more.
        if !matches!(self.phase, Phase::Proving(_)) {
            self.connections().for_each(|connection| connection.close());
        }
    }

    /// The one in use, and those out of use.
    pub(crate) fn connections(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.current().into_iter().chain(&self.retired)
    }

    const fn current(&self) -> Option<&Arc<Connection>> {
        match &self.phase {
            Phase::Up(connection) | Phase::Proving(connection) => Some(connection),
            Phase::Down(_) | Phase::Connecting { .. } => None,
        }
    }
}

/// The pause after so many failures in a row: none at first, then doubling from 50 ms to 1 s.
fn back_off(failures: u32) -> Duration {
    match failures {
        0 => Duration::ZERO,
        failures => LONGEST_BACK_OFF.min(doubled(FIRST_BACK_OFF, failures - 1)),
    }
}

const FIRST_BACK_OFF: Duration = Duration::from_millis(50);
const LONGEST_BACK_OFF: Duration = Duration::from_secs(1);
