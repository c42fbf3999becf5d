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
//! | `Quiet` | the votes are split | `RACE` |
//! | `RACE` | one rival was quicker | `Lively`, with longer pauses |
//! | `Lively` | it pauses | `Lively` with twice the pause, and `Settled` in the end |
//! | `Settled` | the lock is about to expire | `Quiet` |

use std::time::Duration;

use tokio::time::Instant;

use super::{
    Acquire, SAFETY_LOOK,
    attempt::{AskOrder, Refusal},
};
use crate::{
    engine::{
        outage::{Health, pause_after_rounds},
        queue::Signal,
        quorum::Subscriptions,
    },
    error::{Error, Result},
    targets,
    types::retry::{Retry, jitter},
};

/// How long to put up with an outage, where neither the manager nor the caller says.
pub(super) const OUTAGE_PATIENCE: Duration = Duration::from_secs(5);
/// How long somebody looks whose time was over while others were in the way.
pub(super) const LAST_LOOK: Duration = Duration::from_millis(100);

const SLEEP_ENDS_ON: &[Signal] = &[Signal::Notice, Signal::Doubt];
/// A request that counts its attempts makes none for a mere doubt.
const DELAY_ENDS_ON: &[Signal] = &[Signal::Notice];
const OUTAGE_ENDS_ON: &[Signal] = &[Signal::Notice, Signal::Recovery];
/// Rounds in a row that took longer than the TTL allows before it is given up.
const MOST_LATE: u32 = 3;
const SAFETY_JITTER: Duration = Duration::from_millis(400);
/// Redis counts in whole milliseconds.
const EXPIRED: Duration = Duration::from_millis(1);
const EXPIRY_JITTER: Duration = Duration::from_millis(5);
/// A timer set for later than this would overflow; nobody waits so long.
const LONGEST_PAUSE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

pub(super) const RACE: Contention = Contention::Lively(Duration::from_millis(2));
/// The quicker rival is all but sure to win a quorum.
const BEATEN: Contention = Contention::Lively(Duration::from_millis(8));
/// On a single node it has won. Only an end that nobody announces, as after `min_hold`, is still worth a look.
const BEATEN_FOR_SURE: Contention = Contention::Lively(Duration::from_millis(128));
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
/// An attempt that takes longer tells more of a slow node than of the distance.
const LONGEST_ROUND_TRIP: Duration = Duration::from_millis(125);
/// How long one node's word is taken for all. It does not know how the others are.
pub(super) const HEARSAY: Duration = Duration::from_millis(100);
/// How often in a row it is, where the node names the same lock: that may be a dead client's leftover.
const MOST_BLOCKED: u32 = 2;

/// How long and how often to try.
pub(crate) struct Limits {
    /// When the caller began to wait.
    pub(crate) began: Instant,
    pub(crate) wait_timeout: Option<Duration>,
    pub(crate) retry: Retry,
}

impl Acquire {
    /// Whether the policy allows no attempt after the one that is not counted yet.
    pub(super) fn is_last_attempt(&self) -> bool {
        !self.limits.retry.allows_retry(self.record.attempts.saturating_add(1))
    }

