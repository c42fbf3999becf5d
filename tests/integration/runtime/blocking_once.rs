//! A synchronous job that should succeed once: `blocking_run_once`, and the blocking calls for its mark.

use std::thread::{current, scope};
use std::time::Duration;
use std::{
    assert_matches,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
};

use redlatch::{Error, LockGuard, LockManager, LossReason, Once};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::runtimes::{runtime, threaded};
use crate::lock::once::{KEEP, assert_done};
use crate::support::{Fixture, MAX_WAIT, everywhere_outside, secs, with_timeout};

everywhere_outside!(
    blocking_run_once_does_not_repeat_successful_work,
    blocking_run_once_runs_work_on_calling_thread_outside_runtime,
    blocking_run_once_returns_running_while_work_runs_elsewhere,
    blocking_run_once_repeats_failed_work,
    blocking_run_once_repeats_work_that_panicked,
    blocking_run_once_keeps_standby_out_while_work_outlasts_ttl,
    blocking_run_once_returns_lost_without_mark_if_key_was_deleted,
    blocking_run_once_returns_lost_without_mark_if_manager_closes,
    blocking_run_once_fails_in_async_task_but_not_in_spawn_blocking,
    blocking_run_once_renews_beside_idle_runtime_with_dedicated_runtime,
    blocking_calls_set_inspect_and_remove_mark,
    blocking_calls_for_mark_fail_in_async_task,
);

/// A TTL that the work can outlast, and that leaves time for a renewal on a loaded machine.
const SHORT_TTL: Duration = secs(3);
const STANDBY_VALUE: u32 = 2;

type WorkResult = Result<u32, &'static str>;
type Outcome = redlatch::Result<Once<u32, &'static str>>;

/// Waits for the job with a manager of its own, and runs it unless it is done.
fn standby(fixture: &Fixture) -> Outcome {
    let request = fixture.manager().lock("k").wait_timeout(MAX_WAIT);
    request.blocking_run_once(KEEP, |_| Ok(STANDBY_VALUE))
}

/// Work that blocks for longer than [`SHORT_TTL`], and fails if the lock is lost before that.
fn outlast_ttl(guard: &LockGuard) -> WorkResult {
    let lost = runtime().block_on(async { timeout(SHORT_TTL + secs(1), guard.lost()).await });
    if lost.is_ok() { Err("lost") } else { Ok(1) }
}

fn blocking_run_once_does_not_repeat_successful_work(fixture: Fixture) {
    let outcome: Outcome = fixture.manager().lock("k").blocking_run_once(KEEP, |_| Ok(1));
    assert_eq!(outcome.unwrap(), Once::Ran(1));
    assert_done(&standby(&fixture));
}

/// A synchronous database driver may have a runtime of its own.
fn blocking_run_once_runs_work_on_calling_thread_outside_runtime(fixture: Fixture) {
    let outcome = fixture.manager().lock("k").blocking_run_once(KEEP, |_| {
        assert!(Handle::try_current().is_err());
        Ok::<_, ()>(current().id())
    });
    assert_eq!(outcome.unwrap(), Once::Ran(current().id()));
}

fn blocking_run_once_returns_running_while_work_runs_elsewhere(fixture: Fixture) {
    let _guard = fixture.manager().lock("k").holder("db1").blocking_acquire().unwrap();
    let outcome: Outcome = fixture.manager().lock("k").blocking_run_once(KEEP, |_| Ok(1));
    let Ok(Once::Running { holder, .. }) = outcome else { panic!("{outcome:?}") };
    assert_eq!(holder.as_deref(), Some("db1"));
}

fn blocking_run_once_repeats_failed_work(fixture: Fixture) {
    let outcome: Outcome = fixture.manager().lock("k").blocking_run_once(KEEP, |_| Err("full"));
    assert_eq!(outcome.unwrap(), Once::Failed("full"));
    assert_eq!(standby(&fixture).unwrap(), Once::Ran(STANDBY_VALUE));
}

fn blocking_run_once_repeats_work_that_panicked(fixture: Fixture) {
    struct WorkFailed;
    let work = |_: &LockGuard| -> WorkResult { resume_unwind(Box::new(WorkFailed)) };
    let run = || fixture.manager().lock("k").blocking_run_once(KEEP, work);
    assert!(catch_unwind(AssertUnwindSafe(run)).unwrap_err().is::<WorkFailed>());
    assert_eq!(standby(&fixture).unwrap(), Once::Ran(STANDBY_VALUE));
}

