//! What `redlatch run` reports when it finds a done mark.

use std::time::Duration;

use redlatch::{
    LockManager, LockStatus, NodeVote,
    internals::{DEFAULT_RETENTION, inspect_reachable},
};

use super::break_hint::break_hint;
use crate::{
    args::{Options, Run},
    exit,
    output::{event::Event, format, holder::HolderInfo, reporter::Reporter},
};

/// By how much a done mark's remaining time or age may exceed `--once`, for rounding and small differences between clocks.
const MARK_TOLERANCE: Duration = Duration::from_secs(5);

/// Explains that the key holds a done mark, and how to run the command again.
pub(super) fn already_done_message(key: &str, holder: &HolderInfo, options: &Options) -> String {
    let name = format::printable(key);
    let success = holder.success_message();
    format!("{name} {success}; to run it again, {}", remove_mark_hint(key, options))
}

fn remove_mark_hint(key: &str, options: &Options) -> String {
    break_hint("the mark", key, options)
}

/// Reports that `--once` skipped the command because of a done mark with `remaining` time. Returns the exit code.
pub(super) async fn report_done(
    run: &Run,
    remaining: Option<Duration>,
    was_seen_running: bool,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> u8 {
    // A run that this process has seen running has just ended, however long ago it started.
    let may_be_old =
        |remaining| !was_seen_running && (run.max_hold.is_some() || outlasts_once(run, remaining));
    if remaining.is_none_or(may_be_old)
        && let Ok(status) = inspect_reachable(manager, &run.key).await
        && let Some(message) = impossible_mark_message(run, &status, options)
    {
        reporter.emit(&Event::failed(message, exit::CONFIG));
        return exit::CONFIG;
    }
    let forgotten_in_ms = remaining.map(format::millis);
    reporter.emit(&Event::Done { key: run.key.clone(), forgotten_in_ms });
    let warning =
        late_skip_warning(run, remaining).or_else(|| long_mark_message(run, remaining, options));
    if let Some(message) = warning {
        reporter.emit(&Event::Warning { message });
    }
    0
}

/// An error message if the mark in `status` does not stand for a success within the `--once` time.
///
/// A long mark of a recent run is accepted, so that `--once` can be shortened host by host.
fn impossible_mark_message(run: &Run, status: &LockStatus, options: &Options) -> Option<String> {
    if status.is_done() && status.may_be_data() {
        return Some(format!(
            "skipped {}, whose value begins like a done mark, but has no expiry and may be application data: check the key \
             prefix, or use another key",
            format::printable(&run.key),
        ));
    }
    let marks: Vec<_> = status.votes().iter().filter(|vote| vote.is_done()).collect();
    if !marks.is_empty() && marks.iter().all(|mark| mark.expires_in().is_none()) {
        return Some(format!(
            "skipped {}, whose done mark has no expiry, as after copying the data; to run it again, {}",
            format::printable(&run.key),
            remove_mark_hint(&run.key, options),
        ));
    }
    let age = min_success_age(run, status, &marks).filter(|_| status.is_done())?;
    let excess = age.checked_sub(run.once?)?;
    // Without `--max-hold`, the age includes the run itself. Without the run's start, it is only assumed.
    let is_age_certain = run.max_hold.is_some() && status.taken_at().is_some();
    long_mark_message(run, status.expires_in(), options).or_else(|| {
        (is_age_certain && excess > MARK_TOLERANCE).then(|| {
            format!(
                "skipped {}, whose done mark is from a run that started longer ago than --once plus --max-hold: a wrong \
                 clock on either host can cause this too; if --once was shortened, {}",
                format::printable(&run.key),
                remove_mark_hint(&run.key, options),
            )
        })
    })
}

/// A lower bound of the time since the marked run ended, if one is known. Without `--max-hold`, the run is taken to be short.
fn min_success_age(run: &Run, status: &LockStatus, marks: &[&NodeVote]) -> Option<Duration> {
    if let Some(started_at) = status.taken_at() {
        return started_at.elapsed().ok()?.checked_sub(run.max_hold.unwrap_or_default());
    }
    // The start is stored in the fencing counter, which expires before a long mark does. A run of this command always has a
    // counter and a holder name.
    let has_counter = marks.iter().any(|mark| mark.fencing_token().is_some());
    (status.holder().is_some() && !has_counter).then_some(DEFAULT_RETENTION)
}

/// Whether a mark has more than the `--once` time left, so that a run with these options cannot have set it.
fn outlasts_once(run: &Run, remaining: Duration) -> bool {
    run.once.is_some_and(|done_ttl| remaining.saturating_sub(done_ttl) > MARK_TOLERANCE)
}

/// A warning if the done mark has less than a tenth of the `--once` time left. That time is then probably as long as the
/// interval of the schedule, so that every second run is skipped.
fn late_skip_warning(run: &Run, remaining: Option<Duration>) -> Option<String> {
    let (done_ttl, remaining) = (run.once?, remaining?);
    (remaining < done_ttl / 10).then(|| {
        format!(
            "skipped {}, whose done mark expires in only {}: if this run was due, set --once to less than the interval \
             between runs, such as half of it",
            format::printable(&run.key),
            format::short_duration(remaining),
        )
    })
}

/// A message if the done mark [outlasts `--once`](outlasts_once).
fn long_mark_message(run: &Run, remaining: Option<Duration>, options: &Options) -> Option<String> {
    let (done_ttl, remaining) = (run.once?, remaining?);
    outlasts_once(run, remaining).then(|| {
        format!(
            "skipped {}, whose done mark lasts another {}, longer than --once {}: if another job uses this key, give each \
             job its own; if --once was shortened, {}",
            format::printable(&run.key),
            format::short_duration(remaining),
            format::exact_duration(done_ttl),
            remove_mark_hint(&run.key, options),
        )
    })
}
