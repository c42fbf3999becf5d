//! Checks of the errors that public calls return.

use std::time::Duration;

use super::oracle::Oracle;
use crate::{Error, Result};

/// The most messages that the first attempt of a manager waits for in sequence: a connect, and a round trip each for the
/// run ID, the lookup and adoption of a join, and the acquire and raise, all scripts after `NOSCRIPT`.
const MAX_MESSAGES_PER_ATTEMPT: u64 = 1 + 2 * (1 + 4 * 2);

impl Oracle {
    /// Checks that an outage names a node and its cause, and that none is reported in a schedule without faults.
    pub(super) fn check_result<T>(&self, result: &Result<T>) {
        let Err(error) = result else { return };
        self.check_cause(error);
        if !self.plan.kind.has_faults() {
            // A wait timeout can be too short for any attempt to get its replies.
            let attempt =
                Duration::from_millis(MAX_MESSAGES_PER_ATTEMPT * self.plan.max_latency_ms);
            let is_too_short =
                matches!(error, Error::WaitTimeout { waited, .. } if *waited < attempt);
            let is_unexpected = error.is_unavailable() && !is_too_short || error.is_config();
            self.check(!is_unexpected, || format!("fault-free run: {error}"));
        }
    }

    /// Checks that an outage names a node and its cause.
    pub(super) fn check_cause(&self, error: &Error) {
        let has_cause = !error.is_unavailable() || !error.node_errors().is_empty();
        self.check(has_cause, || format!("an outage without a cause: {error}"));
    }
}
