//! A task that repeatedly locks a random key, each time through a randomly chosen API, as a reader or a writer.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use redlatch::{Error, LockGuard, LockManager, LockRequest, OwnerToken, Result};
use tokio::time::{sleep, timeout};

use crate::{
    checker::{Checker, HoldId},
    random::Random,
    tally::Tally,
};

pub struct Worker {
    random: Random,
    /// All managers, including this worker's. Any of them may adopt its tickets.
    managers: Vec<LockManager>,
    manager: LockManager,
    owner: OwnerToken,
    checker: Arc<Checker>,
    tally: Arc<Tally>,
}

impl Worker {
    pub fn new(
        number: usize,
        managers: Vec<LockManager>,
        checker: Arc<Checker>,
        tally: Arc<Tally>,
    ) -> Self {
        let manager = managers[number % managers.len()].clone();
        let owner =
            OwnerToken::new(format!("worker-{number}")).expect("token is within the length limit");
        Self { random: Random::new(number), managers, manager, owner, checker, tally }
    }

    pub async fn work(mut self, deadline: Instant) {
        while Instant::now() < deadline {
            if let Err(error) = self.lock_once().await
                && !self.tally.count(&error)
            {
                self.checker.report_violation(&format!("unexpected error: {error:?}"));
            }
            sleep(self.random.millis(0, 60)).await;
        }
    }

    async fn lock_once(&mut self) -> Result<()> {
        match self.random.below(100) {
            0..20 => self.acquire_and_release().await,
            20..30 => self.hand_over().await,
            30..35 => self.acquire_twice().await,
            35..45 => self.try_and_drop().await,
            45..60 => self.renew_and_release().await,
            60..70 => self.extend_and_release().await,
            70..80 => self.run().await,
            80..90 => self.forget().await,
            _ => self.cancel().await,
        }
    }

    async fn acquire_and_release(&mut self) -> Result<()> {
        let guard = self.request(LONG_TTL).acquire().await?;
        let (guard, hold_id) = self.record_acquire(guard);
        self.hold(&guard, hold_id, 40).await;
        self.release(guard, hold_id).await
    }

    async fn try_and_drop(&mut self) -> Result<()> {
        let guard = self.request(LONG_TTL).try_acquire().await?;
        let (guard, hold_id) = self.record_acquire(guard);
        self.hold(&guard, hold_id, 40).await;
        self.count_loss(&guard);
        drop(self.checker.on_release(guard, hold_id));
        Ok(())
    }

    /// Holds an auto-renewed lock, often for longer than its TTL.
    async fn renew_and_release(&mut self) -> Result<()> {
        let guard = self.request(SHORT_TTL).auto_renew().acquire().await?;
        let (guard, hold_id) = self.record_acquire(guard);
        self.hold(&guard, hold_id, 1_500).await;
        self.release(guard, hold_id).await
    }

    async fn extend_and_release(&mut self) -> Result<()> {
        let guard = self.request(SHORT_TTL).acquire().await?;
        let (guard, hold_id) = self.record_acquire(guard);
        for ttl in [SHORT_TTL, LONG_TTL] {
            self.hold(&guard, hold_id, 100).await;
            if let Err(error) = guard.extend(ttl).await {
                drop(self.checker.on_release(guard, hold_id));
                return Err(error);
            }
        }
        self.release(guard, hold_id).await
    }

    async fn run(&mut self) -> Result<()> {
        let request = self.request(SHORT_TTL);
        let length = self.random.millis(0, 400);
        let (checker, tally) = (&self.checker, &self.tally);
        let work = async |guard: &LockGuard| {
            tally.count_acquisition(guard);
            let (started, hold_id) = (Instant::now(), checker.on_acquire_borrowed(guard));
            while started.elapsed() < length {
                sleep(TICK).await;
                checker.check(guard, hold_id);
            }
            checker.on_release_borrowed(guard, hold_id);
        };
        request.run(work).await
    }

    async fn forget(&mut self) -> Result<()> {
        let ttl = self.forgotten_ttl();
        let guard = self.request(ttl).acquire().await?;
        let (guard, hold_id) = self.record_acquire(guard);
        self.checker.on_forget(guard, hold_id).forget();
        Ok(())
    }

    /// Passes the lock by ticket to a random manager. The lock may expire before it is adopted.
    async fn hand_over(&mut self) -> Result<()> {
        let ttl = self.forgotten_ttl();
        let request = self.writer_request(ttl);
        let (guard, hold_id) = self.record_acquire(request.acquire().await?);
        let ticket = self.checker.on_forget(guard, hold_id).into_ticket();
        sleep(self.random.millis(0, 30)).await;
        let other = &self.managers[self.random.below(self.managers.len())];
        let guard = Arc::new(other.adopt(ticket).await?);
        self.checker.replace_guard(&guard, hold_id);
        self.hold(&guard, hold_id, 100).await;
        self.release(guard, hold_id).await
    }

