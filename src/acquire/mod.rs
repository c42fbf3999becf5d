//! The acquire loop: queue locally, attempt, sleep, and repeat. [`policy`] makes the decisions; this module does the
//! I/O.
//!
//! A manager's requests for one key (the *waiters*) form a queue, and only its head makes attempts. No waiter sleeps
//! forever: every sleep of the head has a timer, and dropping the head's `QueueGuard` wakes the next waiter.
//!
//! No release is missed either. The queue counts *signals*, such as the pub/sub notice of a release. The head copies
//! the counts *before* each attempt, and any later signal ends the sleep that follows the attempt.
//!
//! Between managers, the nodes give the oldest waiter the *turn*, so that it is the next to get the lock. Only the head
//! of a queue requests it.
//!
//! An `acquire_or_extend` request may also *join* a lock that its owner already holds, that is, get another guard for
//! it. An *outage* is a period in which no majority of the nodes is reachable.

pub(crate) mod adopt;
pub(crate) mod any;
pub(crate) mod attempt;
pub(crate) mod no_wait;
pub(crate) mod policy;

use std::{future::Future, slice::from_ref, sync::Arc};

use tokio::time::{Instant, sleep_until};
use tracing::{Instrument, Span};

use self::{
    any::{AnyOf, AttemptParams},
    attempt::{AttemptError, Fanout, LockSpec, attempt},
    no_wait::attempt_retrying_splits,
    policy::{
        Cause, Env, FALLBACK_POLL_INTERVAL, FailedAttempt, GiveUp, Health, Limits, Plan, Sleep,
        WaitPolicy, turn::TurnState,
    },
};
use crate::{
    claim::{command::Precedence, options::Origin},
    engine::{
        Engine,
        claim_guard::ClaimGuard,
        outage::{Outage, QuorumHealth},
        queue::{Event, LocalHolder, QueueGuard, Signal, SignalCounts, queue_name},
        quorum::Subscriptions,
    },
    error::{Error, Result},
    metrics::{AcquireMetrics, WaiterGauge},
    rt::{clock, random},
    targets,
    types::key::Key,
};

/// Takes the lock, waiting in the local queue if necessary. Dropping the future leaves no lock behind.
///
/// If `group` is given, takes any one of its keys. The key in `spec` must be one of them.
pub(crate) fn acquire(
    engine: Arc<Engine>,
    spec: LockSpec,
    group: Option<AnyOf>,
    limits: Limits,
) -> impl Future<Output = Result<ClaimGuard>> + Send {
    let mut acquire = Acquire::new(engine, spec, group, limits);
    // Not an `async fn`, whose future would store the arguments twice. That adds up over thousands of waiters.
    async move {
        let LockSpec { key, label, .. } = &acquire.spec;
        let span = tracing::debug_span!(target: targets::ACQUIRE, "wait", key = &*key.name, label);
        let result = acquire.run().instrument(span).await;
        record_result(&mut acquire.metrics, result.as_ref());
        result
    }
}

/// Records the result of a request in its metrics, and logs a success.
pub(crate) fn record_result(metrics: &mut AcquireMetrics, result: Result<&ClaimGuard, &Error>) {
    metrics.finish(result.err());
    if let Ok(claim) = result.map(ClaimGuard::claim) {
        tracing::debug!(
            target: targets::LOCK,
            parent: &claim.span(),
            key = claim.key(),
            fencing_token = claim.fencing_token().get(),
            waited = ?metrics.started_at.elapsed(),
            attempts = metrics.failed_attempts.saturating_add(1),
            "lock acquired"
        );
    }
}

pub(crate) fn attempt_span(spec: &LockSpec, attempt: u32) -> Span {
    tracing::debug_span!(
        target: targets::ACQUIRE,
        "acquire",
        key = &*spec.key.name,
        attempt,
        label = spec.label
    )
}

/// Makes one attempt on the key in `spec` or, if `group` is given, on any of its keys.
async fn attempt_key_or_group(
    engine: &Arc<Engine>,
    spec: &LockSpec,
    group: Option<&AnyOf>,
    params: AttemptParams<'_>,
) -> Result<ClaimGuard, AttemptError> {
    match group {
        Some(group) => Box::pin(group.attempt(engine, spec, params)).await,
        None => {
            let span = attempt_span(spec, params.attempt_number);
            Box::pin(attempt(engine, spec, params.fanout, params.deadline).instrument(span)).await
        }
    }
}

