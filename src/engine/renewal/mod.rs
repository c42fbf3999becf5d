//! Renewing: which lock is due when, and the batches in which they are extended.
//!
//! An agenda: what is to be done about which lock, in the order of the times.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    ops::Bound::{Excluded, Unbounded},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::mpsc,
    task::yield_now,
    time::{Instant, sleep_until, timeout},
};
use tracing::Instrument;

use super::{
    events::{emit, emit_failed, emit_lost, emit_stopped},
    quorum::Quorum,
    registry::Registry,
};
use crate::{
    claim::{
        Claim,
        command::{Command, TouchMode},
        lease::Extension,
        wait::Condition,
    },
    connection::established::WriteMode,
    metrics,
    rt::clock,
    targets,
    types::event::RenewalEvent,
};

/// Why a lock has expired that was to be renewed, if no renewal has failed.
const CAUSE_TASK_STALLED: &str =
    "its renewal was due, but the background task did not run: its runtime may be blocked";
const CAUSE_TIMED_OUT: &str = "its renewal was not answered in time";
/// For how long one lock may keep it from being told how others fared.
const RESULT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// What is due within this time goes along.
const BATCH_WINDOW: Duration = Duration::from_millis(20);
const MAX_BATCH_SIZE: usize = 256;
/// Batches under way at one time, so that renewals leave room for acquires.
const MAX_BATCHES: usize = 8;
/// The same while no majority answers: one may hang on a connection that is dead.
const MIN_BATCHES: usize = 2;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(5);
/// How many locks are gone through before others have their turn.
const MAX_LOCKS_PER_PASS: usize = 1024;
/// For how long a lock that no majority has answered for keeps others from asking.
const BACKOFF_PER_LOCK: Duration = Duration::from_micros(80);

const SWEEP_STEP: usize = 2;

/// The watched locks: for each there is the time of its next renewal and that of its deadline, and one more while its
/// renewals fail.
///
/// Thousands may be due at once, when their runtime was blocked or their server away. So nothing here takes longer for
/// them: it goes through so many at a time, and those that find no batch stay where they are until one has ended.
pub(crate) struct Scheduler {
    quorum: Arc<Quorum>,
    registry: Arc<Registry>,
    renewal_timers: TimerQueue,
    /// Deadlines and alarms. Renewals that wait for a batch are not in their way.
    expiry_timers: TimerQueue,
    /// The locks whose renewal is due, by their deadlines: what ends first is renewed first.
    ready: BTreeMap<(Instant, u64), Arc<Claim>>,
    /// What comes back from the batches.
    batch_events: (mpsc::UnboundedSender<BatchEvent>, mpsc::UnboundedReceiver<BatchEvent>),
    /// Batches under way.
    batches_in_flight: usize,
    /// So many may be. Few find out whether nodes that did not answer are back.
    batch_limit: usize,
    /// The next may begin then.
    backoff_until: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TimerKind {
    Renew,
    /// Tell, shortly before the end, that renewal fails.
    FinalWarning,
    Deadline,
}

/// When, for which claim, what.
type Timer = (Instant, u64, TimerKind);

/// Locks that are renewed together.
pub(crate) type Batch = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What a batch tells the schedule.
enum BatchEvent {
    /// These locks are due again.
    Reschedule(Vec<Timer>),
    /// Every one of so many locks has been told of, and a majority of the nodes has answered or not.
    Finished { locks: usize, reached_majority: bool },
}

impl Scheduler {
    pub(crate) fn new(quorum: Arc<Quorum>, registry: Arc<Registry>) -> Self {
        Self {
            quorum,
            registry,
            renewal_timers: TimerQueue::default(),
            expiry_timers: TimerQueue::default(),
            ready: BTreeMap::new(),
            batch_events: mpsc::unbounded_channel(),
            batches_in_flight: 0,
            batch_limit: MAX_BATCHES,
            backoff_until: clock::now(),
        }
    }

    pub(crate) fn add(&mut self, claim: &Arc<Claim>) {
        let Ok(valid_until) = claim.check_valid() else {
            return emit_lost(claim, Some(CAUSE_TASK_STALLED));
        };
        if let Some(next) = next_renewal(claim, clock::now()) {
            self.insert((next, claim.id, TimerKind::Renew));
        }
        self.insert((valid_until, claim.id, TimerKind::Deadline));
        let is_gone = |id| self.registry.get(id).is_none_or(|claim| claim.is_withdrawn());
        self.renewal_timers.sweep(is_gone);
        self.expiry_timers.sweep(is_gone);
    }

