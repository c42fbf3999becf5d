//! What a caller holds in hand: requests before a lock is taken, guards while it is held, tickets to hand it over.
//!
//! From a request to a guard: what is checked before anything is sent, and what is handed over in the end.

pub(crate) mod any_request;
mod blocking;
pub(crate) mod guard;
pub(crate) mod loss;
pub(crate) mod once;
pub(crate) mod options;
pub(crate) mod request;
pub(crate) mod set;
pub(crate) mod set_request;
pub(crate) mod setters;

use std::{future::Future, sync::Arc, time::Duration};

use futures_util::{TryFutureExt, future::lazy};
use tokio::time::Instant;
use tracing::Span;

use self::{guard::LockGuard, loss::check_release, options::Options};
use crate::{
    acquire::{self, any::AnyOf, attempt::LockSpec, policy},
    claim::options::Origin,
    engine::{Engine, claim_guard::ClaimGuard},
    error::Result,
    metrics,
    types::key::Key,
};

/// Names what a lock is kept under.
fn build_key(engine: &Engine, options: &Options, name: String) -> Result<Arc<Key>> {
    engine.key(name, engine.settings.fencing(options.unfenced)).map(Arc::new)
}

/// Says how the lock of a key is to be taken, unless something about that cannot work.
fn build_spec(
    engine: &Arc<Engine>,
    options: &Options,
    key: Result<Arc<Key>>,
    join_existing: bool,
) -> Result<LockSpec> {
    let check = || {
        let key = key?;
        options.check(&engine.settings)?;
        engine.check_runtime()?;
        engine.check_open()?;
        engine.ensure_task();
        let renewal = options.renewal(&engine.settings);
        let caller = Span::current();
        let Options { ttl, label, owner, holder, .. } = options;
        let ttl = *ttl;
        let label = *label;
        let owner = owner.clone();
        let holder = holder.clone();
        Ok(LockSpec { key, ttl, owner, holder, join_existing, once: false, renewal, label, caller })
    };
    check().inspect_err(|error| metrics::record_refused(options.label, error))
}

/// Begins at the first poll, and then waits for the lock. An `async` block would keep what it begins with beside what it makes of
/// that, for each of thousands who wait.
fn lazy_acquire<F: Future<Output = Result<LockGuard>>>(
    start: impl FnOnce() -> Result<F>,
) -> impl Future<Output = Result<LockGuard>> {
    lazy(|_| start()).try_flatten()
}

/// Waits for a lock, or for any of several, since then.
fn wait_for_lock(
    engine: Arc<Engine>,
    options: Options,
    spec: LockSpec,
    any: Option<AnyOf>,
    started: Instant,
) -> impl Future<Output = Result<LockGuard>> + Send {
    let Options { wait_timeout, retry, min_hold, .. } = options;
    let limits = policy::Limits { started, wait_timeout, retry };
    acquire::acquire(engine, spec, any, limits).and_then(move |claim_guard| async move {
        // A caller who gives up while this yields would release a joined lock under those who share it.
        if claim_guard.claim().origin == Origin::Own {
            claim_guard.engine().yield_to_renewal_task(claim_guard.claim().renewal()).await;
        }
        Ok(into_guard(min_hold, claim_guard))
    })
}

/// Hands a lock that was taken to the caller. Only from here on it is kept for its shortest hold: what comes to
/// nothing before leaves nothing behind.
fn into_guard(min_hold: Duration, claim_guard: ClaimGuard) -> LockGuard {
    claim_guard.claim().set_min_hold(min_hold);
    LockGuard::new(claim_guard)
}

/// Runs `work` under a lock that is renewed, and releases it.
async fn run_locked<T>(guard: LockGuard, work: impl AsyncFnOnce(&LockGuard) -> T) -> Result<T> {
    let value = guard.while_held(work(&guard)).await?;
    check_release(guard.release().await)?;
    Ok(value)
}
