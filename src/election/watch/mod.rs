//! [`LeaderWatch`]: polls an election's lock and receives its release notices, to report changes of leader.

use std::{fmt, sync::Arc, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    Election,
    leader::Leader,
    tracker::{LeaderTracker, PollOutcome},
};
use crate::{
    engine::{queue::observers::ReleaseReceiver, quorum::Subscriptions},
    error::{Error, Result},
    inspect::LockStatus,
    rt, targets,
    types::{backoff::Backoff, retry::jitter, token::FencingToken},
};

/// Release notices with a higher token carry no term: they come from a cancelled attempt or an unfenced lock.
const MAX_TERM: u64 = 9_000_000_000_000_000;
/// Delay between a leader's expiry and the next poll. Redis rounds TTLs to milliseconds, and waiters need about as
/// long.
const EXPIRY_MARGIN: Duration = Duration::from_millis(5);
const MIN_DELAY: Duration = Duration::from_millis(1);
const INITIAL_DELAY: Duration = Duration::from_millis(8);

/// Reports each change of leader: see [`Election::observe`](super::Election::observe).
///
/// The watch polls every third of the TTL, when the leader's lock is due to expire, and immediately after it receives
/// notice of a resignation. Terms only grow, unless the nodes have lost their data. A vacancy between two leaders may
/// be skipped, but a leader whose resignation notice arrives is never skipped. If that leader resigned before it was
/// polled, its [name](Leader::name) is unknown.
pub struct LeaderWatch {
    election: Election,
    /// Created by the first call of `changed`.
    listener: Option<Listener>,
    tracker: LeaderTracker,
    current: Option<Leader>,
    /// When to poll next. `None` means immediately.
    next_poll: Option<Instant>,
    /// The poll in flight. It runs in its own task and survives the cancellation of `changed`, so that a caller whose
    /// timeout is shorter than a poll still gets results.
    pending_poll: Option<PendingPoll>,
    /// Number of consecutive polls that found no confirmed leader or reached no majority. Drives the backoff.
    empty_polls: u32,
}

struct Listener {
    releases: ReleaseReceiver,
    subscriptions: Subscriptions,
}

struct PendingPoll {
    started: Instant,
    /// The poll's result and the time at which it finished.
    result: oneshot::Receiver<(Result<LockStatus>, Instant)>,
}

impl LeaderWatch {
    pub(super) fn new(election: Election) -> Self {
        Self {
            election,
            listener: None,
            tracker: LeaderTracker::new(),
            current: None,
            next_poll: None,
            pending_poll: None,
            empty_polls: 0,
        }
    }

    /// Returns the leader that [`changed`](Self::changed) reported last.
    #[must_use]
    pub fn current(&self) -> Option<Leader> {
        self.current.clone()
    }