    fn insert(&mut self, timer: Timer) {
        match timer.2 {
            TimerKind::Renew => self.renewal_timers.insert(timer),
            TimerKind::FinalWarning | TimerKind::Deadline => self.expiry_timers.insert(timer),
        }
    }

    /// Waits for the next batch of renewals, and judges the deadlines that pass meanwhile.
    ///
    /// Dropping the future loses nothing.
    pub(crate) async fn next(&mut self) -> Batch {
        loop {
            let now = clock::now();
            if let Some(items) = self.take_due(now) {
                self.batches_in_flight += 1;
                return Box::pin(renew(
                    self.quorum.clone(),
                    items,
                    now,
                    self.batch_events.0.clone(),
                ));
            }
            let next = self.next_due();
            let is_behind = next.is_some_and(|next| next <= now);
            tokio::select! {
                biased;
                Some(event) = self.batch_events.1.recv() => self.on_batch_event(event),
                // Others have their turn.
                () = yield_now(), if is_behind => {}
                () = sleep_until(next.map_or_else(Instant::now, clock::wake_at)), if next.is_some() && !is_behind => {}
            }
        }
    }

    /// When there is something to do, if no batch ends before.
    fn next_due(&self) -> Option<Instant> {
        let may_start = !self.ready.is_empty() && self.batches_in_flight < self.batch_limit;
        let batch = may_start.then_some(self.backoff_until);
        batch
            .into_iter()
            .chain(self.renewal_timers.next_due())
            .chain(self.expiry_timers.next_due())
            .min()
    }

    fn on_batch_event(&mut self, event: BatchEvent) {
        match event {
            BatchEvent::Reschedule(due) => due.into_iter().for_each(|due| self.insert(due)),
            BatchEvent::Finished { reached_majority: true, .. } => {
                self.batches_in_flight -= 1;
                self.batch_limit = MAX_BATCHES.min(self.batch_limit * 2);
            }
            // While nodes are away, thousands of locks that ask again and again would leave no time for anything else, and
            // a server that hangs would have to work off all that it was sent meanwhile.
            BatchEvent::Finished { locks, reached_majority: false } => {
                self.batches_in_flight -= 1;
                self.batch_limit = MIN_BATCHES;
                let backoff = BACKOFF_PER_LOCK * u32::try_from(locks).unwrap_or(u32::MAX);
                self.backoff_until = clock::now() + backoff;
            }
        }
    }

    /// Takes the locks that are to be renewed now, if there are any and a batch may begin.
    fn take_due(&mut self, now: Instant) -> Option<Vec<PendingRenewal>> {
        self.collect_due(now);
        // What is lost because its renewal never ran is told so.
        if self.renewal_timers.next_due().is_none_or(|next| next > now) {
            self.check_expiries(now);
        }
        if self.batches_in_flight >= self.batch_limit || self.backoff_until > now {
            return None;
        }
        let mut batch = Vec::with_capacity(self.ready.len().min(MAX_BATCH_SIZE));
        for _ in 0..MAX_LOCKS_PER_PASS {
            if batch.len() == MAX_BATCH_SIZE {
                break;
            }
            let Some((_, claim)) = self.ready.pop_first() else { break };
            match claim.check_active(now) {
                None => {}
                Some(Err(_)) => emit_lost(&claim, Some(CAUSE_TIMED_OUT)),
                Some(Ok(valid_until)) => match claim.next_extension(now) {
                    Some(extension) => {
                        batch.push(PendingRenewal {
                            claim,
                            extension,
                            old_deadline: valid_until,
                            round: 0,
                        });
                    }
                    None => emit_stopped(&claim, valid_until),
                },
            }
        }
        (!batch.is_empty()).then_some(batch)
    }

    /// Judges deadlines that have come, and sounds alarms.
    fn check_expiries(&mut self, now: Instant) {
        for _ in 0..MAX_LOCKS_PER_PASS {
            let Some((_, id, kind)) = self.expiry_timers.pop_due(now) else { break };
            let Some(claim) = self.registry.get(id) else { continue };
            let Some(validity) = claim.check_active(now) else { continue };
            match (validity, kind) {
                (Err(_), _) => {
                    emit_lost(&claim, (!claim.is_renewal_stopped()).then_some(CAUSE_TIMED_OUT))
                }
                (Ok(valid_until), TimerKind::FinalWarning) => {
                    final_warning(&claim, now, valid_until)
                        .into_iter()
                        .for_each(|timer| self.insert(timer));
                }
                (Ok(valid_until), _) => self.insert((valid_until, id, kind)),
            }
        }
    }