/// The state of one acquire request.
struct Acquire {
    engine: Arc<Engine>,
    /// The lock to acquire. For a group, `spec.key` is updated to the key that the last error named.
    spec: LockSpec,
    /// The keys to choose from, for `lock_any` and semaphores.
    group: Option<AnyOf>,
    /// The name of the local wait queue.
    queue_name: Arc<str>,
    policy: WaitPolicy,
    metrics: AcquireMetrics,
    /// The error of the last failed attempt. It becomes the source of the `WaitTimeout` error if the wait times out.
    last_error: Option<Box<Error>>,
    /// The subscriptions to release notices. They are created when the request first has to wait for a holder.
    subscriptions: Option<Subscriptions>,
}

/// The result of an attempt that did not end the request with an error.
enum Step {
    Acquired(ClaimGuard),
    Retry(Sleep),
}

impl Acquire {
    fn new(engine: Arc<Engine>, spec: LockSpec, group: Option<AnyOf>, limits: Limits) -> Self {
        let takes_turns = group.is_none() && spec.key.fence.is_some();
        let since = takes_turns.then(|| clock::wall_micros_at(limits.started));
        Self {
            policy: WaitPolicy::new(
                limits,
                TurnState::new(since, spec.key.is_shared),
                engine.settings.outage_patience,
                engine.quorum.node_count(),
            ),
            metrics: AcquireMetrics::start(spec.label),
            queue_name: queue_name(group.as_ref().map_or_else(|| from_ref(&spec.key), AnyOf::keys)),
            engine,
            spec,
            group,
            last_error: None,
            subscriptions: None,
        }
    }

    /// Runs the request to its end. The future of each step is boxed, so that a waiter only uses the memory of its
    /// current step.
    async fn run(&mut self) -> Result<ClaimGuard> {
        // A request without retries does not queue. If its attempt fails, `?` returns the error.
        if self.policy.is_last_attempt()
            && let Step::Acquired(claim_guard) =
                self.attempt(None, self.plan().without_turn_request()).await?
        {
            return Ok(claim_guard);
        }
        let _waiting = WaiterGauge::start(self.spec.label);
        let queue_guard = self.engine.queues.enqueue(&self.queue_name, self.keys());
        let mut seen = queue_guard.initial_counts;
        if !queue_guard.started_as_head {
            if !self.spec.join_existing && !self.spec.key.is_shared {
                Box::pin(self.wait_until_head(&queue_guard)).await?;
            } else if let Some(claim_guard) =
                Box::pin(self.attempt_then_wait_until_head(&queue_guard)).await?
            {
                return Ok(self.leave_queue(queue_guard, seen, claim_guard));
            }
            seen = queue_guard.signal_counts();
        }
        // Declared after `queue_guard`, so that the turn is given up before the next waiter can make an attempt.
        let mut turn_guard = None;
        loop {
            let plan = self.plan();
            if let Precedence::Request { since } = plan.precedence {
                turn_guard.get_or_insert_with(|| {
                    self.engine.turns.register(self.spec.key.clone(), since)
                });
            }
            let sleep = match self.attempt(Some(&queue_guard), plan).await? {
                Step::Acquired(claim_guard) => {
                    // Only a grant of a request for the turn deletes that turn.
                    match (turn_guard, plan.precedence) {
                        (Some(turn_guard), Precedence::Request { .. }) => {
                            turn_guard.finish(claim_guard.claim());
                        }
                        (turn_guard, _) => drop(turn_guard),
                    }
                    return Ok(self.leave_queue(queue_guard, seen, claim_guard));
                }
                Step::Retry(sleep) => sleep,
            };
            Box::pin(self.sleep(&queue_guard, seen, sleep)).await?;
            // In a group, an earlier waiter that was skipped may have become the head again.
            if !queue_guard.is_ready(Event::Head) {
                Box::pin(self.wait_until_head(&queue_guard)).await?;
            }
            seen = queue_guard.signal_counts();
        }
    }

