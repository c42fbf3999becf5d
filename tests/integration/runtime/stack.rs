//! Scoped sections need little more stack than their work, also in a debug build, which copies a future at each move.

use std::{hint::black_box, ops::ControlFlow, thread};

use redlatch::{LockManager, Once};

use crate::support::{secs, shared_process::in_own_process, with_timeout};

/// Large enough that the library's own stack frames do not matter.
const STATE_SIZE: usize = 1024 * 1024;

#[test]
fn run_fits_large_work_on_small_stack() {
    with_stack(6 * STATE_SIZE, async |manager| manager.lock("a").run(work).await.unwrap().unwrap());
}

#[test]
fn run_once_fits_large_work_on_small_stack() {
    with_stack(6 * STATE_SIZE, async |manager| {
        assert_eq!(manager.lock("a").run_once(secs(60), work).await.unwrap(), Once::Ran(()));
    });
}

#[test]
fn run_of_set_fits_large_work_on_small_stack() {
    with_stack(6 * STATE_SIZE, async |manager| {
        manager.lock_all(["a", "b"]).run(work).await.unwrap().unwrap();
    });
}

/// This closure and the one inside `lead` each add copies.
#[test]
fn lead_fits_large_work_on_small_stack() {
    with_stack(10 * STATE_SIZE, async |manager| {
        let election = manager.election("a");
        election.lead(async |guard| ControlFlow::Break(work(guard).await)).await.unwrap().unwrap();
    });
}

async fn work<T>(_held: &T) -> Result<(), ()> {
    let mut state = [0_u8; STATE_SIZE];
    black_box(&mut state);
    tokio::task::yield_now().await;
    black_box(&mut state);
    Ok(())
}

/// Runs `test` with `size` bytes of stack. That needs a child process, because an overflow aborts it.
fn with_stack(size: usize, test: impl AsyncFnOnce(LockManager) + Send + 'static) {
    in_own_process(|| {
        let thread = thread::Builder::new().stack_size(size).spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
            let test = Box::pin(test(LockManager::in_memory()));
            runtime.unwrap().block_on(with_timeout(test));
        });
        thread.unwrap().join().unwrap();
    });
}
