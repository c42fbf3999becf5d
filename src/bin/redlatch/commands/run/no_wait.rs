//! Retries a request that does not wait for a holder, for as long as the outage patience allows.
//!
//! An attempt that timed out may still be granted when the server recovers. Such a *late grant* is released in the
//! background, but until then it looks like a holder. If all hosts gave up because of one, none would run the job. So a
//! refusal that follows an outage is retried for a short time too.
//!
//! With `--min-hold` or `--once`, another host may have run the job meanwhile. All retries then end after half of that time,
//! while its key still exists.

use std::time::Duration;

use redlatch::{Error, LockGuard, internals::is_outage};
use tokio::time::{Instant, sleep};

use super::not_acquired::NotAcquired;
use crate::{exit::Failure, output::holder};

const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the release of a late grant may take once the servers reply again.
const LATE_GRANT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why an attempt failed, as far as retries are concerned.
enum Cause<'a> {
    Outage,
    Held { holder: Option<&'a str> },
    Final,
}

impl<'a> Cause<'a> {
    fn of(not_acquired: &'a NotAcquired) -> Self {
        match not_acquired {
            NotAcquired::Failure(Failure::Lock(error)) if is_outage(error) => Self::Outage,
            NotAcquired::Failure(Failure::Lock(Error::AlreadyHeld {
                holder,
                is_done: false,
                ..
            }))
            | NotAcquired::RunningElsewhere { holder } => Self::Held { holder: holder.as_deref() },
            _ => Self::Final,
        }
    }
}

/// Makes an attempt. If it fails because of an outage, repeats it until `outage_timeout` has passed. `kept_for` is how long
/// the key stays after a run of the job.
pub(super) async fn retry_outages(
    outage_timeout: Duration,
    kept_for: Option<Duration>,
    attempt: impl AsyncFn() -> Result<LockGuard, NotAcquired>,
) -> Result<LockGuard, NotAcquired> {
    let started = Instant::now();
    let max_retry_time =
        kept_for.filter(|time| !time.is_zero()).map_or(Duration::MAX, |time| time / 2);
    let mut had_outage = false;
    let mut refused_since = None;
    loop {
        let not_acquired = match attempt().await {
            Ok(guard) => return Ok(guard),
            Err(not_acquired) => not_acquired,
        };
        let outage_time_left = outage_timeout.saturating_sub(started.elapsed());
        let time_left = match Cause::of(&not_acquired) {
            Cause::Outage => {
                (had_outage, refused_since) = (true, None);
                outage_time_left
            }
            Cause::Held { holder } if had_outage => {
                let refused_for = refused_since.get_or_insert_with(Instant::now).elapsed();
                let time_left = LATE_GRANT_TIMEOUT.saturating_sub(refused_for);
                // The default name contains the PID, so a lock with that name is a late grant of this process.
                let is_own = holder.is_some_and(|name| name == holder::default_name());
                if is_own { time_left.max(outage_time_left) } else { time_left }
            }
            Cause::Held { .. } | Cause::Final => Duration::ZERO,
        };
        let time_left = time_left.min(max_retry_time.saturating_sub(started.elapsed()));
        if time_left.is_zero() {
            return Err(not_acquired);
        }
        sleep(RETRY_DELAY.min(time_left)).await;
    }
}
