//! What a claim knows of its renewals: when the next is due, what it sends, and how the last has fared.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    Claim,
    command::{Command, Touch},
    failing::Failing,
    hold::{Extension, Held},
    origin::Renewal,
    shortage::Shortage,
};
use crate::rt::{clock, lock};

impl Claim {
    /// How the lock is renewed, if it is.
    pub(crate) fn renewal(&self) -> Option<&Renewal> {
        self.renewal.get().map(|renewal| &**renewal)
    }

    /// Wishes the lock to be renewed, unless it is already.
    pub(crate) fn renew_by(&self, renewal: Arc<Renewal>) {
        self.renewal.get_or_init(|| renewal);
    }

    /// When the lock is due to be renewed, if `renewal` is how.
    pub(crate) fn due_by(&self, renewal: &Renewal, now: Instant) -> Option<Instant> {
        let (ttl, valid_until) = self.held(|held| (held.ttl, held.valid_until))?;
        let valid = self.drift.usable(ttl);
        // The time counts from when the TTL was asked for. The answer may have come much later.
        let extended_at = valid_until.checked_sub(valid)?.min(now);
        Some(renewal.next(extended_at, ttl, valid))
    }

    /// For how long a renewal extends the lock from `now` on. `None`: it may be held no longer than it is.
    pub(crate) fn next_extension(&self, now: Instant) -> Option<Extension> {
        let Some(max_hold) = self.renewal().and_then(|renewal| renewal.max_hold) else {
            return Some(Extension { ttl: self.ttl(), is_last: false });
        };
        self.held(|held| held.last_extension(now, max_hold, self.drift))?
    }

    /// The command that extends the lock.
    pub(crate) fn touch(&self, ttl: Duration, mode: Touch) -> Command {
        self.expect_until(clock::now(), ttl);
        Command::Touch { ttl: Some(ttl), token: self.fencing_token().get(), mode }
    }

    /// The nodes from which the key is gone and where it may be put back. From here on they may hold it again.
    pub(crate) fn heal_where_gone(&self) -> Vec<usize> {
        let mut state = lock(&self.state);
        let ballots = state.ballots.iter_mut().enumerate();
        ballots.filter_map(|(node, ballot)| ballot.vote.heal().then_some(node)).collect()
    }

    /// Notes that a renewal succeeded.
    pub(crate) fn renewed(&self) {
        lock(&self.state).failing = None;
    }

    /// Notes that a renewal failed. Returns whether that is to be told.
    pub(crate) fn note_failed(&self, failed: Shortage) -> bool {
        let mut state = lock(&self.state);
        let now = clock::now();
        let is_near_end = state.held.as_ref().is_some_and(|held| held.alarm() <= now);
        let failing = state.failing.get_or_insert_with(|| Failing::new(failed.clone(), now).into());
        failing.note(failed, now, is_near_end)
    }

    /// The failure of the last renewal, if that is to be told again before the lock ends.
    pub(crate) fn last_warning(&self) -> Option<Shortage> {
        let mut state = lock(&self.state);
        let failing = state.failing.as_mut()?;
        failing.is_due(clock::now(), true).then(|| failing.last())
    }

    /// Why the last renewal failed, if it did.
    pub(crate) fn failed(&self) -> Option<Shortage> {
        lock(&self.state).failing.as_ref().map(|failing| failing.last())
    }

    /// When it is told for the last time that the renewals fail.
    pub(crate) fn alarm(&self) -> Option<Instant> {
        self.held(Held::alarm)
    }

    /// Whether the lock is not renewed any more.
    pub(crate) fn is_stopped(&self) -> bool {
        self.held(|held| held.is_stopped) == Some(true)
    }

    /// Notes that the lock is not renewed any more. Returns whether that is new.
    pub(crate) fn stop(&self) -> bool {
        let mut state = lock(&self.state);
        state.held.as_mut().is_some_and(|held| !std::mem::replace(&mut held.is_stopped, true))
    }
}
