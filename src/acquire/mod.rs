//! Acquiring: attempt after attempt, with the right pause between them, until it succeeds or must give up.
//!
//! How a request waits: for its turn in the queue, and as the head for a reason to look again.
//!
//! No waiter sleeps for ever. Every sleep of the head has a timer, and the head wakes the next when its place is dropped. No
//! release is missed either: `Acquire::run` copies the signals *before* it asks, and any more than those end the sleep.

pub(crate) mod adopt;
pub(crate) mod any;
pub(crate) mod attempt;
pub(crate) mod policy;

use std::{future::Future, slice::from_ref, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};
use tracing::{Instrument, Span};

use self::{
    attempt::{AskOrder, LockSpec, Refusal},
    policy::{Limits, Pause, Rivals},
};
use crate::{
    acquire::{
        any::{AnyOf, Tactics},
        attempt::attempt,
    },
    engine::{
        Keeper,
        claim_guard::ClaimGuard,
        queue::{Event, LocalHolder, Place, Signal, Signals, queue_name},
        quorum::Subscriptions,
    },
    error::{Error, Result},
    metrics::{AcquireMetrics, WaiterGauge},
    rt::clock,
    targets,
    types::key::Key,
};

/// How long to trust that nothing has happened unheard.
const SAFETY_LOOK: Duration = Duration::from_millis(1_800);

/// Takes the lock, waiting for it in the local queue. Dropping the future leaves no lock behind.
///
/// With `any` it takes any of these keys, of which that of the `spec` is one.
pub(crate) fn acquire(
    keeper: Arc<Keeper>,
    spec: LockSpec,
    any: Option<AnyOf>,
    limits: Limits,
) -> impl Future<Output = Result<ClaimGuard>> + Send {
    let mut acquire = Acquire::new(keeper, spec, any, limits);
    // No `async fn`: that would keep the arguments beside what is made of them, for each of thousands who wait.
    async move {
        let result = acquire.run().await;
        acquire.record.finish(result.as_ref().err());
        result
    }
}

/// The span of one attempt.
pub(crate) fn attempt_span(spec: &LockSpec, attempt: u32) -> Span {
    tracing::debug_span!(
        target: targets::ACQUIRE,
        "acquire",
        key = &*spec.key.name,
        attempt,
        label = spec.label
    )
}

struct Acquire {
    keeper: Arc<Keeper>,
    /// Of several keys that would do, it has the one that the last refusal has named.
    spec: LockSpec,
    any: Option<AnyOf>,
    /// The name of the queue in which it stands or may come to stand.
    queue: Arc<str>,
    limits: Limits,
    record: AcquireMetrics,
    deadline: Option<Instant>,
    tries: Tries,
    rivals: Rivals,
    /// There once it has to wait.
    subscriptions: Option<Subscriptions>,
}

/// What came of the attempts so far.
#[derive(Default)]
struct Tries {
    /// Rounds in a row that no majority answered.
    outages: u32,
    /// Rounds in a row that took too long.
    late: u32,
    last: Option<Box<Error>>,
    /// It stood behind others, so that an attempt of theirs may have told what this one's first would.
    has_stood: bool,
}

impl Acquire {
    fn new(keeper: Arc<Keeper>, spec: LockSpec, any: Option<AnyOf>, limits: Limits) -> Self {
        Self {
            deadline: limits.wait_timeout.and_then(|wait| limits.began.checked_add(wait)),
            record: AcquireMetrics::start(spec.label),
            queue: queue_name(any.as_ref().map_or_else(|| from_ref(&spec.key), AnyOf::keys)),
            keeper,
            spec,
            any,
            limits,
            tries: Tries::default(),
            rivals: Rivals::default(),
            subscriptions: None,
        }
    }

