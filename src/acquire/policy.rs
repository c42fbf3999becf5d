//! The limits of a request: its deadline, its number of attempts, and its patience with an outage.
//!
//! What a failed attempt says of the next: whether there is one, and how to rest before it.
//!
//! Rivals: what a request's attempts have shown of others who want the lock. That decides whom it asks next, and how soon.
//!
//! The end of a lock is announced, so a waiter may sleep for long. The end of an attempt that has *lost* is not, or waiters would
//! wake one another for ever. So a waiter that a mere attempt may have refused looks again soon, and ever less often:
//!
//! | from | when | to |
//! |---|---|---|
//! | any | a release is heard | `RACE`, the shortest pauses |
//! | `Idle` | the votes are split | `RACE` |
//! | `RACE` | one rival was quicker | `Backoff`, with longer pauses |
//! | `Backoff` | it pauses | `Backoff` with twice the pause, and `Exhausted` in the end |
//! | `Exhausted` | the lock is about to expire | `Idle` |

use std::time::Duration;

use tokio::time::Instant;

use super::{
    Acquire, FALLBACK_POLL_INTERVAL,
    attempt::{AttemptError, Fanout},
};
use crate::{
    engine::{
        outage::{QuorumHealth, outage_delay},
        queue::Signal,
        quorum::Subscriptions,
    },
    error::{Error, Result},
    targets,
    types::retry::{Retry, jitter},
};

/// How long to put up with an outage, where neither the manager nor the caller says.
pub(super) const DEFAULT_OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long somebody looks whose time was over while others were in the way.
pub(super) const FINAL_ATTEMPT_GRACE: Duration = Duration::from_millis(100);

const SLEEP_ENDS_ON: &[Signal] = &[Signal::MaybeFree, Signal::Resync];
/// A request that counts its attempts makes none for a mere doubt.
const DELAY_ENDS_ON: &[Signal] = &[Signal::MaybeFree];
const OUTAGE_ENDS_ON: &[Signal] = &[Signal::MaybeFree, Signal::Reconnected];
/// Rounds in a row that took longer than the TTL allows before it is given up.
const MAX_LATE_STREAK: u32 = 3;
const FALLBACK_POLL_JITTER: Duration = Duration::from_millis(400);
/// Redis counts in whole milliseconds.
const EXPIRY_MARGIN: Duration = Duration::from_millis(1);
const EXPIRY_JITTER: Duration = Duration::from_millis(5);
/// A timer set for later than this would overflow; nobody waits so long.
const MAX_DELAY: Duration = Duration::from_secs(365 * 24 * 60 * 60);

pub(super) const INITIAL_WINDOW: Contention = Contention::Backoff(Duration::from_millis(2));
/// The quicker rival is all but sure to win a quorum.
const LOST_RACE_WINDOW: Contention = Contention::Backoff(Duration::from_millis(8));
/// On a single node it has won. Only an end that nobody announces, as after `min_hold`, is still worth a look.
const LOST_RACE_WINDOW_SINGLE: Contention = Contention::Backoff(Duration::from_millis(128));
const MIN_DELAY: Duration = Duration::from_millis(1);
/// An attempt that takes longer tells more of a slow node than of the distance.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(125);
/// How long one node's word is taken for all. It does not know how the others are.
pub(super) const FULL_ROUND_MAX_AGE: Duration = Duration::from_millis(100);
/// How often in a row it is, where the node names the same lock: that may be a dead client's leftover.
const MAX_PROBE_STREAK: u32 = 2;

/// How long and how often to try.
pub(crate) struct Limits {
    /// When the caller began to wait.
    pub(crate) started: Instant,
    pub(crate) wait_timeout: Option<Duration>,
    pub(crate) retry: Retry,
}

impl Acquire {
    /// Whether the policy allows no attempt after the one that is not counted yet.
    pub(super) fn is_last_attempt(&self) -> bool {
        !self.limits.retry.allows_retry(self.metrics.attempts.saturating_add(1))
    }

    /// When the next attempt ends at the latest. One is always sent: a caller who does not wait at all sees it
    /// through, and one whose time was over before looks for a moment.
    pub(super) fn attempt_deadline(&self) -> Option<Instant> {
        let is_first = self.metrics.attempts == 0;
        let grace = self.limits.wait_timeout.unwrap_or_default().min(FINAL_ATTEMPT_GRACE);
        let deadline = match self.deadline {
            Some(_) if is_first && grace.is_zero() => None,
            Some(deadline) if is_first => Some(deadline.max(Instant::now() + grace)),
            deadline => deadline,
        };
        if is_first && !self.history.was_queued {
            return deadline;
        }
        let outage = self.engine.queues.outage(&self.queue);
        let outage_deadline = outage.and_then(|outage| self.outage_deadline(outage.started));
        deadline.into_iter().chain(outage_deadline).min()
    }

