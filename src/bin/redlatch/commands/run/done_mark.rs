//! What `redlatch run` reports when it finds a done mark.

use std::time::Duration;

use redlatch::{
    LockManager, LockStatus, NodeVote,
    internals::{DEFAULT_RETENTION, config::redact_prefix, inspect_reachable},
};

use crate::{
    args::{Options, Run},
    exit,
    output::{event::Event, format, holder::HolderInfo, reporter::Reporter},
};

/// By how much a done mark may exceed `--once` without a warning, for rounding and small steps of a server's clock.
const MARK_TOLERANCE: Duration = Duration::from_secs(5);

/// Explains that the key holds a done mark, and how to run the command again.
pub(super) fn already_done_message(key: &str, holder: &HolderInfo, options: &Options) -> String {
    let name = format::printable(key);
    let success = holder.success_message();
    format!("{name} {success}; to run it again, {}", remove_mark_hint(key, options))
}

/// A hint with the command that removes the done mark.
///
/// The command may be pasted into a shell with another `REDLATCH_KEY_PREFIX`, so it sets the prefix even if that is empty.
/// It has no URLs, because they may contain passwords. So may a malformed prefix.
fn remove_mark_hint(key: &str, options: &Options) -> String {
    let prefix = redact_prefix(options.key_prefix.as_deref().unwrap_or_default());
    format!(
        "remove the mark on the same servers and database: redlatch break --key-prefix={} {}{}",
        format::shell_argument(&prefix, "PREFIX"),
        if key.starts_with('-') { "-- " } else { "" },
        format::shell_argument(key, "KEY"),
    )
}

/// Reports that `--once` skipped the command because of a done mark with `remaining` time. Returns the exit code.
pub(super) async fn report_done(
    run: &Run,
    remaining: Option<Duration>,
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> u8 {
    if remaining.is_none_or(|remaining| outlasts_once(run, remaining))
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
    let marks: Vec<_> = status.votes().iter().filter(|vote| vote.is_done()).collect();
    if !marks.is_empty() && marks.iter().all(|mark| mark.expires_in().is_none()) {
        return Some(format!(
            "skipped {}, whose done mark has no expiry, as after copying the data; to run it again, {}",
            format::printable(&run.key),
            remove_mark_hint(&run.key, options),
        ));
    }
    let is_old = status.is_done() && min_run_age(status, &marks)? >= run.once?;
    long_mark_message(run, status.expires_in(), options).filter(|_| is_old)
}

/// A lower bound of the time since the marked run started, if one is known.
fn min_run_age(status: &LockStatus, marks: &[&NodeVote]) -> Option<Duration> {
    if let Some(started_at) = status.taken_at() {
        return started_at.elapsed().ok();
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
