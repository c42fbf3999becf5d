//! What a claim knows of its renewals: when the next is due, what it sends, and how the last has fared.
//!
//! Failing: why the renewals of a lock fail, and when that is told again.

use std::{collections::BTreeSet, error::Error as _, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    Claim,
    command::{Command, Touch},
    lease::{Extension, Held},
    options::Renewal,
    tally::Shortage,
};
use crate::{
    error::NodeError,
    rt::{clock, lock},
};

const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// What says something else each time is not told each time.
const MOST_CAUSES: usize = 16;

impl Claim {
    /// How the lock is renewed, if it is.
    pub(crate) fn renewal(&self) -> Option<&Renewal> {
        self.renewal.get().map(|renewal| &**renewal)
    }

    /// Wishes the lock to be renewed, unless it is already.
    pub(crate) fn renew_by(&self, renewal: Arc<Renewal>) {
        self.renewal.get_or_init(|| renewal);
    }

    /// When the lock is due to be renewed, if `renewal` is how.
    pub(crate) fn due_by(&self, renewal: &Renewal, now: Instant) -> Option<Instant> {
        let (ttl, valid_until) = self.held(|held| (held.ttl, held.valid_until))?;
        let valid = self.drift.usable(ttl);
        // The time counts from when the TTL was asked for. The answer may have come much later.
        let extended_at = valid_until.checked_sub(valid)?.min(now);
        Some(renewal.next(extended_at, ttl, valid))
    }

    /// For how long a renewal extends the lock from `now` on. `None`: it may be held no longer than it is.
    pub(crate) fn next_extension(&self, now: Instant) -> Option<Extension> {
        let Some(max_hold) = self.renewal().and_then(|renewal| renewal.max_hold) else {
            return Some(Extension { ttl: self.ttl(), is_last: false });
        };
        self.held(|held| held.last_extension(now, max_hold, self.drift))?
    }

    /// The command that extends the lock.
    pub(crate) fn touch(&self, ttl: Duration, mode: Touch) -> Command {
        self.expect_until(clock::now(), ttl);
        Command::Touch { ttl: Some(ttl), token: self.fencing_token().get(), mode }
    }

    /// The nodes from which the key is gone and where it may be put back. From here on they may hold it again.
    pub(crate) fn heal_where_gone(&self) -> Vec<usize> {
        let mut state = lock(&self.state);
        let ballots = state.ballots.iter_mut().enumerate();
        ballots.filter_map(|(node, ballot)| ballot.vote.heal().then_some(node)).collect()
    }

    /// Notes that a renewal succeeded.
    pub(crate) fn renewed(&self) {
        lock(&self.state).failing = None;
    }

    /// Notes that a renewal failed. Returns whether that is to be told.
    pub(crate) fn note_failed(&self, failed: Shortage) -> bool {
        let mut state = lock(&self.state);
        let now = clock::now();
        let is_near_end = state.held.as_ref().is_some_and(|held| held.alarm() <= now);
        let failing = state.failing.get_or_insert_with(|| Failing::new(failed.clone(), now).into());
        failing.note(failed, now, is_near_end)
    }

    /// The failure of the last renewal, if that is to be told again before the lock ends.
    pub(crate) fn last_warning(&self) -> Option<Shortage> {
        let mut state = lock(&self.state);
        let failing = state.failing.as_mut()?;
        failing.is_due(clock::now(), true).then(|| failing.last())
    }

    /// Why the last renewal failed, if it did.
    pub(crate) fn failed(&self) -> Option<Shortage> {
        lock(&self.state).failing.as_ref().map(|failing| failing.last())
    }

    /// When it is told for the last time that the renewals fail.
    pub(crate) fn alarm(&self) -> Option<Instant> {
        self.held(Held::alarm)
    }

    /// Whether the lock is not renewed any more.
    pub(crate) fn is_stopped(&self) -> bool {
        self.held(|held| held.is_stopped) == Some(true)
    }

    /// Notes that the lock is not renewed any more. Returns whether that is new.
    pub(crate) fn stop(&self) -> bool {
        let mut state = lock(&self.state);
        state.held.as_mut().is_some_and(|held| !std::mem::replace(&mut held.is_stopped, true))
    }
}

/// The renewals that have failed since one succeeded.
#[derive(Debug)]
pub(super) struct Failing {
    last: Shortage,
    /// What went wrong so far, node by node, in words.
    causes: BTreeSet<String>,
    /// When it is told again, if nothing new happens.
    next: Instant,
    pause: Duration,
    is_end_told: bool,
}

impl Failing {
    pub(super) fn new(first: Shortage, now: Instant) -> Self {
        let causes = BTreeSet::new();
        Self { last: first, causes, next: now, pause: FIRST_PAUSE, is_end_told: false }
    }

    pub(super) fn last(&self) -> Shortage {
        self.last.clone()
    }

    /// Notes one more failure. Returns whether it is to be told: what is new at once, what is known now and then.
    pub(super) fn note(&mut self, failed: Shortage, now: Instant, is_near_end: bool) -> bool {
        let known = self.causes.len();
        if known < MOST_CAUSES {
            self.causes.extend(failed.errors.iter().map(cause));
        }
        let is_new = self.causes.len() > known;
        self.last = failed;
        let is_due = self.is_due(now, is_near_end);
        if is_new || is_due {
            self.next = now + self.pause;
            self.pause *= 2;
        }
        is_new || is_due
    }

    /// Whether it is time to tell what is known: at doubling intervals, and once near the end.
    pub(super) fn is_due(&mut self, now: Instant, is_near_end: bool) -> bool {
        let was_told = std::mem::replace(&mut self.is_end_told, is_near_end);
        if is_near_end { !was_told } else { now >= self.next }
    }
}

fn cause(error: &NodeError) -> String {
    let words = error.source().map(ToString::to_string).unwrap_or_default();
    format!("{}: {words}", error.node())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(words: &'static str) -> Shortage {
        let node = NodeError::new(&"a:1".into(), std::io::Error::other(words));
        Shortage { needed: 1, reached: 0, errors: vec![node], unheard: 0 }
    }

    /// The tenths of a second after the first failure at which something is told, of failures each tenth of a second.
    fn told(tenths: u32, words: impl Fn(u32) -> &'static str, end: u32) -> Vec<u32> {
        let start = Instant::now();
        let mut failing = Failing::new(failed(words(0)), start);
        let mut note = |&tenth: &u32| {
            let now = start + Duration::from_millis(100) * tenth;
            failing.note(failed(words(tenth)), now, tenth >= end)
        };
        (0..tenths).filter(|tenth| note(tenth)).collect()
    }

    #[test]
    fn what_is_known_is_told_at_doubling_intervals() {
        assert_eq!(told(400, |_| "no route", 999), [0, 10, 30, 70, 150, 310]);
    }

    #[test]
    fn a_new_cause_is_told_at_once_and_an_old_one_is_not_new() {
        let words = |tenth| if tenth % 2 == 1 { "loading" } else { "no route" };
        assert_eq!(told(12, words, 999), [0, 1]);
        assert_eq!(
            told(30, |tenth| if tenth < 5 { "loading" } else { "no route" }, 999),
            [0, 5, 25]
        );
    }

    #[test]
    fn the_end_is_told_once() {
        assert_eq!(told(100, |_| "no route", 20), [0, 10, 20]);
    }

    #[test]
    fn causes_without_end_are_not_told_each_time() {
        let words = |tenth: u32| -> &'static str { format!("for another {tenth}").leak() };
        let told = told(400, words, 999);
        assert_eq!(told.len(), MOST_CAUSES, "{told:?}");
    }
}