    /// Leaves the queue. After acquiring a new lock, leaves as its holder, so that the next waiter skips its first
    /// attempt.
    fn leave_queue(
        &self,
        queue_guard: QueueGuard,
        seen: SignalCounts,
        claim_guard: ClaimGuard,
    ) -> ClaimGuard {
        // In a group, another key may still be free, so the next waiter must not skip its attempt.
        // The same applies after a join: the next waiter may be able to join too, and another guard may release the
        // lock. Nor does a reader block the next waiter for certain.
        let is_exclusive = self.keys().len() == 1 && !self.spec.key.is_shared;
        if is_exclusive && claim_guard.claim().origin == Origin::Acquired {
            let max_expiry = claim_guard.claim().max_expiry();
            queue_guard.leave_as_holder(LocalHolder { max_expiry, counts_before_attempt: seen });
        }
        claim_guard
    }

    /// Makes one attempt. Returns `Err` only if the request must end.
    async fn attempt(&mut self, queue_guard: Option<&QueueGuard>, plan: Plan) -> Result<Step> {
        self.engine.check_open()?;
        let number = self.policy.failed_attempts.saturating_add(1);
        let started = Instant::now();
        let Plan { fanout, precedence, deadline } = plan;
        self.spec.precedence = precedence;
        let Self { engine, spec, group, .. } = self;
        let mut params = AttemptParams { attempt_number: number, fanout, deadline, queue_guard };
        let outcome = if self.policy.limits.allows_waiting() {
            attempt_key_or_group(engine, spec, group.as_ref(), params).await
        } else {
            Box::pin(attempt_retrying_splits(engine, spec, group.as_ref(), &mut params)).await
        };
        match outcome {
            Ok(claim_guard) => Ok(Step::Acquired(claim_guard)),
            Err(failure) => self.on_failure(failure, fanout, started).map(Step::Retry),
        }
    }

    /// Returns the sleep before the next attempt, or the error that ends the request.
    fn on_failure(
        &mut self,
        failure: AttemptError,
        fanout: Fanout,
        started: Instant,
    ) -> Result<Sleep> {
        let AttemptError { error, hints, blocker, health, .. } = failure;
        if let Some(key) = self.group.as_ref().and_then(|group| group.key_for_error(&error)) {
            self.spec.key = key.clone();
        }
        self.metrics.failed_attempts = self.policy.failed_attempts.saturating_add(1);
        let (key, attempt) = (&*self.spec.key.name, self.metrics.failed_attempts);
        tracing::debug!(target: targets::ACQUIRE, key, attempt, %error, "attempt failed");

        let cause = cause_of(&error);
        let (health, error) = match health {
            // One node's refusal must not hide that the others are unreachable.
            QuorumHealth::Outage(summary) => (Health::Outage, summary.into_error(key)),
            QuorumHealth::Available => (Health::Available, error),
            QuorumHealth::PermanentFailure => (Health::PermanentFailure, error),
            QuorumHealth::Unknown => (Health::Unknown, error),
        };
        let is_fatal = error.is_fatal() || self.spec.is_run_once && error.is_done();
        let precedence = self.spec.precedence;
        let failed_attempt =
            FailedAttempt { cause, health, is_fatal, hints, precedence, fanout, started };
        // In a group, each attempt may be blocked by a different lock even though no lock has changed hands. Dropping
        // the blocker's identifier makes the policy treat them all as the same blocker.
        let blocker = blocker.filter(|_| self.group.is_none());
        let outage = self.outage();
        let mut env = self.env(outage.as_ref());
        if let Err(reason) = self.policy.on_failure(&failed_attempt, blocker, &env) {
            return Err(self.give_up(reason, error, outage));
        }
        if error.is_contended() {
            self.subscribe();
            env.is_subscribed = self.is_subscribed();
            env.is_held_locally = self.engine.registry.is_held_locally(&self.spec.key);
        }
        self.last_error = Some(error.into());
        Ok(self.policy.next_sleep(&failed_attempt, &env, &mut random::unit))
    }

    /// Builds the error that ends the request. `error` is the error of the last attempt.
    fn give_up(&mut self, reason: GiveUp, error: Error, outage: Option<Outage>) -> Error {
        let key = &self.spec.key.name;
        match reason {
            GiveUp::LastError => error,
            GiveUp::RetriesExhausted => Error::RetriesExhausted {
                key: key.to_string(),
                attempts: self.policy.failed_attempts,
                source: Box::new(error),
            },
            GiveUp::Outage => outage.map_or(error, |outage| outage.summary.into_error(key)),
            GiveUp::WaitTimeout => {
                // Prefer the previous attempt's error as the source, because the deadline may have cut this one short.
                self.last_error.get_or_insert_with(|| error.into());
                self.wait_timeout_error()
            }
        }
    }

