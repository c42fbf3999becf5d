//! The background: the runtime that a manager's own tasks live on.

use std::{
    convert::Infallible,
    future::Future,
    io,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::{coop::consume_budget, yield_now},
};

use super::lock;
use crate::error::{Error, Result};

/// Where the tasks of a manager live: on the runtime of the first caller, or on a thread of their own, which ends
/// with the last clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Background(Arc<DedicatedRuntime>);

/// A runtime of one thread, once it is needed.
#[derive(Debug, Default)]
struct DedicatedRuntime {
    /// All tasks live there, and not only the timers of blocking calls.
    runs_all_tasks: AtomicBool,
    running: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    runtime: Handle,
    /// The thread ends when this is dropped.
    _shutdown_tx: oneshot::Sender<Infallible>,
}

impl Background {
    pub(crate) fn dedicated() -> Self {
        let background = Self::default();
        background.use_dedicated_thread();
        background
    }

    /// Has the tasks that begin from now on live on a thread of their own.
    pub(crate) fn use_dedicated_thread(&self) {
        self.0.runs_all_tasks.store(true, Ordering::Relaxed);
    }

    fn is_dedicated(&self) -> bool {
        self.0.runs_all_tasks.load(Ordering::Relaxed)
    }

    /// Refuses to begin what could not go on.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_dedicated() { self.dedicated_runtime().map(drop) } else { Ok(()) }
    }

    fn dedicated_runtime(&self) -> Result<Handle> {
        self.0.runtime().map_err(|error| {
            Error::config(format!("the dedicated runtime cannot be started: {error}"))
        })
    }

    /// The runtime for a task that begins now, if there is one.
    pub(crate) fn runtime(&self) -> Option<Handle> {
        if self.is_dedicated() {
            return self.0.runtime().ok();
        }
        Handle::try_current().ok().or_else(|| self.running_runtime())
    }

    /// The runtime on the thread of our own, if that runs.
    fn running_runtime(&self) -> Option<Handle> {
        lock(&self.0.running).as_ref().map(|running| running.runtime.clone())
    }

    /// Lets a task of the background's begin that was woken just now, before the caller goes on and may block its thread:
    /// on a runtime of the caller's, what a task wakes waits in a slot of its own worker, where no other worker looks for
    /// something to do.
    pub(crate) async fn yield_to_tasks(&self) {
        if !self.is_dedicated() {
            yield_now().await;
        }
    }

    /// Waits on this thread for a call that has its timers and connections on the thread of our own. So it ends although no
    /// other runtime runs, or that of the caller is blocked.
    pub(crate) fn block_on<F: Future>(&self, future: F) -> Result<F::Output> {
        let runtime = self.dedicated_runtime()?;
        let _entered = runtime.enter();
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Ok(output);
            }
            thread::park();
        }
    }
}

/// Whether this thread runs an async task of tokio's, which must not be blocked. Every task has a budget that is used up at
/// some time. Threads of `spawn_blocking` and `block_in_place` have none, and may be blocked.
pub(crate) fn is_in_task() -> bool {
    // Where there is no runtime there are no tasks, and using up a budget takes microseconds.
    if Handle::try_current().is_err() {
        return false;
    }
    let mut cx = Context::from_waker(Waker::noop());
    (0..=u8::MAX).any(|_| pin!(consume_budget()).poll(&mut cx).is_pending())
}

/// Wakes a thread that waits for a call.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl DedicatedRuntime {
    /// The runtime, whose thread starts at the first use.
    fn runtime(&self) -> io::Result<Handle> {
        let mut running = lock(&self.running);
        let running = match &mut *running {
            Some(running) => running,
            none => none.insert(Running::start()?),
        };
        Ok(running.runtime.clone())
    }
}

impl Running {
    fn start() -> io::Result<Self> {
        let (shutdown_tx, shutdown_rx) = oneshot::channel();
        let (start_tx, start) = mpsc::sync_channel(1);
        // Made on its own thread: where it is dropped, if that cannot be started, must not be inside of another.
        let run = move || {
            let runtime = match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(start_tx.send(Err(error))),
            };
            // The caller waits for it.
            let _sent = start_tx.send(Ok(runtime.handle().clone()));
            let _closed: Result<Infallible, _> = runtime.block_on(shutdown_rx);
            runtime.shutdown_background();
        };
        drop(thread::Builder::new().name("redlatch".to_owned()).spawn(run)?);
        let runtime = start.recv().unwrap_or_else(|error| Err(io::Error::other(error)))?;
        Ok(Self { runtime, _shutdown_tx: shutdown_tx })
    }
}
