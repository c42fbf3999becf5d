//! Reports why `redlatch run` or `redlatch lead` is still waiting for the lock: the current holder, or an outage.
//!
//! On a terminal the holder is shown in a status line.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use redlatch::LockManager;
use tokio::time::{Instant, sleep};

use super::{
    event::{Event, reader_refusal},
    format,
    holder::HolderInfo,
    reporter::Reporter,
};
use crate::enclosing::EnclosingLocks;

/// Waits shorter than this are not reported.
const INITIAL_DELAY: Duration = Duration::from_millis(300);

/// How often the holder is read from the servers.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// How often the status line is redrawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

/// How often the same holder is reported again when there is no status line.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// How long an outage must last to be reported. With the default `outage_patience` and no `--wait`, `redlatch run` has
/// failed by then, so it prints only the error.
const OUTAGE_REPORT_DELAY: Duration = Duration::from_secs(5);

/// Reports the holder during a wait: in the status line on a terminal, and otherwise with one line per holder.
#[derive(Debug)]
pub(crate) struct Progress<'a> {
    manager: &'a LockManager,
    /// The lock's key, or the keys of a semaphore's first permits. Never empty.
    keys: Vec<String>,
    reporter: &'a Reporter,
    /// Whether this process waits for a shared lock.
    is_reader: bool,
    /// Whether a holder or an outage has been reported.
    has_reported: AtomicBool,
    enclosing: EnclosingLocks,
    /// Whether the warning about an enclosing lock has been printed.
    has_warned: AtomicBool,
}

/// The holder found by the last poll.
#[derive(Clone, Debug)]
struct Blocker {
    key: String,
    holder: HolderInfo,
    /// Why this process cannot join the holders, if it is a reader like them.
    reader_refusal: Option<&'static str>,
    /// `None` if the key has no expiry.
    expires_at: Option<Instant>,
    /// Whether this process has to wait for the lock of an enclosing process.
    is_enclosing: bool,
}

/// Tracks an outage, so that its start and its end are each reported once.
#[derive(Debug, Default)]
struct OutageTracker {
    started_at: Option<Instant>,
    /// Whether the start of the outage has been reported.
    is_reported: bool,
}

impl<'a> Progress<'a> {
    pub(crate) fn new(manager: &'a LockManager, keys: Vec<String>, reporter: &'a Reporter) -> Self {
        Self {
            manager,
            keys,
            reporter,
            is_reader: false,
            has_reported: AtomicBool::new(false),
            enclosing: EnclosingLocks::from_env(),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Sets whether this process waits for a shared lock, in which case other readers are not what it waits for.
    pub(crate) const fn for_reader(mut self, is_reader: bool) -> Self {
        self.is_reader = is_reader;
        self
    }

    pub(crate) fn has_reported(&self) -> bool {
        self.has_reported.load(Ordering::Relaxed)
    }

    /// Polls and reports the holder until the future is dropped, or `stop_reason` returns a reason to stop waiting.
    /// The caller must poll its acquire before this future.
    pub(crate) async fn run<T>(&self, stop_reason: impl Fn(&HolderInfo) -> Option<T>) -> T {
        let started_at = Instant::now();
        let mut last_report: Option<(String, Instant)> = None;
        let mut outage = OutageTracker::default();
        sleep(INITIAL_DELAY).await;
        loop {
            let blockers = self.blockers().await;
            let polled_at = Instant::now();
            self.warn_once_if_enclosing(&blockers, "this wait may never end");
            let current = blockers
                .into_iter()
                .min_by_key(|blocker| (blocker.expires_at.is_none(), blocker.expires_at));
            if let Some(reason) = current.as_ref().and_then(|current| stop_reason(&current.holder))
            {
                return reason;
            }
            if let Some(blocker) = &current {
                self.has_reported.store(true, Ordering::Relaxed);
                let summary = blocker.holder.summary();
                let is_repeat = last_report.as_ref().is_some_and(|(last, reported_at)| {
                    *last == summary && reported_at.elapsed() < REMINDER_INTERVAL
                });
                if !is_repeat && !self.reporter.has_status_line() {
                    last_report = Some((summary, polled_at));
                    self.reporter.emit(&blocker.event());
                }
            }
            while polled_at.elapsed() < POLL_INTERVAL {
                outage.update(self);
                if self.reporter.has_status_line() {
                    let waited = format::short_duration(started_at.elapsed());
                    let event = current.as_ref().map(Blocker::event);
                    let line = event.map(|event| format!("{event} (waited {waited})"));
                    self.reporter.set_status_line(line);
                }
                sleep(REDRAW_INTERVAL).await;
            }
        }
    }

    /// Warns if the request has given up on an enclosing lock, unless its wait has already caused a warning.
    pub(crate) async fn on_refused(&self) {
        if !self.enclosing.is_empty() {
            self.warn_once_if_enclosing(&self.blockers().await, "this command is skipped");
        }
    }

    fn warn_once_if_enclosing(&self, blockers: &[Blocker], consequence: &str) {
        if let Some(blocker) = blockers.iter().find(|blocker| blocker.is_enclosing)
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            let key = format::printable(&blocker.key);
            let message = format!(
                "{key} is held by an enclosing redlatch, which keeps it until its command ends: {consequence}"
            );
            self.reporter.emit(&Event::Warning { message });
        }
    }

    /// The keys that are held. Errors are ignored here, because the acquire itself reports them.
    async fn blockers(&self) -> Vec<Blocker> {
        let inspect = async |key: &String| {
            let status = self.manager.inspect(key).await.ok()?;
            let holder = HolderInfo::from_status(&status)?;
            let remaining = holder.expires_in_ms.map(Duration::from_millis);
            let may_join = self.is_reader && holder.is_shared();
            Some(Blocker {
                key: key.clone(),
                expires_at: remaining.map(|remaining| Instant::now() + remaining),
                reader_refusal: may_join.then(|| reader_refusal(&status)),
                is_enclosing: !may_join && self.enclosing.has_holder(&status),
                holder,
            })
        };
        join_all(self.keys.iter().map(inspect)).await.into_iter().flatten().collect()
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        self.reporter.set_status_line(None);
    }
}

impl Blocker {
    fn event(&self) -> Event {
        let remaining =
            self.expires_at.map(|expires_at| expires_at.saturating_duration_since(Instant::now()));
        let mut holder = self.holder.clone();
        holder.expires_in_ms = remaining.map(format::millis);
        Event::Waiting {
            key: self.key.clone(),
            holding: holder,
            reader_refusal: self.reader_refusal,
        }
    }
}

impl OutageTracker {
    /// Reports an outage once it has lasted for `OUTAGE_REPORT_DELAY`, and then its end.
    fn update(&mut self, progress: &Progress<'_>) {
        let key = &progress.keys[0];
        let Some(error) = progress.manager.outage(key) else {
            if self.is_reported {
                progress.reporter.emit(&Event::Reachable { key: key.clone() });
            }
            *self = Self::default();
            return;
        };
        let started_at = *self.started_at.get_or_insert_with(Instant::now);
        if !self.is_reported && started_at.elapsed() >= OUTAGE_REPORT_DELAY {
            self.is_reported = true;
            progress.has_reported.store(true, Ordering::Relaxed);
            let message = format::error_chain(&error);
            progress.reporter.emit(&Event::Unreachable { key: key.clone(), message });
        }
    }
}
