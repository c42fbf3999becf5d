//! Acquiring: attempt after attempt, with the right pause between them, until it succeeds or must give up.

pub(crate) mod any;
pub(crate) mod attempt;
mod pause;
pub(crate) mod spec;
pub(crate) mod take_over;
mod voting;

use std::{future::Future, slice::from_ref, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};
use tracing::{Instrument, Span};

use crate::{
    acquire::{
        any::{AnyOf, Tactics},
        attempt::attempt,
        pause::Pause,
        spec::{AskOrder, LockSpec, Refusal},
    },
    host::clock,
    keeper::{
        Keeper,
        claim_guard::ClaimGuard,
        queue::{Event, LocalHolder, Place, Signals, WakeOn, queue_name},
        quorum::Subscriptions,
    },
    metrics::{Acquiring, Waiting},
    types::{
        error::{Error, Result},
        key::Key,
        retry::Retry,
    },
};

/// How long and how often to try.
pub(crate) struct Limits {
    /// When the caller began to wait.
    pub(crate) began: Instant,
    pub(crate) wait_timeout: Option<Duration>,
    pub(crate) retry: Retry,
}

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
        acquire.record.end(result.as_ref().err());
        result
    }
}

/// The span of one attempt.
pub(crate) fn attempt_span(spec: &LockSpec, attempt: u32) -> Span {
    tracing::debug_span!("acquire", key = &*spec.key.name, attempt, label = spec.label)
}

struct Acquire {
    keeper: Arc<Keeper>,
    /// Of several keys that would do, it has the one that was tried last.
    spec: LockSpec,
    any: Option<AnyOf>,
    /// The name of the queue in which it stands or may come to stand.
    queue: Arc<str>,
    limits: Limits,
    record: Acquiring,
    deadline: Option<Instant>,
    tries: Tries,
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
    contention: Contention,
    last: Option<Box<Error>>,
    /// How long the last one took.
    took: Duration,
    /// It stood behind others, so that an attempt of theirs may have told what this one's first would.
    has_stood: bool,
    /// When it was known last how the nodes are, and not one of them alone.
    asked_all: Option<Instant>,
    /// The lock that was in the way last, and how often in a row one node alone has said so.
    blocker: Option<String>,
    blocked: u32,
    /// It was in the way of the attempt before, too. The passing vote of a contender never is, but of several keys
    /// all blockers count as one.
    is_same_blocker: bool,
}

impl Tries {
    fn note_blocker(&mut self, blocker: Option<String>, ask_order: AskOrder) {
        self.is_same_blocker = blocker == self.blocker;
        self.blocked = match ask_order {
            AskOrder::OneFirst if self.is_same_blocker => self.blocked + 1,
            AskOrder::OneFirst => 1,
            AskOrder::AllAtOnce | AskOrder::Census => 0,
        };
        self.blocker = blocker;
    }
}

/// Whether others are about to take the lock too, as far as the attempts have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Contention {
    #[default]
    Quiet,
    /// So many looks were in vain since a release was heard of, or since the contenders took the votes from one another.
    Lively { looks: u32 },
    /// They have had the time to settle, and the lock is held all the same. The votes of other nodes, which they go on to take
    /// from one another, are no reason to look soon again before it is released.
    Settled,
}

/// What a request does next. Each step is boxed, so that a request has only the room that its present step needs.
enum Step {
    /// It waits behind others in its queue, and then for the rest of a limited policy's delay if it was refused out of turn.
    Stand(Option<Pause>),
    /// It makes an attempt.
    Ask,
    /// It has made one in vain.
    Rest(Pause),
}

impl Acquire {
    fn new(keeper: Arc<Keeper>, spec: LockSpec, any: Option<AnyOf>, limits: Limits) -> Self {
        Self {
            deadline: limits.wait_timeout.and_then(|wait| limits.began.checked_add(wait)),
            record: Acquiring::begin(spec.label),
            queue: queue_name(any.as_ref().map_or_else(|| from_ref(&spec.key), AnyOf::keys)),
            keeper,
            spec,
            any,
            limits,
            tries: Tries::default(),
            subscriptions: None,
        }
    }

