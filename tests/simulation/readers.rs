//! The oracle's checks of what a command does to the lines of a shared lock.

use std::time::Duration;

use super::oracle::Oracle;
use crate::{
    OwnerToken,
    claim::command::{Command, Response},
    types::readers::ReaderList,
};

/// An owner, and the time that remains of its lease on one node.
pub(super) type Lease = (OwnerToken, Duration);

/// The leases in a key with this value and TTL: one for each live reader, or that of an exclusive lock.
pub(super) fn leases((value, ttl): (OwnerToken, Duration)) -> Vec<Lease> {
    match ReaderList::parse(&value) {
        Some(list) => {
            // On an in-memory node, a lease with no time left has ended.
            let readers = list.live_readers(ttl).filter(|(_, ttl)| !ttl.is_zero());
            readers.map(|(owner, ttl)| (owner.clone(), ttl)).collect()
        }
        None => vec![(value, ttl)],
    }
}

/// The leases in a key just before and just after a command of `owner`.
pub(super) struct LeaseChange<'a> {
    pub(super) server: &'a str,
    pub(super) owner: &'a OwnerToken,
    pub(super) before: Vec<Lease>,
    pub(super) after: Vec<Lease>,
}

impl Oracle {
    /// Checks that a command changes no lease but its own, and changes that one as its response says.
    pub(super) fn check_lines(
        &self,
        change: &LeaseChange<'_>,
        command: Command,
        response: &Response,
    ) {
        let LeaseChange { server, owner, before, after } = change;
        let is_own = |lease: &&Lease| lease.0 == **owner;
        let is_other = |lease: &&Lease| !is_own(lease);
        self.check(before.iter().filter(is_other).eq(after.iter().filter(is_other)), || {
            format!("{server}: {owner} changed another's lease: {command:?}")
        });
        let [old, new] =
            [before, after].map(|leases| leases.iter().find(is_own).map(|lease| lease.1));
        let is_correct = match (command, response) {
            (Command::Release { .. }, _) => new.is_none(),
            (Command::Acquire { .. }, _) if old.is_some() => new == old,
            (_, Response::Granted { .. }) => command.may_grant() && new >= command.ttl(),
            (_, Response::AlreadyOwned { .. }) => old.is_some() && new >= old.max(command.ttl()),
            _ => new == old,
        };
        self.check(is_correct, || {
            format!("{server}: the lease of {owner} went from {old:?} to {new:?}: {command:?}")
        });
    }
}
