//! Acquiring the lock that a command is to run under.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use redlatch::{LockAnyRequest, LockGuard, LockManager, LockRequest, Once, RenewalEvent};
use rustix::process::Signal;
use tokio::select;

use crate::{
    args::Run,
    exit::Failure,
    output::{event::Event, format, holder::HolderInfo, progress::Progress, reporter::Reporter},
    process::signals::Signals,
};

/// Acquires the lock, and tells who is in the way meanwhile. `None`: a signal came first, and nothing is held.
pub(crate) async fn acquire(
    run: &Run,
    manager: &LockManager,
    signals: &mut Signals,
    reporter: &Reporter,
) -> Result<LockGuard, NotAcquired> {
    let progress = Progress::new(manager, run.keys_to_inspect(), reporter);
    let guard = select! {
        biased;
        signal = signals.next() => return Err(NotAcquired::Signal(signal)),
        guard = wait(run, request(run, manager, reporter)?) => guard??,
        done = progress.run(|holding| done_holder(run, holding)) => {
            return Err(NotAcquired::MarkedDone(done));
        }
    };
    let owner = run.work.holder();
    let key = guard.key().to_owned();
    let fencing_token = guard.fencing_token().get();
    reporter.emit(&Event::Acquired { key, owner, fencing_token, waited: progress.has_reported() });
    Ok(guard)
}

/// Why there is no lock.
#[derive(Debug)]
pub(crate) enum NotAcquired {
    Signal(Signal),
    Failure(Failure),
    /// The command is to run once, and runs elsewhere.
    RunningElsewhere,
    /// It is marked as done, and this one is not to run once.
    MarkedDone(HolderInfo),
    /// It has run, and for so long that is remembered.
    Done {
        retry_after: Option<Duration>,
    },
}

impl<T: Into<Failure>> From<T> for NotAcquired {
    fn from(failure: T) -> Self {
        Self::Failure(failure.into())
    }
}

/// To wait for a lock that is done is to wait for hours. Where the command is to run once, the acquire itself ends.
fn done_holder(run: &Run, holding: &HolderInfo) -> Option<HolderInfo> {
    let is_plain = run.once.is_none() && run.permits.is_none();
    (is_plain && holding.done).then(|| holding.clone())
}

/// A lock that is renewed at least twice before its grace time.
fn request(
    run: &Run,
    manager: &LockManager,
    reporter: &Reporter,
) -> Result<AcquireRequest, Failure> {
    let grace = run.grace();
    let max_grace = run.ttl() / 10 * 9;
    if run.grace.is_some_and(|grace| grace.is_zero() || grace > max_grace) {
        let max_grace = format::exact_duration(max_grace);
        let grace = format::exact_duration(grace);
        return Err(Failure::Usage(format!(
            "--grace must be more than zero and at most {max_grace}, nine tenths of the TTL, not {grace}"
        )));
    }
    let interval = (run.ttl() / 3).min(run.ttl().saturating_sub(grace) / 2);
    let on_renewal = on_renewal(reporter);
    // The two kinds of requests have these setters in common, and no trait.
    macro_rules! told {
        ($request:expr) => {{
            let request = $request
                .ttl(run.ttl())
                .holder(run.work.holder())
                .min_hold(run.min_hold.unwrap_or_default())
                .auto_renew_every(interval)
                .on_renewal(on_renewal);
            match run.max_hold {
                Some(max_hold) => request.max_hold(max_hold),
                None => request,
            }
        }};
    }
    Ok(match run.permits {
        None => AcquireRequest::Lock(told!(manager.lock(&run.key))),
        Some(permits) => AcquireRequest::Permit(told!(manager.semaphore(&run.key, permits))),
    })
}

/// What is asked for: one lock, or one of so many permits.
enum AcquireRequest {
    Lock(LockRequest),
    Permit(LockAnyRequest),
}

async fn wait(
    run: &Run,
    wanted: AcquireRequest,
) -> redlatch::Result<Result<LockGuard, NotAcquired>> {
    match (wanted, run.once, run.wait) {
        (AcquireRequest::Lock(request), Some(keep), _) => {
            return acquire_once(run, request, keep).await;
        }
        (AcquireRequest::Lock(request), ..) if run.no_wait => request.try_acquire().await,
        (AcquireRequest::Lock(request), _, Some(timeout)) => request.wait_timeout(timeout).await,
        (AcquireRequest::Lock(request), ..) => request.await,
        (AcquireRequest::Permit(request), ..) if run.no_wait => request.try_acquire().await,
        (AcquireRequest::Permit(request), _, Some(timeout)) => request.wait_timeout(timeout).await,
        (AcquireRequest::Permit(request), ..) => request.await,
    }
    .map(Ok)
}

/// Takes the lock unless the command runs elsewhere, which is waited for if that is wished, or is done.
async fn acquire_once(
    run: &Run,
    request: LockRequest,
    keep: Duration,
) -> redlatch::Result<Result<LockGuard, NotAcquired>> {
    let request = match run.wait {
        Some(timeout) => request.wait_timeout(timeout),
        None => request,
    };
    Ok(match request.acquire_once(keep).await? {
        Once::Ran(guard) => Ok(guard),
        Once::Done { retry_after } => Err(NotAcquired::Done { retry_after }),
        _ => Err(NotAcquired::RunningElsewhere),
    })
}

/// Tells when renewals begin to fail, and when they work again.
pub(crate) fn on_renewal(reporter: &Reporter) -> impl Fn(&RenewalEvent) + Send + Sync + 'static {
    let reporter = reporter.clone();
    let failing = AtomicBool::new(false);
    move |event| {
        if let Some(event) = renewal_transition(event, &failing) {
            reporter.emit(&event);
        }
    }
}

/// What is new in a renewal: that renewals begin to fail, or to work again.
fn renewal_transition(event: &RenewalEvent, failing: &AtomicBool) -> Option<Event> {
    match event {
        RenewalEvent::Renewed { key, .. } => {
            let was_failing = failing.swap(false, Ordering::Relaxed);
            was_failing.then(|| Event::Renewed { key: key.clone() })
        }
        RenewalEvent::Failed { key, error, remaining, .. } => {
            let was_failing = failing.swap(true, Ordering::Relaxed);
            let remaining_ms = format::millis(*remaining);
            let message = format::error_chain(error);
            (!was_failing).then(|| Event::RenewalFailed { key: key.clone(), remaining_ms, message })
        }
        _ => None,
    }
}