    /// Finds out which locks are to be renewed by now, or so soon that they may go along. These are no more than one batch
    /// takes: else what was just renewed, and soon ends, would go along again and again with those that wait.
    fn collect_due(&mut self, now: Instant) {
        for _ in 0..MAX_LOCKS_PER_PASS {
            let has_capacity = (1..MAX_BATCH_SIZE).contains(&self.ready.len());
            let deadline = if has_capacity { now + BATCH_WINDOW } else { now };
            let Some((_, id, _)) = self.renewal_timers.pop_due(deadline) else { break };
            let Some(claim) = self.registry.get(id) else { continue };
            match claim.check_active(now) {
                Some(Ok(deadline)) => drop(self.ready.insert((deadline, id), claim)),
                Some(Err(_)) => emit_lost(&claim, Some(CAUSE_TASK_STALLED)),
                None => {}
            }
        }
    }
}

/// Extends locks that were `due`, in one write for each node, and puts back the keys that a minority has lost.
async fn renew(
    nodes: Arc<Quorum>,
    mut items: Vec<PendingRenewal>,
    due: Instant,
    events: mpsc::UnboundedSender<BatchEvent>,
) {
    let first = &items[0].claim;
    let locks = items.len();
    let span = tracing::debug_span!(
        target: targets::LOCK,
        "renew",
        key = first.key(),
        locks,
        label = first.label
    );
    async {
        let sent = clock::now();
        for item in &mut items {
            item.extension.adjust_for_delay(sent.saturating_duration_since(due));
            let touch = item.touch(TouchMode::Extend);
            item.round =
                nodes.send_round_with(&item.claim, 0..nodes.len(), touch, sent, WriteMode::Later);
        }
        nodes.flush();
        nodes.wait_checking_timeouts(report_results(nodes.needed(), &items, &events), None).await;
        for item in &items {
            item.heal(&nodes).await;
        }
    }
    .instrument(span)
    .await;
}

/// Tells of each lock how it went, soon after that is certain.
///
/// Answers come in the order of the questions: when it is certain of one, it mostly is of all. Of several servers one may be
/// silent, so that the others are looked at now and then.
async fn report_results(
    quorum: usize,
    items: &[PendingRenewal],
    events: &mpsc::UnboundedSender<BatchEvent>,
) {
    let mut reached_majority = false;
    let mut pending: Vec<&PendingRenewal> = items.iter().collect();
    while let Some(first) = pending.first() {
        // Whether it is certain by then is looked at next.
        let _in_time = timeout(RESULT_POLL_INTERVAL, first.claim.wait(first.condition())).await;
        let mut timers = Vec::new();
        pending.retain(|item| {
            let is_decided = item.claim.read(|state| {
                let is_decided = state.is_met(item.condition());
                reached_majority |= is_decided && state.reached(item.round) >= quorum;
                is_decided
            });
            if is_decided {
                item.finish(quorum, &mut timers);
            }
            !is_decided
        });
        // The schedule is gone only if the whole task is.
        let _sent = events.send(BatchEvent::Reschedule(timers));
    }
    let _sent = events.send(BatchEvent::Finished { locks: items.len(), reached_majority });
}

struct PendingRenewal {
    claim: Arc<Claim>,
    extension: Extension,
    /// The deadline before this renewal: what is put back must be sent before it.
    old_deadline: Instant,
    round: u32,
}

impl PendingRenewal {
    fn touch(&self, mode: TouchMode) -> Command {
        self.claim.touch_command(self.extension.ttl, mode)
    }

    fn condition(&self) -> Condition {
        Condition::Confirmed { round: self.round }
    }

    fn is_confirmed(&self, quorum: usize) -> bool {
        self.claim.read(|state| state.confirmed(self.round)) >= quorum
    }

    /// Puts the key back on the minority of nodes that have lost it, while a majority holds.
    async fn heal(&self, nodes: &Quorum) {
        let claim = &self.claim;
        if claim.read(|state| state.is_unanimous(self.round)) {
            return;
        }
        nodes.wait_for(claim, Condition::RoundComplete { round: self.round }, None).await;
        // Rule 5: the deadline of before the round. After it, a contender that found the lock ended may have taken it elsewhere,
        // and a key put back would be in its way.
        let is_in_time = clock::now() < self.old_deadline;
        if !self.is_confirmed(nodes.needed()) || !is_in_time || claim.check_valid().is_err() {
            return;
        }
        let missing = claim.take_nodes_to_heal();
        for node in &missing {
            tracing::debug!(
                target: targets::LOCK,
                key = claim.key(),
                node = nodes.node(*node).name(),
                "lock restored"
            );
        }
        if !missing.is_empty() {
            nodes.send_round(claim, missing, self.touch(TouchMode::Heal), clock::now());
        }
    }

