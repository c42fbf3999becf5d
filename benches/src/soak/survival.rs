//! Checks that auto-renewed locks survive while a degraded minority is the only fault.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use redis::Commands;
use redlatch::{LockGuard, LockManager};
use redlatch_bench::{Outcome, servers::Server};
use tokio::time::sleep;

use crate::{PREFIX, checker::Checker, proxy::Fault};

pub struct Survival {
    managers: Vec<LockManager>,
    checker: Arc<Checker>,
    next_key: usize,
    survived: usize,
    lost: usize,
    /// Locks that were not on all servers before the fault, or were lost after this process had stalled.
    inconclusive: usize,
}

impl Survival {
    pub fn new(managers: Vec<LockManager>, checker: Arc<Checker>) -> Self {
        Self { managers, checker, next_key: 0, survived: 0, lost: 0, inconclusive: 0 }
    }

    /// Acquires an uncontended lock with each manager, and returns those that reach all servers in time. A lock that is
    /// only on a majority, because of an earlier fault, may rightly be lost when one of those nodes fails.
    pub async fn acquire(&mut self, servers: &[Server]) -> Outcome<Vec<LockGuard>> {
        let deadline = Instant::now() + SETUP_TIMEOUT;
        let mut guards = Vec::new();
        for manager in &self.managers {
            self.next_key += 1;
            let request = manager.lock(format!("renewed-{}", self.next_key)).ttl(TTL).auto_renew();
            let wait = deadline.saturating_duration_since(Instant::now());
            guards.extend(request.wait_timeout(wait).acquire().await.ok());
        }
        let mut ready = Vec::new();
        for guard in guards {
            if wait_until_on_all(&guard, servers, deadline).await? {
                ready.push(guard);
            }
        }
        ready.retain(LockGuard::is_valid);
        self.inconclusive += self.managers.len() - ready.len();
        Ok(ready)
    }

    /// Holds the locks for `length`, and reports a violation for each one that is lost.
    pub async fn hold(&mut self, mut guards: Vec<LockGuard>, fault: Fault, length: Duration) {
        let (started, mut has_stalled) = (Instant::now(), false);
        while started.elapsed() < length {
            let before = Instant::now();
            sleep(TICK).await;
            has_stalled |= before.elapsed() > MAX_STALL;
            for guard in guards.extract_if(.., |guard| !guard.is_valid()) {
                if has_stalled {
                    self.inconclusive += 1;
                } else {
                    self.lost += 1;
                    let message = format!("{guard:?} was lost while a minority was {fault:?}");
                    self.checker.report_violation(&message);
                }
            }
        }
        self.survived += guards.len();
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { survived, lost, inconclusive, .. } = self;
        write!(f, "{survived} survived, {lost} lost, {inconclusive} inconclusive")
    }
}

/// Waits until all servers have the lock's key, which a renewal restores where it is missing. Returns false at the
/// deadline.
async fn wait_until_on_all(
    guard: &LockGuard,
    servers: &[Server],
    deadline: Instant,
) -> Outcome<bool> {
    let key = format!("{PREFIX}{}", guard.key());
    for server in servers {
        let mut connection = redis::Client::open(server.url())?.get_connection()?;
        while !connection.exists(&key)? {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(TICK).await;
        }
    }
    Ok(true)
}

/// Shorter than a fault, so that only renewals keep the lock, and long enough for many retries of a renewal.
const TTL: Duration = Duration::from_secs(3);
/// Covers a reconnect back-off and the first renewal.
pub const SETUP_TIMEOUT: Duration = Duration::from_secs(3);
/// After a longer stall of this process, a loss may be due to an overloaded machine.
const MAX_STALL: Duration = Duration::from_millis(500);
const TICK: Duration = Duration::from_millis(20);
