//! The waiter's decisions as a state machine without I/O: which nodes the next attempt goes to, how long to sleep after a
//! failure, and when to give up. The caller passes in the time, the random numbers and the state of the connections.
//!
//! The release of a held lock is published, so a subscribed waiter can sleep for long. The release of a *failed* attempt is
//! not, because waiters would then wake each other forever. So a waiter that may have been refused by a mere attempt retries
//! soon, with a growing back-off. [`Contention`] tracks this:
//!
//! | from | event | to |
//! |---|---|---|
//! | any state | a release notice arrives | [`RACING`] |
//! | `Idle` | the votes are split | [`RACING`] |
//! | [`RACING`] | one contender was faster | `Backoff` with a wider window |
//! | `Backoff` | the waiter sleeps | `Backoff` with twice the window, and finally `Exhausted` |
//! | `Exhausted` | the blocking lock is about to expire | `Idle` |

use std::time::Duration;

use tokio::time::Instant;

use super::attempt::Fanout;
use crate::{
    engine::queue::Signal,
    types::{backoff::Backoff, retry::Retry},
};

/// How often a subscribed waiter polls, in case a notice was lost.
pub(super) const FALLBACK_POLL_INTERVAL: Duration = Duration::from_millis(1_800);
const FALLBACK_POLL_JITTER: Duration = Duration::from_millis(400);
/// Applies if neither `outage_patience` nor a wait timeout is set.
pub(super) const DEFAULT_OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
const OUTAGE_BACKOFF: Backoff = Backoff::from_millis(20, 500);
/// Time for the only attempt of a waiter whose deadline passed in the queue.
const FINAL_ATTEMPT_GRACE: Duration = Duration::from_millis(100);
/// The waiter gives up after this many consecutive attempts that won a majority too late for the TTL.
const MAX_LATE_STREAK: u32 = 3;
/// Redis rounds a key's remaining time to whole milliseconds.
const EXPIRY_MARGIN: Duration = Duration::from_millis(1);
const EXPIRY_JITTER: Duration = Duration::from_millis(5);
const MIN_DELAY: Duration = Duration::from_millis(1);
/// Caps the user's delay, which could otherwise overflow a timer.
const MAX_DELAY: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The initial back-off, while all waiters compete for a lock that has just become free.
pub(super) const RACING: Contention = Contention::Backoff(Duration::from_millis(2));
/// After a lost race on a quorum, where the faster contender will almost certainly win.
const LOST_RACE_WINDOW: Duration = Duration::from_millis(8);
/// After a lost race on a single node, where it has won. Retries can only find an unpublished end, as after `min_hold`.
const LOST_RACE_WINDOW_SINGLE: Duration = Duration::from_millis(128);
/// A longer attempt indicates a slow node rather than a distant one, and does not widen the back-off further.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(125);
/// After this time all nodes are queried again, because one node's refusal cannot reveal an outage.
pub(super) const FULL_ROUND_MAX_AGE: Duration = Duration::from_millis(100);
/// Limits consecutive probes that find the same lock, which may be a dead client's leftover on that node alone.
const MAX_PROBE_STREAK: u32 = 2;

const SLEEP_ENDS_ON: &[Signal] = &[Signal::MaybeFree, Signal::Resync];
/// A waiter with limited retries does not spend one merely because a notice may have been missed.
const LIMITED_DELAY_ENDS_ON: &[Signal] = &[Signal::MaybeFree];
const OUTAGE_ENDS_ON: &[Signal] = &[Signal::MaybeFree, Signal::Reconnected];
const LOCAL_HOLD_ENDS_ON: &[Signal] = &[Signal::Release, Signal::Resync];

/// The caller's limits on how long and how often to try.
pub(crate) struct Limits {
    /// When the caller began to wait.
    pub(crate) started: Instant,
    pub(crate) wait_timeout: Option<Duration>,
    pub(crate) retry: Retry,
}

