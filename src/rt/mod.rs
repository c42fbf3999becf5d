//! The host: clock, randomness, tasks and mutexes, the seams at which the simulation takes over.
//!
//! Locking a mutex whose data no panic can leave half changed.
//!
//! Where tasks begin. A simulation has each of them live and die with the process that it simulates.

pub(crate) mod background;
pub(crate) mod clock;
pub(crate) mod random;
pub(crate) mod timeout;

use std::{
    future::Future,
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::runtime::Handle;

/// Locks, also after a panic elsewhere: critical sections here are short and finish what they begin.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn spawn(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
    #[cfg(test)]
    let task = crate::simulation::in_this_process(task);
    // Nobody waits for a task: what it does is told to those who do by other ways.
    drop(runtime.spawn(task));
}