    /// Tells how the renewal went, and adds what is due for the lock from now on.
    fn finish(&self, quorum: usize, timers: &mut Vec<Timer>) {
        let claim = &self.claim;
        // This is read before the deadline, which a late yes may move.
        let is_confirmed = self.is_confirmed(quorum);
        let now = clock::now();
        let Some(validity) = claim.check_active(now) else { return };
        let Ok(valid_until) = validity else { return emit_lost(claim, Some(CAUSE_TIMED_OUT)) };
        if valid_until < self.old_deadline {
            timers.push((valid_until, claim.id, TimerKind::Deadline));
        }
        if is_confirmed {
            return timers.extend(
                self.on_success(valid_until, now).map(|next| (next, claim.id, TimerKind::Renew)),
            );
        }
        let is_first_failure = claim.last_renewal_failure().is_none();
        timers.push((self.on_failure(valid_until, now), claim.id, TimerKind::Renew));
        if is_first_failure {
            timers.extend(
                claim
                    .final_warning_at()
                    .map(|final_warning| (final_warning, claim.id, TimerKind::FinalWarning)),
            );
        }
    }

    /// Tells the owner that the lock is renewed. Returns when the next renewal is due, if there is to be one.
    fn on_success(&self, valid_until: Instant, now: Instant) -> Option<Instant> {
        let claim = &self.claim;
        claim.clear_renewal_failures();
        metrics::record_renewed(claim.label, self.old_deadline.saturating_duration_since(now));
        emit(claim, || RenewalEvent::Renewed {
            key: claim.key().to_owned(),
            valid_until: clock::to_tokio(valid_until),
        });
        if self.extension.is_last {
            emit_stopped(claim, valid_until);
            return None;
        }
        next_renewal(claim, now)
    }

    /// Tells the owner that the renewal has failed. Returns when to try again.
    fn on_failure(&self, valid_until: Instant, now: Instant) -> Instant {
        let claim = &self.claim;
        metrics::record_renewal_failure(claim.label);
        let summary = claim.read(|state| state.summary(self.round));
        let remaining = valid_until.saturating_duration_since(now);
        if claim.record_renewal_failure(summary.clone()) {
            emit_failed(claim, summary, remaining);
        }
        // The last of the TTL must not see hundreds of attempts.
        now + (remaining / 10).max(claim.ttl() / 50).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)
    }
}

/// Tells that the renewals fail, if they still do, shortly before the lock ends. Returns when to look again, if it was
/// extended meanwhile.
fn final_warning(claim: &Claim, now: Instant, valid_until: Instant) -> Option<Timer> {
    let final_warning = claim.final_warning_at()?;
    if final_warning > now {
        return claim
            .last_renewal_failure()
            .map(|_| (final_warning, claim.id, TimerKind::FinalWarning));
    }
    if let Some(summary) = claim.take_final_warning() {
        emit_failed(claim, summary, valid_until.saturating_duration_since(now));
    }
    None
}

fn next_renewal(claim: &Claim, now: Instant) -> Option<Instant> {
    claim.renewal_due_at(claim.renewal()?, now)
}

#[derive(Debug, Default)]
struct TimerQueue {
    entries: BTreeSet<Timer>,
    /// Up to here it was swept.
    sweep_cursor: Option<Timer>,
}

impl TimerQueue {
    fn insert(&mut self, timer: Timer) {
        self.entries.insert(timer);
    }

    /// When the first is due.
    fn next_due(&self) -> Option<Instant> {
        self.entries.first().map(|(at, ..)| *at)
    }

    /// Takes the first, if it is due by then.
    fn pop_due(&mut self, deadline: Instant) -> Option<Timer> {
        self.next_due().filter(|at| *at <= deadline)?;
        self.entries.pop_first()
    }

    /// Drops what is about locks that are gone, and may have hours to go. Each call goes through a few entries: as long as
    /// there is one call for each new entry, no more than half of them are such.
    fn sweep(&mut self, is_gone: impl Fn(u64) -> bool) {
        for _ in 0..SWEEP_STEP {
            let start = self.sweep_cursor.map_or(Unbounded, Excluded);
            self.sweep_cursor = self.entries.range((start, Unbounded)).next().copied();
            if let Some(timer) = self.sweep_cursor.filter(|(_, id, _)| is_gone(*id)) {
                self.entries.remove(&timer);
            }
        }
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        self.entries.len()
    }
}

#[cfg(test)]
mod tests;
