//! The commands of a reader on an in-memory node, as in `protocol/lua/shared.lua`.

use std::time::Duration;

use tokio::time::Instant;

use super::{Keyspace, LockTarget, StoredFence, refusal_without_holder};
use crate::{
    claim::command::{Command, Conflict, Notice, Precedence, ReleaseReply, Response, TouchMode},
    types::{
        readers::{READERS_LOCK_ID, Reader, ReaderList},
        validity::ceil_millis,
    },
};

/// Beyond this length of its value, a shared lock takes no more readers.
const MAX_LIST_BYTES: usize = 1 << 16;

/// A shared lock while a reader's command runs.
struct OpenList {
    /// The live readers, without the one whose command this is.
    others: ReaderList,
    /// The end of that reader's lease, if it has one.
    own_end: Option<Duration>,
    /// The time from which the ends are counted.
    created_at: Instant,
    /// The flag to write to the fence.
    has_turn_flag: bool,
}

impl OpenList {
    fn refuse_if_full(&self, now: Instant) -> Option<Response> {
        let is_full = self.others.to_value().as_str().len() > MAX_LIST_BYTES;
        let expires_in = self.created_at + self.others.last_end() - now;
        is_full.then(|| refusal_without_holder(Conflict::Foreign, READERS_LOCK_ID, expires_in))
    }
}

impl Keyspace {
    /// Takes the lock as a reader, unless an exclusive lock or a waiting writer is in the way.
    pub(super) fn acquire_shared(
        &mut self,
        target: LockTarget<'_>,
        ttl: Duration,
        proposal: u64,
        precedence: Precedence,
        now: Instant,
    ) -> Response {
        let Some(mut list) = self.open_list(target, now) else {
            return self.refuse_acquire(target, precedence, now);
        };
        // An acquire that arrives twice does not extend the lease.
        let ttl = if list.own_end.is_some() { Duration::ZERO } else { ttl };
        if list.own_end.is_none() {
            if let Some(refusal) = list.refuse_if_full(now) {
                return refusal;
            }
            match self.check_turn(target, precedence, now) {
                Ok(has_turn_flag) => list.has_turn_flag = has_turn_flag,
                Err(refusal) => return refusal,
            }
        }
        Response::Granted { token: self.store_reader(target, list, ttl, proposal, now) }
    }

    /// Extends the reader's lease and raises the counter. `Heal` also adds a reader that is missing.
    pub(super) fn touch_shared(
        &mut self,
        target: LockTarget<'_>,
        ttl: Duration,
        token: u64,
        mode: TouchMode,
        now: Instant,
    ) -> Response {
        let Some(mut list) = self.open_list(target, now) else {
            return self.build_refusal(target, now);
        };
        match (list.own_end, mode) {
            (Some(_), _) => {
                let token = self.store_reader(target, list, ttl, token, now);
                Response::AlreadyOwned { token, expires_in: ttl }
            }
            (None, TouchMode::Heal) => list.refuse_if_full(now).unwrap_or_else(|| {
                // A node that has lost its data must not give later readers a token below that of an earlier writer.
                list.others.floor = list.others.floor.max(token.saturating_sub(1));
                Response::Granted { token: self.store_reader(target, list, ttl, token, now) }
            }),
            (None, _) => Response::Gone,
        }
    }

    /// Removes the reader. Waiters are notified if the key is deleted, or expires earlier than it did.
    pub(super) fn release_shared(
        &mut self,
        target: LockTarget<'_>,
        release: Command,
        now: Instant,
    ) -> (ReleaseReply, Option<Notice>) {
        let counter = self.fence(target).counter;
        let Some(OpenList { others, own_end, created_at, .. }) = self.open_list(target, now) else {
            return (ReleaseReply::NotOurs { counter }, None);
        };
        let Some(own_end) = own_end else { return (ReleaseReply::Gone { counter }, None) };
        // The script extends the fence past the list's expiry, because a full server needs a write before its SET.
        let list_expiry = created_at + others.last_end().max(own_end);
        if let Some((_, expiry)) = self.fence_mut(target) {
            *expiry = (*expiry).max(list_expiry + Duration::from_millis(1));
        }
        if others.readers.is_empty() {
            self.locks.remove(target.lock_name);
            return (ReleaseReply::Deleted, release.notice());
        }
        let expiry = created_at + others.last_end();
        self.locks.insert(target.lock_name.to_owned(), (others.to_value(), expiry));
        let is_shortened = own_end > others.last_end();
        (ReleaseReply::Deleted, release.notice().filter(|_| is_shortened).map(|_| Notice::Recheck))
    }

    /// Reads the list, which is empty if the key does not exist. Returns `None` if the key holds an exclusive lock.
    fn open_list(&self, target: LockTarget<'_>, now: Instant) -> Option<OpenList> {
        let StoredFence { counter, has_turn_flag, .. } = self.fence(target);
        let Some((value, expiry)) = self.locks.get(target.lock_name) else {
            let others = ReaderList { floor: counter, readers: Vec::new() };
            return Some(OpenList { others, own_end: None, created_at: now, has_turn_flag });
        };
        let mut others = ReaderList::parse(value)?;
        let created_at = expiry.checked_sub(others.last_end())?;
        others.readers.retain(|reader| created_at + reader.end > now);
        let own_index = others.readers.iter().position(|reader| reader.owner == *target.owner);
        let own_end = own_index.map(|index| others.readers.remove(index).end);
        Some(OpenList { others, own_end, created_at, has_turn_flag })
    }

    /// Gives the reader a lease of at least `ttl`, and raises the counter. Returns the token that this node reports.
    fn store_reader(
        &mut self,
        target: LockTarget<'_>,
        OpenList { others: mut list, own_end, created_at, has_turn_flag }: OpenList,
        ttl: Duration,
        min_token: u64,
        now: Instant,
    ) -> u64 {
        let end = (now + ttl).saturating_duration_since(created_at);
        let end = Duration::from_millis(ceil_millis(end)).max(own_end.unwrap_or_default());
        let index = list.readers.partition_point(|reader| reader.end <= end);
        list.readers.insert(index, Reader { owner: target.owner.clone(), end });

        // The floor and not the counter, so that other readers cannot change what this node reports.
        let token = min_token.max(list.floor + 1);
        let counter = self.fence(target).counter.max(token);
        let fence = StoredFence { counter, has_turn_flag, ..StoredFence::EMPTY };
        let lock = (list.to_value(), created_at + list.last_end());
        self.store(target, lock, (fence, self.extended_fence_expiry(target, now)), now);
        token
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::script::assert_constant;

    #[test]
    fn list_limit_matches_script() {
        assert_constant("MAX_LIST_BYTES", MAX_LIST_BYTES);
    }
}
