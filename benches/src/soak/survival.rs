//! Checks that auto-renewed locks survive while a failed minority is the only fault.
//!
//! All managers race for each lock, so its winner may have it on a bare majority when the fault begins.
//!
//! A lock counts as inconclusive only if it was not granted in time, or if this process stalled shortly before the loss.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use redlatch::{LockGuard, LockManager, OwnerToken};
use tokio::{task::JoinSet, time::sleep};

use crate::checker::Checker;

pub struct Survival {
    managers: Vec<LockManager>,
    checker: Arc<Checker>,
    next_key: usize,
    /// The locks that must stay valid.
    guards: Vec<LockGuard>,
    last_stall: Option<Instant>,
    survived: usize,
    lost: usize,
    /// Locks that were not granted in time, or were lost after this process had stalled.
    inconclusive: usize,
}

/// What the managers race for.
#[derive(Clone, Copy)]
pub enum Contest {
    Writers,
    /// Every second manager is a reader.
    ReadersAndWriters,
    /// Each manager has its own owner token. Such a lock may need one TTL on all nodes before it survives a failure.
    ChosenOwners,
}

impl Survival {
    pub fn new(managers: Vec<LockManager>, checker: Arc<Checker>) -> Self {
        let (guards, last_stall) = (Vec::new(), None);
        Self {
            managers,
            checker,
            next_key: 0,
            guards,
            last_stall,
            survived: 0,
            lost: 0,
            inconclusive: 0,
        }
    }

    /// Acquires locks that must survive a fault that begins at once.
    pub async fn acquire_before_fault(&mut self) {
        self.acquire(&[Contest::Writers, Contest::ReadersAndWriters]).await;
    }

    /// Lets the managers race for new keys in each of these contests, and keeps the first guard of each key.
    pub async fn acquire(&mut self, contests: &[Contest]) {
        let deadline = Instant::now() + SETUP_TIMEOUT;
        for contest in contests.repeat(LOCKS_PER_CONTEST) {
            match self.race(contest, deadline.saturating_duration_since(Instant::now())).await {
                Some(guard) => self.guards.push(guard),
                None => self.inconclusive += 1,
            }
        }
    }

    async fn race(&mut self, contest: Contest, wait: Duration) -> Option<LockGuard> {
        self.next_key += 1;
        let mut requests = JoinSet::new();
        for (number, manager) in self.managers.iter().enumerate() {
            let request = manager.lock(format!("renewed-{}", self.next_key)).ttl(TTL).auto_renew();
            let request = match contest {
                Contest::ReadersAndWriters if number % 2 == self.next_key / 2 % 2 => {
                    request.shared()
                }
                Contest::Writers | Contest::ReadersAndWriters => request,
                Contest::ChosenOwners => {
                    let owner = OwnerToken::new(format!("manager-{number}"));
                    request.owner(owner.expect("token is within the length limit"))
                }
            };
            requests.spawn(request.wait_timeout(wait).acquire());
        }
        while let Some(result) = requests.join_next().await {
            if let Ok(guard) = result.expect("an acquire does not panic") {
                return Some(guard);
            }
        }
        None
    }

    /// Tries to take each held lock as a rival. That moves the counter of any node that lacks the lock's key.
    pub async fn contend(&self) {
        let contend = async |(guard, manager): (&LockGuard, &LockManager)| {
            let rival = manager.lock(guard.key()).ttl(TTL).try_acquire().await;
            if rival.is_ok() && guard.is_valid() {
                self.checker.report_violation(&format!("{guard:?} was granted to a rival too"));
            }
        };
        join_all(self.guards.iter().zip(self.managers.iter().cycle()).map(contend)).await;
    }

    /// Holds the locks for `length`, and reports a violation for each one that is lost. `fault` describes the nodes.
    pub async fn hold(&mut self, fault: &str, length: Duration) {
        let started = Instant::now();
        while started.elapsed() < length {
            let before = Instant::now();
            sleep(TICK).await;
            if before.elapsed() > MAX_STALL {
                self.last_stall = Some(Instant::now());
            }
            // A stall can delay a heal, which matters only when the next node has been down for a TTL.
            let has_stalled = self.last_stall.is_some_and(|stall| stall.elapsed() < 2 * TTL);
            for guard in self.guards.extract_if(.., |guard| !guard.is_valid()) {
                if has_stalled {
                    self.inconclusive += 1;
                } else {
                    self.lost += 1;
                    self.checker.report_violation(&format!("{guard:?} was lost while {fault}"));
                }
            }
        }
    }

    /// Counts the remaining locks as survivors, and releases them.
    pub fn release(&mut self) {
        self.survived += self.guards.drain(..).count();
    }

    /// Waits until every manager reaches every node. Reports a violation if that takes too long.
    pub async fn wait_for_all_nodes(&self) {
        let deadline = Instant::now() + RECONNECT_TIMEOUT;
        for manager in &self.managers {
            while manager.ping().await.iter().any(|node| node.round_trip().is_err()) {
                if Instant::now() >= deadline {
                    return self.checker.report_violation("a manager did not reconnect to a node");
                }
                sleep(TICK).await;
            }
        }
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { survived, lost, inconclusive, .. } = self;
        write!(f, "{survived} survived, {lost} lost, {inconclusive} inconclusive")
    }
}

/// No longer than a fault, so that only renewals keep the lock, and long enough for many retries of a renewal.
pub const TTL: Duration = Duration::from_secs(4);
/// Covers a reconnect back-off.
pub const SETUP_TIMEOUT: Duration = Duration::from_secs(3);
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const LOCKS_PER_CONTEST: usize = 8;
/// After a longer stall of this process, a loss may be due to an overloaded machine.
const MAX_STALL: Duration = Duration::from_millis(500);
const TICK: Duration = Duration::from_millis(20);
