//! Telling those who wait what is in the way: who holds the lock, or that the servers do not answer.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use redlatch::LockManager;
use tokio::time::{Instant, sleep};

use super::{event::Event, format, holder::Holding, reporter::Reporter};

/// How long to wait in silence.
const PATIENCE: Duration = Duration::from_millis(300);

const LOOK_EVERY: Duration = Duration::from_secs(3);

/// How often a line on the terminal is brought up to date.
const DRAW_EVERY: Duration = Duration::from_millis(500);

/// When to tell of the same holder again.
const REMINDER: Duration = Duration::from_secs(60);

/// How long an outage lasts before it is worth a line. Where `run` gives up by itself, it does so by then.
const LONG_OUTAGE: Duration = Duration::from_secs(5);

/// Tells what is in the way: on a terminal in a line that is kept up to date, else in a line for each holder.
#[derive(Debug)]
pub(crate) struct Progress<'a> {
    manager: &'a LockManager,
    keys: Vec<String>,
    reporter: &'a Reporter,
    has_told: AtomicBool,
}

/// Who is in the way, as it was seen last.
#[derive(Clone, Debug)]
struct Obstacle {
    key: String,
    holding: Holding,
    /// `None`: it has no end.
    ends: Option<Instant>,
}

/// An outage of the servers, as those who wait are told of it.
#[derive(Debug, Default)]
struct Outage {
    began: Option<Instant>,
    is_told: bool,
}

impl<'a> Progress<'a> {
    pub(crate) const fn new(
        manager: &'a LockManager,
        keys: Vec<String>,
        reporter: &'a Reporter,
    ) -> Self {
        Self { manager, keys, reporter, has_told: AtomicBool::new(false) }
    }

    pub(crate) fn has_told(&self) -> bool {
        self.has_told.load(Ordering::Relaxed)
    }

    /// Looks and tells until it is dropped, or the lock is such that `ends` returns why there is no use in waiting.
    pub(crate) async fn tell<T>(&self, ends: impl Fn(&Holding) -> Option<T>) -> T {
        let start = Instant::now();
        let mut told: Option<(Option<String>, Instant)> = None;
        let mut outage = Outage::default();
        sleep(PATIENCE).await;
        loop {
            let seen = self.first_to_end().await;
            let looked = Instant::now();
            if let Some(end) = seen.as_ref().and_then(|seen| ends(&seen.holding)) {
                return end;
            }
            if let Some(obstacle) = &seen {
                self.has_told.store(true, Ordering::Relaxed);
                let by = &obstacle.holding.held_by;
                let is_known =
                    told.as_ref().is_some_and(|(last, at)| last == by && at.elapsed() < REMINDER);
                if !is_known && !self.reporter.is_live() {
                    told = Some((by.clone(), looked));
                    self.reporter.say(&obstacle.event());
                }
            }
            while looked.elapsed() < LOOK_EVERY {
                outage.follow(self);
                if self.reporter.is_live() {
                    let waited = format::span(start.elapsed());
                    let line =
                        seen.as_ref().map(|seen| format!("{} (waited {waited})", seen.event()));
                    self.reporter.show(line);
                }
                sleep(DRAW_EVERY).await;
            }
        }
    }

    /// The lock that ends first, and its holder. Of servers that do not answer the acquire tells.
    async fn first_to_end(&self) -> Option<Obstacle> {
        let look = async |key: &String| {
            let holding = Holding::of(&self.manager.inspect(key).await.ok()?)?;
            let left = holding.expires_in_ms.map(Duration::from_millis);
            Some(Obstacle {
                key: key.clone(),
                ends: left.map(|left| Instant::now() + left),
                holding,
            })
        };
        let held = join_all(self.keys.iter().map(look)).await.into_iter().flatten();
        held.min_by_key(|obstacle| (obstacle.ends.is_none(), obstacle.ends))
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.reporter.show(None);
    }
}

impl Obstacle {
    fn event(&self) -> Event {
        let left = self.ends.map(|end| end.saturating_duration_since(Instant::now()));
        let mut holding = self.holding.clone();
        holding.expires_in_ms = left.map(format::millis);
        Event::Waiting { key: self.key.clone(), holding }
    }
}

impl Outage {
    /// Tells of an outage once it has lasted for a while, and of its end.
    fn follow(&mut self, progress: &Progress<'_>) {
        let key = &progress.keys[0];
        let Some(error) = progress.manager.outage(key) else {
            if self.is_told {
                progress.reporter.say(&Event::Reachable { key: key.clone() });
            }
            *self = Self::default();
            return;
        };
        let began = *self.began.get_or_insert_with(Instant::now);
        if !self.is_told && began.elapsed() >= LONG_OUTAGE {
            self.is_told = true;
            progress.has_told.store(true, Ordering::Relaxed);
            let message = format::chain(&error);
            progress.reporter.say(&Event::Unreachable { key: key.clone(), message });
        }
    }
}