    async fn run(&mut self) -> Result<ClaimGuard> {
        if self.is_last_attempt() {
            // A request that does not wait does not queue.
            return self.attempt(None).await?.map_err(|refusal| self.give_up(refusal));
        }
        let _waiting = Waiting::begin(self.spec.label);
        let place = self.keeper.queues.stand(&self.queue, self.keys());
        // An owner who may hold the lock must not wait behind those who wait for it. It has its place all the same, since only a
        // queue hears of releases.
        let mut step =
            if place.is_first || self.spec.joins { Step::Ask } else { Step::Stand(None) };
        // It is read before each attempt, so that no release after that is missed.
        let mut seen = place.arrival;
        loop {
            step = match &step {
                Step::Stand(pause) => {
                    if let Some(joined) = Box::pin(self.stand(&place, pause.is_some())).await? {
                        return Ok(joined);
                    }
                    pause.map_or(Step::Ask, Step::Rest)
                }
                Step::Ask => match self.attempt(Some(&place)).await? {
                    Ok(armed) => {
                        // Others of several keys may be free.
                        if self.keys().len() == 1 {
                            place.leave_to(LocalHolder { until: armed.claim().ends(), seen });
                        }
                        return Ok(armed);
                    }
                    Err(refusal) => {
                        let pause = self.pause_after(refusal)?;
                        let was_out_of_turn = self.spec.joins && !place.has_happened(Event::Turn);
                        // Only a request that counts its attempts loses something by asking as soon as it has its turn.
                        let owed = Some(pause).filter(|pause| pause.wake_on == WakeOn::Notices);
                        if was_out_of_turn { Step::Stand(owed) } else { Step::Rest(pause) }
                    }
                },
                Step::Rest(pause) => {
                    Box::pin(self.sleep(&place, seen, pause)).await?;
                    // A waiter that stood aside may have come back in front of this one.
                    if place.has_happened(Event::Turn) { Step::Ask } else { Step::Stand(None) }
                }
            };
            if matches!(step, Step::Ask) {
                seen = place.news();
            }
        }
    }

    /// Waits behind others, until it is the head of the queue or its time is over: then it looks all the same.
    ///
    /// A request that may join its owner's lock looks for that now and then: somebody in front may have taken it for the same owner,
    /// and strangers stand in between, who wait for its end. If it `rests_next`, it also looks at its turn.
    async fn stand(&mut self, place: &Place, rests_next: bool) -> Result<Option<ClaimGuard>> {
        self.tries.has_stood = true;
        while !place.has_happened(Event::Turn) {
            let look = self.spec.joins.then(|| Instant::now() + SAFETY_LOOK);
            if !self.rest(place, Event::Turn, look).await {
                return if self.tries.last.is_some() { Err(self.timed_out()) } else { Ok(None) };
            }
            self.check_patience()?;
            if look.is_some_and(|look| look <= Instant::now())
                && let Some(joined) = self.join().await
            {
                return Ok(Some(joined));
            }
        }
        // Of a lock of its own owner it may be a holder at once.
        if !self.spec.joins {
            self.wait_behind(place).await;
        }
        self.check_patience()?;
        Ok(if rests_next { self.join().await } else { None })
    }

    /// Joins the lock that its owner has, if there is one. What is wrong with the nodes, the head of the queue finds out.
    async fn join(&self) -> Option<ClaimGuard> {
        let owner = self.spec.owner.as_ref()?;
        let joined = take_over::join(&self.keeper, &self.spec, owner, self.attempt_ends());
        Box::pin(joined).await.ok().flatten()
    }

    /// Waits while the one before in the queue holds the lock: there is no use in asking.
    async fn wait_behind(&mut self, place: &Place) {
        let Some(holder) = place.holder() else { return };
        self.tries.asked_all = Some(Instant::now());
        self.listen();
        let look = clock::to_tokio(holder.until).min(Instant::now() + SAFETY_LOOK);
        let news = Event::Signals { seen: holder.seen, wake_on: WakeOn::Releases };
        let _in_time = self.rest(place, news, Some(look)).await;
        self.contention_since(place, holder.seen);
    }

    /// Sleeps until there is news, or for the pause. Fails if a limit came first.
    async fn sleep(&mut self, place: &Place, seen: Signals, pause: &Pause) -> Result<()> {
        let Pause { wake_on, until } = *pause;
        let seen = match wake_on {
            // What came back before the attempt was over has been tried.
            WakeOn::Recoveries => seen.with_recoveries_of(place.news()),
            _ => seen,
        };
        let is_in_time = self.rest(place, Event::Signals { seen, wake_on }, Some(until)).await;
        self.contention_since(place, seen);
        if is_in_time { self.check_patience() } else { Err(self.timed_out()) }
    }

