//! Acquires the lock for `redlatch run`.

use std::time::Duration;

use redlatch::{
    Error, LockAnyRequest, LockGuard, LockManager, LockRequest, Node, Once,
    internals::DEFAULT_OUTAGE_TIMEOUT,
};
use tokio::select;

use super::{nested_reader, no_wait, not_acquired::NotAcquired};
use crate::{
    args::{Options, Run},
    commands::holding::renewal_callback,
    exit::Failure,
    output::{event::Event, format, holder::HolderInfo, progress::Progress, reporter::Reporter},
    process::signals::Signals,
};

/// Acquires the lock, and reports the current holder while waiting. A signal cancels the wait.
pub(super) async fn acquire(
    run: &Run,
    manager: &LockManager,
    options: &Options,
    signals: &mut Signals,
    reporter: &Reporter,
) -> Result<LockGuard, NotAcquired> {
    let progress = Progress::new(manager, run.keys_to_inspect(), reporter).for_reader(run.shared);
    let request = build_request(run, manager, reporter)?;
    let result = select! {
        biased;
        signal = signals.next() => return Err(NotAcquired::Signal(signal)),
        result = Box::pin(acquire_request(run, &request, manager, options)) => result,
        done = Box::pin(progress.run(|holder| blocking_done_mark(run, holder))) => {
            return Err(NotAcquired::MarkedDone(Box::new(done)));
        }
    };
    if result.as_ref().is_err_and(NotAcquired::is_held) {
        progress.on_refused().await;
    }
    let guard = result?;
    let owner = run.job_args.holder();
    let key = guard.key().to_owned();
    let fencing_token = guard.fencing_token().get();
    reporter.emit(&Event::Acquired { key, owner, fencing_token, waited: progress.has_reported() });
    Ok(guard)
}

/// Returns `holder` if it is a done mark at which `run` should stop waiting, because a mark may last for hours. This
/// applies only without `--once` and `--permits`. With `--once`, the acquire itself returns when it finds a mark.
fn blocking_done_mark(run: &Run, holder: &HolderInfo) -> Option<HolderInfo> {
    let is_plain = run.once.is_none() && run.permits.is_none();
    (is_plain && holder.acts_as_done_mark()).then(|| holder.clone())
}

/// Builds the request. The renewal interval is short enough for two renewals before the grace period starts, which is
/// when the command is sent TERM.
fn build_request(
    run: &Run,
    manager: &LockManager,
    reporter: &Reporter,
) -> Result<AcquireRequest, Failure> {
    run.max_hold.map_or(Ok(()), check_max_hold)?;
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
    let on_renewal = renewal_callback(reporter);
    // A macro, because the two request types have the same setters but no common trait.
    macro_rules! configured {
        ($request:expr) => {{
            let request = $request
                .ttl(run.ttl())
                .holder(run.job_args.holder())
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
        None if run.shared => AcquireRequest::Lock(configured!(manager.lock(&run.key).shared())),
        None => AcquireRequest::Lock(configured!(manager.lock(&run.key))),
        Some(permits) => AcquireRequest::Permit(configured!(manager.semaphore(&run.key, permits))),
    })
}

/// Rejects a `--max-hold` that is shorter than the library's minimum TTL. The library's error would name the TTL, which this
/// option reduces.
fn check_max_hold(max_hold: Duration) -> Result<(), Failure> {
    let builder = LockManager::single(Node::in_memory()).ttl(max_hold.min(Run::DEFAULT_TTL));
    builder.build().map(drop).map_err(|_| {
        Failure::Usage(format!(
            "--max-hold {} is too short to hold a lock; for no limit, omit the option",
            format::exact_duration(max_hold)
        ))
    })
}

/// A request for a lock or for a semaphore permit.
#[derive(Clone)]
enum AcquireRequest {
    Lock(LockRequest),
    Permit(LockAnyRequest),
}

/// Acquires the lock or permit. Adds what the library does not do: retries of outages for a request that does not wait,
/// and the precedence of a nested reader.
async fn acquire_request(
    run: &Run,
    request: &AcquireRequest,
    manager: &LockManager,
    options: &Options,
) -> Result<LockGuard, NotAcquired> {
    let acquire = async || acquire_with_wait(run, request.clone()).await;
    let ordinary = async {
        if run.no_wait || run.once.is_some() && run.wait.is_none() {
            let outage_timeout = options.outage_patience.unwrap_or(DEFAULT_OUTAGE_TIMEOUT);
            no_wait::retry_outages(outage_timeout, run.min_hold.or(run.once), acquire).await
        } else {
            acquire().await
        }
    };
    match request {
        AcquireRequest::Lock(request) if run.shared => {
            nested_reader::acquire(ordinary, request, &run.key, manager).await
        }
        _ => ordinary.await,
    }
}

/// Acquires the lock or permit, waiting as `--wait` and `--no-wait` specify.
async fn acquire_with_wait(
    run: &Run,
    acquire_request: AcquireRequest,
) -> Result<LockGuard, NotAcquired> {
    match (acquire_request, run.once, run.wait) {
        (AcquireRequest::Lock(request), Some(done_ttl), _) => {
            return acquire_once(run, request, done_ttl).await;
        }
        (AcquireRequest::Lock(request), ..) if run.no_wait => request.try_acquire().await,
        (AcquireRequest::Lock(request), _, Some(timeout)) => request.wait_timeout(timeout).await,
        (AcquireRequest::Lock(request), ..) => request.await,
        (AcquireRequest::Permit(request), ..) if run.no_wait => request.try_acquire().await,
        (AcquireRequest::Permit(request), _, Some(timeout)) => request.wait_timeout(timeout).await,
        (AcquireRequest::Permit(request), ..) => request.await,
    }
    .map_err(NotAcquired::from)
}

/// Acquires the lock unless it is marked as done. If the command is running elsewhere, waits only with `--wait`.
async fn acquire_once(
    run: &Run,
    request: LockRequest,
    done_ttl: Duration,
) -> Result<LockGuard, NotAcquired> {
    let request = match run.wait {
        Some(timeout) => request.wait_timeout(timeout),
        None => request,
    };
    // The library names its own parameter.
    let name_option = |error| match error {
        Error::Config { message, .. } if message.contains("`keep`") => {
            Failure::Usage(message.replace("`keep`", "--once"))
        }
        error => error.into(),
    };
    let acquired = request.acquire_once::<(), ()>(done_ttl).await.map_err(name_option)?;
    acquired.map_err(|reason| match reason {
        Once::Done { retry_after } => NotAcquired::Done { retry_after },
        Once::Running { holder, .. } => NotAcquired::RunningElsewhere { holder },
        _ => NotAcquired::RunningElsewhere { holder: None },
    })
}
