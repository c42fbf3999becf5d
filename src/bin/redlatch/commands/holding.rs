//! What `run` and `lead` do with the lock of their job: report its renewals, and release it when the job has ended.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use redlatch::{Error, LockGuard, RenewalEvent};
use tokio::{
    select,
    time::{Instant, sleep},
};

use crate::{
    config::MIN_RELEASE_TIMEOUT,
    exit,
    output::{event::Event, format, reporter::Reporter},
    process::signals::Signals,
};

/// Time limit for a release that is not retried until the lock expires. It is longer than the manager's default release timeout,
/// so that the user normally gets the manager's error, which names the unresponsive server.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(6);

/// What a release must achieve, which decides how long it is retried.
#[derive(Clone, Copy)]
pub(super) enum Release {
    /// Frees the lock, or keeps it for a `--min-hold` that its expiry covers anyway.
    Plain,
    /// Keeps the key for a `--min-hold` that ends after the lock's deadline. Retried for a TTL.
    MinHold,
    /// The same after TERM, INT or QUIT, when the exit must not be delayed.
    InterruptedMinHold,
    /// Marks the key as done for this long. Retried for a TTL.
    Done(Duration),
}

/// Returns a callback that reports when renewals start to fail, and when they recover.
pub(super) fn renewal_callback(
    reporter: &Reporter,
) -> impl Fn(&RenewalEvent) + Send + Sync + 'static {
    let reporter = reporter.clone();
    let is_failing = AtomicBool::new(false);
    move |event| {
        if let Some(event) = renewal_transition(event, &is_failing) {
            reporter.emit(&event);
        }
    }
}

/// Returns an event only for the first failure after a success, and for the first success after a failure.
fn renewal_transition(event: &RenewalEvent, is_failing: &AtomicBool) -> Option<Event> {
    match event {
        RenewalEvent::Renewed { key, .. } => {
            let was_failing = is_failing.swap(false, Ordering::Relaxed);
            was_failing.then(|| Event::Renewed { key: key.clone() })
        }
        RenewalEvent::Failed { key, error, remaining, .. } => {
            let was_failing = is_failing.swap(true, Ordering::Relaxed);
            let remaining_ms = format::millis(*remaining);
            let message = format::error_chain(error);
            (!was_failing).then(|| Event::RenewalFailed { key: key.clone(), remaining_ms, message })
        }
        _ => None,
    }
}

/// Extends the lock by one TTL and leaves it to expire, because a process of the job survived KILL. Returns
/// `exit_code`, or `exit::LOST` if the lock is no longer held.
pub(super) async fn extend_and_forget(guard: LockGuard, exit_code: u8, reporter: &Reporter) -> u8 {
    let key = guard.key().to_owned();
    let extend_result = guard.try_extend(guard.ttl()).await;
    guard.forget();
    if extend_result.is_err_and(|error| error.is_not_held()) {
        reporter.emit(&Event::Unprotected { key });
        return exit::LOST;
    }
    exit_code
}

/// Releases the lock after the command has exited. TERM or INT cancels the wait for unresponsive servers.
///
/// Returns `exit_code`, or `exit::LOST` if the lock was lost before the command ended.
pub(super) async fn release(
    guard: LockGuard,
    kind: Release,
    exit_code: u8,
    signals: &mut Signals,
    reporter: &Reporter,
) -> u8 {
    let key = guard.key().to_owned();
    let was_valid = guard.is_valid();
    // A `NotHeld` after this instant does not show that the lock was lost while the command ran. The lock may have expired
    // during the release, or a server may have restarted during the retries.
    let inconclusive_from = match kind {
        Release::Done(_) => guard.valid_until(),
        _ => guard.valid_until().min(Instant::now() + MIN_RELEASE_TIMEOUT),
    };
    let has_time_limit = matches!(kind, Release::Plain | Release::InterruptedMinHold);
    let released = async {
        match kind {
            Release::Done(done_ttl) => guard.complete(done_ttl).await,
            _ => guard.release().await,
        }
    };
    let released = select! {
        biased;
        released = released => Some(released),
        signal = signals.next_terminating() => {
            reporter.emit(&unconfirmed(kind, key, format!("interrupted by signal {}", signal.as_raw())));
            return exit_code;
        }
        () = sleep(RELEASE_TIMEOUT), if has_time_limit => None,
    };
    let is_lost = |error: &Error| error.is_not_held() && Instant::now() < inconclusive_from;
    if !was_valid || matches!(&released, Some(Err(error)) if is_lost(error)) {
        reporter.emit(&Event::Unprotected { key });
        return exit::LOST;
    }
    reporter.emit(&match released {
        Some(Ok(())) => Event::Released { key, exit_code },
        Some(Err(error)) => unconfirmed(kind, key, format::error_chain(&error)),
        None => unconfirmed(kind, key, "no answer in time".to_owned()),
    });
    exit_code
}

/// The event for a release that is unconfirmed because of `reason`.
fn unconfirmed(kind: Release, key: String, reason: String) -> Event {
    match kind {
        Release::Plain => Event::NotReleased { key, message: reason },
        Release::MinHold | Release::InterruptedMinHold => Event::MinHoldUnconfirmed {
            key,
            message: format!("--min-hold may end early: {reason}"),
        },
        Release::Done(_) => Event::NotRemembered { key, message: reason },
    }
}