    /// When the next attempt ends at the latest. One is always sent: a caller who does not wait at all sees it
    /// through, and one whose time was over before looks for a moment.
    pub(super) fn attempt_ends(&self) -> Option<Instant> {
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
    pub(super) fn despair(&self, began: Instant) -> Option<Instant> {
        let patience = match self.keeper.settings.outage_patience {
            None if self.limits.wait_timeout.is_some() => return None,
            patience => patience.unwrap_or(OUTAGE_PATIENCE),
        };
        began.max(self.limits.began).checked_add(patience)
    }

    /// Fails if the outage has outlasted the patience, with what the last round came to.
    pub(super) fn check_patience(&self) -> Result<()> {
        if let Some(outage) = self.keeper.queues.outage(&self.queue)
            && self.despair(outage.began).is_some_and(|end| end <= Instant::now())
        {
            return Err(outage.shortage.into_error(&self.spec.key.name));
        }
        Ok(())
    }

    #[expect(clippy::expect_used, reason = "a deadline ends no acquire before its first attempt")]
    pub(super) fn timed_out(&mut self) -> Error {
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

/// How to rest before the next attempt.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    pub(super) until: Instant,
    /// What ends it before.
    pub(super) wake_on: &'static [Signal],
}

impl Pause {
    /// Whether it is the delay of a limited policy, while the nodes answer.
    pub(super) fn is_limited_delay(self) -> bool {
        self.wake_on == DELAY_ENDS_ON
    }
}

impl Acquire {
    /// Notes why an attempt failed. Returns how to rest before the next, or the error if it was the last.
    pub(super) fn pause_after(&mut self, refusal: Refusal) -> Result<Pause> {
        if self.is_last_attempt() {
            return Err(self.give_up(refusal));
        }
        let is_unfit = matches!(refusal.health, Health::Unfit);
        let is_out = refusal.health.is_out();
        let error = self.note(refusal);
        if self.is_final(&error) || is_unfit || self.tries.late >= MOST_LATE {
            return Err(error);
        }
        self.check_patience()?;
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            // What was cut short tells less than what was heard before.
            self.tries.last.get_or_insert_with(|| error.into());
            return Err(self.timed_out());
        }
        let free_in = match error {
            Error::AlreadyHeld { retry_after, .. } => retry_after,
            _ => None,
        };
        let is_contended = error.is_contended();
        self.tries.last = Some(error.into());
        if is_contended {
            self.listen();
        }
        let is_limited = self.limits.retry.is_limited();
        let (pause, wake_on) = match (is_out, is_limited) {
            (true, true) => (self.delay(), OUTAGE_ENDS_ON),
            (true, false) => (pause_after_rounds(self.tries.outages), OUTAGE_ENDS_ON),
            (false, true) => (self.pause(free_in, is_contended), DELAY_ENDS_ON),
            (false, false) => (self.pause(free_in, is_contended), SLEEP_ENDS_ON),
        };
        Ok(Pause { until: Instant::now() + pause, wake_on })
    }

    /// Notes why the last attempt failed, and returns the error of the request.
    pub(super) fn give_up(&mut self, refusal: Refusal) -> Error {
        let error = self.note(refusal);
        if self.is_final(&error) {
            return error;
        }
        let key = self.spec.key.name.to_string();
        Error::RetriesExhausted { key, attempts: self.record.attempts, source: Box::new(error) }
    }

    /// Whether no other attempt could succeed.
    fn is_final(&self, error: &Error) -> bool {
        error.is_fatal() || self.spec.once && error.is_done()
    }

    /// Counts an attempt that failed. Returns why: that one node has the lock held by another does not hide that the
    /// others do not answer.
    fn note(&mut self, Refusal { error, is_brief, health, .. }: Refusal) -> Error {
        let record = &mut self.record;
        let tries = &mut self.tries;
        record.attempts = record.attempts.saturating_add(1);
        tries.outages = match &health {
            Health::Out(_) => tries.outages.saturating_add(1),
            // One node's refusal does not say whether the others answer.
            Health::Unknown => tries.outages,
            Health::Answering | Health::Unfit => 0,
        };
        let is_late = matches!(error, Error::ValidityExpired { .. });
        tries.late = if is_late { tries.late + 1 } else { 0 };
        if is_brief {
            self.rivals.note_split();
        } else if error.is_contended() {
            self.rivals.note_beaten(self.keeper.quorum.len());
        }
        let key = &*self.spec.key.name;
        let attempt = record.attempts;
        tracing::debug!(target: targets::ACQUIRE, key, attempt, %error, "attempt failed");
        match health {
            Health::Out(shortage) => shortage.into_error(key),
            _ => error,
        }
    }

    /// The delay that the policy names.
    fn delay(&self) -> Duration {
        self.limits.retry.delay(self.record.attempts).min(LONGEST_PAUSE)
    }

    /// How long to sleep if no notice comes.
    pub(super) fn pause(&mut self, free_in: Option<Duration>, is_contended: bool) -> Duration {
        let pause = if self.limits.retry.is_limited() || !is_contended {
            self.delay()
        } else if let Some(pause) = self.rivals.next_pause() {
            pause
        } else if self.subscriptions.as_ref().is_some_and(Subscriptions::is_sure) {
            SAFETY_LOOK + jitter(SAFETY_JITTER)
        } else {
            self.delay()
        };
        let expiry = free_in.map(|free_in| free_in + EXPIRED + jitter(EXPIRY_JITTER));
        let Some(expiry) = expiry.filter(|expiry| *expiry < pause) else { return pause };
        self.rivals.note_expiry();
        expiry
    }
}

#[derive(Default)]
pub(super) struct Rivals {
    pub(super) contention: Contention,
    /// When it was known last how the nodes are, and not one of them alone.
    pub(super) asked_all: Option<Instant>,
    /// How long the last attempt took.
    took: Duration,
    /// The lock that was in the way last, and how often in a row one node alone has said so.
    blocker: Option<String>,
    blocked: u32,
    /// It was in the way of the attempt before, too. The passing vote of a rival never is, but of several keys all blockers
    /// count as one.
    is_same_blocker: bool,
}

/// Whether others are about to take the lock too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Contention {
    #[default]
    Quiet,
    /// They are. The next pause is drawn from this range, or a wider one if attempts take long.
    Lively(Duration),
    /// They have had the time to settle, and the lock is held all the same. The votes of other nodes, which they go on to take
    /// from one another, are no reason to look soon again.
    Settled,
}

