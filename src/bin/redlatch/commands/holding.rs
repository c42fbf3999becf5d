//! What `run` and `lead` do with the lock of their job: report its renewals, and release it when the job has ended.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use redlatch::{LockGuard, RenewalEvent};
use tokio::{
    select,
    time::{Instant, sleep},
};

use crate::{
    exit,
    output::{event::Event, format, reporter::Reporter},
    process::signals::Signals,
};

/// Time limit for a release that writes no done mark. It is longer than the manager's release timeout, so that the user
/// normally gets the manager's error, which names the unresponsive server.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(6);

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

/// Releases the lock after the command has exited. If `done_ttl` is set, marks the key as done for that long. TERM or
/// INT cancels the wait for unresponsive servers.
///
/// Returns `exit_code`, or `exit::LOST` if the lock was lost before the command ended.
pub(super) async fn release(
    guard: LockGuard,
    done_ttl: Option<Duration>,
    exit_code: u8,
    signals: &mut Signals,
    reporter: &Reporter,
) -> u8 {
    let key = guard.key().to_owned();
    let was_valid = guard.is_valid();
    let valid_until = guard.valid_until();
    let released = async {
        match done_ttl {
            Some(done_ttl) => guard.complete(done_ttl).await,
            None => guard.release().await,
        }
    };
    let unconfirmed_reason = select! {
        biased;
        released = released => match released {
            Ok(()) if was_valid => {
                reporter.emit(&Event::Released { key, exit_code });
                return exit_code;
            }
            // The release failed, but there is no sign that the lock was lost while the command ran: either the servers
            // did not confirm the release, or the lock expired only during it.
            Err(error) if was_valid && (!error.is_not_held() || valid_until <= Instant::now()) => {
                format::error_chain(&error)
            }
            _ => {
                reporter.emit(&Event::Unprotected { key });
                return exit::LOST;
            }
        },
        signal = signals.next_terminating() => format!("interrupted by signal {}", signal.as_raw()),
        () = sleep(RELEASE_TIMEOUT), if done_ttl.is_none() => "no answer in time".to_owned(),
    };
    reporter.emit(&match done_ttl {
        Some(_) => Event::NotRemembered { key, message: unconfirmed_reason },
        None => Event::NotReleased { key, message: unconfirmed_reason },
    });
    exit_code
}