/// What the policy needs to know of the world. The caller reads it before each call.
#[derive(Clone, Copy)]
pub(super) struct Env {
    pub(super) now: Instant,
    /// The start of the current outage, if a waiter of this queue has met one.
    pub(super) outage_since: Option<Instant>,
    pub(super) majority_connected: bool,
    /// Whether a majority of the nodes delivers release notices.
    pub(super) subscribed: bool,
}

/// A failed attempt.
#[derive(Clone, Copy)]
pub(super) struct Failed {
    pub(super) cause: Cause,
    pub(super) health: Health,
    /// No retry can succeed: the manager is closed, a setting is invalid, or the work of `run_once` is done.
    pub(super) fatal: bool,
    /// The votes were split, or another attempt of the same owner is about to win.
    pub(super) retry_soon: bool,
    pub(super) fanout: Fanout,
    pub(super) started: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Held {
        expires_in: Option<Duration>,
    },
    /// A majority granted the lock, but its validity was already over.
    Late,
    Other,
}

/// What an attempt showed about the nodes: [`QuorumHealth`](crate::engine::outage::QuorumHealth) without the errors.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Available,
    Outage,
    PermanentFailure,
    Unknown,
}

/// How to make the next attempt.
pub(super) struct Plan {
    pub(super) fanout: Fanout,
    pub(super) deadline: Option<Instant>,
}

#[derive(Clone, Copy)]
pub(super) struct Sleep {
    pub(super) until: Instant,
    /// The signals that end the sleep early.
    pub(super) wake_on: &'static [Signal],
}

impl Sleep {
    /// Whether this is the delay of a limited retry policy, outside of an outage.
    pub(super) fn is_limited_delay(self) -> bool {
        self.wake_on == LIMITED_DELAY_ENDS_ON
    }
}

/// Why the waiter stops, and thus which error it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GiveUp {
    LastError,
    RetriesExhausted,
    Outage,
    WaitTimeout,
}

/// Whether other clients are trying to take the lock at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contention {
    Idle,
    /// The next delay is drawn from this window, or from a wider one if attempts are slow.
    Backoff(Duration),
    /// The window has reached its cap and the lock is still held. Further split votes do not restart the back-off: they come
    /// from nodes on which the holder has no key, and may go on for as long as the lock is held.
    Exhausted,
}

pub(super) struct WaitPolicy {
    pub(super) limits: Limits,
    outage_timeout: Option<Duration>,
    single_node: bool,
    /// The number of failed attempts.
    pub(super) attempts: u32,
    outage_streak: u32,
    late_streak: u32,
    /// Whether it has waited behind others, whose attempts may already have found an outage.
    was_queued: bool,
    pub(super) contention: Contention,
    /// When the state of all nodes was last known.
    pub(super) last_full_round: Option<Instant>,
    /// Identifies the lock that refused the last attempt.
    blocker: Option<String>,
    /// Whether the same lock refused the attempt before. That tells a held lock from a contender's short-lived vote.
    same_blocker: bool,
    /// Consecutive probes of the first node that found the same blocker.
    probe_streak: u32,
}

impl WaitPolicy {
    pub(super) fn new(limits: Limits, outage_patience: Option<Duration>, nodes: usize) -> Self {
        let default_timeout = limits.wait_timeout.is_none().then_some(DEFAULT_OUTAGE_TIMEOUT);
        Self {
            limits,
            outage_timeout: outage_patience.or(default_timeout),
            single_node: nodes == 1,
            attempts: 0,
            outage_streak: 0,
            late_streak: 0,
            was_queued: false,
            contention: Contention::Idle,
            last_full_round: None,
            blocker: None,
            same_blocker: false,
            probe_streak: 0,
        }
    }

    /// Whether the retry policy allows no attempt after the next one.
    pub(super) fn is_last_attempt(&self) -> bool {
        !self.limits.retry.allows_retry(self.attempts.saturating_add(1))
    }

