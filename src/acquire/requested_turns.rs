//! The keys on which one request has requested the turn (`protocol/lua/turn.lua`).
//!
//! A request for one key has at most one entry. A request for any key of a group has up to [`MAX_TURNS`], however large
//! the group is, so that it sends few commands for them and reserves few free locks.
//!
//! A turn on a key that is held for long is useless, but a request cannot know how long a hold will last. So an entry
//! can be replaced once it is half as old as the request. The entries thus last longer and longer, until one outlasts
//! a hold.
//!
//! On a key without an entry, the request only yields. After a notice it tries the released key, so it gets turns where
//! keys change hands. Scans and subscriptions still cover the whole group.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::failure::AttemptError;
use crate::{
    claim::command::Precedence,
    engine::{Engine, claim_guard::ClaimGuard, turn_guard::TurnGuard},
    types::key::Key,
};

pub(super) const MAX_TURNS: usize = 4;
/// A turn that was requested this long ago is requested again, so that the waiter's next poll renews it on the nodes.
const REFRESH_AGE: Duration = Duration::from_secs(1);

/// Dropping this gives up the turns.
#[derive(Debug)]
pub(super) struct RequestedTurns {
    /// When the request began.
    started: Instant,
    /// Oldest first.
    entries: Vec<RequestedTurn>,
}

#[derive(Debug)]
struct RequestedTurn {
    key: Arc<Key>,
    guard: TurnGuard,
    added_at: Instant,
    last_requested_at: Instant,
    /// Whether the last attempt got the turn. If not, an older waiter has it.
    has_turn: bool,
}

impl RequestedTurns {
    pub(super) const fn new(started: Instant) -> Self {
        Self { started, entries: Vec::new() }
    }

    /// Records that an attempt on `key` is about to be made, and returns its precedence. That is `wanted`, unless there
    /// is no room for another turn.
    pub(super) fn begin_attempt(
        &mut self,
        engine: &Engine,
        key: &Arc<Key>,
        wanted: Precedence,
    ) -> Precedence {
        let Precedence::Request { since } = wanted else { return wanted };
        let now = Instant::now();
        if let Some(index) = self.position(key) {
            self.entries[index].last_requested_at = now;
            return wanted;
        }
        if self.entries.len() == MAX_TURNS {
            let Some(index) = self.replaceable(now) else { return Precedence::Yield };
            self.entries.remove(index);
        }
        let guard = engine.turns.register(key.clone(), since);
        let key = key.clone();
        self.entries.push(RequestedTurn {
            key,
            guard,
            added_at: now,
            last_requested_at: now,
            has_turn: false,
        });
        wanted
    }

    /// Records the outcome of an attempt on `key`. A success gives up all turns.
    pub(super) fn end_attempt(
        &mut self,
        key: &Key,
        precedence: Precedence,
        outcome: &Result<ClaimGuard, AttemptError>,
    ) {
        // Only an attempt that requests the turn gets it, or deletes it with its grant.
        let is_request = matches!(precedence, Precedence::Request { .. });
        match (outcome, self.position(key).filter(|_| is_request)) {
            (Ok(claim_guard), Some(index)) => {
                self.entries.remove(index).guard.finish(claim_guard.claim());
            }
            (Err(failure), Some(index)) => self.entries[index].has_turn = failure.hints.has_turn,
            (_, None) => {}
        }
        if outcome.is_ok() {
            self.give_up_all();
        }
    }

    pub(super) fn give_up_all(&mut self) {
        self.entries.clear();
    }

    /// The keys on which the request has the turn.
    pub(super) fn keys_with_turn(&self) -> impl Iterator<Item = &Arc<Key>> {
        self.entries.iter().filter(|entry| entry.has_turn).map(|entry| &entry.key)
    }

    /// Whether to request the turn on `key`, which is held and was last seen to change hands at `changed_at`.
    pub(super) fn should_request(
        &self,
        key: &Key,
        changed_at: Option<Instant>,
        now: Instant,
    ) -> bool {
        if let Some(index) = self.position(key) {
            let last_requested_at = self.entries[index].last_requested_at;
            return changed_at > Some(last_requested_at) || now >= last_requested_at + REFRESH_AGE;
        }
        let is_full = self.entries.len() == MAX_TURNS;
        let has_changed =
            self.entries.last().is_some_and(|newest| changed_at > Some(newest.added_at));
        if is_full {
            has_changed && self.replaceable(now).is_some()
        } else {
            has_changed || self.keys_with_turn().next().is_none()
        }
    }

    fn position(&self, key: &Key) -> Option<usize> {
        self.entries.iter().position(|entry| entry.key.name == key.name)
    }

    /// The entry that can be replaced.
    fn replaceable(&self, now: Instant) -> Option<usize> {
        let max_age = now.saturating_duration_since(self.started) / 2;
        let without_turn = self.entries.iter().position(|entry| !entry.has_turn);
        without_turn
            .or_else(|| self.entries.iter().position(|entry| now >= entry.added_at + max_age))
    }
}
