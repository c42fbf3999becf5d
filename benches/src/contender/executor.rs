//! Where a contender's calls run. Latency depends on whether a reply has to wake another thread.

use std::{future::Future, pin::Pin, sync::LazyLock, thread};

use tokio::{
    runtime::Builder,
    sync::{mpsc, oneshot},
};

use crate::{Outcome, measure::on_worker};

/// The context that runs the locking code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Executor {
    /// A spawned task, like a server's request handler.
    #[default]
    Task,
    /// The main function of a program under `tokio::main`.
    Main,
    /// The main function of a program with a current-thread runtime.
    OneThread,
}

impl Executor {
    pub const ALL: [Self; 3] = [Self::Task, Self::Main, Self::OneThread];

    /// The label in the table.
    pub fn name(self) -> &'static str {
        match self {
            Self::Task => "spawned",
            Self::Main => "tokio::main",
            Self::OneThread => "one thread",
        }
    }

    pub async fn run<T: Send + 'static>(
        self,
        work: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> Outcome<T> {
        match self {
            Self::Task => on_worker(work).await,
            // The benchmark's own future already runs in `block_on` on the main thread.
            Self::Main => work.await,
            Self::OneThread => on_one_thread(work).await,
        }
    }
}

/// Runs a future in the main task of a current-thread runtime. The runtime is reused, so that connections survive
/// between calls.
async fn on_one_thread<T: Send + 'static>(
    work: impl Future<Output = Outcome<T>> + Send + 'static,
) -> Outcome<T> {
    type Job = Pin<Box<dyn Future<Output = ()> + Send>>;
    static THREAD: LazyLock<mpsc::UnboundedSender<Job>> = LazyLock::new(|| {
        let (sender, mut jobs) = mpsc::unbounded_channel::<Job>();
        thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                while let Some(job) = jobs.recv().await {
                    job.await;
                }
            });
            std::io::Result::Ok(())
        });
        sender
    });
    let (sender, result) = oneshot::channel();
    let job = async move { drop(sender.send(work.await)) };
    THREAD.send(Box::pin(job)).map_err(|_gone| "the current-thread runtime is not running")?;
    result.await?
}
