//! What a failed attempt says of the next: whether there is one, and how to rest before it.

use std::time::Duration;

use tokio::time::Instant;

use super::{Acquire, Contention, SAFETY_LOOK, spec::Refusal};
use crate::{
    keeper::{
        outage::{Health, pause_after_rounds},
        queue::WakeOn,
        quorum::Subscriptions,
    },
    types::{
        error::{Error, Result},
        retry::{below, doubled},
    },
};

/// How to rest before the next attempt.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    pub(super) until: Instant,
    pub(super) wake_on: WakeOn,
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
            (true, true) => (self.delay(), WakeOn::Recoveries),
            (true, false) => (pause_after_rounds(self.tries.outages), WakeOn::Recoveries),
            (false, true) => (self.pause(free_in, is_contended), WakeOn::Notices),
            (false, false) => (self.pause(free_in, is_contended), WakeOn::Doubts),
        };
        Ok(Pause { until: Instant::now() + pause, wake_on })
    }

    /// Whether the policy allows no attempt after the one that is not counted yet.
    pub(super) fn is_last_attempt(&self) -> bool {
        !self.limits.retry.allows_another(self.record.attempts.saturating_add(1))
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
        error.is_final() || self.spec.once && error.is_done()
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
        tries.contention = match tries.contention {
            Contention::Quiet if is_brief => Contention::Lively { looks: 0 },
            // One contender was quicker after a release, and is all but sure to win. The shortest pauses are for split votes.
            Contention::Lively { looks: 0 } if !is_brief && error.is_contended() => {
                // On a single node it has won. Only an end that nobody announces, as after `min_hold`, is still worth a look.
                Contention::Lively { looks: if self.keeper.quorum.len() > 1 { 2 } else { 6 } }
            }
            contention => contention,
        };
        let key = &*self.spec.key.name;
        let attempt = record.attempts;
        tracing::debug!(key, attempt, %error, "attempt failed");
        match health {
            Health::Out(shortage) => shortage.error(key),
            _ => error,
        }
    }

    /// The delay that the policy names.
    fn delay(&self) -> Duration {
        self.limits.retry.delay(self.record.attempts).min(LONGEST_PAUSE)
    }

    /// How long to sleep if no notice comes.
    pub(super) fn pause(&mut self, free_in: Option<Duration>, is_contended: bool) -> Duration {
        let delay = self.delay();
        let is_heard = self.subscriptions.as_ref().is_some_and(Subscriptions::is_sure);
        let follows_delay = self.limits.retry.is_limited() || !is_contended;
        let contended_pause = if follows_delay { None } else { self.contended_pause() };
        let pause = match contended_pause {
            Some(contended_pause) => contended_pause,
            None if is_heard && !follows_delay => SAFETY_LOOK + below(SAFETY_JITTER),
            None => delay,
        };
        let expiry = free_in.map(|free_in| free_in + EXPIRED + below(EXPIRY_JITTER));
        let Some(expiry) = expiry.filter(|expiry| *expiry < pause) else { return pause };
        // When the lock ends, all who wait will come, and may take the votes from one another.
        if self.tries.contention == Contention::Settled && self.tries.is_same_blocker {
            self.tries.contention = Contention::Quiet;
        }
        expiry
    }

    /// The pause after a look in vain while others are at it: the next may be refused by a claim that comes to
    /// nothing, of whose end nobody hears. Full jitter, from about two round trips on, growing.
    fn contended_pause(&mut self) -> Option<Duration> {
        let Contention::Lively { looks } = self.tries.contention else { return None };
        // Contenders whose pauses differ by less than an attempt takes would meet again.
        let least = 2 * self.tries.took.min(LONGEST_ROUND_TRIP);
        let most = doubled(FIRST_CONTENTION, looks).max(least);
        let is_over = most >= SAFETY_LOOK;
        self.tries.contention =
            if is_over { Contention::Settled } else { Contention::Lively { looks: looks + 1 } };
        Some(SHORTEST_CONTENTION + below(most.min(SAFETY_LOOK)))
    }
}

/// Rounds in a row that took longer than the TTL allows before it is given up.
const MOST_LATE: u32 = 3;
const SAFETY_JITTER: Duration = Duration::from_millis(400);
/// Redis counts in whole milliseconds.
const EXPIRED: Duration = Duration::from_millis(1);
const EXPIRY_JITTER: Duration = Duration::from_millis(5);
const SHORTEST_CONTENTION: Duration = Duration::from_millis(1);
const FIRST_CONTENTION: Duration = Duration::from_millis(2);
/// An attempt that takes longer tells more of a slow node than of the distance.
const LONGEST_ROUND_TRIP: Duration = Duration::from_millis(125);
/// A timer set for later than this would overflow; nobody waits so long.
const LONGEST_PAUSE: Duration = Duration::from_secs(365 * 24 * 60 * 60);
