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
    output::{event::Event, format, holder::Holding, progress::Progress, reporter::Reporter},
    process::signals::Signals,
};

/// Acquires the lock, and tells who is in the way meanwhile. `None`: a signal came first, and nothing is held.
pub(crate) async fn acquire(
    run: &Run,
    manager: &LockManager,
    signals: &mut Signals,
    reporter: &Reporter,
) -> Result<LockGuard, Stop> {
    let progress = Progress::new(manager, run.locks(), reporter);
    let guard = select! {
        biased;
        signal = signals.next() => return Err(Stop::Signal(signal)),
        guard = wait(run, request(run, manager, reporter)?) => guard??,
        done = progress.tell(|holding| is_in_vain(run, holding)) => {
            return Err(Stop::Succeeded(done));
        }
    };
    let owner = run.work.holder();
    let key = guard.key().to_owned();
    let fencing_token = guard.fencing_token().get();
    reporter.say(&Event::Acquired { key, owner, fencing_token, waited: progress.has_told() });
    Ok(guard)
}

/// Why there is no lock.
#[derive(Debug)]
pub(crate) enum Stop {
    Signal(Signal),
    Failure(Failure),
    /// The command is to run once, and runs elsewhere.
    Running,
    /// It is marked as done, and this one is not to run once.
    Succeeded(Holding),
    /// It has run, and for so long that is remembered.
    Done {
        forgotten_in: Option<Duration>,
    },
}

impl<T: Into<Failure>> From<T> for Stop {
    fn from(failure: T) -> Self {
        Self::Failure(failure.into())
    }
}

/// To wait for a lock that is done is to wait for hours. Where the command is to run once, the acquire itself ends.
fn is_in_vain(run: &Run, holding: &Holding) -> Option<Holding> {
    let is_plain = run.once.is_none() && run.permits.is_none();
    (is_plain && holding.done).then(|| holding.clone())
}

/// A lock that is renewed at least twice before its grace time.
fn request(run: &Run, manager: &LockManager, reporter: &Reporter) -> Result<Wanted, Failure> {
    let grace = run.grace();
    let most = run.ttl() / 10 * 9;
    if run.grace.is_some_and(|grace| grace.is_zero() || grace > most) {
        let most = format::exact(most);
        let grace = format::exact(grace);
        return Err(Failure::Usage(format!(
            "--grace must be more than zero and at most {most}, nine tenths of the TTL, not {grace}"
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
        None => Wanted::Lock(told!(manager.lock(&run.key))),
        Some(permits) => Wanted::Permit(told!(manager.semaphore(&run.key, permits))),
    })
}

/// What is asked for: one lock, or one of so many permits.
enum Wanted {
    Lock(LockRequest),
    Permit(LockAnyRequest),
}

async fn wait(run: &Run, wanted: Wanted) -> redlatch::Result<Result<LockGuard, Stop>> {
    match (wanted, run.once, run.wait) {
        (Wanted::Lock(request), Some(keep), _) => return once(run, request, keep).await,
        (Wanted::Lock(request), ..) if run.no_wait => request.try_acquire().await,
        (Wanted::Lock(request), _, Some(longest)) => request.wait_timeout(longest).await,
        (Wanted::Lock(request), ..) => request.await,
        (Wanted::Permit(request), ..) if run.no_wait => request.try_acquire().await,
        (Wanted::Permit(request), _, Some(longest)) => request.wait_timeout(longest).await,
        (Wanted::Permit(request), ..) => request.await,
    }
    .map(Ok)
}

/// Takes the lock unless the command runs elsewhere, which is waited for if that is wished, or is done.
async fn once(
    run: &Run,
    request: LockRequest,
    keep: Duration,
) -> redlatch::Result<Result<LockGuard, Stop>> {
    let request = match run.wait {
        Some(longest) => request.wait_timeout(longest),
        None => request,
    };
    Ok(match request.acquire_once(keep).await? {
        Once::Ran(guard) => Ok(guard),
        Once::Done { retry_after } => Err(Stop::Done { forgotten_in: retry_after }),
        _ => Err(Stop::Running),
    })
}

/// Tells when renewals begin to fail, and when they work again.
pub(crate) fn on_renewal(reporter: &Reporter) -> impl Fn(&RenewalEvent) + Send + Sync + 'static {
    let reporter = reporter.clone();
    let failing = AtomicBool::new(false);
    move |event| {
        if let Some(event) = news(event, &failing) {
            reporter.say(&event);
        }
    }
}

/// What is new in a renewal: that renewals begin to fail, or to work again.
fn news(event: &RenewalEvent, failing: &AtomicBool) -> Option<Event> {
    match event {
        RenewalEvent::Renewed { key, .. } => {
            let was_failing = failing.swap(false, Ordering::Relaxed);
            was_failing.then(|| Event::Renewed { key: key.clone() })
        }
        RenewalEvent::Failed { key, error, remaining, .. } => {
            let was_failing = failing.swap(true, Ordering::Relaxed);
            let remaining_ms = format::millis(*remaining);
            let message = format::chain(error);
            (!was_failing).then(|| Event::RenewalFailed { key: key.clone(), remaining_ms, message })
        }
        _ => None,
    }
}
