//! The search for a lock that is free among several.

use std::{
    convert::Infallible,
    future::{Future, pending},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use super::scan::{SlotStatus, fetch_expiries, scan};
use crate::{
    acquire::{
        any::{AttemptParams, Failures},
        attempt::{AttemptError, LockSpec, attempt},
        attempt_span,
    },
    engine::{
        Engine,
        claim_guard::ClaimGuard,
        outage::QuorumHealth,
        queue::{
            Event, QueueGuard,
            slots::{Slot, Slots},
        },
    },
    error::Error,
    rt::random,
    types::{
        key::Key,
        token::{Mark, OwnerToken},
    },
};

/// How many locks are tried before others are given the time to make up their minds.
const MAX_ATTEMPTS: usize = 8;
/// How many of those are tried of which the nodes could not tell.
const MAX_UNKNOWN_ATTEMPTS: usize = 3;
/// Of how many locks a look asks at first.
const FIRST_SCAN_SIZE: usize = 128;
/// What ends sooner is asked for again with each look: its holder may have extended it, and a waiter would wake up for
/// each of many.
const EXPIRY_REFRESH_WINDOW: Duration = Duration::from_secs(2);

/// An attempt at any of several locks.
///
/// It tries one that was released or seen to be free, or whichever if nobody has looked. If that is another's, it looks at
/// many at once, and tries one that is free. What it learns, others who wait for the same locks know too: so few are asked
/// about twice.
pub(super) struct SlotSearch<'a> {
    keys: &'a [Arc<Key>],
    engine: &'a Arc<Engine>,
    spec: &'a LockSpec,
    params: AttemptParams<'a>,
    slots: Arc<Slots>,
    failures: Failures,
    /// Those that cannot be had for another reason than that they are held.
    unusable: Vec<usize>,
    /// How many looks there had been when it last tried one in vain.
    last_miss_scan: Option<u64>,
}

/// A lock to try next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) index: usize,
    /// Another looks as good.
    pub(super) has_more: bool,
}

/// What a look at all the locks has shown, if none is free.
#[derive(Default)]
struct ScanSummary {
    /// Those of which the nodes could not tell.
    unknown: Vec<usize>,
    /// Those that are held nobody knows how long, and the nodes that have told of them.
    unknown_ttl: Vec<(usize, usize)>,
    health: Option<QuorumHealth>,
}

impl<'a> SlotSearch<'a> {
    pub(super) fn new(
        keys: &'a [Arc<Key>],
        engine: &'a Arc<Engine>,
        spec: &'a LockSpec,
        params: AttemptParams<'a>,
        slots: Arc<Slots>,
    ) -> Self {
        let failures = Failures::default();
        let unusable = Vec::new();
        Self { keys, engine, spec, params, slots, failures, unusable, last_miss_scan: None }
    }

    /// While it tries one of several that may be free, the next in the queue tries another.
    pub(super) async fn run(mut self) -> Result<ClaimGuard, AttemptError> {
        for _ in 0..MAX_ATTEMPTS {
            let candidate = match self.cached_candidate() {
                Some(cached) => cached,
                None => match self.scan().await {
                    Ok(free) => free,
                    Err(summary) => return self.finish(summary).await,
                },
            };
            self.last_miss_scan = Some(self.slots.scan_count());
            let yield_guard = self.params.queue_guard.filter(|_| candidate.has_more);
            let deadline = self.params.deadline;
            if let Some(claim_guard) =
                yield_turn_during(yield_guard, self.try_slot(candidate.index)).await?
            {
                return Ok(claim_guard);
            }
            if let Some(queue_guard) = yield_guard {
                wait_for_turn(queue_guard, deadline).await;
            }
        }
        // Others were faster each time. They may come to nothing.
        self.failures.retry_soon = true;
        Err(self.failures.into_error())
    }

    /// The lock to try next by what is known already, unless that has just been wrong.
    pub(super) fn cached_candidate(&self) -> Option<Candidate> {
        let scan_count = self.slots.scan_count();
        if self.last_miss_scan == Some(scan_count) {
            return None;
        }
        match self.choose(|slot| *slot == Slot::Free) {
            None if scan_count == 0 => self.choose(|slot| *slot == Slot::Unknown),
            free => free,
        }
    }

    /// One of those that stand so and that nobody holds here: at random, so that those who choose at the same time do not
    /// all choose the same.
    fn choose(&self, predicate: impl Fn(&Slot) -> bool) -> Option<Candidate> {
        let mut indices = self.slots.find(predicate);
        let mut next = || loop {
            if indices.is_empty() {
                return None;
            }
            let index = indices.swap_remove(random::index(indices.len()));
            if !self.unusable.contains(&index)
                && !self.engine.registry.is_held_locally(&self.keys[index])
            {
                return Some(index);
            }
        };
        next().map(|index| Candidate { index, has_more: next().is_some() })
    }

    /// Tries to take one of the locks. `None`: it was not to be had, for a reason that is not that of all the others.
    async fn try_slot(&mut self, index: usize) -> Result<Option<ClaimGuard>, AttemptError> {
        let spec = LockSpec { key: self.keys[index].clone(), ..self.spec.clone() };
        let span = attempt_span(&spec, self.params.number);
        let AttemptParams { fanout, deadline: until, .. } = self.params;
        let attempt = attempt(self.engine, &spec, fanout, until).instrument(span);
        let failure = match attempt.await {
            Ok(claim_guard) => {
                self.slots.set(index, Slot::Taken { value: None, expires_at: None });
                return Ok(Some(claim_guard));
            }
            Err(failure) => failure,
        };
        if let Error::AlreadyHeld { retry_after, .. } = &failure.error {
            let until = retry_after.and_then(|ttl| Instant::now().checked_add(ttl));
            self.slots.set(index, Slot::Taken { value: None, expires_at: until });
        } else if matches!(failure.health, QuorumHealth::PermanentFailure)
            || failure.health.is_outage() && self.engine.quorum.has_cluster()
        {
            // Its key alone may be of no use, or out of reach where a cluster has lost some of them.
            self.unusable.push(index);
        } else {
            return Err(failure);
        }
        self.failures.add(failure);
        Ok(None)
    }

