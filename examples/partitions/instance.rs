//! One instance of a service that consumes its share of the partitions.
//!
//! Each instance holds a permit of a semaphore, which makes it a *member*, and a lock for each of its partitions. It computes its
//! share from the list of members. An instance that loses its permit or a lock of its share leaves, and joins again only once
//! all its handlers have returned. If one whose handlers hang stayed a member, it would take its expired partitions again, and they
//! would never run.
//!
//! A record that hangs every handler thus stops one instance after another, so give the handler's own calls a timeout.
#![allow(clippy::print_stderr, reason = "a service would log its errors")]

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use redlatch::{Error, FencingToken, LockAnyRequest, LockGuard, LockManager, Result};
use tokio::{
    task::{JoinSet, yield_now},
    time::sleep,
};

pub(crate) const PARTITIONS: usize = 6;
const MAX_MEMBERS: usize = 16;
// These times keep the example short. A service needs longer ones, and a timeout above its slowest handler.
pub(crate) const TTL: Duration = Duration::from_secs(2);
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
const REBALANCE_INTERVAL: Duration = Duration::from_millis(100);

/// Processes the next batch of a partition, or waits briefly if there is none. Its writes must carry the fencing token.
pub(crate) trait Handler: Send + Sync + 'static {
    fn handle(&self, partition: &str, token: FencingToken) -> impl Future<Output = ()> + Send;
}

/// Runs the instance. To shut it down, drop the future, which cancels the handlers and releases the locks.
///
/// Fails only for invalid settings, or if the manager is closed.
pub(crate) async fn run(manager: LockManager, handler: Arc<impl Handler>) -> Result<!> {
    let members = renewed(manager.semaphore("partitions:members", MAX_MEMBERS));
    loop {
        let mut consumers = JoinSet::new();
        match members.clone().await {
            Ok(permit) => serve(&manager, &members, permit, &handler, &mut consumers).await,
            Err(error @ (Error::Config { .. } | Error::Closed)) => {
                return Err(error);
            }
            Err(error) => eprintln!("cannot join: {error}"),
        }
        while consumers.join_next().await.is_some() {}
        sleep(REBALANCE_INTERVAL).await;
    }
}

fn renewed(request: LockAnyRequest) -> LockAnyRequest {
    request.ttl(TTL).auto_renew().progress_timeout(PROGRESS_TIMEOUT)
}

/// Keeps this member's share of the partitions, until a lock is lost.
async fn serve(
    manager: &LockManager,
    members: &LockAnyRequest,
    permit: LockGuard,
    handler: &Arc<impl Handler>,
    consumers: &mut JoinSet<()>,
) {
    let mut owned = BTreeMap::<String, Arc<LockGuard>>::new();
    while permit.is_valid() && owned.values().all(|guard| guard.is_valid()) {
        permit.report_progress();
        // After an error, the next iteration tries again.
        let share = share(members, &permit).await.unwrap_or(owned.len());
        let others = (0..PARTITIONS)
            .map(|n| format!("partition:{n}"))
            .filter(|key| !owned.contains_key(key));
        if owned.len() > share {
            owned.pop_last();
        } else if owned.len() < share
            && let Ok(guard) = renewed(manager.lock_any(others)).try_acquire().await
        {
            let guard = Arc::new(guard);
            consumers.spawn(consume(Arc::downgrade(&guard), handler.clone()));
            owned.insert(guard.key().to_owned(), guard);
        }
        while consumers.try_join_next().is_some() {}
        sleep(REBALANCE_INTERVAL).await;
    }
}

/// The number of partitions for the holder of `permit`. The first members also take the remainder.
async fn share(members: &LockAnyRequest, permit: &LockGuard) -> Option<usize> {
    let members = members.inspect().await.ok()?;
    let rank = members.keys().position(|key| key == permit.key())?;
    Some(PARTITIONS / members.len() + usize::from(rank < PARTITIONS % members.len()))
}

/// Consumes a partition until it is given up or lost. A partition that is given up is released after the current batch.
async fn consume(guard: Weak<LockGuard>, handler: Arc<impl Handler>) {
    while let Some(guard) = guard.upgrade().filter(|guard| guard.is_valid()) {
        handler.handle(guard.key(), guard.fencing_token()).await;
        guard.report_progress();
        yield_now().await; // the handler may not have awaited anything
    }
}
