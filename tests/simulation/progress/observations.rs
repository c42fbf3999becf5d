//! What the oracle records for the progress checks.

use std::collections::{BTreeMap, BTreeSet};

use super::{Races, subject::Subject};
use crate::{
    claim::command::{Command, Conflict, Precedence, Response},
    rt::lock,
    simulation::oracle::Oracle,
};

#[derive(Default)]
pub(in crate::simulation) struct Observations {
    /// The number of acquires that each server has run.
    acquires: BTreeMap<String, usize>,
    /// The highest fencing counter that any server has granted.
    highest_counter: u64,
    races: Races,
    /// The turns that were given up, by server and start of the request.
    left_turns: BTreeSet<(String, u64)>,
    /// The attempts that a server has granted, by start of the request and proposed token.
    granted_attempts: BTreeSet<(u64, u64)>,
    has_stale_turn: bool,
}

impl Observations {
    /// Records a command that `server` has run.
    pub(in crate::simulation) fn record(
        &mut self,
        server: &str,
        command: Command,
        response: &Response,
    ) {
        // An unfenced attempt sends a plain `SET`, without a proposal, and repeats it as a script if that is refused.
        if matches!(command, Command::Acquire { proposal: 1.., .. }) {
            *self.acquires.entry(server.to_owned()).or_default() += 1;
        }
        if let Response::Granted { token } = response {
            self.highest_counter = self.highest_counter.max(*token);
        }
        match (command, response) {
            (Command::LeaveTurn { since }, _) => {
                self.left_turns.insert((server.to_owned(), since));
            }
            (
                Command::Acquire { precedence: Precedence::Request { since }, proposal, .. },
                Response::Granted { .. },
            ) => {
                self.granted_attempts.insert((since, proposal));
            }
            (
                Command::Acquire { precedence: Precedence::Request { since }, proposal, .. },
                Response::Refused { conflict: Conflict::HasTurn, .. },
            ) => {
                self.has_stale_turn |= self.granted_attempts.contains(&(since, proposal))
                    && self.left_turns.contains(&(server.to_owned(), since));
            }
            _ => {}
        }
    }
}

impl Oracle {
    /// The number of acquires that each server has run since the last call.
    pub(super) fn take_acquires(&self) -> BTreeMap<String, usize> {
        std::mem::take(&mut lock(&self.state).progress.acquires)
    }

    pub(super) fn highest_counter(&self) -> u64 {
        lock(&self.state).progress.highest_counter
    }

    /// Whether a server has given the turn to a request that had already given it up there, after other servers
    /// had granted the same attempt.
    pub(super) fn has_stale_turn(&self) -> bool {
        lock(&self.state).progress.has_stale_turn
    }

    pub(super) fn record_race(&self, subject: Subject, has_winner: bool) {
        lock(&self.state).progress.races.record(subject, has_winner);
    }

    pub(in crate::simulation) fn races(&self) -> Races {
        lock(&self.state).progress.races.clone()
    }
}
