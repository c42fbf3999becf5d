//! Access to the clock, randomness, task spawning and mutexes.
//!
//! In tests, the deterministic simulation (`crate::simulation`) hooks in here to control time, randomness and tasks.

pub(crate) mod background;
pub(crate) mod clock;
pub(crate) mod random;
pub(crate) mod task_slot;
pub(crate) mod timeout;

use std::{
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::runtime::Handle;

/// Locks `mutex`, ignoring poisoning: critical sections are short, and no panic can leave their data half updated.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls the application's subscriber or recorder through `report`, and ignores a panic.
pub(crate) fn ignore_panic<T>(report: impl FnOnce() -> T) {
    drop(catch_unwind(AssertUnwindSafe(report)));
}

/// Spawns a detached task. In the simulation, the task ends with the simulated process that spawned it.
pub(crate) fn spawn(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
    #[cfg(test)]
    let task = crate::simulation::in_this_process(task);
    // Tasks are never joined: they report their results through shared state.
    drop(runtime.spawn(task));
}