    /// Acquires with the worker's owner token, then acquires again while the first guard may still be valid.
    async fn acquire_twice(&mut self) -> Result<()> {
        let ttl = self.forgotten_ttl();
        let request = self.writer_request(ttl).owner(self.owner.clone());
        let (first, mut hold_id) = self.record_acquire(request.acquire_or_extend().await?);
        self.hold(&first, hold_id, 200).await;
        let again = self.manager.lock(first.key()).ttl(MAX_FORGOTTEN_TTL).owner(self.owner.clone());
        let again = again.wait_timeout(self.random.millis(0, 1_000)).acquire_or_extend().await;
        let second = match again {
            Ok(second) => Arc::new(second),
            Err(error) => {
                drop(self.checker.on_release(first, hold_id));
                return Err(error);
            }
        };
        // Equal fencing tokens mean that both guards refer to one lock, so releasing either ends it for both.
        let first = if second.fencing_token() == first.fencing_token() {
            self.checker.replace_guard(&second, hold_id);
            Some(first)
        } else {
            drop(self.checker.on_release(first, hold_id));
            self.tally.count_acquisition(&second);
            hold_id = self.checker.on_acquire(&second);
            None
        };
        self.hold(&second, hold_id, 100).await;
        let released = self.release(second, hold_id).await;
        drop(first);
        released
    }

    /// Cancels an acquire at a random time, often in the middle of a round.
    async fn cancel(&mut self) -> Result<()> {
        let wait = self.random.millis(0, 8);
        let request = self.request(LONG_TTL);
        match timeout(wait, request.acquire()).await {
            Ok(guard) => {
                let (guard, hold_id) = self.record_acquire(guard?);
                self.release(guard, hold_id).await
            }
            Err(_elapsed) => {
                self.tally.cancelled.add();
                Ok(())
            }
        }
    }

    /// A request of a reader or a writer, chosen at random.
    fn request(&mut self, ttl: Duration) -> LockRequest {
        let request = self.writer_request(ttl);
        if self.random.below(100) < READER_PERCENT { request.shared() } else { request }
    }

    fn writer_request(&mut self, ttl: Duration) -> LockRequest {
        let key = format!("key-{}", self.random.below(KEYS));
        let wait = self.random.millis(0, 3_000);
        self.manager.lock(key).ttl(ttl).wait_timeout(wait)
    }

    /// A short TTL, for a lock that may be left to expire.
    fn forgotten_ttl(&mut self) -> Duration {
        self.random.millis(100, 400).min(MAX_FORGOTTEN_TTL)
    }

    fn record_acquire(&self, guard: LockGuard) -> (Arc<LockGuard>, HoldId) {
        self.tally.count_acquisition(&guard);
        let guard = Arc::new(guard);
        let hold_id = self.checker.on_acquire(&guard);
        (guard, hold_id)
    }

    /// Holds the lock for a random time of up to `max_millis`, or until it is lost.
    async fn hold(&mut self, guard: &LockGuard, hold_id: HoldId, max_millis: u64) {
        let (started, length) = (Instant::now(), self.random.millis(0, max_millis));
        while started.elapsed() < length && guard.is_valid() {
            sleep(TICK.min(length)).await;
            self.checker.check(guard, hold_id);
        }
    }

    async fn release(&self, guard: Arc<LockGuard>, hold_id: HoldId) -> Result<()> {
        let was_valid = guard.is_valid();
        match self.checker.on_release(guard, hold_id).release().await {
            // Count an invalid guard as exactly one loss, whether or not the nodes still had the key.
            Ok(()) | Err(Error::Unavailable { .. }) if !was_valid => self.tally.losses.add(),
            released => return released,
        }
        Ok(())
    }

    fn count_loss(&self, guard: &LockGuard) {
        if !guard.is_valid() {
            self.tally.losses.add();
        }
    }
}

const KEYS: usize = 32;
/// The share of readers, among the requests that need neither a ticket nor an owner token.
const READER_PERCENT: usize = 40;
const TICK: Duration = Duration::from_millis(5);
/// Long enough that a leaked key still exists at the final check.
const LONG_TTL: Duration = MAX_TTL;
const SHORT_TTL: Duration = Duration::from_millis(700);
/// The longest TTL in use, and so the minimum downtime of a server that has lost its data.
pub const MAX_TTL: Duration = Duration::from_secs(10);
/// The longest TTL of a lock that may be left to expire.
pub const MAX_FORGOTTEN_TTL: Duration = Duration::from_millis(400);