    #[expect(clippy::expect_used, reason = "the first attempt is made even after the deadline")]
    fn wait_timeout_error(&mut self) -> Error {
        let source = self.last_error.take().expect("an attempt has failed");
        Error::WaitTimeout {
            // In a group, an attempt cut short by the deadline may have changed `spec.key` since `source` was saved.
            key: source.key().unwrap_or(&self.spec.key.name).to_owned(),
            attempts: self.policy.failed_attempts,
            waited: self.policy.limits.started.elapsed(),
            source,
        }
    }

    /// Waits until this request is the head of the queue. If the previous waiter has acquired the lock, also sleeps
    /// until that lock is released or expires, for at most the fallback poll interval.
    ///
    /// If the wait deadline passes before the first attempt, this returns `Ok`, so that one attempt is always made.
    async fn wait_until_head(&mut self, queue_guard: &QueueGuard) -> Result<()> {
        self.policy.on_queued();
        while !queue_guard.is_ready(Event::Head) {
            if !self.wait_for_event(queue_guard, Event::Head, None).await {
                return if self.last_error.is_some() {
                    Err(self.wait_timeout_error())
                } else {
                    Ok(())
                };
            }
            self.check_outage_deadline()?;
        }
        if let Some(holder) = queue_guard.holder() {
            self.subscribe();
            let sleep =
                self.policy.on_local_holder(clock::to_tokio(holder.max_expiry), Instant::now());
            let _in_time =
                self.wait_for_signal(queue_guard, holder.counts_before_attempt, sleep).await;
        }
        self.check_outage_deadline()
    }

    /// Like [`wait_until_head`](Self::wait_until_head), for readers and `acquire_or_extend`. Returns the lock if it is
    /// acquired or joined in the meantime, and `None` when this request becomes the head.
    ///
    /// The first attempt is made at once. A reader would otherwise wait for the round trips of the readers ahead. And
    /// the waiters ahead of `acquire_or_extend` may be waiting for a lock that its owner holds. One of them may also
    /// acquire the lock for the same owner, so that request tries to join again every [`FALLBACK_POLL_INTERVAL`].
    async fn attempt_then_wait_until_head(
        &mut self,
        queue_guard: &QueueGuard,
    ) -> Result<Option<ClaimGuard>> {
        let sleep =
            match self.attempt(Some(queue_guard), self.plan().without_turn_request()).await? {
                Step::Acquired(claim_guard) => return Ok(Some(claim_guard)),
                Step::Retry(sleep) => sleep,
            };
        let mut is_head = queue_guard.is_ready(Event::Head);
        while !is_head {
            let next_poll = Instant::now() + FALLBACK_POLL_INTERVAL;
            if !self.wait_for_event(queue_guard, Event::Head, Some(next_poll)).await {
                return Err(self.wait_timeout_error());
            }
            self.check_outage_deadline()?;
            self.engine.check_open()?;
            is_head = queue_guard.is_ready(Event::Head);
            // With unlimited retries, an immediate attempt costs nothing. With limited retries, the retry policy's
            // delay must pass first; see the sleep below.
            if is_head && !sleep.is_limited_delay() {
                return Ok(None);
            }
            if let Some(joined) = self.join().await {
                return Ok(Some(joined));
            }
        }
        self.sleep(queue_guard, queue_guard.initial_counts, sleep).await.map(|()| None)
    }

    /// Joins the owner's existing lock, if there is one. Errors are ignored: the head of the queue detects outages.
    async fn join(&self) -> Option<ClaimGuard> {
        let owner = self.spec.owner.as_ref()?;
        let joined = adopt::join(&self.engine, &self.spec, owner, self.plan().deadline);
        Box::pin(joined).await.ok().flatten()
    }

    /// Sleeps after a failed attempt. `seen` are the signal counts from before that attempt.
    async fn sleep(
        &mut self,
        queue_guard: &QueueGuard,
        seen: SignalCounts,
        sleep: Sleep,
    ) -> Result<()> {
        // Ignore reconnects up to now: the attempt has already tried any node that reconnected while it ran.
        let seen = seen.mark_seen(Signal::Reconnected, queue_guard.signal_counts());
        if self.wait_for_signal(queue_guard, seen, sleep).await {
            self.check_outage_deadline()
        } else {
            Err(self.wait_timeout_error())
        }
    }