    /// When the patience with an outage that began then is over. `None`: never.
    pub(super) fn outage_deadline(&self, started: Instant) -> Option<Instant> {
        let timeout = match self.engine.settings.outage_patience {
            None if self.limits.wait_timeout.is_some() => return None,
            timeout => timeout.unwrap_or(DEFAULT_OUTAGE_TIMEOUT),
        };
        started.max(self.limits.started).checked_add(timeout)
    }

    /// Fails if the outage has outlasted the patience, with what the last round came to.
    pub(super) fn check_outage_deadline(&self) -> Result<()> {
        if let Some(outage) = self.engine.queues.outage(&self.queue)
            && self.outage_deadline(outage.started).is_some_and(|end| end <= Instant::now())
        {
            return Err(outage.summary.into_error(&self.spec.key.name));
        }
        Ok(())
    }

    #[expect(clippy::expect_used, reason = "a deadline ends no acquire before its first attempt")]
    pub(super) fn timed_out(&mut self) -> Error {
        let source = self.history.last_error.take().expect("an attempt was made and failed");
        Error::WaitTimeout {
            // Of several keys, an attempt that was cut short may have tried another since.
            key: source.key().unwrap_or(&self.spec.key.name).to_owned(),
            attempts: self.metrics.attempts,
            waited: self.limits.started.elapsed(),
            source,
        }
    }
}

/// How to rest before the next attempt.
#[derive(Clone, Copy)]
pub(super) struct Sleep {
    pub(super) until: Instant,
    /// What ends it before.
    pub(super) wake_on: &'static [Signal],
}

impl Sleep {
    /// Whether it is the delay of a limited policy, while the nodes answer.
    pub(super) fn is_limited_delay(self) -> bool {
        self.wake_on == DELAY_ENDS_ON
    }
}

impl Acquire {
    /// Notes why an attempt failed. Returns how to rest before the next, or the error if it was the last.
    pub(super) fn next_sleep(&mut self, failure: AttemptError) -> Result<Sleep> {
        if self.is_last_attempt() {
            return Err(self.give_up(failure));
        }
        let is_permanent = matches!(failure.health, QuorumHealth::PermanentFailure);
        let is_outage = failure.health.is_outage();
        let error = self.record_failure(failure);
        if self.is_final(&error) || is_permanent || self.history.late_streak >= MAX_LATE_STREAK {
            return Err(error);
        }
        self.check_outage_deadline()?;
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            // What was cut short tells less than what was heard before.
            self.history.last_error.get_or_insert_with(|| error.into());
            return Err(self.timed_out());
        }
        let expires_in = match error {
            Error::AlreadyHeld { retry_after, .. } => retry_after,
            _ => None,
        };
        let is_contended = error.is_contended();
        self.history.last_error = Some(error.into());
        if is_contended {
            self.subscribe();
        }
        let is_limited = self.limits.retry.is_limited();
        let (delay, wake_on) = match (is_outage, is_limited) {
            (true, true) => (self.delay(), OUTAGE_ENDS_ON),
            (true, false) => (outage_delay(self.history.outage_streak), OUTAGE_ENDS_ON),
            (false, true) => (self.next_delay(expires_in, is_contended), DELAY_ENDS_ON),
            (false, false) => (self.next_delay(expires_in, is_contended), SLEEP_ENDS_ON),
        };
        Ok(Sleep { until: Instant::now() + delay, wake_on })
    }

    /// Notes why the last attempt failed, and returns the error of the request.
    pub(super) fn give_up(&mut self, failure: AttemptError) -> Error {
        let error = self.record_failure(failure);
        if self.is_final(&error) {
            return error;
        }
        let key = self.spec.key.name.to_string();
        Error::RetriesExhausted { key, attempts: self.metrics.attempts, source: Box::new(error) }
    }

    /// Whether no other attempt could succeed.
    fn is_final(&self, error: &Error) -> bool {
        error.is_fatal() || self.spec.once && error.is_done()
    }

    /// Counts an attempt that failed. Returns why: that one node has the lock held by another does not hide that the
    /// others do not answer.
    fn record_failure(
        &mut self,
        AttemptError { error, retry_soon, health, .. }: AttemptError,
    ) -> Error {
        let metrics = &mut self.metrics;
        let history = &mut self.history;
        metrics.attempts = metrics.attempts.saturating_add(1);
        history.outage_streak = match &health {
            QuorumHealth::Outage(_) => history.outage_streak.saturating_add(1),
            // One node's refusal does not say whether the others answer.
            QuorumHealth::Unknown => history.outage_streak,
            QuorumHealth::Available | QuorumHealth::PermanentFailure => 0,
        };
        let is_late = matches!(error, Error::ValidityExpired { .. });
        history.late_streak = if is_late { history.late_streak + 1 } else { 0 };
        if retry_soon {
            self.policy.on_split();
        } else if error.is_contended() {
            self.policy.on_lost_race(self.engine.quorum.len());
        }
        let key = &*self.spec.key.name;
        let attempt = metrics.attempts;
        tracing::debug!(target: targets::ACQUIRE, key, attempt, %error, "attempt failed");
        match health {
            QuorumHealth::Outage(summary) => summary.into_error(key),
            _ => error,
        }
    }

    /// The delay that the policy names.
    fn delay(&self) -> Duration {
        self.limits.retry.delay(self.metrics.attempts).min(MAX_DELAY)
    }

    /// How long to sleep if no notice comes.
    pub(super) fn next_delay(
        &mut self,
        expires_in: Option<Duration>,
        is_contended: bool,
    ) -> Duration {
        let next_delay = if self.limits.retry.is_limited() || !is_contended {
            self.delay()
        } else if let Some(next_delay) = self.policy.next_backoff() {
            next_delay
        } else if self.subscriptions.as_ref().is_some_and(Subscriptions::covers_majority) {
            FALLBACK_POLL_INTERVAL + jitter(FALLBACK_POLL_JITTER)
        } else {
            self.delay()
        };
        let expiry =
            expires_in.map(|expires_in| expires_in + EXPIRY_MARGIN + jitter(EXPIRY_JITTER));
        let Some(expiry) = expiry.filter(|expiry| *expiry < next_delay) else { return next_delay };
        self.policy.on_expiry();
        expiry
    }
}

