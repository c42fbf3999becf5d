//! A simulated client process. It has its own wall clock, and its tasks are only polled while it is running.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use tokio::time::Instant;

use crate::rt::{clock, lock};

/// The time of a wall clock without skew at the start of a schedule, in microseconds since the Unix epoch.
pub(super) const WALL_MICROS: u64 = 1_700_000_000_000_000;

#[derive(Debug)]
pub(crate) struct Process {
    pub(super) name: String,
    /// The process's wall clock at the start of the schedule, in microseconds.
    wall_start: AtomicU64,
    last_proposal: AtomicU64,
    start: Instant,
    is_paused: AtomicBool,
    is_dead: AtomicBool,
    /// When the process was last paused, resumed or suspended.
    last_change: Mutex<Instant>,
    wakers: Mutex<Vec<Waker>>,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
    static PANICKED: Cell<bool> = const { Cell::new(false) };
    static SUSPENDED: Cell<Option<Duration>> = const { Cell::new(None) };
}

impl Process {
    pub(super) fn new(name: String, skew_micros: u64) -> Arc<Self> {
        let start = now();
        Arc::new(Self {
            name,
            wall_start: AtomicU64::new(WALL_MICROS + skew_micros),
            last_proposal: AtomicU64::new(0),
            start,
            is_paused: AtomicBool::new(false),
            is_dead: AtomicBool::new(false),
            last_change: Mutex::new(start),
            wakers: Mutex::default(),
        })
    }

    pub(super) fn pause(&self) {
        self.is_paused.store(true, Ordering::Relaxed);
        *lock(&self.last_change) = now();
    }

    pub(super) fn resume(&self) {
        self.is_paused.store(false, Ordering::Relaxed);
        *lock(&self.last_change) = now();
        lock(&self.wakers).drain(..).for_each(Waker::wake);
    }

    /// Kills the process without any cleanup: none of its tasks is polled again.
    pub(super) fn kill(&self) {
        self.is_dead.store(true, Ordering::Relaxed);
    }

    /// Records that the machine has just woken from a suspend, during which its timers did not run.
    pub(super) fn on_suspend(&self) {
        *lock(&self.last_change) = now();
    }

    pub(super) fn is_dead(&self) -> bool {
        self.is_dead.load(Ordering::Relaxed)
    }

    /// Whether the process has been running without interruption since `cutoff`.
    pub(super) fn has_run_since(&self, cutoff: Instant) -> bool {
        self.is_running() && *lock(&self.last_change) <= cutoff
    }

    /// When the process was last paused, resumed or suspended.
    pub(super) fn last_change(&self) -> Instant {
        *lock(&self.last_change)
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_paused.load(Ordering::Relaxed) && !self.is_dead()
    }

    /// Steps the wall clock forwards or backwards to a new skew.
    pub(super) fn step_wall_clock(&self, skew_micros: u64) {
        self.wall_start.store(WALL_MICROS + skew_micros, Ordering::Relaxed);
    }

    /// Wraps a future so that it runs as part of this process.
    pub(super) fn run<F: Future>(self: &Arc<Self>, future: F) -> InProcess<F> {
        InProcess { process: Some(self.clone()), future: Box::pin(future) }
    }

    /// Calls `action` with this process as the current one.
    pub(super) fn enter<T>(self: &Arc<Self>, action: impl FnOnce() -> T) -> T {
        let previous = CURRENT.replace(Some(self.clone()));
        let result = action();
        CURRENT.set(previous);
        result
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    fn proposal(&self) -> u64 {
        clock::next_proposal(&self.last_proposal, self.wall_micros())
    }

    fn wall_micros(&self) -> u64 {
        let elapsed = u64::try_from((now() - self.start).as_micros()).unwrap_or(0);
        self.wall_start.load(Ordering::Relaxed) + elapsed
    }
}

/// A future that runs only while its process does.
pub(crate) struct InProcess<F> {
    process: Option<Arc<Process>>,
    future: Pin<Box<F>>,
}

impl<F: Future> Future for InProcess<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Some(process) = self.process.clone() else { return self.future.as_mut().poll(cx) };
        if !process.is_running() {
            lock(&process.wakers).push(cx.waker().clone());
            return Poll::Pending;
        }
        let polled =
            catch_unwind(AssertUnwindSafe(|| process.enter(|| self.future.as_mut().poll(cx))));
        polled.unwrap_or_else(|panic| {
            PANICKED.set(true);
            resume_unwind(panic)
        })
    }
}

/// Wraps a future so that it runs as part of the current process, if any.
pub(crate) fn in_this_process<F: Future>(future: F) -> InProcess<F> {
    InProcess { process: Process::current(), future: Box::pin(future) }
}

/// The next fencing token proposal, from the wall clock of the current process.
pub(crate) fn proposal() -> Option<u64> {
    CURRENT.with_borrow(|current| current.as_ref().map(|process| process.proposal()))
}

/// The wall clock of the current process.
pub(crate) fn wall_micros() -> Option<u64> {
    CURRENT.with_borrow(|current| current.as_ref().map(|process| process.wall_micros()))
}

/// How long the simulated machines have been suspended.
pub(crate) fn suspended() -> Option<Duration> {
    SUSPENDED.get()
}

/// Suspends all client machines for `duration`: the time passes, but their timers do not advance. `None` resets the
/// total at the end of a schedule.
pub(super) fn suspend(duration: Option<Duration>) {
    SUSPENDED.set(duration.map(|duration| SUSPENDED.get().unwrap_or_default() + duration));
}

/// Whether a task has panicked since the last call.
pub(super) fn take_panic() -> bool {
    PANICKED.replace(false)
}

/// The true simulated time, including suspends, during which only the clients' timers stop. It is computed
/// independently of the crate's clock, so that the oracle can detect bugs in that clock.
pub(super) fn now() -> Instant {
    Instant::now() + SUSPENDED.get().unwrap_or_default()
}
