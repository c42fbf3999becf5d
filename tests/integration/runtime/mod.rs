//! Cancellation, drops, shutdown and use across runtimes.

mod blocking;
mod blocking_once;
mod blocking_work;
mod busy;
mod callback;
mod cancel;
mod close;
mod dedicated;
mod drop_order;
mod drops;
mod idle_runtime;
mod idle_task;
mod overdue;
mod plain_threads;
mod progress;
pub(crate) mod runtimes;
mod stack;
mod stall;
#[cfg(target_os = "linux")]
mod stall_thread;
mod thread_exit;