    /// Waits for something to happen, until then at the most, or until it is time to despair of an outage. `false`: the deadline
    /// came first.
    async fn rest(&self, place: &Place, event: Event, until: Option<Instant>) -> bool {
        // What has happened already must not win against a deadline that is over.
        while self.deadline.is_none_or(|deadline| deadline > Instant::now()) {
            if place.has_happened(event) {
                return true;
            }
            let outage = place.outage_began();
            let despair = outage.and_then(|began| self.despair(began));
            let rested = until.into_iter().chain(despair).min();
            let end = rested.into_iter().chain(self.deadline).min();
            let hopes = matches!(event, Event::Signals { wake_on: WakeOn::Recoveries, .. });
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

    fn contention_since(&mut self, place: &Place, seen: Signals) {
        if place.news().has_notice_since(seen) {
            self.tries.contention = Contention::Lively { looks: 0 };
        }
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
        if ask_order == AskOrder::Census {
            self.tries.asked_all = Some(began);
        }
        let until = self.attempt_ends();
        let mut outcome = if let Some(any) = &self.any {
            let tactics = Tactics { number, ask_order, until, place };
            Box::pin(any.attempt(&self.keeper, &mut self.spec, tactics)).await
        } else {
            let span = attempt_span(&self.spec, number);
            Box::pin(attempt(&self.keeper, &self.spec, ask_order, until).instrument(span)).await
        };
        if let Err(refusal) = &mut outcome {
            // Of several keys, each attempt may name another, while the same one is blocked every time.
            let blocker = refusal.blocker.take().filter(|_| self.any.is_none());
            self.tries.took = began.elapsed();
            self.tries.note_blocker(blocker, ask_order);
        }
        Ok(outcome)
    }

    fn ask_order(&self) -> AskOrder {
        let Keeper { quorum, queues, .. } = &*self.keeper;
        // One node does not know how the others are.
        let is_known = self.tries.asked_all.is_some_and(|asked| asked.elapsed() < HEARSAY);
        // Right after a release, those who wait in other processes look too, and would take the votes from one another.
        let is_crowded = self.tries.contention == Contention::Lively { looks: 0 };
        // A dead client's leftover on that node must block nobody. A lock that was just released may be there for one more look.
        let may_be_leftover = self.tries.blocked >= MOST_BLOCKED + u32::from(is_crowded);
        if may_be_leftover || self.is_last_attempt() || !is_known && !is_crowded {
            return AskOrder::Census;
        }
        // If too few are known to answer, all must tell whether that is an outage.
        let is_doubtful = !quorum.is_majority_up() || queues.outage(&self.queue).is_some();
        if is_doubtful { AskOrder::Census } else { AskOrder::OneFirst }
    }

    /// When the next attempt ends at the latest. One is always sent: a caller who does not wait at all sees it
    /// through, and one whose time was over before looks for a moment.
    fn attempt_ends(&self) -> Option<Instant> {
        let is_first = self.record.attempts == 0;
        let last_look = self.limits.wait_timeout.unwrap_or_default().min(LAST_LOOK);
        let deadline = match self.deadline {
            Some(_) if is_first && last_look.is_zero() => None,
            Some(deadline) if is_first => Some(deadline.max(Instant::now() + last_look)),
            deadline => deadline,
        };
        if is_first && !self.tries.has_stood {
            return deadline;
        }
        let outage = self.keeper.queues.outage(&self.queue);
        let despair = outage.and_then(|outage| self.despair(outage.began));
        deadline.into_iter().chain(despair).min()
    }

    /// When the patience with an outage that began then is over. `None`: never.
    fn despair(&self, began: Instant) -> Option<Instant> {
        let patience = match self.keeper.settings.outage_patience {
            None if self.limits.wait_timeout.is_some() => return None,
            patience => patience.unwrap_or(OUTAGE_PATIENCE),
        };
        began.max(self.limits.began).checked_add(patience)
    }

    /// Fails if the outage has outlasted the patience, with what the last round came to.
    fn check_patience(&self) -> Result<()> {
        let key = &self.spec.key;
        let is_over = |began| self.despair(began).is_some_and(|end| end <= Instant::now());
        match self.keeper.queues.outage(&self.queue) {
            Some(outage) if is_over(outage.began) => Err(outage.shortage.error(&key.name)),
            _ => Ok(()),
        }
    }

    #[expect(clippy::expect_used, reason = "a deadline ends no acquire before its first attempt")]
    fn timed_out(&mut self) -> Error {
        let source = self.tries.last.take().expect("an attempt was made and failed");
        Error::WaitTimeout {
            // Of several keys, an attempt that was cut short may have tried another since.
            key: source.key().unwrap_or(&self.spec.key.name).to_owned(),
            attempts: self.record.attempts,
            waited: self.limits.began.elapsed(),
            source,
        }
    }
}

/// How long to put up with an outage, where neither the manager nor the caller says.
const OUTAGE_PATIENCE: Duration = Duration::from_secs(5);
/// How long somebody looks whose time was over while others were in the way.
const LAST_LOOK: Duration = Duration::from_millis(100);
/// How long one node's word is taken for all.
const HEARSAY: Duration = Duration::from_millis(100);
/// How often in a row it is, where the node names the same lock.
const MOST_BLOCKED: u32 = 2;
/// How long to trust that nothing has happened unheard.
const SAFETY_LOOK: Duration = Duration::from_millis(1_800);

#[cfg(test)]
mod tests;