    /// Waits until the state differs from the one returned last: there is another leader, or none. The first call
    /// returns the current leader, or waits for one.
    ///
    /// It waits through outages of any length.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for a name that is not a valid key or a TTL out of range, [`Error::Closed`] once the manager
    /// is closed.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::single("redis://127.0.0.1").build()?;
    /// let mut watch = manager.election("scheduler").observe();
    /// loop {
    ///     match watch.changed().await? {
    ///         Some(leader) => println!("{:?} leads in term {}", leader.name(), leader.term()),
    ///         None => println!("nobody leads"),
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn changed(&mut self) -> Result<Option<Leader>> {
        self.subscribe()?;
        loop {
            if let Some(change) = self.tracker.changes.pop_front() {
                self.current.clone_from(&change);
                return Ok(change);
            }
            if self.pending_poll.is_none() {
                self.wait_for_next_poll().await;
                self.next_poll = None;
                self.drain_releases();
                self.pending_poll = Some(PendingPoll::spawn(&self.election));
            }
            let Some(PendingPoll { started, result }) = &mut self.pending_poll else { continue };
            // Limit the wait, because the runtime of the poll task may have shut down or may not be driven.
            let deadline = *started + self.election.engine.settings.node_timeout.saturating_mul(3);
            let started = *started;
            let result = timeout_at(deadline, result).await;
            self.pending_poll = None;
            let Ok(Ok((status, finished))) = result else {
                self.schedule_retry();
                continue;
            };
            match status {
                // The result is stale, because `changed` was not called for a long time. Poll again.
                Ok(_) if finished.elapsed() > self.election.options.ttl / 3 => {}
                Ok(status) => {
                    self.tracker.init_baseline(&status);
                    let term_before = self.tracker.highest_term;
                    let was_notified = self.drain_releases();
                    // Discard the result if a newer leader resigned during the poll: the polled leader may be older.
                    if self.tracker.highest_term == term_before {
                        self.on_poll(&status, started);
                    }
                    self.next_poll = self.next_poll.filter(|_| !was_notified);
                }
                Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error),
                Err(error) => {
                    tracing::debug!(
                        target: targets::ELECTION,
                        key = &*self.election.name,
                        %error,
                        "could not find out who leads"
                    );
                    self.schedule_retry();
                }
            }
        }
    }

    fn subscribe(&mut self) -> Result<()> {
        if self.listener.is_some() {
            return Ok(());
        }
        let Election { engine, name, .. } = &self.election;
        let key = Arc::new(engine.key(name.clone(), engine.settings.fencing(false))?);
        engine.settings.check_ttl(self.election.options.ttl)?;
        engine.check_runtime()?;
        engine.check_open()?;
        engine.ensure_task();
        let releases = engine.queues.observe(key.name.clone());
        self.listener = Some(Listener {
            releases,
            subscriptions: engine.quorum.subscribe(std::slice::from_ref(&key)),
        });
        Ok(())
    }

    /// Waits until the next poll is due or a notice arrives.
    async fn wait_for_next_poll(&self) {
        let (Some(next_poll), Some(listener)) = (self.next_poll, &self.listener) else { return };
        listener.subscriptions.ensure_task();
        tokio::select! {
            biased;
            () = listener.releases.wait() => {}
            () = sleep_until(next_poll) => {}
        }
    }

    /// Passes the received resignations to the tracker, including those of leaders that no poll has seen. Returns
    /// whether a notice arrived, which calls for a new poll.
    fn drain_releases(&mut self) -> bool {
        let Some(listener) = &self.listener else { return false };
        let mut pending = listener.releases.take();
        pending.released.sort_unstable();
        for term in pending.released.into_iter().filter(|term| *term <= MAX_TERM) {
            self.tracker.on_resigned(FencingToken::new(term));
        }
        pending.notified
    }

    /// Passes the result of a poll that began at `started` to the tracker, and schedules the next poll.
    fn on_poll(&mut self, status: &LockStatus, started: Instant) {
        let ttl = self.election.options.ttl;
        match self.tracker.on_poll(status, started, ttl) {
            PollOutcome::Unchanged | PollOutcome::NewLeader => {
                let until_expiry = status.expires_in().unwrap_or(ttl).saturating_add(EXPIRY_MARGIN);
                self.empty_polls = 0;
                self.next_poll = Some(Instant::now() + until_expiry.min(ttl / 3));
            }
            PollOutcome::LeaderGone => {
                self.empty_polls = 0;
                self.schedule_retry();
            }
            PollOutcome::Unconfirmed | PollOutcome::NoLeader => self.schedule_retry(),
        }
    }

    /// Schedules an early poll, because an election may be in progress. The delay backs off to a third of the TTL.
    fn schedule_retry(&mut self) {
        let backoff = Backoff { initial: INITIAL_DELAY, max: self.election.options.ttl / 3 };
        let delay = backoff.delay(self.empty_polls).max(MIN_DELAY);
        self.empty_polls = self.empty_polls.saturating_add(1);
        self.next_poll = Some(Instant::now() + delay - jitter(delay / 4));
    }
}

impl PendingPoll {
    fn spawn(election: &Election) -> Self {
        let (sender, result) = oneshot::channel();
        let election = election.clone();
        let started = Instant::now();
        if let Some(runtime) = election.engine.settings.background.runtime() {
            rt::spawn(&runtime, async move {
                // The watch may have been dropped, or may have timed out.
                let _sent = sender.send((election.fetch_status().await, Instant::now()));
            });
        }
        Self { started, result }
    }
}

impl fmt::Debug for LeaderWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderWatch")
            .field("name", &self.election.name)
            .field("current", &self.current)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