    /// Each step is boxed, so that a request has only the room that its present step needs.
    async fn run(&mut self) -> Result<ClaimGuard> {
        if self.is_last_attempt() {
            // A request that does not wait does not queue.
            return self.attempt(None).await?.map_err(|refusal| self.give_up(refusal));
        }
        let _waiting = WaiterGauge::start(self.spec.label);
        let place = self.keeper.queues.stand(&self.queue, self.keys());
        // It is read before each attempt, so that no release after that is missed.
        let mut seen = place.arrival;
        if !place.is_first {
            if !self.spec.joins {
                Box::pin(self.stand(&place)).await?;
            } else if let Some(claim_guard) = Box::pin(self.stand_as_owner(&place)).await? {
                return Ok(self.leave(place, seen, claim_guard));
            }
            seen = place.news();
        }
        loop {
            let pause = match self.attempt(Some(&place)).await? {
                Ok(claim_guard) => return Ok(self.leave(place, seen, claim_guard)),
                Err(refusal) => self.pause_after(refusal)?,
            };
            Box::pin(self.sleep(&place, seen, pause)).await?;
            // A waiter that stood aside may have come back in front of this one.
            if !place.has_happened(Event::Turn) {
                Box::pin(self.stand(&place)).await?;
            }
            seen = place.news();
        }
    }

    /// Leaves the queue with the lock, and tells the next that there is no use in asking for it.
    fn leave(&self, place: Place, seen: Signals, claim_guard: ClaimGuard) -> ClaimGuard {
        // Others of several keys may be free.
        if self.keys().len() == 1 {
            place.leave_to(LocalHolder { until: claim_guard.claim().max_expiry(), seen });
        }
        claim_guard
    }

    fn keys(&self) -> &[Arc<Key>] {
        self.any.as_ref().map_or_else(|| from_ref(&self.spec.key), AnyOf::keys)
    }

    fn listen(&mut self) {
        match &self.subscriptions {
            Some(subscriptions) => subscriptions.keep_up(),
            None => self.subscriptions = Some(self.keeper.quorum.listen(self.keys())),
        }
    }

    /// Makes an attempt that ends in time.
    async fn attempt(&mut self, place: Option<&Place>) -> Result<Result<ClaimGuard, Refusal>> {
        self.keeper.check_open()?;
        let number = self.record.attempts + 1;
        let ask_order = self.ask_order();
        let began = Instant::now();
        let until = self.attempt_ends();
        let mut outcome = if let Some(any) = &self.any {
            let tactics = Tactics { number, ask_order, until, place };
            Box::pin(any.attempt(&self.keeper, &self.spec, tactics)).await
        } else {
            let span = attempt_span(&self.spec, number);
            Box::pin(attempt(&self.keeper, &self.spec, ask_order, until).instrument(span)).await
        };
        if let Err(refusal) = &mut outcome {
            if let Some(key) = self.any.as_ref().and_then(|any| any.named_by(&refusal.error)) {
                self.spec.key = key.clone();
            }
            // Of several keys, each attempt may name another, while the same one is blocked every time.
            let blocker = refusal.blocker.take().filter(|_| self.any.is_none());
            self.rivals.note_blocker(blocker, ask_order, began);
        }
        Ok(outcome)
    }

    fn ask_order(&self) -> AskOrder {
        // No request gives up on the word of one node.
        if !self.rivals.is_one_node_enough() || self.is_last_attempt() {
            return AskOrder::Census;
        }
        let Keeper { quorum, queues, .. } = &*self.keeper;
        // If too few are known to answer, all must tell whether that is an outage.
        let is_doubtful = !quorum.is_majority_up() || queues.outage(&self.queue).is_some();
        if is_doubtful { AskOrder::Census } else { AskOrder::OneFirst }
    }
}

impl Acquire {
    /// Waits behind others, until it is worth asking. If the time is over before the first attempt, that is made all the same.
    async fn stand(&mut self, place: &Place) -> Result<()> {
        self.tries.has_stood = true;
        while !place.has_happened(Event::Turn) {
            if !self.await_event(place, Event::Turn, None).await {
                return if self.tries.last.is_some() { Err(self.timed_out()) } else { Ok(()) };
            }
            self.check_patience()?;
        }
        if let Some(holder) = place.holder() {
            // The waiter before this one has taken the lock, which tells as much as asking all nodes would.
            self.rivals.asked_all = Some(Instant::now());
            self.listen();
            let until = clock::to_tokio(holder.until).min(Instant::now() + SAFETY_LOOK);
            let pause = Pause { until, wake_on: &[Signal::Release, Signal::Doubt] };
            let _in_time = self.await_signal(place, holder.seen, pause).await;
        }
        self.check_patience()
    }

