//! The locks and fencing counters of a node in memory, and what the commands do to them.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use crate::{
    claim::command::{
        Command, Conflict, Identity, Keep, KeyState, ReleaseReply, Response, TouchMode,
    },
    types::{
        attempt_id::AttemptId,
        token::{Mark, OwnerToken},
        validity::millis,
    },
};

/// What a command is about.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Names<'a> {
    pub(crate) lock: &'a str,
    /// None: the lock is unfenced.
    pub(crate) fence: Option<&'a str>,
    /// How long the counter is kept from now on, if the command writes it.
    pub(crate) retention: Duration,
    pub(crate) owner: &'a OwnerToken,
    pub(crate) id: AttemptId,
}

impl<'a> Names<'a> {
    pub(super) fn of(whose: &'a Identity, command: Command) -> Self {
        let Identity { key, owner, id } = whose;
        let fence = key.fence.as_ref();
        let ttl = command.ttl().unwrap_or_default();
        let retention = fence.map_or(Duration::ZERO, |fence| fence.retention_for(ttl));
        let fence = fence.map(|_| key.fence_name());
        Self { lock: key.lock_name(), fence, retention, owner, id: *id }
    }
}

/// The locks and the fencing counters of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Kept {
    pub(super) locks: BTreeMap<String, (OwnerToken, Instant)>,
    fences: BTreeMap<String, (StoredFence, Instant)>,
    /// The number of locks and fences at which those that have expired are dropped next.
    next_sweep: usize,
}

/// A fencing counter, and the attempt whose lock lies beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct StoredFence {
    counter: u64,
    id: AttemptId,
    state: Progress,
}

/// How an attempt stands; of a random owner's nothing is noted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Progress {
    Begun,
    Held,
    Ended,
}

impl Kept {
    /// Carries a command out, at the time that it is `now` on the node's clock.
    pub(crate) fn answer(&mut self, names: Names<'_>, command: Command, now: Instant) -> Response {
        self.expire(names.lock, names.fence, now);
        match command {
            Command::Acquire { ttl, proposal } => self.acquire(names, ttl, proposal, now),
            Command::Touch { ttl, token, mode } => self.touch(names, ttl, token, mode, now),
            Command::Release { keep, .. } => Response::Released(self.release(names, keep, now)),
            Command::Inspect => Response::Inspected(self.look(names, now)),
        }
    }

    /// Forgets a key of this name.
    #[cfg(any(feature = "test-util", feature = "model"))]
    pub(crate) fn lose(&mut self, name: &str) {
        self.locks.remove(name);
        self.fences.remove(name);
    }

    /// What lies under a lock's key at that time, and how long it still does.
    pub(crate) fn find(&self, lock: &str, now: Instant) -> Option<(OwnerToken, Duration)> {
        let (value, end) = self.locks.get(lock).filter(|(_, end)| *end > now)?;
        Some((value.clone(), *end - now))
    }

    /// Whether there is a lock at that time.
    #[cfg(test)]
    pub(crate) fn is_held(&self, lock: &str, now: Instant) -> bool {
        self.locks.get(lock).is_some_and(|(_, end)| *end > now)
    }

    /// The locks at that time, and their owners.
    #[cfg(test)]
    pub(crate) fn locks(&self, now: Instant) -> Vec<(String, OwnerToken)> {
        let alive = self.locks.iter().filter(|(_, (_, end))| *end > now);
        alive.map(|(lock, (owner, _))| (lock.clone(), owner.clone())).collect()
    }

    fn acquire(
        &mut self,
        names: Names<'_>,
        ttl: Duration,
        proposal: u64,
        now: Instant,
    ) -> Response {
        let StoredFence { counter, .. } = self.fence(names);
        if self.has_ended(names) {
            return Response::Ended;
        }
        if self.locks.contains_key(names.lock) {
            let is_again = self.is_this(names) && (counter > 0 || names.fence.is_none());
            return if is_again {
                Response::Granted { token: counter }
            } else {
                self.refusal(names, now)
            };
        }
        let token = names.fence.map_or(0, |_| proposal.max(counter + 1));
        let fence = StoredFence { counter: token, id: names.id, state: Progress::Begun };
        self.take(names, ttl, fence, now + names.retention, now);
        Response::Granted { token }
    }

    fn touch(
        &mut self,
        names: Names<'_>,
        ttl: Option<Duration>,
        held: u64,
        mode: TouchMode,
        now: Instant,
    ) -> Response {
        let ttl = ttl.unwrap_or_default();
        let mut fence = self.fence(names);
        let held_until = match self.locks.get(names.lock) {
            Some((_, end)) if self.is_this(names) => Some(*end),
            _ if self.has_ended(names) => return Response::Ended,
            None if mode == TouchMode::Heal => {
                fence = StoredFence { id: names.id, state: Progress::Begun, ..fence };
                None
            }
            None => return Response::Gone,
            Some(_) => return self.refusal(names, now),
        };
        let left = held_until.unwrap_or(now) - now;
        if mode == TouchMode::Adopt && fence.counter != held {
            return Response::Ours { token: fence.counter, expires_in: left };
        }
        fence.counter = fence.counter.max(held);
        if fence.counter == held && matches!(mode, TouchMode::Extend | TouchMode::Heal) {
            fence.state = Progress::Held;
        }
        // As the lock's own expiry, the counter's is never shortened.
        let known = names.fence.and_then(|fence| self.fences.get(fence)).map(|(_, end)| *end);
        let counted_until = (now + names.retention).max(known.unwrap_or(now));
        self.take(names, ttl.max(left), fence, counted_until, now);
        match held_until {
            Some(_) => Response::Ours { token: fence.counter, expires_in: ttl },
            None => Response::Granted { token: fence.counter },
        }
    }

