//! The turns of an in-memory node, as in `protocol/lua/turn.lua` and `leave.lua`.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::{Keyspace, LockTarget, refusal_without_holder};
use crate::claim::command::{Conflict, Precedence, Response};

/// How long a turn lasts after its waiter's last attempt.
const LEASE: Duration = Duration::from_secs(3);
/// How long a turn lasts once its waiter could take the lock.
const GRACE: Duration = Duration::from_millis(300);

/// The oldest waiter for each lock, by the lock's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct TurnTable(BTreeMap<String, Turn>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Turn {
    /// When the waiter's request began.
    since: u64,
    is_reader: bool,
    expiry: Instant,
}

impl Keyspace {
    /// For an acquire that could take the lock. Returns the flag that its grant writes to the fence, or the refusal if
    /// it must yield to the turn.
    pub(super) fn check_turn(
        &mut self,
        target: LockTarget<'_>,
        precedence: Precedence,
        now: Instant,
    ) -> Result<bool, Response> {
        let has_turn_flag = self.fence(target).has_turn_flag;
        let reads_turn = match precedence {
            Precedence::Ignore => false,
            Precedence::Yield => has_turn_flag,
            Precedence::Request { .. } => target.fence_name.is_some(),
        };
        if !reads_turn {
            return Ok(has_turn_flag);
        }
        let is_free = !self.locks.contains_key(target.lock_name);
        if let Some(remaining) = self.turns.check(target, precedence, is_free, now) {
            return Err(refusal_without_holder(Conflict::Yielded, "turn", remaining));
        }
        Ok(self.turns.0.get(target.lock_name).is_some_and(|turn| turn.expiry > now))
    }

    /// Builds the refusal of an acquire that found the lock held, and gives it the turn if it is the oldest waiter.
    pub(super) fn refuse_acquire(
        &mut self,
        target: LockTarget<'_>,
        precedence: Precedence,
        now: Instant,
    ) -> Response {
        let mut refusal = self.build_refusal(target, now);
        // An unfenced lock has no turn key, and no notice would wake the waiter behind a foreign lock.
        if let Response::Refused { conflict, .. } = &mut refusal
            && target.fence_name.is_some()
            && *conflict != Conflict::Foreign
            && self.turns.take(target, precedence, now)
        {
            self.set_turn_flag(target, true);
            if *conflict == Conflict::OtherOwner {
                *conflict = Conflict::HasTurn;
            }
        }
        refusal
    }

    /// Gives up the turn of the request that began at `since`. Returns whether that request had the turn.
    pub(super) fn leave_turn(&mut self, target: LockTarget<'_>, since: u64, now: Instant) -> bool {
        let had_turn = self.turns.leave(target.lock_name, since, now);
        if had_turn {
            self.set_turn_flag(target, false);
        }
        had_turn
    }

    /// If a writer has the turn for `lock`, returns when its request began.
    pub(crate) fn writer_turn(&self, lock: &str, now: Instant) -> Option<u64> {
        let turn = self.turns.0.get(lock).filter(|turn| turn.expiry > now && !turn.is_reader)?;
        Some(turn.since)
    }

    fn set_turn_flag(&mut self, target: LockTarget<'_>, has_turn_flag: bool) {
        if let Some((fence, _)) = self.fence_mut(target) {
            fence.has_turn_flag = has_turn_flag;
        }
    }
}

impl TurnTable {
    /// For a request that could take the lock: it `is_free`, or readers have it and this is another. Returns for how
    /// long the request must yield, or `None` if it may take the lock. In that case its own turn is deleted.
    fn check(
        &mut self,
        target: LockTarget<'_>,
        precedence: Precedence,
        is_free: bool,
        now: Instant,
    ) -> Option<Duration> {
        let turn = self.0.get_mut(target.lock_name).filter(|turn| turn.expiry > now)?;
        match precedence {
            Precedence::Request { since } if since <= turn.since => {
                self.leave(target.lock_name, since, now);
                None
            }
            _ if target.is_shared && turn.is_reader => None,
            _ => {
                if is_free {
                    turn.expiry = turn.expiry.min(now + GRACE);
                }
                Some(turn.expiry - now)
            }
        }
    }

    /// For a request that found the lock held. Gives it the turn unless an older waiter has it, and returns whether it
    /// did.
    fn take(&mut self, target: LockTarget<'_>, precedence: Precedence, now: Instant) -> bool {
        let LockTarget { lock_name: lock, is_shared: is_reader, .. } = target;
        let Precedence::Request { since } = precedence else { return false };
        let is_oldest =
            self.0.get(lock).is_none_or(|turn| turn.expiry <= now || since <= turn.since);
        if is_oldest {
            self.0.insert(lock.to_owned(), Turn { since, is_reader, expiry: now + LEASE });
        }
        is_oldest
    }

    /// Deletes the turn of the request that began at `since`. Returns whether that request had the turn.
    fn leave(&mut self, lock: &str, since: u64, now: Instant) -> bool {
        let is_own = self.0.get(lock).is_some_and(|turn| turn.since == since);
        is_own && self.0.remove(lock).is_some_and(|turn| turn.expiry > now)
    }

    pub(super) fn remove_expired(&mut self, now: Instant) {
        self.0.retain(|_, turn| turn.expiry > now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::script::assert_constant;

    #[test]
    fn turn_durations_match_scripts() {
        assert_constant("LEASE_MS", LEASE.as_millis());
        assert_constant("GRACE_MS", GRACE.as_millis());
    }
}
