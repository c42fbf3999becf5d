//! `redlatch run`: runs a job under a lock.

mod acquire;
mod break_hint;
mod done_mark;
mod nested_reader;
mod no_wait;
mod not_acquired;

use redlatch::{LockGuard, LockManager, LockStatus, Waiter};
use tokio::time::Instant;

use self::{
    break_hint::break_hint,
    done_mark::{already_done_message, report_done},
    not_acquired::NotAcquired,
};
use super::{
    break_lock::with_possible_holder,
    holding::{Release, extend_and_forget, release},
    inspect::format_votes,
};
use crate::{
    args::{Options, Run},
    exit::{self, Failure},
    output::{
        event::{Event, reader_refusal},
        format,
        holder::HolderInfo,
        reporter::Reporter,
    },
    process::{
        Job, Outcome, is_ctrl_c, program,
        signals::{FORWARDED, Signals},
    },
};

/// Runs the command, and returns the exit code.
pub(super) async fn run(
    run: Run,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> u8 {
    let mut signals = match Signals::catch(FORWARDED) {
        Ok(signals) => signals,
        Err(error) => return reporter.os_error(&error),
    };
    let job = Job {
        command: &run.job_args.command,
        grace: run.grace(),
        max_hold: run.max_hold,
        forward_to: run.job_args.forward_to,
        waits_for_leftovers: true,
        nodes: run.job_args.nodes(options),
    };
    // Check before waiting for the lock, which may take hours.
    if let Err(error) = program::check(job.command) {
        let code = exit::from_spawn_error(&error);
        reporter.emit(&Event::failed(job.spawn_error_message(&error) + &usage_tip(&run), code));
        return code;
    }
    match acquire::acquire(&run, manager, options, &mut signals, reporter).await {
        Ok(guard) => run_under_lock(&run, &job, guard, manager, &mut signals, reporter).await,
        Err(NotAcquired::Failure(failure)) => {
            // For a semaphore, the error's key is that of one of its permits.
            let key = failure.key().unwrap_or(&run.key);
            let message = failure_message(&failure, key, manager).await;
            if failure.code() != exit::HELD {
                reporter.emit(&Event::failed(message, failure.code()));
                return failure.code();
            }
            let yielded_to = failure.yielded_to();
            report_not_acquired(&run, key, yielded_to, message, manager, options, reporter).await
        }
        Err(NotAcquired::RunningElsewhere { .. }) => {
            let message = format!("{} is running elsewhere", format::printable(&run.key));
            report_not_acquired(&run, &run.key, None, message, manager, options, reporter).await
        }
        Err(NotAcquired::MarkedDone(holder)) => {
            report_marked_done(&run, *holder, manager, options, reporter).await
        }
        Err(NotAcquired::Done { retry_after }) => {
            report_done(&run, retry_after, manager, options, reporter).await
        }
        Err(NotAcquired::Signal(signal)) => {
            reporter.emit(&Event::Interrupted { key: run.key, signal: signal.as_raw() });
            exit::record_signal(signal)
        }
    }
}

/// Runs the command under the lock, and releases it.
async fn run_under_lock(
    run: &Run,
    job: &Job<'_>,
    guard: LockGuard,
    manager: &LockManager,
    signals: &mut Signals,
    reporter: &Reporter,
) -> u8 {
    let min_hold_end = run.min_hold_beyond_ttl().map(|min_hold| Instant::now() + min_hold);
    match job.run(&guard, signals, reporter).await {
        Ok(Outcome::Exited { mut code, exited_with_zero, all_exited, interrupted_by }) => {
            let mut done_ttl = run.once.filter(|_| exited_with_zero);
            // After TERM, INT or QUIT, exit code 0 means a clean shutdown, not finished work.
            if let (Some(_), Some(signal)) = (done_ttl, interrupted_by) {
                reporter.emit(&Event::NotDone { key: run.key.clone(), signal: signal.as_raw() });
                done_ttl = None;
                code = exit::record_signal(signal);
            }
            // If a process survived KILL, keep the lock, unless the work is complete and is to be marked as done.
            if !all_exited && done_ttl.is_none() {
                return extend_and_forget(guard, code, reporter).await;
            }
            let outlasts_lock = guard.is_valid() && min_hold_end > Some(guard.valid_until());
            let kind = match done_ttl {
                Some(done_ttl) => Release::Done(done_ttl),
                None if !outlasts_lock => Release::Plain,
                None if interrupted_by.is_some() || is_ctrl_c(code) => Release::InterruptedMinHold,
                None => Release::MinHold,
            };
            release(guard, kind, code, signals, reporter).await
        }
        // Dropping the guard releases any remaining keys, so that the next holder need not wait for them to expire.
        Ok(Outcome::Lost { .. }) => exit::LOST,
        // A process of the job is still running, so leave the keys to expire. That delays the next holder a little.
        Ok(Outcome::Unstoppable) => {
            guard.forget();
            exit::LOST
        }
        Err(error) => {
            let message = job.spawn_error_message(&error) + &usage_tip(run);
            let code = exit::from_spawn_error(&error);
            reporter.emit(&Event::failed(message, code));
            let guard = if run.min_hold.is_some() {
                without_min_hold(guard, manager).await
            } else {
                Ok(guard)
            };
            match guard {
                Ok(guard) => release(guard, Release::Plain, code, signals, reporter).await,
                // The guard is gone, so the lock cannot be released. It expires after its TTL.
                Err(_) => code,
            }
        }
    }
}

/// A hint for a command that could not be started. It is for users of other tools, in which `-n 3` allows three holders
/// or a shell interprets the command. Returns an empty string if no hint applies.
fn usage_tip(run: &Run) -> String {
    if let (true, Ok(number)) = (run.no_wait, run.key.parse::<usize>()) {
        return format!(
            " (-n takes no number: for {number} holders at a time, write --permits {number})"
        );
    }
    program::shell_tip(&run.job_args.command)
}

/// Removes the minimum hold time, which should not apply to a command that never started. Converts the guard to a
/// ticket and back (`adopt`), because a ticket does not carry that setting.
async fn without_min_hold(guard: LockGuard, manager: &LockManager) -> redlatch::Result<LockGuard> {
    manager.adopt(guard.into_ticket()).await
}

/// Formats `failure`. If the nodes disagreed, adds the state of `key` on each of them, which the error does not have.
async fn failure_message(failure: &Failure, key: &str, manager: &LockManager) -> String {
    if failure.is_disagreement()
        && let Ok(status) = manager.inspect(key).await
    {
        return format!("{failure}; the key on each node: {}", format_votes(&status));
    }
    failure.to_string()
}

/// Reports a done mark that ended the wait of a run without `--once`. Returns the exit code.
async fn report_marked_done(
    run: &Run,
    holder: HolderInfo,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> u8 {
    let message = already_done_message(&run.key, &holder, options);
    if holder.expires_in_ms.is_none() {
        return report_not_acquired(run, &run.key, None, message, manager, options, reporter).await;
    }
    reporter.emit(&Event::NotAcquired { key: run.key.clone(), holding: holder, message });
    run.conflict_exit_code
}

/// Reports a refused acquire, with the current holder if the lock is held. Returns the exit code.
async fn report_not_acquired(
    run: &Run,
    key: &str,
    yielded_to: Option<Waiter>,
    message: String,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> u8 {
    let status = manager.inspect(key).await.ok();
    if let Some(message) = status.clone().and_then(|it| no_expiry_message(key, it, options)) {
        reporter.emit(&Event::failed(message, exit::CONFIG));
        return exit::CONFIG;
    }
    let holder = status.as_ref().and_then(HolderInfo::from_status).unwrap_or_default();
    let message = status
        .and_then(|status| refusal_message(run, key, yielded_to, &status, &holder, options))
        .unwrap_or(message);
    reporter.emit(&Event::NotAcquired { key: key.to_owned(), holding: holder, message });
    run.conflict_exit_code
}

/// An error message if the key never expires, so that every later run would be refused too, and `break` would free it.
fn no_expiry_message(key: &str, status: LockStatus, options: &Options) -> Option<String> {
    with_possible_holder(key, status).ok()?.is_lock_without_expiry().then(|| {
        format!(
            "did not acquire {}, whose key has no expiry, as after copying the data; if its holder has ended, {}",
            format::printable(key),
            break_hint("the key", key, options),
        )
    })
}

/// Explains a refusal if the library's message, that another owner holds the lock, is incomplete or may be false.
fn refusal_message(
    run: &Run,
    key: &str,
    yielded_to: Option<Waiter>,
    status: &LockStatus,
    holder: &HolderInfo,
    options: &Options,
) -> Option<String> {
    let name = format::printable(key);
    // A writer that does not wait takes a free lock even if others are waiting for it.
    let yields_to_waiters = run.shared || run.wait.is_some();
    if holder.done {
        Some(already_done_message(key, holder, options))
    } else if let Some(waiter) = yielded_to {
        let readers = holder.is_shared().then(|| format!(", {}", holder.summary()));
        Some(format!("did not acquire {name}{}: {waiter} is waiting", readers.unwrap_or_default()))
    } else if holder.is_shared() && run.shared {
        Some(format!("did not acquire {name}, {}: {}", holder.summary(), reader_refusal(status)))
    } else if holder.is_shared() {
        Some(format!("did not acquire {name}, {holder}"))
    } else if yields_to_waiters && status.votes().iter().all(|vote| vote.owner_token().is_none()) {
        Some(format!(
            "did not acquire {name}: it is free now, but another process held it or had waited longer"
        ))
    } else {
        None
    }
}
