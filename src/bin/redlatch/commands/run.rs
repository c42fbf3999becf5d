//! `redlatch run`: a command under a lock.

use std::time::Duration;

use redlatch::{LockGuard, LockManager};
use tokio::{
    select,
    time::{Instant, sleep},
};

use super::acquire::{self, Stop};
use crate::{
    args::{Options, Run},
    exit,
    output::{event::Event, format, holder::Holding, reporter::Reporter},
    process::{
        Job, Outcome, program,
        signals::{PASSED_ON, Signals},
    },
};

/// How long to wait for a release that leaves no mark: longer than it takes to tell which server does not answer.
const LONGEST_RELEASE: Duration = Duration::from_secs(6);

/// Runs the command, and returns the exit code.
pub(crate) async fn run(
    run: Run,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> u8 {
    let mut signals = match Signals::catch(PASSED_ON) {
        Ok(signals) => signals,
        Err(error) => return reporter.os_error(&error),
    };
    let job = Job {
        command: &run.work.command,
        grace: run.grace(),
        max_hold: run.max_hold,
        nodes: run.work.nodes(options),
    };
    // Before the wait, which may take hours.
    if let Err(error) = program::check(job.command) {
        let code = exit::not_started(&error);
        reporter.say(&Event::failed(job.not_started(&error) + &tip(&run), code));
        return code;
    }
    match acquire::acquire(&run, manager, &mut signals, reporter).await {
        Ok(guard) => hold(&run, &job, guard, manager, &mut signals, reporter).await,
        Err(Stop::Failure(failure)) => {
            let code = failure.code();
            let message = failure.to_string();
            // Of several, that which ends first.
            let key = failure.key().unwrap_or(&run.key);
            not_acquired(&run, key, code, message, manager, reporter).await
        }
        Err(Stop::Running) => {
            let message = format!("{} is running elsewhere", format::printable(&run.key));
            not_acquired(&run, &run.key, exit::HELD, message, manager, reporter).await
        }
        Err(Stop::Succeeded(holding)) => {
            let message = has_succeeded(&run.key, &holding);
            reporter.say(&Event::NotAcquired { key: run.key, holding, message });
            run.conflict_exit_code
        }
        Err(Stop::Done { forgotten_in }) => {
            let forgotten_in_ms = forgotten_in.map(format::millis);
            reporter.say(&Event::Done { key: run.key, forgotten_in_ms });
            0
        }
        Err(Stop::Signal(signal)) => {
            reporter.say(&Event::Interrupted { key: run.key, signal: signal.as_raw() });
            exit::by_signal(signal)
        }
    }
}

/// Runs the command under the lock, and releases it.
async fn hold(
    run: &Run,
    job: &Job<'_>,
    guard: LockGuard,
    manager: &LockManager,
    signals: &mut Signals,
    reporter: &Reporter,
) -> u8 {
    match job.work(&guard, signals, reporter).await {
        Ok(Outcome::Exited { code, is_gone, interrupted_by }) => {
            let mut keep = run.once.filter(|_| code == 0);
            // After TERM or INT, exit code 0 means a clean shutdown, not finished work.
            if let (Some(_), Some(signal)) = (keep, interrupted_by) {
                reporter.say(&Event::NotDone { key: run.key.clone(), signal: signal.as_raw() });
                keep = None;
            }
            // What is done needs no lock.
            if !is_gone && keep.is_none() {
                return leave(guard, code, reporter).await;
            }
            release(guard, keep, code, signals, reporter).await
        }
        // What is left of the lock is dropped: the next one need not wait for its end.
        Ok(Outcome::Lost { .. }) => exit::LOST,
        // The next one waits, for what little that is worth.
        Ok(Outcome::Unstoppable) => {
            guard.forget();
            exit::LOST
        }
        Err(error) => {
            let message = job.not_started(&error) + &tip(run);
            reporter.say(&Event::failed(message, exit::not_started(&error)));
            let guard =
                if run.min_hold.is_some() { unkept(guard, manager).await } else { Ok(guard) };
            match guard {
                Ok(guard) => {
                    release(guard, None, exit::not_started(&error), signals, reporter).await
                }
                // Its TTL ends it.
                Err(_) => exit::not_started(&error),
            }
        }
    }
}

/// For those who know another tool: one where `-n 3` lets three in at a time, or one that has a shell read the command.
fn tip(run: &Run) -> String {
    if let (true, Ok(number)) = (run.no_wait, run.key.parse::<usize>()) {
        return format!(
            " (-n takes no number: for {number} holders at a time, write --permits {number})"
        );
    }
    program::shell_tip(&run.work.command)
}

/// The lock without its shortest hold, which a command that was never started has not earned: a guard that is handed
/// over loses it.
async fn unkept(guard: LockGuard, manager: &LockManager) -> redlatch::Result<LockGuard> {
    manager.adopt(guard.into_ticket()).await
}

/// Leaves the lock to what the command has left running and what cannot be ended, until the TTL is over.
pub(crate) async fn leave(guard: LockGuard, exit_code: u8, reporter: &Reporter) -> u8 {
    let key = guard.key().to_owned();
    let extended = guard.try_extend(guard.ttl()).await;
    guard.forget();
    if extended.is_err_and(|error| error.is_not_held()) {
        reporter.say(&Event::Unprotected { key });
        return exit::LOST;
    }
    exit_code
}

/// Releases the lock of a command that has ended by itself, and leaves it as done for `keep`. A signal ends the wait for
/// servers that do not answer.
pub(crate) async fn release(
    guard: LockGuard,
    keep: Option<Duration>,
    exit_code: u8,
    signals: &mut Signals,
    reporter: &Reporter,
) -> u8 {
    let key = guard.key().to_owned();
    let was_valid = guard.is_valid();
    let until = guard.valid_until();
    let released = async {
        match keep {
            Some(keep) => guard.complete(keep).await,
            None => guard.release().await,
        }
    };
    let unconfirmed = select! {
        biased;
        released = released => match released {
            Ok(()) if was_valid => {
                reporter.say(&Event::Released { key, exit_code });
                return exit_code;
            }
            // What ended during the wait had protected the command to its end.
            Err(error) if was_valid && (!error.is_not_held() || until <= Instant::now()) => {
                format::chain(&error)
            }
            _ => {
                reporter.say(&Event::Unprotected { key });
                return exit::LOST;
            }
        },
        signal = signals.ending() => format!("signal {} ended the wait", signal.as_raw()),
        () = sleep(LONGEST_RELEASE), if keep.is_none() => "no answer in time".to_owned(),
    };
    reporter.say(&match keep {
        Some(_) => Event::NotRemembered { key, message: unconfirmed },
        None => Event::NotReleased { key, message: unconfirmed },
    });
    exit_code
}

/// Says why there is no lock: who has it, if it is another's.
async fn not_acquired(
    run: &Run,
    key: &str,
    code: u8,
    message: String,
    manager: &LockManager,
    reporter: &Reporter,
) -> u8 {
    if code != exit::HELD {
        reporter.say(&Event::failed(message, code));
        return code;
    }
    let status = manager.inspect(key).await.ok();
    let holding = status.as_ref().and_then(Holding::of).unwrap_or_default();
    let message = if holding.done { has_succeeded(key, &holding) } else { message };
    reporter.say(&Event::NotAcquired { key: key.to_owned(), holding, message });
    run.conflict_exit_code
}

/// Why a lock is not to be had under which something was to run once, and what to do about it.
fn has_succeeded(key: &str, holding: &Holding) -> String {
    let name = format::printable(key);
    let success = holding.success();
    format!("{name} {success}; to run it again: redlatch break {}", format::quoted(key))
}