    pub(super) fn wait_deadline(&self) -> Option<Instant> {
        self.limits.started.checked_add(self.limits.wait_timeout?)
    }

    /// When to give up on an outage that began at `since`. Time before the caller began to wait does not count.
    pub(super) fn outage_deadline(&self, since: Option<Instant>) -> Option<Instant> {
        since?.max(self.limits.started).checked_add(self.outage_timeout?)
    }

    pub(super) fn plan(&self, env: &Env) -> Plan {
        // One node's refusal must neither end the request nor hide an outage.
        let needs_all =
            self.is_last_attempt() || !env.majority_connected || env.outage_since.is_some();
        let fanout = if !needs_all && self.can_probe_first(env.now) {
            Fanout::ProbeFirst
        } else {
            Fanout::AllWithHealth
        };
        Plan { fanout, deadline: self.attempt_deadline(env) }
    }

    fn can_probe_first(&self, now: Instant) -> bool {
        if self.contention == RACING {
            // Contenders that all go to every node split the votes. The extra probe allows for a release still in flight.
            return self.probe_streak <= MAX_PROBE_STREAK;
        }
        let age = self.last_full_round.map(|started| now.saturating_duration_since(started));
        age.is_some_and(|age| age < FULL_ROUND_MAX_AGE) && self.probe_streak < MAX_PROBE_STREAK
    }

    /// The first attempt is always made. It has no deadline if the wait timeout is zero, and otherwise at least a grace time.
    fn attempt_deadline(&self, env: &Env) -> Option<Instant> {
        let is_first = self.attempts == 0;
        let grace = self.limits.wait_timeout.unwrap_or_default().min(FINAL_ATTEMPT_GRACE);
        let deadline = match self.wait_deadline() {
            Some(_) if is_first && grace.is_zero() => None,
            Some(deadline) if is_first => Some(deadline.max(env.now + grace)),
            deadline => deadline,
        };
        if is_first && !self.was_queued {
            return deadline;
        }
        deadline.into_iter().chain(self.outage_deadline(env.outage_since)).min()
    }

    /// Records a failed attempt, and decides whether to go on. `blocker` identifies the lock that refused it.
    pub(super) fn on_failure(
        &mut self,
        failed: &Failed,
        blocker: Option<String>,
        env: &Env,
    ) -> Result<(), GiveUp> {
        let was_last_attempt = self.is_last_attempt();
        self.record_streaks(failed);
        self.record_contention(failed, blocker);
        let has_passed = |deadline: Option<Instant>| deadline.is_some_and(|end| end <= env.now);
        if failed.fatal {
            Err(GiveUp::LastError)
        } else if was_last_attempt {
            Err(GiveUp::RetriesExhausted)
        } else if failed.health == Health::PermanentFailure || self.late_streak >= MAX_LATE_STREAK {
            Err(GiveUp::LastError)
        } else if has_passed(self.outage_deadline(env.outage_since)) {
            Err(GiveUp::Outage)
        } else if has_passed(self.wait_deadline()) {
            Err(GiveUp::WaitTimeout)
        } else {
            Ok(())
        }
    }

    fn record_streaks(&mut self, failed: &Failed) {
        self.attempts = self.attempts.saturating_add(1);
        self.outage_streak = match failed.health {
            Health::Outage => self.outage_streak.saturating_add(1),
            Health::Unknown => self.outage_streak,
            Health::Available | Health::PermanentFailure => 0,
        };
        self.late_streak = if failed.cause == Cause::Late { self.late_streak + 1 } else { 0 };
    }

