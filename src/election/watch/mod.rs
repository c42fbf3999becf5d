//! Watching who leads.

use std::{fmt, sync::Arc, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    Election,
    leader::Leader,
    tracker::{Succession, Verdict},
};
use crate::{
    engine::{queue::observers::ReleaseReceiver, quorum::Subscriptions},
    error::{Error, Result},
    inspect::LockStatus,
    rt, targets,
    types::{
        retry::{doubled, jitter},
        token::FencingToken,
    },
};

/// What is released under a higher number had no term: an attempt that was given up, or an unfenced lock.
const HIGHEST_TERM: u64 = 9_000_000_000_000_000;
/// Redis counts in whole milliseconds, and those who wait are as quick.
const EXPIRED: Duration = Duration::from_millis(5);
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
const FIRST_PAUSE: Duration = Duration::from_millis(8);

/// Tells of each change of leader: see [`Election::observe`](super::Election::observe).
///
/// It looks each third of the TTL, or when the leader's time is over, and at once when it hears that a leader has resigned.
/// Terms only grow, unless the nodes have lost their memory. A vacancy between two leaders may be skipped, a leader whose
/// resignation is heard is not: of one that resigned before it was looked at, the [name](Leader::name) is unknown.
pub struct LeaderWatch {
    election: Election,
    /// There once somebody has asked.
    listening: Option<Listening>,
    succession: Succession,
    told: Option<Leader>,
    /// When to look next; `None`: now.
    next: Option<Instant>,
    /// It is looking. That goes on where the caller stops to wait for it, so that a caller who never waits for long learns
    /// of what takes longer.
    look: Option<Inspection>,
    /// The looks in a row that found nobody, or no majority.
    in_vain: u32,
}

struct Listening {
    hearing: ReleaseReceiver,
    subscriptions: Subscriptions,
}

struct Inspection {
    asked: Instant,
    /// What was seen, and when.
    seen: oneshot::Receiver<(Result<LockStatus>, Instant)>,
}

impl LeaderWatch {
    pub(super) fn new(election: Election) -> Self {
        Self {
            election,
            listening: None,
            succession: Succession::new(),
            told: None,
            next: None,
            look: None,
            in_vain: 0,
        }
    }

    /// Returns who leads, as far as was told last.
    #[must_use]
    pub fn current(&self) -> Option<Leader> {
        self.told.clone()
    }

    /// Waits for another state than that which was told last: another leader, or none. The first call gives the present leader,
    /// or waits for one.
    ///
    /// It waits through outages of any length.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for a name that cannot be a key or a TTL that no leader can have, [`Error::Closed`] once the manager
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
        self.listen()?;
        loop {
            if let Some(change) = self.succession.changes.pop_front() {
                self.told.clone_from(&change);
                return Ok(change);
            }
            if self.look.is_none() {
                self.rest().await;
                self.next = None;
                self.hear();
                self.look = Some(Inspection::begin(&self.election));
            }
            let Some(Inspection { asked, seen }) = &mut self.look else { continue };
            // Its runtime may have ended, or rest.
            let end = *asked + self.election.keeper.settings.node_timeout.saturating_mul(3);
            let asked = *asked;
            let seen = timeout_at(end, seen).await;
            self.look = None;
            let Ok(Ok((status, at))) = seen else {
                self.look_soon();
                continue;
            };
            match status {
                // Nobody has asked for long.
                Ok(_) if at.elapsed() > self.election.options.ttl / 3 => {}
                Ok(status) => {
                    self.succession.begin_at(&status);
                    let before = self.succession.term;
                    let is_news = self.hear();
                    // A leader that came and went meanwhile may have led after the one who is seen.
                    if self.succession.term == before {
                        self.note(&status, asked);
                    }
                    self.next = self.next.filter(|_| !is_news);
                }
                Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error),
                Err(error) => {
                    tracing::debug!(
                        target: targets::ELECTION,
                        key = &*self.election.name,
                        %error,
                        "could not find out who leads"
                    );
                    self.look_soon();
                }
            }
        }
    }

    fn listen(&mut self) -> Result<()> {
        if self.listening.is_some() {
            return Ok(());
        }
        let Election { keeper, name, .. } = &self.election;
        let key = Arc::new(keeper.key(name.clone(), keeper.settings.fencing(false))?);
        keeper.settings.check_ttl(self.election.options.ttl)?;
        keeper.check_runtime()?;
        keeper.check_open()?;
        keeper.ensure_task();
        let hearing = keeper.queues.observe(key.name.clone());
        self.listening = Some(Listening {
            hearing,
            subscriptions: keeper.quorum.subscribe(std::slice::from_ref(&key)),
        });
        Ok(())
    }

    /// Waits until it is time to look, or something is heard.
    async fn rest(&self) {
        let (Some(next), Some(listening)) = (self.next, &self.listening) else { return };
        listening.subscriptions.ensure_task();
        tokio::select! {
            biased;
            () = listening.hearing.wait() => {}
            () = sleep_until(next) => {}
        }
    }

    /// Takes note of leaders that have resigned, also of those that nobody has looked at meanwhile. Returns whether there is
    /// a reason to look.
    fn hear(&mut self) -> bool {
        let Some(listening) = &self.listening else { return false };
        let mut news = listening.hearing.take();
        news.released.sort_unstable();
        for term in news.released.into_iter().filter(|term| *term <= HIGHEST_TERM) {
            self.succession.note_resigned(FencingToken::new(term));
        }
        news.notified
    }

    /// Takes note of what a look has shown that was begun then, and plans the next.
    fn note(&mut self, status: &LockStatus, asked: Instant) {
        let ttl = self.election.options.ttl;
        match self.succession.note(status, asked, ttl) {
            Verdict::Same | Verdict::New => {
                let until_end = status.expires_in().unwrap_or(ttl).saturating_add(EXPIRED);
                self.in_vain = 0;
                self.next = Some(Instant::now() + until_end.min(ttl / 3));
            }
            Verdict::Gone => {
                self.in_vain = 0;
                self.look_soon();
            }
            Verdict::Doubtful | Verdict::Nobody => self.look_soon(),
        }
    }

    /// Looks again after a pause that grows to a third of the TTL: somebody may be elected at this moment.
    fn look_soon(&mut self) {
        let third = self.election.options.ttl / 3;
        let pause = doubled(FIRST_PAUSE, self.in_vain).min(third).max(SHORTEST_PAUSE);
        self.in_vain = self.in_vain.saturating_add(1);
        self.next = Some(Instant::now() + pause - jitter(pause / 4));
    }
}

impl Inspection {
    fn begin(election: &Election) -> Self {
        let (tell, seen) = oneshot::channel();
        let election = election.clone();
        let asked = Instant::now();
        if let Some(runtime) = election.keeper.settings.background.runtime() {
            rt::spawn(&runtime, async move {
                // Nobody may want to know any more.
                let _told = tell.send((election.look().await, Instant::now()));
            });
        }
        Self { asked, seen }
    }
}

impl fmt::Debug for LeaderWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderWatch")
            .field("name", &self.election.name)
            .field("current", &self.told)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
