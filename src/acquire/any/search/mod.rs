//! The search for a lock that is free among several.

use std::{
    convert::Infallible,
    future::{Future, pending},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use super::scan::{Look, ends, look};
use crate::{
    acquire::{
        any::{Missed, Tactics},
        attempt::{LockSpec, Refusal, attempt},
        attempt_span,
    },
    engine::{
        Keeper,
        claim_guard::ClaimGuard,
        outage::Health,
        queue::{
            Event, Place,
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
const MOST_TRIES: usize = 8;
/// How many of those are tried of which the nodes could not tell.
const MOST_UNCLEAR: usize = 3;
/// Of how many locks a look asks at first.
const FIRST_LOOK: usize = 128;
/// What ends sooner is asked for again with each look: its holder may have extended it, and a waiter would wake up for
/// each of many.
const SOON: Duration = Duration::from_secs(2);

/// An attempt at any of several locks.
///
/// It tries one that was released or seen to be free, or whichever if nobody has looked. If that is another's, it looks at
/// many at once, and tries one that is free. What it learns, others who wait for the same locks know too: so few are asked
/// about twice.
pub(super) struct SlotSearch<'a> {
    keys: &'a [Arc<Key>],
    keeper: &'a Arc<Keeper>,
    spec: &'a LockSpec,
    tactics: Tactics<'a>,
    slots: Arc<Slots>,
    missed: Missed,
    /// Those that cannot be had for another reason than that they are held.
    odd: Vec<usize>,
    /// How many looks there had been when it last tried one in vain.
    wrong_at: Option<u64>,
}

/// A lock to try next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pick {
    pub(super) place: usize,
    /// Another looks as good.
    pub(super) has_more: bool,
}

/// What a look at all the locks has shown, if none is free.
#[derive(Default)]
struct Rest {
    /// Those of which the nodes could not tell.
    unclear: Vec<usize>,
    /// Those that are held nobody knows how long, and the nodes that have told of them.
    endless: Vec<(usize, usize)>,
    health: Option<Health>,
}

impl<'a> SlotSearch<'a> {
    pub(super) fn new(
        keys: &'a [Arc<Key>],
        keeper: &'a Arc<Keeper>,
        spec: &'a LockSpec,
        tactics: Tactics<'a>,
        slots: Arc<Slots>,
    ) -> Self {
        let missed = Missed::default();
        let odd = Vec::new();
        Self { keys, keeper, spec, tactics, slots, missed, odd, wrong_at: None }
    }

    /// While it tries one of several that may be free, the next in the queue tries another.
    pub(super) async fn run(mut self) -> Result<ClaimGuard, Refusal> {
        for _ in 0..MOST_TRIES {
            let choice = match self.guess() {
                Some(guess) => guess,
                None => match self.look().await {
                    Ok(free) => free,
                    Err(rest) => return self.conclude(rest).await,
                },
            };
            self.wrong_at = Some(self.slots.looks());
            let aside = self.tactics.place.filter(|_| choice.has_more);
            let until = self.tactics.until;
            if let Some(claim_guard) = stand_aside(aside, self.try_one(choice.place)).await? {
                return Ok(claim_guard);
            }
            if let Some(place) = aside {
                await_turn(place, until).await;
            }
        }
        // Others were faster each time. They may come to nothing.
        self.missed.is_brief = true;
        Err(self.missed.into_refusal())
    }

    /// The lock to try next by what is known already, unless that has just been wrong.
    pub(super) fn guess(&self) -> Option<Pick> {
        let looks = self.slots.looks();
        if self.wrong_at == Some(looks) {
            return None;
        }
        match self.choose(|slot| *slot == Slot::Free) {
            None if looks == 0 => self.choose(|slot| *slot == Slot::Unknown),
            free => free,
        }
    }

    /// One of those that stand so and that nobody holds here: at random, so that those who choose at the same time do not
    /// all choose the same.
    fn choose(&self, is_so: impl Fn(&Slot) -> bool) -> Option<Pick> {
        let mut places = self.slots.find(is_so);
        let mut next = || loop {
            if places.is_empty() {
                return None;
            }
            let place = places.swap_remove(random::index(places.len()));
            if !self.odd.contains(&place) && !self.keeper.ledger.is_held_here(&self.keys[place]) {
                return Some(place);
            }
        };
        next().map(|place| Pick { place, has_more: next().is_some() })
    }

    /// Tries to take one of the locks. `None`: it was not to be had, for a reason that is not that of all the others.
    async fn try_one(&mut self, place: usize) -> Result<Option<ClaimGuard>, Refusal> {
        let spec = LockSpec { key: self.keys[place].clone(), ..self.spec.clone() };
        let span = attempt_span(&spec, self.tactics.number);
        let Tactics { ask_order, until, .. } = self.tactics;
        let attempt = attempt(self.keeper, &spec, ask_order, until).instrument(span);
        let refusal = match attempt.await {
            Ok(claim_guard) => {
                self.slots.set(place, Slot::Taken { value: None, until: None });
                return Ok(Some(claim_guard));
            }
            Err(refusal) => refusal,
        };
        if let Error::AlreadyHeld { retry_after, .. } = &refusal.error {
            let until = retry_after.and_then(|life| Instant::now().checked_add(life));
            self.slots.set(place, Slot::Taken { value: None, until });
        } else if matches!(refusal.health, Health::Unfit)
            || refusal.health.is_out() && self.keeper.quorum.has_cluster()
        {
            // Its key alone may be of no use, or out of reach where a cluster has lost some of them.
            self.odd.push(place);
        } else {
            return Err(refusal);
        }
        self.missed.add(refusal);
        Ok(None)
    }

    /// Looks at the locks: at some of many, and at the others if none of these is free. Returns one that is.
    async fn look(&mut self) -> Result<Pick, Rest> {
        self.missed.look_again();
        self.slots.look();
        let mut places: Vec<usize> = (0..self.keys.len()).collect();
        places.rotate_left(random::index(self.keys.len()));
        let (some, others) = places.split_at(FIRST_LOOK.min(places.len()));
        let mut rest = Rest::default();
        for places in [some, others].into_iter().filter(|places| !places.is_empty()) {
            let keys: Vec<_> = places.iter().map(|&place| self.keys[place].clone()).collect();
            let (looks, health) = look(self.keeper, &keys, &self.tactics).await;
            rest.health = Some(health);
            for (&place, look) in places.iter().zip(looks) {
                match look {
                    Look::Free => self.slots.set(place, Slot::Free),
                    Look::Unknown => {
                        // What was known of it may be long over.
                        self.slots.set(place, Slot::Unknown);
                        rest.unclear.push(place);
                    }
                    Look::Held(value, node) => {
                        if !self.slots.note_value(place, value, Instant::now() + SOON) {
                            rest.endless.push((place, node));
                        }
                    }
                }
            }
            if let Some(free) = self.choose(|slot| *slot == Slot::Free) {
                return Ok(free);
            }
        }
        Err(rest)
    }

    /// Tries those of which the nodes could not tell, and finds out which of the others ends first.
    async fn conclude(mut self, rest: Rest) -> Result<ClaimGuard, Refusal> {
        for &place in rest.unclear.iter().take(MOST_UNCLEAR) {
            if let Some(claim_guard) = self.try_one(place).await? {
                return Ok(claim_guard);
            }
        }
        let held: Vec<_> =
            rest.endless.iter().map(|&(place, node)| (self.keys[place].clone(), node)).collect();
        let ends = ends(self.keeper, &held, &self.tactics).await;
        for (&(place, _), end) in rest.endless.iter().zip(ends) {
            self.slots.note_end(place, end);
        }
        if let Some((place, value, until)) = self.slots.soonest() {
            let left = until.map(|until| until.saturating_duration_since(Instant::now()));
            let health = rest.health.unwrap_or(Health::Unknown);
            self.missed.add(self.held(place, left, value.as_ref(), health));
        }
        // Somebody here has just been quicker, and may come to nothing. Why the nodes could not tell of others, the attempts
        // at some of those have told.
        let open = self.slots.find(|slot| matches!(slot, Slot::Free | Slot::Unknown));
        let busy = open
            .into_iter()
            .find(|place| !self.odd.contains(place) && !rest.unclear.contains(place));
        // Another thread may have changed the slots between the two looks at them.
        if let Some(place) = busy.or_else(|| self.missed.soonest.is_none().then_some(0)) {
            self.missed.add(self.held(place, None, None, Health::Unknown));
            self.missed.is_brief = true;
        }
        self.missed.is_brief |= rest.unclear.len() > MOST_UNCLEAR;
        Err(self.missed.into_refusal())
    }

    fn held(
        &self,
        place: usize,
        retry_after: Option<Duration>,
        value: Option<&OwnerToken>,
        health: Health,
    ) -> Refusal {
        let holder = value.and_then(OwnerToken::holder).map(str::to_owned);
        let is_done = value.and_then(OwnerToken::mark) == Some(Mark::Done);
        let key = self.keys[place].name.to_string();
        let error = Error::AlreadyHeld { key, retry_after, holder, is_done };
        Refusal { error, is_brief: false, is_split: false, blocker: None, health }
    }
}

/// Lets the next in the queue have its turn meanwhile.
async fn stand_aside<T>(place: Option<&Place>, tried: impl Future<Output = T>) -> T {
    let Some(place) = place else { return tried.await };
    let next = async {
        place.step(true);
        pending::<Infallible>().await
    };
    let outcome = tokio::select! {
        // In this order: the next is to see which one is about to be taken.
        biased;
        outcome = tried => outcome,
        never = next => match never {},
    };
    place.step(false);
    outcome
}

/// Waits until nobody stands in front any more.
async fn await_turn(place: &Place, until: Option<Instant>) {
    let turn = place.wait(Event::Turn, place.outage_began());
    match until {
        // Whose time is over looks at once.
        Some(until) => drop(timeout_at(until, turn).await),
        None => turn.await,
    }
}

#[cfg(test)]
#[cfg(feature = "test-util")]
mod tests;
