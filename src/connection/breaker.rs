//! A circuit breaker for a node that replies to every lock command with an error, like a proxy whose backend is down.
//!
//! After such an error the command may have been executed, so the lock must be released there, and that release is retried
//! until the TTL is over. While the breaker is open, new locks leave the node out, except for one probe per back-off interval.
//! Locks that may already have a key on the node are unaffected, so their renewals and releases always get through.
//! So are locks that need every node: the errors may concern only one shard behind a proxy, and other keys must keep working.
//!
//! A lock needs every node if there are one or two, so the breaker then only warns. With more, it leaves the node out even
//! if others are down. The first lock command that succeeds closes it. An error after which the command is resent in
//! another form does not count; only the outcome of the repeat does. Clusters have no breaker.

use crate::{protocol::error::Failure, rt::clock::LeaseInstant, types::backoff::Backoff};

/// Consecutive errors that open the breaker.
const THRESHOLD: u32 = 16;
const PROBE_BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

#[derive(Default)]
pub(super) struct CircuitBreaker {
    consecutive_errors: u32,
    open: Option<Open>,
}

struct Open {
    cause: Failure,
    probe_count: u32,
    next_probe_at: LeaseInstant,
}

impl CircuitBreaker {
    pub(super) fn on_success(&mut self) {
        *self = Self::default();
    }

    /// Returns whether this error opens the breaker.
    pub(super) fn on_error(&mut self, cause: &Failure, now: LeaseInstant) -> bool {
        self.consecutive_errors = self.consecutive_errors.saturating_add(1);
        let opens = self.consecutive_errors == THRESHOLD;
        if opens {
            let next_probe_at = now + PROBE_BACKOFF.delay(0);
            self.open = Some(Open { cause: cause.clone(), probe_count: 0, next_probe_at });
        }
        opens
    }

    pub(super) const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Checks whether a new lock may use the node.
    pub(super) fn check(&mut self, now: LeaseInstant) -> Result<(), Failure> {
        let Some(open) = &mut self.open else { return Ok(()) };
        if now < open.next_probe_at {
            return Err(Failure::BackingOff(open.cause.clone().into()));
        }
        open.probe_count = open.probe_count.saturating_add(1);
        open.next_probe_at = now + PROBE_BACKOFF.delay(open.probe_count);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::rt::clock;

    fn fail(breaker: &mut CircuitBreaker, times: u32, now: LeaseInstant) {
        for _ in 0..times {
            breaker.on_error(&Failure::UnexpectedReply, now);
        }
    }

    #[test]
    fn breaker_opens_after_consecutive_errors_and_closes_on_success() {
        let (mut breaker, now) = (CircuitBreaker::default(), clock::now());
        for _ in 0..2 {
            fail(&mut breaker, THRESHOLD - 1, now);
            assert!(breaker.check(now).is_ok());
            fail(&mut breaker, 1, now);
            assert!(breaker.check(now).is_err());
            breaker.on_success();
        }
    }

    #[test]
    fn open_breaker_allows_probes_at_growing_intervals() {
        let (mut breaker, start) = (CircuitBreaker::default(), clock::now());
        fail(&mut breaker, THRESHOLD, start);
        let mut is_probe = |millis: &u64| {
            let now = start + Duration::from_millis(*millis);
            fail(&mut breaker, 1, now);
            breaker.check(now).is_ok()
        };
        let probes: Vec<_> = (0..4_000).filter(&mut is_probe).collect();
        assert_eq!(probes, [50, 150, 350, 750, 1_550, 2_550, 3_550]);
    }
}