fn blocking_run_once_keeps_standby_out_while_work_outlasts_ttl(fixture: Fixture) {
    scope(|threads| {
        let mut waiting = None;
        let request = fixture.manager().lock("k").ttl(SHORT_TTL);
        let outcome = request.blocking_run_once(KEEP, |guard| {
            waiting = Some(threads.spawn(|| standby(&fixture)));
            outlast_ttl(guard)
        });
        assert_eq!(outcome.unwrap(), Once::Ran(1));
        assert_done(&waiting.unwrap().join().unwrap());
    });
}

/// No renewal is due during the work, so only the final release finds the loss.
fn blocking_run_once_returns_lost_without_mark_if_key_was_deleted(fixture: Fixture) {
    let outcome: Outcome = fixture.manager().lock("k").blocking_run_once(KEEP, |guard| {
        runtime().block_on(async {
            fixture.wait_until_set("k").await;
            fixture.delete("k", guard.owner_token()).await;
        });
        Ok(1)
    });
    assert_matches!(outcome, Err(Error::Lost { reason: LossReason::Taken, .. }));
    assert_eq!(standby(&fixture).unwrap(), Once::Ran(STANDBY_VALUE));
}

/// The nodes still have the key, so a mark could be set.
fn blocking_run_once_returns_lost_without_mark_if_manager_closes(fixture: Fixture) {
    for work_result in [Err("stopped early"), Ok(1)] {
        let manager = fixture.manager();
        let request = manager.lock("k").wait_timeout(MAX_WAIT);
        let outcome = scope(|threads| {
            request.blocking_run_once(KEEP, |guard| {
                threads.spawn(|| manager.blocking_close());
                runtime().block_on(with_timeout(guard.lost()));
                work_result
            })
        });
        let is_closed = matches!(outcome, Err(Error::Lost { reason: LossReason::Closed, .. }));
        assert!(is_closed, "{outcome:?}");
    }
    assert_eq!(standby(&fixture).unwrap(), Once::Ran(STANDBY_VALUE));
}

fn blocking_run_once_fails_in_async_task_but_not_in_spawn_blocking(fixture: Fixture) {
    let run = |manager: LockManager, value| -> Outcome {
        manager.lock("k").blocking_run_once(KEEP, |_| Ok(value))
    };
    let (in_task, on_thread) = (fixture.manager(), fixture.manager());
    threaded().block_on(async {
        let error = tokio::spawn(async move { run(in_task, 0) }).await.unwrap().unwrap_err();
        assert!(error.is_config() && error.to_string().contains("await `run_once`"), "{error}");
        let outcome = with_timeout(spawn_blocking(move || run(on_thread, 1))).await.unwrap();
        assert_eq!(outcome.unwrap(), Once::Ran(1));
    });
}

fn blocking_run_once_renews_beside_idle_runtime_with_dedicated_runtime(fixture: Fixture) {
    let (manager, idle) = (fixture.builder().dedicated_runtime().build().unwrap(), runtime());
    idle.block_on(with_timeout(manager.lock("first").run(async |_| ()))).unwrap();
    let outcome = manager.lock("k").ttl(SHORT_TTL).blocking_run_once(KEEP, outlast_ttl);
    assert_eq!(outcome.unwrap(), Once::Ran(1));
}

fn blocking_calls_set_inspect_and_remove_mark(fixture: Fixture) {
    let manager = fixture.manager();
    assert!(!manager.blocking_inspect("k").unwrap().is_held());
    manager.lock("k").blocking_acquire().unwrap().blocking_complete(KEEP).unwrap();
    assert!(manager.blocking_inspect("k").unwrap().is_done());
    assert_done(&standby(&fixture));
    assert!(manager.blocking_forget_marks("k").unwrap() > 0);
    assert_eq!(standby(&fixture).unwrap(), Once::Ran(STANDBY_VALUE));
}

fn blocking_calls_for_mark_fail_in_async_task(fixture: Fixture) {
    let manager = fixture.manager();
    let guard = manager.lock("k").blocking_acquire().unwrap();
    runtime().block_on(async {
        for (error, method) in [
            (manager.blocking_inspect("k").unwrap_err(), "await `inspect`"),
            (manager.blocking_forget_marks("k").unwrap_err(), "await `forget_marks`"),
            (guard.blocking_complete(KEEP).unwrap_err(), "await `complete`"),
        ] {
            assert!(error.is_config() && error.to_string().contains(method), "{error}");
        }
    });
    assert_eq!(standby(&fixture).unwrap(), Once::Ran(STANDBY_VALUE));
}