impl Rivals {
    /// Notes a release, after which all who wait come at once.
    pub(super) const fn note_release(&mut self) {
        self.contention = RACE;
    }

    /// Notes which lock was in the way of an attempt that began then.
    pub(super) fn note_blocker(
        &mut self,
        blocker: Option<String>,
        asked: AskOrder,
        began: Instant,
    ) {
        self.took = began.elapsed();
        self.is_same_blocker = blocker == self.blocker;
        self.blocker = blocker;
        match asked {
            AskOrder::OneFirst if self.is_same_blocker => self.blocked += 1,
            AskOrder::OneFirst => self.blocked = 1,
            AskOrder::AllAtOnce | AskOrder::Census => {
                self.blocked = 0;
                self.asked_all = Some(began);
            }
        }
    }

    /// Notes that rivals have taken the votes from one another.
    pub(super) fn note_split(&mut self) {
        if self.contention == Contention::Quiet {
            self.contention = RACE;
        }
    }

    /// Notes that one rival alone was in the way, at a manager of so many nodes.
    pub(super) fn note_beaten(&mut self, nodes: usize) {
        if self.contention == RACE {
            self.contention = if nodes > 1 { BEATEN } else { BEATEN_FOR_SURE };
        }
    }

    /// Notes that the blocker expires before the next look. If it is a lock, all who wait will come then.
    pub(super) fn note_expiry(&mut self) {
        if self.contention == Contention::Settled && self.is_same_blocker {
            self.contention = Contention::Quiet;
        }
    }

    /// Whether the refusal of one node may stand for all in the next attempt.
    pub(super) fn is_one_node_enough(&self) -> bool {
        if self.contention == RACE {
            // Rivals that all ask all nodes split the votes. A lock that was just released may be there for one more look.
            return self.blocked <= MOST_BLOCKED;
        }
        let is_known = self.asked_all.is_some_and(|asked| asked.elapsed() < HEARSAY);
        is_known && self.blocked < MOST_BLOCKED
    }

    /// The next pause, if rivals are at it.
    pub(super) fn next_pause(&mut self) -> Option<Duration> {
        let Contention::Lively(longest) = self.contention else { return None };
        self.contention = if longest < SAFETY_LOOK {
            Contention::Lively(2 * longest)
        } else {
            Contention::Settled
        };
        // Rivals whose pauses differ by less than an attempt takes would meet again.
        let two_attempts = 2 * self.took.min(LONGEST_ROUND_TRIP);
        Some(SHORTEST_PAUSE + jitter(longest.clamp(two_attempts, SAFETY_LOOK)))
    }
}
