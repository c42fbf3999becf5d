//! How a request waits: for its turn in the queue, and as the head for a reason to look again.
//!
//! No waiter sleeps for ever. Every sleep of the head has a timer, and the head wakes the next when its place is dropped. No
//! release is missed either: `Acquire::run` copies the signals *before* it asks, and any more than those end the sleep.

use tokio::time::{Instant, sleep_until};

use super::{Acquire, SAFETY_LOOK, pause::Pause, take_over};
use crate::{
    engine::{
        claim_guard::ClaimGuard,
        queue::{Event, Place, Signal, Signals},
    },
    error::Result,
    rt::clock,
};

impl Acquire {
    /// Waits behind others, until it is worth asking. If the time is over before the first attempt, that is made all the same.
    pub(super) async fn stand(&mut self, place: &Place) -> Result<()> {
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
    pub(super) async fn stand_as_owner(&mut self, place: &Place) -> Result<Option<ClaimGuard>> {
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
        let joined = take_over::join(&self.keeper, &self.spec, owner, self.attempt_ends());
        Box::pin(joined).await.ok().flatten()
    }

    /// Sleeps after an attempt, before which it had `seen` these signals. Fails if a limit comes first.
    pub(super) async fn sleep(&mut self, place: &Place, seen: Signals, pause: Pause) -> Result<()> {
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
    pub(super) async fn await_event(
        &self,
        place: &Place,
        event: Event,
        until: Option<Instant>,
    ) -> bool {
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
