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
    events::{tell, tell_failed, tell_loss, tell_stop},
    quorum::Quorum,
    registry::Ledger,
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
const NOT_RUN: &str =
    "its renewal was due, but the background task did not run: its runtime may be blocked";
const NOT_ANSWERED: &str = "its renewal was not answered in time";
/// For how long one lock may keep it from being told how others fared.
const LONGEST_LOOK: Duration = Duration::from_millis(20);
/// What is due within this time goes along.
const QUANTUM: Duration = Duration::from_millis(20);
const LARGEST_BATCH: usize = 256;
/// Batches under way at one time, so that renewals leave room for acquires.
const MOST_BATCHES: usize = 8;
/// The same while no majority answers: one may hang on a connection that is dead.
const FEWEST_BATCHES: usize = 2;
const LONGEST_NAP: Duration = Duration::from_secs(1);
const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
/// How many locks are gone through before others have their turn.
const MOST_AT_A_TIME: usize = 1024;
/// For how long a lock that no majority has answered for keeps others from asking.
const REST_PER_LOCK: Duration = Duration::from_micros(80);

const SWEPT_AT_A_TIME: usize = 2;

/// The watched locks: for each there is the time of its next renewal and that of its deadline, and one more while its
/// renewals fail.
///
/// Thousands may be due at once, when their runtime was blocked or their server away. So nothing here takes longer for
/// them: it goes through so many at a time, and those that find no batch stay where they are until one has ended.
pub(crate) struct Schedule {
    quorum: Arc<Quorum>,
    ledger: Arc<Ledger>,
    renewals: Agenda,
    /// Deadlines and alarms. Renewals that wait for a batch are not in their way.
    judgements: Agenda,
    /// The locks whose renewal is due, by their deadlines: what ends first is renewed first.
    urgent: BTreeMap<(Instant, u64), Arc<Claim>>,
    /// What comes back from the batches.
    returns: (mpsc::UnboundedSender<BatchEvent>, mpsc::UnboundedReceiver<BatchEvent>),
    /// Batches under way.
    batches: usize,
    /// So many may be. Few find out whether nodes that did not answer are back.
    most_batches: usize,
    /// The next may begin then.
    rests_until: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Renew,
    /// Tell, shortly before the end, that renewal fails.
    Alarm,
    Deadline,
}

/// When, for which claim, what.
type Due = (Instant, u64, Duty);

/// Locks that are renewed together.
pub(crate) type Batch = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What a batch tells the schedule.
enum BatchEvent {
    /// These locks are due again.
    Due(Vec<Due>),
    /// Every one of so many locks has been told of, and a majority of the nodes has answered or not.
    Over { locks: usize, is_answered: bool },
}

impl Schedule {
    pub(crate) fn new(quorum: Arc<Quorum>, ledger: Arc<Ledger>) -> Self {
        Self {
            quorum,
            ledger,
            renewals: Agenda::default(),
            judgements: Agenda::default(),
            urgent: BTreeMap::new(),
            returns: mpsc::unbounded_channel(),
            batches: 0,
            most_batches: MOST_BATCHES,
            rests_until: clock::now(),
        }
    }

    pub(crate) fn watch(&mut self, claim: &Arc<Claim>) {
        let Ok(valid_until) = claim.check_valid() else { return tell_loss(claim, Some(NOT_RUN)) };
        if let Some(next) = next_renewal(claim, clock::now()) {
            self.enter((next, claim.id, Duty::Renew));
        }
        self.enter((valid_until, claim.id, Duty::Deadline));
        let is_gone = |id| self.ledger.get(id).is_none_or(|claim| claim.is_withdrawn());
        self.renewals.sweep(is_gone);
        self.judgements.sweep(is_gone);
    }

    fn enter(&mut self, due: Due) {
        match due.2 {
            Duty::Renew => self.renewals.enter(due),
            Duty::Alarm | Duty::Deadline => self.judgements.enter(due),
        }
    }

    /// Waits for the next batch of renewals, and judges the deadlines that pass meanwhile.
    ///
    /// Dropping the future loses nothing.
    pub(crate) async fn next(&mut self) -> Batch {
        loop {
            let now = clock::now();
            if let Some(items) = self.take_due(now) {
                self.batches += 1;
                return Box::pin(renew(self.quorum.clone(), items, now, self.returns.0.clone()));
            }
            let next = self.next_due();
            let is_behind = next.is_some_and(|next| next <= now);
            tokio::select! {
                biased;
                Some(returned) = self.returns.1.recv() => self.note(returned),
                // Others have their turn.
                () = yield_now(), if is_behind => {}
                () = sleep_until(next.map_or_else(Instant::now, clock::wake_at)), if next.is_some() && !is_behind => {}
            }
        }
    }

    /// When there is something to do, if no batch ends before.
    fn next_due(&self) -> Option<Instant> {
        let may_begin = !self.urgent.is_empty() && self.batches < self.most_batches;
        let batch = may_begin.then_some(self.rests_until);
        batch.into_iter().chain(self.renewals.next()).chain(self.judgements.next()).min()
    }