    fn release(&mut self, names: Names<'_>, keep: Option<Keep>, now: Instant) -> ReleaseReply {
        let StoredFence { counter, .. } = self.fence(names);
        let is_this = self.is_this(names);
        let is_done_by_it = self.is_done_by(names);
        match (self.locks.get_mut(names.lock), keep) {
            (Some(_), Some(keep)) if is_done_by_it && keep.mark == Mark::Done => {
                return ReleaseReply::Deleted;
            }
            (Some(_), _) if !is_this => return ReleaseReply::NotOurs { counter },
            (Some((value, end)), Some(Keep { duration: time, mark })) => {
                let ends = now + Duration::from_millis(millis(time));
                (*value, *end) = (names.owner.marked(mark), ends);
            }
            (found, _) => drop(found.is_some().then(|| self.locks.remove(names.lock))),
        }
        if let Some((fence, _)) = names.fence.and_then(|fence| self.fences.get_mut(fence))
            && !names.id.is_empty()
        {
            fence.id = names.id;
            fence.state = Progress::Ended;
        }
        if is_this { ReleaseReply::Deleted } else { ReleaseReply::Gone { counter } }
    }

    fn look(&self, names: Names<'_>, now: Instant) -> KeyState {
        let found = self.locks.get(names.lock);
        let fence = self.fence(names);
        KeyState {
            value: found.map(|(value, _)| value.clone()),
            expires_in: found.map(|(_, end)| *end - now),
            token: fence.counter,
            id: fence.id,
            is_held: !fence.id.is_empty() && fence.state == Progress::Held,
        }
    }

    fn take(
        &mut self,
        names: Names<'_>,
        ttl: Duration,
        fence: StoredFence,
        counted_until: Instant,
        now: Instant,
    ) {
        let end = now + Duration::from_millis(millis(ttl));
        self.locks.insert(names.lock.to_owned(), (names.owner.clone(), end));
        if let Some(name) = names.fence {
            self.fences.insert(name.to_owned(), (fence, counted_until));
        }
        if self.fences.len() + self.locks.len() >= self.next_sweep {
            self.fences.retain(|_, (_, end)| *end > now);
            self.locks.retain(|_, (_, end)| *end > now);
            self.next_sweep = 64.max(2 * (self.fences.len() + self.locks.len()));
        }
    }

    /// Whether there is a lock, and it is this very attempt's.
    fn is_this(&self, names: Names<'_>) -> bool {
        let found = self.locks.get(names.lock);
        found.is_some_and(|(value, _)| value == names.owner) && self.fence(names).id == names.id
    }

    /// Whether the key is done, by this very attempt.
    fn is_done_by(&self, names: Names<'_>) -> bool {
        let done = names.owner.marked(Mark::Done);
        let found = self.locks.get(names.lock);
        found.is_some_and(|(value, _)| *value == done) && self.fence(names).id == names.id
    }

    /// Whether this very attempt was released here last.
    fn has_ended(&self, names: Names<'_>) -> bool {
        let fence = self.fence(names);
        fence.id == names.id && !fence.id.is_empty() && fence.state == Progress::Ended
    }

    /// Whose the lock is instead.
    fn refusal(&self, names: Names<'_>, now: Instant) -> Response {
        let id = self.fence(names).id.to_hex();
        self.locks.get(names.lock).map_or(Response::Gone, |(value, end)| Response::Refused {
            expires_in: Some(*end - now),
            holder: [value.as_str(), " ", &id].concat(),
            name: value.holder().map(str::to_owned),
            conflict: match value.mark() {
                _ if value == names.owner => Conflict::SameOwner,
                Some(Mark::Done) => Conflict::Done,
                _ => Conflict::OtherOwner,
            },
        })
    }

    fn fence(&self, names: Names<'_>) -> StoredFence {
        let none = StoredFence { counter: 0, id: AttemptId::EMPTY, state: Progress::Begun };
        let found = names.fence.and_then(|fence| self.fences.get(fence));
        found.map_or(none, |(fence, _)| *fence)
    }

    fn expire(&mut self, lock: &str, fence: Option<&str>, now: Instant) {
        if self.locks.get(lock).is_some_and(|(_, end)| *end <= now) {
            self.locks.remove(lock);
        }
        if let Some(fence) = fence
            && self.fences.get(fence).is_some_and(|(_, end)| *end <= now)
        {
            self.fences.remove(fence);
        }
    }
}

#[cfg(test)]
mod tests;
