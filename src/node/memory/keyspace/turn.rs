//! The turns of an in-memory node, as in `protocol/lua/turn.lua` and `leave.lua`.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::LockTarget;
use crate::claim::command::Precedence;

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

impl TurnTable {
    /// For a request that could take the lock: it `is_free`, or readers have it and this is another. Returns for how
    /// long the request must yield, or `None` if it may take the lock. In that case its own turn is deleted.
    pub(super) fn check(
        &mut self,
        target: LockTarget<'_>,
        precedence: Precedence,
        is_free: bool,
        now: Instant,
    ) -> Option<Duration> {
        let turn = self.0.get_mut(target.lock_name).filter(|turn| turn.expiry > now)?;
        match precedence {
            Precedence::Ignore => None,
            Precedence::Request { since } if since <= turn.since => {
                self.leave(target.lock_name, since, now);
                None
            }
            _ if target.is_shared && turn.is_reader => None,
            Precedence::Yield | Precedence::Request { .. } => {
                if is_free {
                    turn.expiry = turn.expiry.min(now + GRACE);
                }
                Some(turn.expiry - now)
            }
        }
    }

    /// For a request that found the lock held. Gives it the turn unless an older waiter has it, and returns whether it
    /// did.
    pub(super) fn take(
        &mut self,
        target: LockTarget<'_>,
        precedence: Precedence,
        now: Instant,
    ) -> bool {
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
    pub(super) fn leave(&mut self, lock: &str, since: u64, now: Instant) -> bool {
        let is_own = self.0.get(lock).is_some_and(|turn| turn.since == since);
        is_own && self.0.remove(lock).is_some_and(|turn| turn.expiry > now)
    }

    pub(super) fn remove_expired(&mut self, now: Instant) {
        self.0.retain(|_, turn| turn.expiry > now);
    }
}