    /// Waits for the end of `sleep` or one of its signals. Returns `false` if the wait deadline comes first.
    async fn wait_for_signal(
        &mut self,
        queue_guard: &QueueGuard,
        seen: SignalCounts,
        sleep: Sleep,
    ) -> bool {
        let event = Event::Signal { seen_counts: seen, wake_on: sleep.wake_on };
        let is_in_time = self.wait_for_event(queue_guard, event, Some(sleep.until)).await;
        if queue_guard.signal_counts().has_new(&[Signal::MaybeFree], seen) {
            self.policy.on_notice();
        }
        is_in_time
    }

    /// Waits until `event` occurs, `wake_at` is reached or an outage has lasted too long. Returns `false` if the wait
    /// deadline comes first.
    async fn wait_for_event(
        &self,
        queue_guard: &QueueGuard,
        event: Event,
        wake_at: Option<Instant>,
    ) -> bool {
        let started = Instant::now();
        // The deadline is checked first, so that a pending event cannot extend the wait.
        while self.policy.wait_deadline().is_none_or(|deadline| deadline > Instant::now()) {
            if queue_guard.is_ready(event) {
                return true;
            }
            let outage_since = queue_guard.outage_since();
            let wake_at = wake_at.map(|until| self.policy.sleep_end(started, until, outage_since));
            let sleep_end =
                wake_at.into_iter().chain(self.policy.outage_deadline(outage_since)).min();
            let end = sleep_end.into_iter().chain(self.policy.wait_deadline()).min();
            let wants_reconnect = match event {
                Event::Signal { wake_on, .. } => wake_on.contains(&Signal::Reconnected),
                Event::Head => false,
            };
            tokio::select! {
                biased;
                () = queue_guard.wait(event, outage_since) => {}
                () = sleep_until(end.unwrap_or(self.policy.limits.started)), if end.is_some() => {
                    return sleep_end.is_some_and(|sleep_end| sleep_end <= Instant::now());
                }
                never = self.engine.quorum.keep_reconnecting(), if wants_reconnect => match never {},
            }
        }
        false
    }

    /// Fails with the node errors of the latest failed attempt if an outage has lasted too long.
    fn check_outage_deadline(&self) -> Result<()> {
        if let Some(outage) = self.outage()
            && let Some(deadline) = self.policy.outage_deadline(Some(outage.started))
            && deadline <= Instant::now()
        {
            return Err(outage.summary.into_error(&self.spec.key.name));
        }
        Ok(())
    }

    fn plan(&self) -> Plan {
        self.policy.plan(&self.env(self.outage().as_ref()))
    }

    fn env(&self, outage: Option<&Outage>) -> Env {
        Env {
            now: Instant::now(),
            outage_since: outage.map(|outage| outage.started),
            is_majority_connected: self.engine.quorum.is_majority_up(),
            is_subscribed: self.is_subscribed(),
            is_held_locally: false,
        }
    }

    fn outage(&self) -> Option<Outage> {
        self.engine.queues.outage(&self.queue_name)
    }

    fn keys(&self) -> &[Arc<Key>] {
        self.group.as_ref().map_or_else(|| from_ref(&self.spec.key), AnyOf::keys)
    }

    /// Subscribes to release notices. If already subscribed, restarts any subscriber task that has stopped.
    fn subscribe(&mut self) {
        match &self.subscriptions {
            Some(subscriptions) => subscriptions.restart_stopped_tasks(),
            None => self.subscriptions = Some(self.engine.quorum.subscribe(self.keys())),
        }
    }

    /// Whether a majority of the nodes delivers release notices for every key.
    fn is_subscribed(&self) -> bool {
        self.subscriptions.as_ref().is_some_and(Subscriptions::covers_majority)
    }
}

fn cause_of(error: &Error) -> Cause {
    match error {
        Error::AlreadyHeld { retry_after, .. } => Cause::Held { expires_in: *retry_after },
        Error::ValidityExpired { .. } => Cause::Late,
        _ if error.is_contended() => Cause::Held { expires_in: None },
        _ => Cause::Other,
    }
}

#[cfg(test)]
mod tests;
