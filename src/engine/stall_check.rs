//! Keeps locks renewed while the background task's runtime is *stalled* (blocked, busy or idle), or has shut down.
//!
//! While a manager has claims, and has had a renewed lock among them, a plain thread probes that runtime at intervals. The runtime
//! is stalled if either probe has not finished by the next check:
//!
//! - **The background task is woken.** That alone keeps renewal going if the runtime has an idle worker, which tokio leaves parked
//!   while a blocked worker was the last to poll timers and sockets.
//! - **A new task waits for a timer.** Busy workers soon run a woken task, but poll timers and sockets only every 61 tasks.
//!
//! The manager *moves* to its dedicated runtime, permanently, if the task is gone, or if the runtime is stalled and a renewed lock
//! is about to expire. The background, healing and subscriber tasks are dropped, as a shutdown would drop them, and restart there.
//!
//! - **A lock that is about to expire is not enough,** because an outage has that effect too, and a move would not help then.
//! - **The move is late,** because it can fail calls in flight, and needs new connections. The server may refuse those, and the
//!   process may exit before they have carried a release. A short stall costs nothing without a move.
//! - **The connections are retired, but their drivers are not dropped.** The tasks of redis-rs would outlive a driver, and
//!   could still write an acquire whose undo nobody would send.

use std::{
    ops::ControlFlow,
    sync::{
        Arc, Weak,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use tokio::{
    runtime::Handle,
    task::yield_now,
    time::{Instant, sleep},
};

use super::Engine;
use crate::{
    claim::{
        Claim,
        lease::{Lease, Status},
    },
    logging,
    rt::{self, clock, lock},
    targets,
};

const CHECKS_PER_TTL: u32 = 10;
/// The first interval is at most this fraction of a new lock's remaining time, and then doubles up to the regular one. A move
/// needs two checks, and then time to connect, even if `start_renewal` is called shortly before the deadline.
const FIRST_INTERVAL_DIVISOR: u32 = 8;
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The probes detect only delays that exceed the interval. With the default node timeout, a longer delay than this already
/// makes renewals time out.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// A lock is about to expire once only this fraction of its TTL is left.
const MARGIN_DIVISOR: u32 = 3;
/// Leaves time to connect if the TTL is short.
const MIN_MARGIN: Duration = Duration::from_secs(1);

/// The handle to the thread, which ends when this is dropped.
#[derive(Debug)]
pub(super) struct StallCheck {
    regular_interval: Duration,
    intervals_tx: mpsc::Sender<Intervals>,
}

/// The times between checks.
#[derive(Clone, Copy, Debug)]
struct Intervals {
    next: Duration,
    regular: Duration,
}

impl Intervals {
    fn for_lease(lease: &Lease) -> Self {
        let regular = (lease.renewal_ttl() / CHECKS_PER_TTL).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let remaining = lease.valid_until() - clock::now();
        Self { next: (remaining / FIRST_INTERVAL_DIVISOR).clamp(MIN_INTERVAL, regular), regular }
    }

    fn shorten_to(&mut self, other: Self) {
        self.next = self.next.min(other.next);
        self.regular = self.regular.min(other.regular);
    }

    fn on_check(&mut self) {
        self.next = (self.next * 2).min(self.regular);
    }
}

/// A task that needs a timer and then another poll, as the handling of a reply does. It owns the strong reference.
#[derive(Default)]
struct TimerProbe(Weak<()>);

impl TimerProbe {
    /// Spawns the task. Returns `false`, and spawns none, if the previous one is still running.
    fn probe(&mut self, runtime: &Handle) -> bool {
        if self.0.strong_count() > 0 {
            return false;
        }
        let running = Arc::new(());
        self.0 = Arc::downgrade(&running);
        rt::spawn(runtime, async move {
            sleep(Duration::from_millis(1)).await;
            yield_now().await;
            drop(running);
        });
        true
    }
}

impl Engine {
    /// Starts the thread or shortens its interval, if `claim` needs that. The claim must be in the registry, so that the
    /// thread cannot end before it.
    pub(super) fn ensure_stall_check(self: &Arc<Self>, claim: &Claim) {
        if !self.settings.checks_for_stalls || self.settings.background.is_dedicated() {
            return;
        }
        let Some(lease) = claim.lease() else { return };
        let intervals = Intervals::for_lease(&lease);
        match &mut *lock(&self.stall_check) {
            Some(check) => check.shorten_intervals(intervals),
            // A paused clock exists only on its runtime, so the tasks must stay there.
            None if !clock::is_real_time() => {}
            none => *none = StallCheck::start(Arc::downgrade(self), intervals),
        }
    }

    /// Makes the thread end, but does not join it, because a `tracing` subscriber can block it.
    pub(super) fn end_stall_check(&self) {
        *lock(&self.stall_check) = None;
    }

    /// Probes the background task's runtime, and moves the manager if necessary. Returns whether the thread must go on.
    fn check_for_stall(self: &Arc<Self>, timer_probe: &mut TimerProbe) -> ControlFlow<()> {
        let mut check = lock(&self.stall_check);
        // Under the mutex, so that a new lock is either seen here, or finds no thread and starts another.
        if self.registry.is_idle() || self.registry.is_closed() {
            *check = None;
            return ControlFlow::Break(());
        }
        drop(check);
        let runtime = self.settings.background.task_runtime();
        // A test can pause the clock after this thread has started.
        if runtime.as_ref().is_some_and(has_test_clock) {
            return ControlFlow::Continue(());
        }
        let is_timer_late = runtime.is_some_and(|runtime| !timer_probe.probe(&runtime));
        let must_move = self.task_slot().is_none_or(|task| {
            (!task.probe() || is_timer_late)
                && self.registry.open_claims().iter().any(|claim| is_about_to_expire(claim))
        });
        // If the dedicated runtime cannot be started, the next check tries again.
        if !must_move || self.settings.background.start_dedicated_thread().is_err() {
            return ControlFlow::Continue(());
        }
        self.quorum.retire_connections();
        self.settings.background.end_movable_tasks();
        self.move_task_to_dedicated_runtime();
        logging::warn!(
            target: targets::MANAGER,
            "the runtime is blocked, busy, idle or shut down; background work continues on a dedicated thread"
        );
        ControlFlow::Break(())
    }
}

/// Whether a test has paused the clock of `runtime`, even if it has resumed it since.
fn has_test_clock(runtime: &Handle) -> bool {
    let _entered = runtime.enter();
    !clock::is_real_time()
}

/// Whether `claim` is a renewed lock that cannot wait any longer for its runtime.
fn is_about_to_expire(claim: &Claim) -> bool {
    let (Status::Held { valid_until }, Some(lease)) = (claim.status(), claim.lease()) else {
        return false;
    };
    let margin = (lease.renewal_ttl() / MARGIN_DIVISOR).max(MIN_MARGIN);
    claim.schedule.mode().is_renewed()
        && !claim.schedule.has_reached_max_hold()
        && valid_until - clock::now() <= margin
}

impl StallCheck {
    /// Returns `None` if the thread cannot be started. The next renewed lock then tries again.
    fn start(engine: Weak<Engine>, intervals: Intervals) -> Option<Self> {
        let (intervals_tx, intervals_rx) = mpsc::channel();
        let builder = thread::Builder::new().name("redlatch-check".to_owned());
        builder.spawn(move || run(&engine, intervals, &intervals_rx)).ok()?;
        Some(Self { regular_interval: intervals.regular, intervals_tx })
    }

    fn shorten_intervals(&mut self, intervals: Intervals) {
        if intervals.next < self.regular_interval {
            self.regular_interval = self.regular_interval.min(intervals.regular);
            // Fails only after a move, which makes the check needless.
            let _sent = self.intervals_tx.send(intervals);
        }
    }
}

fn run(engine: &Weak<Engine>, mut intervals: Intervals, intervals_rx: &mpsc::Receiver<Intervals>) {
    // A new interval counts from the last check, so that a series of them cannot postpone the next.
    let mut checked_at = Instant::now();
    let mut timer_probe = TimerProbe::default();
    loop {
        match intervals_rx.recv_timeout(intervals.next.saturating_sub(checked_at.elapsed())) {
            Ok(shorter) => intervals.shorten_to(shorter),
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {
                let Some(engine) = engine.upgrade() else { return };
                if engine.check_for_stall(&mut timer_probe).is_break() {
                    return;
                }
                intervals.on_check();
                checked_at = Instant::now();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LockManager;

    #[test]
    fn short_first_interval_doubles_up_to_shortest_regular_one() {
        let millis = Duration::from_millis;
        let mut intervals = Intervals { next: millis(300), regular: millis(300) };
        intervals.shorten_to(Intervals { next: millis(50), regular: millis(3_000) });
        for expected in [50, 100, 200, 300, 300] {
            assert_eq!(intervals.next, millis(expected));
            intervals.on_check();
        }
    }

    #[tokio::test]
    async fn regular_interval_follows_shortest_ttl_within_limits() {
        let (manager, mut guards) = (LockManager::in_memory(), Vec::new());
        for (ttl_secs, expected_millis) in [(600, 500), (4, 400), (30, 400)] {
            let request = manager.lock(ttl_secs.to_string()).ttl(Duration::from_secs(ttl_secs));
            guards.push(request.auto_renew().await.unwrap());
            let check = lock(&manager.engine().stall_check);
            assert_eq!(check.as_ref().unwrap().regular_interval.as_millis(), expected_millis);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_interval_is_short_if_little_of_ttl_is_left() {
        let guard = LockManager::in_memory().lock("k").ttl(Duration::from_secs(30)).await.unwrap();
        sleep(guard.remaining().saturating_sub(Duration::from_millis(800))).await;
        let intervals = Intervals::for_lease(&guard.claim().lease().unwrap());
        assert_eq!((intervals.next.as_millis(), intervals.regular), (100, MAX_INTERVAL));
    }

    /// Starts a thread without a manager, which ends at its first check, due in an hour. The channel reports its end.
    fn start_slow_check() -> (StallCheck, mpsc::Receiver<()>) {
        let hour = Duration::from_secs(3_600);
        let (intervals_tx, intervals_rx) = mpsc::channel();
        let (ended_tx, ended_rx) = mpsc::channel();
        thread::spawn(move || {
            run(&Weak::new(), Intervals { next: hour, regular: hour }, &intervals_rx);
            ended_tx.send(()).unwrap();
        });
        (StallCheck { regular_interval: hour, intervals_tx }, ended_rx)
    }

    #[test]
    fn thread_ends_before_next_check_once_its_handle_is_dropped() {
        let (check, ended_rx) = start_slow_check();
        drop(check);
        ended_rx.recv_timeout(Duration::from_secs(30)).unwrap();
    }

    #[test]
    fn shorter_interval_brings_next_check_forward() {
        let (mut check, ended_rx) = start_slow_check();
        check.shorten_intervals(Intervals { next: MIN_INTERVAL, regular: MIN_INTERVAL });
        ended_rx.recv_timeout(Duration::from_secs(30)).unwrap();
    }

    #[tokio::test]
    async fn close_drops_handle_to_thread() {
        let manager = LockManager::in_memory();
        let guard = manager.lock("k").await.unwrap();
        assert!(lock(&manager.engine().stall_check).is_some());
        drop(guard);
        manager.close().await;
        assert!(lock(&manager.engine().stall_check).is_none());
    }
}