    fn note(&mut self, returned: BatchEvent) {
        match returned {
            BatchEvent::Due(due) => due.into_iter().for_each(|due| self.enter(due)),
            BatchEvent::Over { is_answered: true, .. } => {
                self.batches -= 1;
                self.most_batches = MOST_BATCHES.min(self.most_batches * 2);
            }
            // While nodes are away, thousands of locks that ask again and again would leave no time for anything else, and
            // a server that hangs would have to work off all that it was sent meanwhile.
            BatchEvent::Over { locks, is_answered: false } => {
                self.batches -= 1;
                self.most_batches = FEWEST_BATCHES;
                let rest = REST_PER_LOCK * u32::try_from(locks).unwrap_or(u32::MAX);
                self.rests_until = clock::now() + rest;
            }
        }
    }

    /// Takes the locks that are to be renewed now, if there are any and a batch may begin.
    fn take_due(&mut self, now: Instant) -> Option<Vec<Renewing>> {
        self.sort_out(now);
        // What is lost because its renewal never ran is told so.
        if self.renewals.next().is_none_or(|next| next > now) {
            self.judge(now);
        }
        if self.batches >= self.most_batches || self.rests_until > now {
            return None;
        }
        let mut batch = Vec::with_capacity(self.urgent.len().min(LARGEST_BATCH));
        for _ in 0..MOST_AT_A_TIME {
            if batch.len() == LARGEST_BATCH {
                break;
            }
            let Some((_, claim)) = self.urgent.pop_first() else { break };
            match claim.check_active(now) {
                None => {}
                Some(Err(_)) => tell_loss(&claim, Some(NOT_ANSWERED)),
                Some(Ok(until)) => match claim.next_extension(now) {
                    Some(extension) => {
                        batch.push(Renewing { claim, extension, deadline: until, round: 0 });
                    }
                    None => tell_stop(&claim, until),
                },
            }
        }
        (!batch.is_empty()).then_some(batch)
    }

    /// Judges deadlines that have come, and sounds alarms.
    fn judge(&mut self, now: Instant) {
        for _ in 0..MOST_AT_A_TIME {
            let Some((_, id, duty)) = self.judgements.take(now) else { break };
            let Some(claim) = self.ledger.get(id) else { continue };
            let Some(judged) = claim.check_active(now) else { continue };
            match (judged, duty) {
                (Err(_), _) => {
                    tell_loss(&claim, (!claim.is_renewal_stopped()).then_some(NOT_ANSWERED))
                }
                (Ok(until), Duty::Alarm) => {
                    alarm(&claim, now, until).into_iter().for_each(|due| self.enter(due));
                }
                (Ok(until), _) => self.enter((until, id, duty)),
            }
        }
    }

    /// Finds out which locks are to be renewed by now, or so soon that they may go along. These are no more than one batch
    /// takes: else what was just renewed, and soon ends, would go along again and again with those that wait.
    fn sort_out(&mut self, now: Instant) {
        for _ in 0..MOST_AT_A_TIME {
            let has_room = (1..LARGEST_BATCH).contains(&self.urgent.len());
            let until = if has_room { now + QUANTUM } else { now };
            let Some((_, id, _)) = self.renewals.take(until) else { break };
            let Some(claim) = self.ledger.get(id) else { continue };
            match claim.check_active(now) {
                Some(Ok(until)) => drop(self.urgent.insert((until, id), claim)),
                Some(Err(_)) => tell_loss(&claim, Some(NOT_RUN)),
                None => {}
            }
        }
    }
}

/// Extends locks that were `due`, in one write for each node, and puts back the keys that a minority has lost.
async fn renew(
    nodes: Arc<Quorum>,
    mut items: Vec<Renewing>,
    due: Instant,
    back: mpsc::UnboundedSender<BatchEvent>,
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
            item.round = nodes.post(&item.claim, 0..nodes.len(), touch, sent, WriteMode::Later);
        }
        nodes.flush();
        nodes.attend(tell_each(nodes.needed(), &items, &back), None).await;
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
async fn tell_each(quorum: usize, items: &[Renewing], back: &mpsc::UnboundedSender<BatchEvent>) {
    let mut is_answered = false;
    let mut open: Vec<&Renewing> = items.iter().collect();
    while let Some(first) = open.first() {
        // Whether it is certain by then is looked at next.
        let _in_time = timeout(LONGEST_LOOK, first.claim.wait(first.question())).await;
        let mut due = Vec::new();
        open.retain(|item| {
            let is_certain = item.claim.read(|state| {
                let is_certain = state.is_met(item.question());
                is_answered |= is_certain && state.reached(item.round) >= quorum;
                is_certain
            });
            if is_certain {
                item.conclude(quorum, &mut due);
            }
            !is_certain
        });
        // The schedule is gone only if the whole task is.
        let _sent = back.send(BatchEvent::Due(due));
    }
    let _sent = back.send(BatchEvent::Over { locks: items.len(), is_answered });
}

struct Renewing {
    claim: Arc<Claim>,
    extension: Extension,
    /// The deadline before this renewal: what is put back must be sent before it.
    deadline: Instant,
    round: u32,
}