    /// Waits behind others for a request whose owner may hold the lock. Returns the lock if it gets it meanwhile.
    ///
    /// Those in front may wait for the end of that very lock, so the first attempt is made out of turn. One of them may also take
    /// the lock for the same owner, so the request looks for it now and then.
    async fn stand_as_owner(&mut self, place: &Place) -> Result<Option<ClaimGuard>> {
        let pause = match self.attempt(Some(place)).await? {
            Ok(claim_guard) => return Ok(Some(claim_guard)),
            Err(refusal) => self.pause_after(refusal)?,
        };
        let mut has_turn = place.has_happened(Event::Turn);
        while !has_turn {
            if !self.await_event(place, Event::Turn, Some(Instant::now() + SAFETY_LOOK)).await {
                return Err(self.timed_out());
            }
            self.check_patience()?;
            self.keeper.check_open()?;
            has_turn = place.has_happened(Event::Turn);
            // Only a request that counts its attempts loses something by asking as soon as it has its turn.
            if has_turn && !pause.is_limited_delay() {
                return Ok(None);
            }
            if let Some(joined) = self.join().await {
                return Ok(Some(joined));
            }
        }
        self.sleep(place, place.arrival, pause).await.map(|()| None)
    }

    /// Joins the lock that its owner has, if there is one. What is wrong with the nodes, the head of the queue finds out.
    async fn join(&self) -> Option<ClaimGuard> {
        let owner = self.spec.owner.as_ref()?;
        let joined = adopt::join(&self.keeper, &self.spec, owner, self.attempt_ends());
        Box::pin(joined).await.ok().flatten()
    }

    /// Sleeps after an attempt, before which it had `seen` these signals. Fails if a limit comes first.
    async fn sleep(&mut self, place: &Place, seen: Signals, pause: Pause) -> Result<()> {
        // A node that came back before the attempt was over has been tried.
        let seen = seen.catch_up(Signal::Recovery, place.news());
        if self.await_signal(place, seen, pause).await {
            self.check_patience()
        } else {
            Err(self.timed_out())
        }
    }

    /// Waits for the end of a pause. `false`: the deadline came first.
    async fn await_signal(&mut self, place: &Place, seen: Signals, pause: Pause) -> bool {
        let news = Event::Signals { seen, wake_on: pause.wake_on };
        let is_in_time = self.await_event(place, news, Some(pause.until)).await;
        if place.news().has_any(&[Signal::Notice], seen) {
            self.rivals.note_release();
        }
        is_in_time
    }

    /// Waits for something to happen, until then at the most, or until it is time to despair of an outage. `false`: the deadline
    /// came first.
    async fn await_event(&self, place: &Place, event: Event, until: Option<Instant>) -> bool {
        // What has happened already must not win against a deadline that is over.
        while self.deadline.is_none_or(|deadline| deadline > Instant::now()) {
            if place.has_happened(event) {
                return true;
            }
            let outage = place.outage_began();
            let despair = outage.and_then(|began| self.despair(began));
            let rested = until.into_iter().chain(despair).min();
            let end = rested.into_iter().chain(self.deadline).min();
            let hopes = matches!(event, Event::Signals { wake_on, .. } if wake_on.contains(&Signal::Recovery));
            tokio::select! {
                biased;
                () = place.wait(event, outage) => {}
                () = sleep_until(end.unwrap_or(self.limits.began)), if end.is_some() => {
                    return rested.is_some_and(|rested| rested <= Instant::now());
                }
                never = self.keeper.quorum.mend(), if hopes => match never {},
            }
        }
        false
    }
}

#[cfg(test)]
mod tests;
