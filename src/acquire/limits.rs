//! The limits of a request: its deadline, its number of attempts, and its patience with an outage.

use std::time::Duration;

use tokio::time::Instant;

use super::Acquire;
use crate::{
    error::{Error, Result},
    types::retry::Retry,
};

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
        !self.limits.retry.allows_another(self.record.attempts.saturating_add(1))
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
            return Err(outage.shortage.error(&self.spec.key.name));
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

/// How long to put up with an outage, where neither the manager nor the caller says.
pub(super) const OUTAGE_PATIENCE: Duration = Duration::from_secs(5);
/// How long somebody looks whose time was over while others were in the way.
pub(super) const LAST_LOOK: Duration = Duration::from_millis(100);