impl Renewing {
    fn touch(&self, mode: TouchMode) -> Command {
        self.claim.touch_command(self.extension.ttl, mode)
    }

    fn question(&self) -> Condition {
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
        nodes.hear(claim, Condition::RoundComplete { round: self.round }, None).await;
        // Rule 5: the deadline of before the round. After it, a contender that found the lock ended may have taken it elsewhere,
        // and a key put back would be in its way.
        let is_in_time = clock::now() < self.deadline;
        if !self.is_confirmed(nodes.needed()) || !is_in_time || claim.check_valid().is_err() {
            return;
        }
        let gone = claim.take_nodes_to_heal();
        for node in &gone {
            tracing::debug!(
                target: targets::LOCK,
                key = claim.key(),
                node = nodes.node(*node).name(),
                "lock restored"
            );
        }
        if !gone.is_empty() {
            nodes.ask(claim, gone, self.touch(TouchMode::Heal), clock::now());
        }
    }

    /// Tells how the renewal went, and adds what is due for the lock from now on.
    fn conclude(&self, quorum: usize, due: &mut Vec<Due>) {
        let claim = &self.claim;
        // This is read before the deadline, which a late yes may move.
        let is_confirmed = self.is_confirmed(quorum);
        let now = clock::now();
        let Some(judged) = claim.check_active(now) else { return };
        let Ok(until) = judged else { return tell_loss(claim, Some(NOT_ANSWERED)) };
        if until < self.deadline {
            due.push((until, claim.id, Duty::Deadline));
        }
        if is_confirmed {
            return due.extend(self.succeed(until, now).map(|next| (next, claim.id, Duty::Renew)));
        }
        let is_first_failure = claim.last_renewal_failure().is_none();
        due.push((self.fail(until, now), claim.id, Duty::Renew));
        if is_first_failure {
            due.extend(claim.final_warning_at().map(|alarm| (alarm, claim.id, Duty::Alarm)));
        }
    }

    /// Tells the owner that the lock is renewed. Returns when the next renewal is due, if there is to be one.
    fn succeed(&self, until: Instant, now: Instant) -> Option<Instant> {
        let claim = &self.claim;
        claim.clear_renewal_failures();
        metrics::record_renewed(claim.label, self.deadline.saturating_duration_since(now));
        tell(claim, || RenewalEvent::Renewed {
            key: claim.key().to_owned(),
            valid_until: clock::to_tokio(until),
        });
        if self.extension.is_last {
            tell_stop(claim, until);
            return None;
        }
        next_renewal(claim, now)
    }

    /// Tells the owner that the renewal has failed. Returns when to try again.
    fn fail(&self, until: Instant, now: Instant) -> Instant {
        let claim = &self.claim;
        metrics::record_renewal_failure(claim.label);
        let failed = claim.read(|state| state.summary(self.round));
        let remaining = until.saturating_duration_since(now);
        if claim.record_renewal_failure(failed.clone()) {
            tell_failed(claim, failed, remaining);
        }
        // The last of the TTL must not see hundreds of attempts.
        now + (remaining / 10).max(claim.ttl() / 50).clamp(SHORTEST_PAUSE, LONGEST_NAP)
    }
}

/// Tells that the renewals fail, if they still do, shortly before the lock ends. Returns when to look again, if it was
/// extended meanwhile.
fn alarm(claim: &Claim, now: Instant, until: Instant) -> Option<Due> {
    let alarm = claim.final_warning_at()?;
    if alarm > now {
        return claim.last_renewal_failure().map(|_| (alarm, claim.id, Duty::Alarm));
    }
    if let Some(failed) = claim.take_final_warning() {
        tell_failed(claim, failed, until.saturating_duration_since(now));
    }
    None
}

fn next_renewal(claim: &Claim, now: Instant) -> Option<Instant> {
    claim.renewal_due_at(claim.renewal()?, now)
}

#[derive(Debug, Default)]
struct Agenda {
    entries: BTreeSet<Due>,
    /// Up to here it was swept.
    swept: Option<Due>,
}

impl Agenda {
    fn enter(&mut self, due: Due) {
        self.entries.insert(due);
    }

    /// When the first is due.
    fn next(&self) -> Option<Instant> {
        self.entries.first().map(|(at, ..)| *at)
    }

    /// Takes the first, if it is due by then.
    fn take(&mut self, until: Instant) -> Option<Due> {
        self.next().filter(|at| *at <= until)?;
        self.entries.pop_first()
    }

    /// Drops what is about locks that are gone, and may have hours to go. Each call goes through a few entries: as long as
    /// there is one call for each new entry, no more than half of them are such.
    fn sweep(&mut self, is_gone: impl Fn(u64) -> bool) {
        for _ in 0..SWEPT_AT_A_TIME {
            let start = self.swept.map_or(Unbounded, Excluded);
            self.swept = self.entries.range((start, Unbounded)).next().copied();
            if let Some(due) = self.swept.filter(|(_, id, _)| is_gone(*id)) {
                self.entries.remove(&due);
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