    fn record_contention(&mut self, failed: &Failed, blocker: Option<String>) {
        self.same_blocker = blocker == self.blocker;
        self.blocker = blocker;
        match failed.fanout {
            Fanout::ProbeFirst if self.same_blocker => self.probe_streak += 1,
            Fanout::ProbeFirst => self.probe_streak = 1,
            Fanout::All | Fanout::AllWithHealth => {
                self.probe_streak = 0;
                self.last_full_round = Some(failed.started);
            }
        }
        if failed.retry_soon {
            if self.contention == Contention::Idle {
                self.contention = RACING;
            }
        } else if self.contention == RACING && matches!(failed.cause, Cause::Held { .. }) {
            let window = if self.single_node { LOST_RACE_WINDOW_SINGLE } else { LOST_RACE_WINDOW };
            self.contention = Contention::Backoff(window);
        }
    }

    /// The sleep after a failure that [`on_failure`](Self::on_failure) has accepted. `rng` returns numbers in `[0, 1)`.
    pub(super) fn next_sleep(
        &mut self,
        failed: &Failed,
        env: &Env,
        rng: &mut impl FnMut() -> f64,
    ) -> Sleep {
        let is_limited = self.limits.retry.is_limited();
        if failed.health == Health::Outage {
            let delay = if is_limited {
                self.retry_delay(rng())
            } else {
                OUTAGE_BACKOFF.jittered_delay(self.outage_streak.saturating_sub(1), rng())
            };
            return Sleep { until: env.now + delay, wake_on: OUTAGE_ENDS_ON };
        }
        let mut delay = match (failed.cause, self.contention) {
            _ if is_limited => self.retry_delay(rng()),
            (Cause::Late | Cause::Other, _) => self.retry_delay(rng()),
            (_, Contention::Backoff(window)) => {
                self.back_off(window, env.now.saturating_duration_since(failed.started), rng())
            }
            _ if env.subscribed => FALLBACK_POLL_INTERVAL + FALLBACK_POLL_JITTER.mul_f64(rng()),
            _ => self.retry_delay(rng()),
        };
        // Redis does not publish expiries, so wake up when the lock expires.
        if let Cause::Held { expires_in: Some(expires_in) } = failed.cause {
            let expiry = expires_in + EXPIRY_MARGIN + EXPIRY_JITTER.mul_f64(rng());
            if expiry < delay {
                delay = expiry;
                // When a held lock expires, all its waiters compete again.
                if self.contention == Contention::Exhausted && self.same_blocker {
                    self.contention = Contention::Idle;
                }
            }
        }
        let wake_on = if is_limited { LIMITED_DELAY_ENDS_ON } else { SLEEP_ENDS_ON };
        Sleep { until: env.now + delay, wake_on }
    }

    fn retry_delay(&self, random: f64) -> Duration {
        self.limits.retry.delay_with(self.attempts, random).min(MAX_DELAY)
    }

    /// Draws a delay from `window`, and doubles the window.
    fn back_off(&mut self, window: Duration, attempt_duration: Duration, random: f64) -> Duration {
        self.contention = if window < FALLBACK_POLL_INTERVAL {
            Contention::Backoff(2 * window)
        } else {
            Contention::Exhausted
        };
        // Contenders whose delays differ by less than an attempt takes would collide again.
        let two_attempts = 2 * attempt_duration.min(MAX_ROUND_TRIP);
        MIN_DELAY + window.clamp(two_attempts, FALLBACK_POLL_INTERVAL).mul_f64(random)
    }

    pub(super) const fn on_queued(&mut self) {
        self.was_queued = true;
    }

    /// The previous waiter of this queue has taken the lock, which is as informative as a round to all nodes.
    pub(super) fn on_local_holder(&mut self, max_expiry: Instant, now: Instant) -> Sleep {
        self.last_full_round = Some(now);
        Sleep { until: max_expiry.min(now + FALLBACK_POLL_INTERVAL), wake_on: LOCAL_HOLD_ENDS_ON }
    }

    /// A release notice has arrived, so all waiters of all processes are about to try.
    pub(super) const fn on_notice(&mut self) {
        self.contention = RACING;
    }
}

#[cfg(test)]
mod tests;