#[derive(Default)]
pub(super) struct WaitPolicy {
    pub(super) contention: Contention,
    /// When it was known last how the nodes are, and not one of them alone.
    pub(super) last_full_round: Option<Instant>,
    /// How long the last attempt took.
    last_attempt_duration: Duration,
    /// The lock that was in the way last, and how often in a row one node alone has said so.
    blocker: Option<String>,
    probe_streak: u32,
    /// It was in the way of the attempt before, too. The passing vote of a rival never is, but of several keys all blockers
    /// count as one.
    same_blocker: bool,
}

/// Whether others are about to take the lock too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Contention {
    #[default]
    Idle,
    /// They are. The next pause is drawn from this range, or a wider one if attempts take long.
    Backoff(Duration),
    /// They have had the time to settle, and the lock is held all the same. The votes of other nodes, which they go on to take
    /// from one another, are no reason to look soon again.
    Exhausted,
}

impl WaitPolicy {
    /// Notes a release, after which all who wait come at once.
    pub(super) const fn on_notice(&mut self) {
        self.contention = INITIAL_WINDOW;
    }

    /// Notes which lock was in the way of an attempt that began then.
    pub(super) fn record_blocker(
        &mut self,
        blocker: Option<String>,
        fanout: Fanout,
        started: Instant,
    ) {
        self.last_attempt_duration = started.elapsed();
        self.same_blocker = blocker == self.blocker;
        self.blocker = blocker;
        match fanout {
            Fanout::ProbeFirst if self.same_blocker => self.probe_streak += 1,
            Fanout::ProbeFirst => self.probe_streak = 1,
            Fanout::All | Fanout::AllWithHealth => {
                self.probe_streak = 0;
                self.last_full_round = Some(started);
            }
        }
    }

    /// Notes that rivals have taken the votes from one another.
    pub(super) fn on_split(&mut self) {
        if self.contention == Contention::Idle {
            self.contention = INITIAL_WINDOW;
        }
    }

    /// Notes that one rival alone was in the way, at a manager of so many nodes.
    pub(super) fn on_lost_race(&mut self, nodes: usize) {
        if self.contention == INITIAL_WINDOW {
            self.contention = if nodes > 1 { LOST_RACE_WINDOW } else { LOST_RACE_WINDOW_SINGLE };
        }
    }

    /// Notes that the blocker expires before the next look. If it is a lock, all who wait will come then.
    pub(super) fn on_expiry(&mut self) {
        if self.contention == Contention::Exhausted && self.same_blocker {
            self.contention = Contention::Idle;
        }
    }

    /// Whether the refusal of one node may stand for all in the next attempt.
    pub(super) fn can_probe_first(&self) -> bool {
        if self.contention == INITIAL_WINDOW {
            // Rivals that all ask all nodes split the votes. A lock that was just released may be there for one more look.
            return self.probe_streak <= MAX_PROBE_STREAK;
        }
        let is_recent =
            self.last_full_round.is_some_and(|started| started.elapsed() < FULL_ROUND_MAX_AGE);
        is_recent && self.probe_streak < MAX_PROBE_STREAK
    }

    /// The next pause, if rivals are at it.
    pub(super) fn next_backoff(&mut self) -> Option<Duration> {
        let Contention::Backoff(window) = self.contention else { return None };
        self.contention = if window < FALLBACK_POLL_INTERVAL {
            Contention::Backoff(2 * window)
        } else {
            Contention::Exhausted
        };
        // Rivals whose pauses differ by less than an attempt takes would meet again.
        let two_attempts = 2 * self.last_attempt_duration.min(MAX_ROUND_TRIP);
        Some(MIN_DELAY + jitter(window.clamp(two_attempts, FALLBACK_POLL_INTERVAL)))
    }
}
