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
    attempt::{AttemptError, Fanout, LockSpec},
    policy::{Limits, Sleep, WaitPolicy},
};
use crate::{
    acquire::{
        any::{AnyOf, AttemptParams},
        attempt::attempt,
    },
    engine::{
        Engine,
        claim_guard::ClaimGuard,
        queue::{Event, LocalHolder, QueueGuard, Signal, SignalCounts, queue_name},
        quorum::Subscriptions,
    },
    error::{Error, Result},
    metrics::{AcquireMetrics, WaiterGauge},
    rt::clock,
    targets,
    types::key::Key,
};

/// How long to trust that nothing has happened unheard.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_millis(1_800);

/// Takes the lock, waiting for it in the local queue. Dropping the future leaves no lock behind.
///
/// With `any` it takes any of these keys, of which that of the `spec` is one.
pub(crate) fn acquire(
    engine: Arc<Engine>,
    spec: LockSpec,
    any: Option<AnyOf>,
    limits: Limits,
) -> impl Future<Output = Result<ClaimGuard>> + Send {
    let mut acquire = Acquire::new(engine, spec, any, limits);
    // No `async fn`: that would keep the arguments beside what is made of them, for each of thousands who wait.
    async move {
        let result = acquire.run().await;
        acquire.metrics.finish(result.as_ref().err());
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
    engine: Arc<Engine>,
    /// Of several keys that would do, it has the one that the last refusal has named.
    spec: LockSpec,
    any: Option<AnyOf>,
    /// The name of the queue in which it stands or may come to stand.
    queue: Arc<str>,
    limits: Limits,
    metrics: AcquireMetrics,
    deadline: Option<Instant>,
    history: AttemptHistory,
    policy: WaitPolicy,
    /// There once it has to wait.
    subscriptions: Option<Subscriptions>,
}

/// What came of the attempts so far.
#[derive(Default)]
struct AttemptHistory {
    /// Rounds in a row that no majority answered.
    outage_streak: u32,
    /// Rounds in a row that took too long.
    late_streak: u32,
    last_error: Option<Box<Error>>,
    /// It stood behind others, so that an attempt of theirs may have told what this one's first would.
    was_queued: bool,
}

impl Acquire {
    fn new(engine: Arc<Engine>, spec: LockSpec, any: Option<AnyOf>, limits: Limits) -> Self {
        Self {
            deadline: limits.wait_timeout.and_then(|wait| limits.started.checked_add(wait)),
            metrics: AcquireMetrics::start(spec.label),
            queue: queue_name(any.as_ref().map_or_else(|| from_ref(&spec.key), AnyOf::keys)),
            engine,
            spec,
            any,
            limits,
            history: AttemptHistory::default(),
            policy: WaitPolicy::default(),
            subscriptions: None,
        }
    }

    /// Each step is boxed, so that a request has only the room that its present step needs.
    async fn run(&mut self) -> Result<ClaimGuard> {
        if self.is_last_attempt() {
            // A request that does not wait does not queue.
            return self.attempt(None).await?.map_err(|failure| self.give_up(failure));
        }
        let _waiting = WaiterGauge::start(self.spec.label);
        let queue_guard = self.engine.queues.enqueue(&self.queue, self.keys());
        // It is read before each attempt, so that no release after that is missed.
        let mut seen = queue_guard.initial_counts;
        if !queue_guard.is_first {
            if !self.spec.join_existing {
                Box::pin(self.wait_for_turn(&queue_guard)).await?;
            } else if let Some(claim_guard) =
                Box::pin(self.wait_for_turn_or_join(&queue_guard)).await?
            {
                return Ok(self.leave(queue_guard, seen, claim_guard));
            }
            seen = queue_guard.signal_counts();
        }
        loop {
            let sleep = match self.attempt(Some(&queue_guard)).await? {
                Ok(claim_guard) => return Ok(self.leave(queue_guard, seen, claim_guard)),
                Err(failure) => self.next_sleep(failure)?,
            };
            Box::pin(self.sleep(&queue_guard, seen, sleep)).await?;
            // A waiter that stood aside may have come back in front of this one.
            if !queue_guard.is_ready(Event::Turn) {
                Box::pin(self.wait_for_turn(&queue_guard)).await?;
            }
            seen = queue_guard.signal_counts();
        }
    }

    /// Leaves the queue with the lock, and tells the next that there is no use in asking for it.
    fn leave(
        &self,
        queue_guard: QueueGuard,
        seen: SignalCounts,
        claim_guard: ClaimGuard,
    ) -> ClaimGuard {
        // Others of several keys may be free.
        if self.keys().len() == 1 {
            queue_guard.leave_as_holder(LocalHolder {
                max_expiry: claim_guard.claim().max_expiry(),
                seen,
            });
        }
        claim_guard
    }

    fn keys(&self) -> &[Arc<Key>] {
        self.any.as_ref().map_or_else(|| from_ref(&self.spec.key), AnyOf::keys)
    }

    fn subscribe(&mut self) {
        match &self.subscriptions {
            Some(subscriptions) => subscriptions.ensure_task(),
            None => self.subscriptions = Some(self.engine.quorum.subscribe(self.keys())),
        }
    }

    /// Makes an attempt that ends in time.
    async fn attempt(
        &mut self,
        queue_guard: Option<&QueueGuard>,
    ) -> Result<Result<ClaimGuard, AttemptError>> {
        self.engine.check_open()?;
        let number = self.metrics.attempts + 1;
        let fanout = self.fanout();
        let started = Instant::now();
        let deadline = self.attempt_deadline();
        let mut outcome = if let Some(any) = &self.any {
            let params = AttemptParams { number, fanout, deadline, queue_guard };
            Box::pin(any.attempt(&self.engine, &self.spec, params)).await
        } else {
            let span = attempt_span(&self.spec, number);
            Box::pin(attempt(&self.engine, &self.spec, fanout, deadline).instrument(span)).await
        };
        if let Err(failure) = &mut outcome {
            if let Some(key) = self.any.as_ref().and_then(|any| any.key_for_error(&failure.error)) {
                self.spec.key = key.clone();
            }
            // Of several keys, each attempt may name another, while the same one is blocked every time.
            let blocker = failure.blocker.take().filter(|_| self.any.is_none());
            self.policy.record_blocker(blocker, fanout, started);
        }
        Ok(outcome)
    }

    fn fanout(&self) -> Fanout {
        // No request gives up on the word of one node.
        if !self.policy.can_probe_first() || self.is_last_attempt() {
            return Fanout::AllWithHealth;
        }
        let Engine { quorum, queues, .. } = &*self.engine;
        // If too few are known to answer, all must tell whether that is an outage.
        let may_be_outage = !quorum.is_majority_up() || queues.outage(&self.queue).is_some();
        if may_be_outage { Fanout::AllWithHealth } else { Fanout::ProbeFirst }
    }
}

impl Acquire {
    /// Waits behind others, until it is worth asking. If the time is over before the first attempt, that is made all the same.
    async fn wait_for_turn(&mut self, queue_guard: &QueueGuard) -> Result<()> {
        self.history.was_queued = true;
        while !queue_guard.is_ready(Event::Turn) {
            if !self.wait_for_event(queue_guard, Event::Turn, None).await {
                return if self.history.last_error.is_some() {
                    Err(self.timed_out())
                } else {
                    Ok(())
                };
            }
            self.check_outage_deadline()?;
        }
        if let Some(holder) = queue_guard.holder() {
            // The waiter before this one has taken the lock, which tells as much as asking all nodes would.
            self.policy.last_full_round = Some(Instant::now());
            self.subscribe();
            let wake_at =
                clock::to_tokio(holder.max_expiry).min(Instant::now() + FALLBACK_POLL_INTERVAL);
            let sleep = Sleep { until: wake_at, wake_on: &[Signal::Release, Signal::Resync] };
            let _in_time = self.wait_for_signal(queue_guard, holder.seen, sleep).await;
        }
        self.check_outage_deadline()
    }

    /// Waits behind others for a request whose owner may hold the lock. Returns the lock if it gets it meanwhile.
    ///
    /// Those in front may wait for the end of that very lock, so the first attempt is made out of turn. One of them may also take
    /// the lock for the same owner, so the request looks for it now and then.
    async fn wait_for_turn_or_join(
        &mut self,
        queue_guard: &QueueGuard,
    ) -> Result<Option<ClaimGuard>> {
        let sleep = match self.attempt(Some(queue_guard)).await? {
            Ok(claim_guard) => return Ok(Some(claim_guard)),
            Err(failure) => self.next_sleep(failure)?,
        };
        let mut has_turn = queue_guard.is_ready(Event::Turn);
        while !has_turn {
            if !self
                .wait_for_event(
                    queue_guard,
                    Event::Turn,
                    Some(Instant::now() + FALLBACK_POLL_INTERVAL),
                )
                .await
            {
                return Err(self.timed_out());
            }
            self.check_outage_deadline()?;
            self.engine.check_open()?;
            has_turn = queue_guard.is_ready(Event::Turn);
            // Only a request that counts its attempts loses something by asking as soon as it has its turn.
            if has_turn && !sleep.is_limited_delay() {
                return Ok(None);
            }
            if let Some(joined) = self.join().await {
                return Ok(Some(joined));
            }
        }
        self.sleep(queue_guard, queue_guard.initial_counts, sleep).await.map(|()| None)
    }

    /// Joins the lock that its owner has, if there is one. What is wrong with the nodes, the head of the queue finds out.
    async fn join(&self) -> Option<ClaimGuard> {
        let owner = self.spec.owner.as_ref()?;
        let joined = adopt::join(&self.engine, &self.spec, owner, self.attempt_deadline());
        Box::pin(joined).await.ok().flatten()
    }

    /// Sleeps after an attempt, before which it had `seen` these signals. Fails if a limit comes first.
    async fn sleep(
        &mut self,
        queue_guard: &QueueGuard,
        seen: SignalCounts,
        sleep: Sleep,
    ) -> Result<()> {
        // A node that came back before the attempt was over has been tried.
        let seen = seen.mark_seen(Signal::Reconnected, queue_guard.signal_counts());
        if self.wait_for_signal(queue_guard, seen, sleep).await {
            self.check_outage_deadline()
        } else {
            Err(self.timed_out())
        }
    }

    /// Waits for the end of a pause. `false`: the deadline came first.
    async fn wait_for_signal(
        &mut self,
        queue_guard: &QueueGuard,
        seen: SignalCounts,
        sleep: Sleep,
    ) -> bool {
        let event = Event::Signal { seen, wake_on: sleep.wake_on };
        let is_in_time = self.wait_for_event(queue_guard, event, Some(sleep.until)).await;
        if queue_guard.signal_counts().has_new(&[Signal::MaybeFree], seen) {
            self.policy.on_notice();
        }
        is_in_time
    }

    /// Waits for something to happen, until then at the most, or until it is time to despair of an outage. `false`: the deadline
    /// came first.
    async fn wait_for_event(
        &self,
        queue_guard: &QueueGuard,
        event: Event,
        wake_at: Option<Instant>,
    ) -> bool {
        // What has happened already must not win against a deadline that is over.
        while self.deadline.is_none_or(|deadline| deadline > Instant::now()) {
            if queue_guard.is_ready(event) {
                return true;
            }
            let outage_since = queue_guard.outage_since();
            let outage_deadline = outage_since.and_then(|started| self.outage_deadline(started));
            let sleep_end = wake_at.into_iter().chain(outage_deadline).min();
            let end = sleep_end.into_iter().chain(self.deadline).min();
            let wants_reconnect = matches!(event, Event::Signal { wake_on, .. } if wake_on.contains(&Signal::Reconnected));
            tokio::select! {
                biased;
                () = queue_guard.wait(event, outage_since) => {}
                () = sleep_until(end.unwrap_or(self.limits.started)), if end.is_some() => {
                    return sleep_end.is_some_and(|sleep_end| sleep_end <= Instant::now());
                }
                never = self.engine.quorum.keep_reconnecting(), if wants_reconnect => match never {},
            }
        }
        false
    }
}

#[cfg(test)]
mod tests;
