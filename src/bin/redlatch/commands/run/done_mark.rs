//! What `redlatch run` reports when it finds a done mark.

use std::time::Duration;

use futures_util::StreamExt;
use redlatch::{
    LockManager, NodeVote,
    internals::{DEFAULT_RETENTION, stream_votes},
};

use super::break_hint::break_hint;
use crate::{
    args::{Options, Run},
    exit,
    output::{event::Event, format, holder::HolderInfo, reporter::Reporter},
};

/// By how much a done mark's remaining time may exceed `--once`, for rounding and small differences between clocks.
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
    manager: &LockManager,
    options: &Options,
    reporter: &Reporter,
) -> u8 {
    if let Some(done_ttl) = run.once
        && let Some(mark) = find_old_mark(manager, &run.key, done_ttl).await
    {
        let message = old_mark_message(&run.key, &mark, done_ttl, options);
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

/// Returns a done mark if all marks on the servers that answer are too old. An ordinary skip thus waits for only one server.
async fn find_old_mark(manager: &LockManager, key: &str, done_ttl: Duration) -> Option<NodeVote> {
    let mut votes = stream_votes(manager, key.to_owned()).ok()?;
    let mut marks = Vec::new();
    while let Some(vote) = votes.next().await {
        if vote.is_done() {
            if !is_too_old(&vote, done_ttl) {
                return None;
            }
            marks.push(vote);
        }
    }
    // The message must not depend on the order of the replies.
    marks.into_iter().min_by_key(|mark| (mark.may_be_data(), mark.expires_in().is_none()))
}

/// Whether `mark` has no expiry, or its run is known to have ended longer ago than `done_ttl`.
///
/// The long mark of a recent run is accepted, so that `--once` can be shortened host by host.
fn is_too_old(mark: &NodeVote, done_ttl: Duration) -> bool {
    let Some(remaining) = mark.expires_in() else { return true };
    if mark.fencing_token().is_some() {
        return mark.min_mark_age().is_some_and(|age| age > done_ttl);
    }
    // The counter has probably expired. But it may have been evicted, and an unfenced lock has none. So the mark must have
    // a holder name, as that of every run has, and be longer than these options allow.
    mark.holder().is_some() && outlasts_once(remaining, done_ttl) && done_ttl <= DEFAULT_RETENTION
}

fn old_mark_message(key: &str, mark: &NodeVote, done_ttl: Duration, options: &Options) -> String {
    let (name, hint) = (format::printable(key), remove_mark_hint(key, options));
    match mark.expires_in() {
        Some(_) => format!(
            "skipped {name}, whose done mark is from a run that ended longer ago than --once {}: if another job uses this \
             key, give each job its own; if --once was shortened, {hint}",
            format::exact_duration(done_ttl),
        ),
        None if mark.may_be_data() => format!(
            "skipped {name}, whose value begins like a done mark, but has no expiry and may be application data: check the \
             key prefix, or use another key"
        ),
        None => format!(
            "skipped {name}, whose done mark has no expiry, as after copying the data; to run it again, {hint}"
        ),
    }
}

/// Whether a mark has more than the `--once` time left, so that a run with these options cannot have set it.
fn outlasts_once(remaining: Duration, done_ttl: Duration) -> bool {
    remaining.saturating_sub(done_ttl) > MARK_TOLERANCE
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
    outlasts_once(remaining, done_ttl).then(|| {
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

#[cfg(test)]
#[cfg(feature = "test-util")]
mod tests {
    use redlatch::Node;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn recent_mark_ends_search_without_waiting_for_hung_node() {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..3).map(|_| Node::in_memory_with_faults()).unzip();
        let (manager, done_ttl) =
            (LockManager::quorum(nodes).build().unwrap(), Duration::from_secs(60));
        manager.lock("k").auto_renew().await.unwrap().complete(done_ttl).await.unwrap();
        faults[0].hang();
        let started = Instant::now();
        assert!(find_old_mark(&manager, "k", done_ttl).await.is_none());
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
