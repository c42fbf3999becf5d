//! Access to the clock, randomness, task spawning and mutexes.
//!
//! In tests, the deterministic simulation (`crate::simulation`) hooks in here to control time, randomness and tasks.

pub(crate) mod background;
pub(crate) mod clock;
pub(crate) mod random;
pub(crate) mod timeout;

use std::{
    future::Future,
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::runtime::Handle;

/// Locks `mutex`, ignoring poisoning: critical sections are short, and no panic can leave their data half updated.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Spawns a detached task. In the simulation, the task ends with the simulated process that spawned it.
pub(crate) fn spawn(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
    #[cfg(test)]
    let task = crate::simulation::in_this_process(task);
    // Tasks are never joined: they report their results through shared state.
    drop(runtime.spawn(task));
}
