//! What a failed attempt says of the next: whether there is one, and how to rest before it.

use std::time::Duration;

use tokio::time::Instant;

use super::{Acquire, SAFETY_LOOK, spec::Refusal};
use crate::{
    engine::{
        outage::{Health, pause_after_rounds},
        queue::Signal,
        quorum::Subscriptions,
    },
    error::{Error, Result},
    targets,
    types::retry::below,
};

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
        if is_brief {
            self.rivals.note_split();
        } else if error.is_contended() {
            self.rivals.note_beaten(self.keeper.quorum.len());
        }
        let key = &*self.spec.key.name;
        let attempt = record.attempts;
        tracing::debug!(target: targets::ACQUIRE, key, attempt, %error, "attempt failed");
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
        let pause = if self.limits.retry.is_limited() || !is_contended {
            self.delay()
        } else if let Some(pause) = self.rivals.next_pause() {
            pause
        } else if self.subscriptions.as_ref().is_some_and(Subscriptions::is_sure) {
            SAFETY_LOOK + below(SAFETY_JITTER)
        } else {
            self.delay()
        };
        let expiry = free_in.map(|free_in| free_in + EXPIRED + below(EXPIRY_JITTER));
        let Some(expiry) = expiry.filter(|expiry| *expiry < pause) else { return pause };
        self.rivals.note_expiry();
        expiry
    }
}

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
