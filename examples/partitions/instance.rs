//! One instance of a service that consumes its share of the partitions.
//!
//! Each instance holds a permit of a semaphore, which makes it a *member*, and a lock for each of its partitions. It computes its
//! share from the list of members. Once it has work, only a batch that succeeds counts as progress, both for its partition's
//! lock and for the permit:
//!
//! - If the batches of one partition hang or keep failing, its lock expires. That cancels the batch, and the partition is taken again.
//! - If that is so for all partitions of an instance, its permit expires too. It leaves, and the other members take over.
//!
//! These costs remain:
//!
//! - A broken instance returns after [`REJOIN_DELAY`], and stalls its share again until its permit expires.
//! - A panic in a handler stalls its partition like a hang.
//! - A partition does not move while its instance succeeds with another one, even if it fails only in that instance.
#![allow(clippy::print_stderr, reason = "a service would log its errors")]

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use redlatch::{Error, FencingToken, LockAnyRequest, LockGuard, LockManager, LossReason, Result};
use tokio::{
    task::{JoinSet, yield_now},
    time::{Instant, sleep},
};

pub(crate) const PARTITIONS: usize = 6;
const MAX_MEMBERS: usize = 16;
// These times keep the example short. A service needs longer ones, and a timeout above its slowest handler.
pub(crate) const TTL: Duration = Duration::from_secs(2);
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const REJOIN_DELAY: Duration = Duration::from_secs(15);
const REBALANCE_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) type BatchResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// Processes the next batch of a partition, or waits briefly and returns `Ok` if there is none. Its writes must carry the fencing
/// token, and it can be cancelled at any await.
pub(crate) trait Handler: Send + Sync + 'static {
    fn handle(
        &self,
        partition: &str,
        token: FencingToken,
    ) -> impl Future<Output = BatchResult> + Send;
}

/// Runs the instance. To shut it down, drop the future, which cancels the handlers and releases the locks.
///
/// Fails only for invalid settings, or if the manager is closed.
pub(crate) async fn run(manager: LockManager, handler: Arc<impl Handler>) -> Result<!> {
    let members = renewed(manager.semaphore("partitions:members", MAX_MEMBERS));
    loop {
        match members.clone().await {
            Ok(permit) => {
                let permit = Arc::new(permit);
                let reason = serve(&manager, &members, &permit, &handler).await;
                eprintln!("leaving, because the permit {} is lost: {reason}", permit.key());
                drop(permit);
                if reason == LossReason::Expired {
                    wait_before_rejoining(&members).await;
                }
            }
            Err(error @ (Error::Config { .. } | Error::Closed)) => {
                return Err(error);
            }
            Err(error) => eprintln!("cannot join: {error}"),
        }
        sleep(RETRY_DELAY).await;
    }
}

fn renewed(request: LockAnyRequest) -> LockAnyRequest {
    request.ttl(TTL).progress_timeout(PROGRESS_TIMEOUT)
}

/// Waits for [`REJOIN_DELAY`], but only while there are members. An outage of Redis or of the data ends all permits, and the service
/// must resume as soon as it is over.
async fn wait_before_rejoining(members: &LockAnyRequest) {
    let left_at = Instant::now();
    while left_at.elapsed() < REJOIN_DELAY
        && members.inspect().await.is_ok_and(|members| !members.is_empty())
    {
        sleep(REBALANCE_INTERVAL).await;
    }
}

/// Keeps this member's share of the partitions, until its permit is lost.
async fn serve(
    manager: &LockManager,
    members: &LockAnyRequest,
    permit: &Arc<LockGuard>,
    handler: &Arc<impl Handler>,
) -> LossReason {
    let mut consumers = JoinSet::new();
    let mut owned = BTreeMap::<String, Arc<LockGuard>>::new();
    // Stays true when the locks expire. Otherwise a broken instance would count as new again, and would keep its permit.
    let mut has_had_partition = false;
    loop {
        if let Some(reason) = permit.loss().reason() {
            return reason;
        }
        owned.retain(|_, guard| guard.is_valid());
        // After an error, the next iteration tries again.
        let share = share(members, permit).await.unwrap_or(owned.len());
        has_had_partition = share > 0 && (has_had_partition || !owned.is_empty());
        // A member without a share has nothing to do.
        if share == 0 {
            permit.report_progress();
        }
        if owned.len() > share {
            owned.pop_last();
        } else if owned.len() < share {
            let others = (0..PARTITIONS)
                .map(|n| format!("partition:{n}"))
                .filter(|key| !owned.contains_key(key));
            match renewed(manager.lock_any(others)).try_acquire().await.map(Arc::new) {
                Ok(guard) => {
                    let consumer = consume(Arc::downgrade(&guard), permit.clone(), handler.clone());
                    consumers.spawn(consumer);
                    owned.insert(guard.key().to_owned(), guard);
                }
                Err(error) if !error.is_contended() => {
                    eprintln!("cannot take a partition: {error}");
                }
                // A new member has nothing to do while the previous owners finish their batches.
                Err(_) if !has_had_partition => permit.report_progress(),
                Err(_) => {}
            }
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
async fn consume(guard: Weak<LockGuard>, permit: Arc<LockGuard>, handler: Arc<impl Handler>) {
    while let Some(guard) = guard.upgrade() {
        match guard.while_held(handler.handle(guard.key(), guard.fencing_token())).await {
            Ok(Ok(())) => {
                guard.report_progress();
                permit.report_progress();
                yield_now().await; // the handler may not have awaited anything
            }
            Ok(Err(error)) => {
                eprintln!("a batch of {} has failed: {error}", guard.key());
                sleep(RETRY_DELAY).await;
            }
            Err(lost) => {
                eprintln!("{lost}");
                return;
            }
        }
    }
}
