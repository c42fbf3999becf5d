//! Clocks, statistics, and helpers that choose the thread on which measured code runs.

use std::{
    cmp::Ordering,
    future::Future,
    sync::{LazyLock, mpsc},
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use rustix::time::{ClockId, clock_gettime};
use tokio::{runtime::Builder, sync::oneshot, task::JoinSet};

use crate::Outcome;

/// Repeated timings of one operation.
#[derive(Clone, Debug, Default)]
pub struct Samples(Vec<Duration>);

impl Samples {
    pub fn push(&mut self, sample: Duration) {
        self.0.push(sample);
    }

    pub fn extend(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0);
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn p50(&self) -> Duration {
        self.percentile(50)
    }

    pub fn p99(&self) -> Duration {
        self.percentile(99)
    }

    /// Number of samples above `limit`.
    pub fn above(&self, limit: Duration) -> usize {
        self.0.iter().filter(|sample| **sample > limit).count()
    }

    pub fn worst(&self) -> Duration {
        self.percentile(100)
    }

    fn percentile(&self, percent: usize) -> Duration {
        percentile(&self.0, percent, Ord::cmp).unwrap_or_default()
    }
}

/// The median. For an even count this is the mean of the two middle values, and for no values it is NaN.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_unstable_by(f64::total_cmp);
    match sorted.len() {
        0 => f64::NAN,
        len if len % 2 == 1 => sorted[len / 2],
        len => f64::midpoint(sorted[len / 2 - 1], sorted[len / 2]),
    }
}

/// Nearest-rank percentile: the smallest value that at least `percent` percent of the values do not exceed.
pub fn percentile<T: Copy>(
    values: &[T],
    percent: usize,
    order: fn(&T, &T) -> Ordering,
) -> Option<T> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(order);
    let rank = (sorted.len() * percent).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

/// Runs a future on a runtime worker thread, like a server's request handler. Cancelling the caller aborts the task.
pub async fn on_worker<T: Send + 'static>(
    work: impl Future<Output = Outcome<T>> + Send + 'static,
) -> Outcome<T> {
    let mut tasks = JoinSet::new();
    tasks.spawn(work);
    tasks.join_next().await.ok_or("task is missing from its JoinSet")??
}

/// Runs a future on a thread without a runtime. The thread is reused, because a new thread starts out slow. The future
/// is polled only once, so it must block rather than return `Pending`.
pub async fn on_thread<T: Send + 'static>(
    work: impl Future<Output = Outcome<T>> + Send + 'static,
) -> Outcome<T> {
    type Job = Box<dyn FnOnce() + Send>;
    static THREAD: LazyLock<mpsc::Sender<Job>> = LazyLock::new(|| {
        let (sender, jobs) = mpsc::channel::<Job>();
        thread::spawn(move || jobs.into_iter().for_each(|job| job()));
        sender
    });
    let (sender, result) = oneshot::channel();
    let job = Box::new(move || drop(sender.send(work.now_or_never())));
    THREAD.send(job).map_err(|_gone| "the thread has ended")?;
    result.await?.ok_or("future returned Pending instead of blocking")?
}

/// Runs a future on a new thread with its own current-thread runtime. Cancelling the caller ends the thread.
pub async fn on_own_runtime<T: Send + 'static>(
    work: impl Future<Output = Outcome<T>> + Send + 'static,
) -> Outcome<T> {
    let (mut sender, result) = oneshot::channel();
    thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_all().build();
        let until_cancelled = async {
            tokio::select! {
                outcome = work => outcome,
                () = sender.closed() => Err("cancelled".into()),
            }
        };
        let outcome =
            runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(until_cancelled));
        drop(sender.send(outcome));
    });
    result.await?
}

/// Spawns the futures and collects their results in completion order. Cancelling the caller aborts the tasks.
pub async fn all<T: Send + 'static>(
    work: impl IntoIterator<Item = impl Future<Output = Outcome<T>> + Send + 'static>,
) -> Outcome<Vec<T>> {
    let mut tasks: JoinSet<Outcome<T>> = work.into_iter().collect();
    let mut results = Vec::with_capacity(tasks.len());
    while let Some(result) = tasks.join_next().await {
        results.push(result??);
    }
    Ok(results)
}

/// The CPU time of this process so far, in user and in kernel mode.
pub fn cpu_time() -> Duration {
    read(ClockId::ProcessCPUTime)
}

/// Reads `CLOCK_MONOTONIC`, whose values are comparable across processes.
pub fn machine_time() -> Duration {
    read(ClockId::Monotonic)
}

fn read(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Formats a duration in us, ms or s.
pub fn show(duration: Duration) -> String {
    match duration.as_secs_f64() {
        seconds if seconds < 0.001 => format!("{:.1} us", seconds * 1e6),
        seconds if seconds < 1.0 => format!("{:.2} ms", seconds * 1e3),
        seconds => format!("{seconds:.2} s"),
    }
}
