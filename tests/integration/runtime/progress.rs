//! Locks with a `progress_timeout` whose runtime is blocked, idle or shut down.

use std::thread;
use std::time::Duration;

use redlatch::{LockGuard, LockManager, LockRequest};
use tokio::time::{Instant, sleep};

use super::runtimes::{runtime, threaded};
use crate::support::shared_process::in_own_process;
use crate::support::stall::{STALL_TTL, move_causes, renewed};
use crate::support::{Fixture, Trace, block_until, eventually, millis, secs};

const TIMEOUT: Duration = secs(2);

fn request(manager: &LockManager) -> LockRequest {
    renewed(manager, "k").progress_timeout(TIMEOUT)
}

/// Reports until the lock would have expired without reports, and then hangs until it is lost.
fn work_and_hang(guard: &LockGuard) {
    let deadline = guard.valid_until() + TIMEOUT;
    block_until("the deadline has passed", || {
        guard.report_progress();
        Instant::now() > deadline
    });
    assert!(guard.is_valid());
    let reported_at = Instant::now();
    block_until("the lock is lost", || !guard.is_valid());
    assert!(guard.valid_until() < reported_at + TIMEOUT + STALL_TTL);
}

#[tokio::test]
async fn lock_of_blocked_runtime_is_kept_until_reports_end() {
    let fixture = Fixture::with_servers(3);
    let guard = request(&fixture.manager()).await.unwrap();
    work_and_hang(&guard);
    fixture.block_until_other_acquires("k");
}

#[test]
fn lock_of_idle_runtime_is_kept_until_reports_end() {
    let (fixture, idle) = (Fixture::with_servers(1), runtime());
    let guard = idle.block_on(request(&fixture.manager()).acquire()).unwrap();
    work_and_hang(&guard);
    fixture.block_until_other_acquires("k");
}

#[test]
fn lock_of_ended_runtime_is_kept_until_reports_end() {
    let fixture = Fixture::with_servers(1);
    let guard = runtime().block_on(request(&fixture.manager()).acquire()).unwrap();
    work_and_hang(&guard);
    fixture.block_until_other_acquires("k");
}

#[test]
fn paused_renewal_causes_no_move_on_idle_or_running_runtime() {
    in_own_process(|| {
        let (trace, runtimes) = (Trace::start_global(), [runtime(), threaded()]);
        let guards = runtimes.each_ref().map(|runtime| {
            let request = renewed(&LockManager::in_memory(), "k").progress_timeout(millis(100));
            runtime.block_on(request.acquire()).unwrap()
        });
        block_until("the locks are lost", || !guards.iter().any(LockGuard::is_valid));
        assert_eq!(move_causes(&trace), [""; 0]);
    });
}

/// The other lock causes the move, shortly after the timeout has passed.
#[test]
fn move_does_not_restart_timeout() {
    let (manager, idle) = (LockManager::in_memory(), runtime());
    let other = idle.block_on(renewed(&manager, "other").acquire()).unwrap();
    let guard = idle.block_on(request(&manager).acquire()).unwrap();
    let deadline = guard.valid_until();
    block_until("the lock is lost", || !guard.is_valid());
    assert!(other.is_valid());
    assert_eq!(guard.valid_until(), deadline);
}

#[test]
fn report_from_plain_thread_resumes_renewal() {
    let (trace, manager, runtime) = (Trace::start(), LockManager::in_memory(), runtime());
    let request = manager.lock("k").ttl(secs(60)).auto_renew_every(secs(3));
    let guard = runtime.block_on(request.progress_timeout(TIMEOUT).acquire()).unwrap();
    runtime
        .block_on(eventually("renewal pauses", async || trace.text().contains("renewal pauses")));
    let deadline = guard.valid_until();
    runtime.block_on(eventually("the lock is renewed", async || {
        thread::scope(|scope| scope.spawn(|| guard.report_progress()).join()).unwrap();
        guard.valid_until() > deadline
    }));
}

/// Blocking work reports after its renewal has paused, and then blocks the worker again.
#[test]
fn report_on_worker_that_then_blocks_resumes_renewal() {
    let runtime = threaded();
    let job = runtime.spawn(async {
        let request = renewed(&LockManager::in_memory(), "k").ttl(2 * STALL_TTL);
        let guard = request.progress_timeout(TIMEOUT).await.unwrap();
        sleep(guard.remaining().saturating_sub(secs(7))).await; // beyond the first renewal
        let deadline = guard.valid_until();
        guard.report_progress();
        block_until("the lock is renewed or lost", || {
            guard.valid_until() > deadline || !guard.is_valid()
        });
        assert!(guard.is_valid());
    });
    runtime.block_on(job).unwrap();
}