    /// Looks at the locks: at some of many, and at the others if none of these is free. Returns one that is.
    async fn scan(&mut self) -> Result<Candidate, ScanSummary> {
        self.failures.clear_contended();
        self.slots.begin_scan();
        let mut indices: Vec<usize> = (0..self.keys.len()).collect();
        indices.rotate_left(random::index(self.keys.len()));
        let (first, others) = indices.split_at(FIRST_SCAN_SIZE.min(indices.len()));
        let mut summary = ScanSummary::default();
        for indices in [first, others].into_iter().filter(|indices| !indices.is_empty()) {
            let keys: Vec<_> = indices.iter().map(|&index| self.keys[index].clone()).collect();
            let (statuses, health) = scan(self.engine, &keys, &self.params).await;
            summary.health = Some(health);
            for (&index, status) in indices.iter().zip(statuses) {
                match status {
                    SlotStatus::Free => self.slots.set(index, Slot::Free),
                    SlotStatus::Unknown => {
                        // What was known of it may be long over.
                        self.slots.set(index, Slot::Unknown);
                        summary.unknown.push(index);
                    }
                    SlotStatus::Held(value, node) => {
                        if !self.slots.record_value(
                            index,
                            value,
                            Instant::now() + EXPIRY_REFRESH_WINDOW,
                        ) {
                            summary.unknown_ttl.push((index, node));
                        }
                    }
                }
            }
            if let Some(free) = self.choose(|slot| *slot == Slot::Free) {
                return Ok(free);
            }
        }
        Err(summary)
    }

    /// Tries those of which the nodes could not tell, and finds out which of the others ends first.
    async fn finish(mut self, summary: ScanSummary) -> Result<ClaimGuard, AttemptError> {
        for &index in summary.unknown.iter().take(MAX_UNKNOWN_ATTEMPTS) {
            if let Some(claim_guard) = self.try_slot(index).await? {
                return Ok(claim_guard);
            }
        }
        let held: Vec<_> = summary
            .unknown_ttl
            .iter()
            .map(|&(index, node)| (self.keys[index].clone(), node))
            .collect();
        let expiries = fetch_expiries(self.engine, &held, &self.params).await;
        for (&(index, _), expiry) in summary.unknown_ttl.iter().zip(expiries) {
            self.slots.record_expiry(index, expiry);
        }
        if let Some((index, value, expires_at)) = self.slots.earliest_expiry() {
            let remaining =
                expires_at.map(|expires_at| expires_at.saturating_duration_since(Instant::now()));
            let health = summary.health.unwrap_or(QuorumHealth::Unknown);
            self.failures.add(self.held_error(index, remaining, value.as_ref(), health));
        }
        // Somebody here has just been quicker, and may come to nothing. Why the nodes could not tell of others, the attempts
        // at some of those have told.
        let candidates = self.slots.find(|slot| matches!(slot, Slot::Free | Slot::Unknown));
        let busy = candidates
            .into_iter()
            .find(|index| !self.unusable.contains(index) && !summary.unknown.contains(index));
        // Another thread may have changed the slots between the two looks at them.
        if let Some(index) = busy.or_else(|| self.failures.earliest.is_none().then_some(0)) {
            self.failures.add(self.held_error(index, None, None, QuorumHealth::Unknown));
            self.failures.retry_soon = true;
        }
        self.failures.retry_soon |= summary.unknown.len() > MAX_UNKNOWN_ATTEMPTS;
        Err(self.failures.into_error())
    }

    fn held_error(
        &self,
        index: usize,
        retry_after: Option<Duration>,
        value: Option<&OwnerToken>,
        health: QuorumHealth,
    ) -> AttemptError {
        let holder = value.and_then(OwnerToken::holder).map(str::to_owned);
        let is_done = value.and_then(OwnerToken::mark) == Some(Mark::Done);
        let key = self.keys[index].name.to_string();
        let error = Error::AlreadyHeld { key, retry_after, holder, is_done };
        AttemptError { error, retry_soon: false, is_split: false, blocker: None, health }
    }
}

/// Lets the next in the queue have its turn meanwhile.
async fn yield_turn_during<T>(
    queue_guard: Option<&QueueGuard>,
    future: impl Future<Output = T>,
) -> T {
    let Some(queue_guard) = queue_guard else { return future.await };
    let yield_turn = async {
        queue_guard.set_yielded(true);
        pending::<Infallible>().await
    };
    let outcome = tokio::select! {
        // In this order: the next is to see which one is about to be taken.
        biased;
        outcome = future => outcome,
        never = yield_turn => match never {},
    };
    queue_guard.set_yielded(false);
    outcome
}

/// Waits until nobody stands in front any more.
async fn wait_for_turn(queue_guard: &QueueGuard, deadline: Option<Instant>) {
    let turn = queue_guard.wait(Event::Turn, queue_guard.outage_since());
    match deadline {
        // Whose time is over looks at once.
        Some(deadline) => drop(timeout_at(deadline, turn).await),
        None => turn.await,
    }
}

#[cfg(test)]
#[cfg(feature = "test-util")]
mod tests;
