//! `redlatch watch`: prints a line whenever a lock is acquired, renewed, released or lost.
//!
//! A key can be *kept* after its release: until the minimum hold time is over, or to mark the work as done (`--once`).
//!
//! A shared lock is taken by its first readers and released by its last ones. In between, its readers *change*.

use std::{
    collections::HashMap,
    fmt::{self, Display},
    iter,
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};
use redlatch::{Error, LeaderWatch, LockManager, LockStatus, OwnerToken};
use serde::Serialize;
use tokio::{
    select,
    time::{Instant, sleep_until},
};

use super::inspect;
use crate::{
    args::Options,
    exit::Failure,
    output::{
        self,
        format::{self, printable},
        holder::{self, HoldState, HolderInfo},
        readers::{ReaderInfo, format_names, format_reader_names},
    },
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints every change of the locks. Retries after every error except `Config` and `Closed`, which it returns.
pub(super) async fn watch(
    keys: &[String],
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let keys = with_permits(keys, manager).await;
    let watches = keys.iter().map(|key| watch_one(key, manager, options));
    match try_join_all(watches).await?.pop() {
        Some(never) => match never {},
        None => Ok(0),
    }
}

/// Returns `names`, plus the currently held permits of each name that is a semaphore.
async fn with_permits(names: &[String], manager: &LockManager) -> Vec<String> {
    let permits = join_all(names.iter().map(|name| inspect::held_permits(name, manager))).await;
    let keys = names.iter().zip(permits).flat_map(|(name, permits)| {
        iter::once(name.clone()).chain(permits.into_iter().map(|(key, _)| key))
    });
    keys.collect()
}

async fn watch_one(key: &str, manager: &LockManager, options: &Options) -> Result<!, Failure> {
    let emit = |event: WatchEvent| output::print_report(&WatchLine { key, news: event }, options);
    // The election observer serves only to end the wait early when the lock is released. The holder comes from
    // `inspect`, because not every holder is an election leader.
    let mut releases = manager.election(key).observe();
    let mut previous = None;
    let mut in_outage = false;
    loop {
        let sent_at = Instant::now();
        match manager.inspect(key).await {
            Ok(status) => {
                in_outage = false;
                let snapshot = Snapshot::new(&status, sent_at);
                snapshot.events_since(previous.as_ref()).into_iter().for_each(emit);
                previous = Some(snapshot);
            }
            Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error.into()),
            Err(error) => {
                if !std::mem::replace(&mut in_outage, true) {
                    emit(WatchEvent::Unknown { message: format::error_chain(&error) });
                }
                // Changes during an outage cannot be observed, so start again from a new snapshot.
                previous = None;
            }
        }
        let expires_at = previous
            .as_ref()
            .and_then(|snapshot| snapshot.holder.as_ref()?.expiry)
            .map(|expiry| expiry.latest);
        let next_poll = sent_at + POLL_INTERVAL;
        let next_poll = expires_at
            .filter(|expires_at| *expires_at > Instant::now())
            .map_or(next_poll, |expires_at| next_poll.min(expires_at));
        wait_for_release(next_poll, &mut releases).await?;
    }
}

/// Waits until `next_poll`, or until the observer reports a change.
async fn wait_for_release(next_poll: Instant, releases: &mut LeaderWatch) -> Result<(), Failure> {
    select! {
        change = releases.changed() => change.map(drop).map_err(Failure::from),
        () = sleep_until(next_poll) => Ok(()),
    }
}

/// The state of a lock at one poll.
#[derive(Debug)]
struct Snapshot {
    holder: Option<Holder>,
    observed_at: Instant,
}

/// The holder of a lock at one poll. For a shared lock, that is the reader whose lease ends last.
#[derive(Debug)]
struct Holder {
    owner_token: OwnerToken,
    state: HoldState,
    info: HolderInfo,
    /// Distinguishes two acquisitions with the same owner token.
    fencing_counter: Option<u64>,
    fencing_token: Option<u64>,
    /// `None` if the key has no expiry.
    expiry: Option<ExpiryRange>,
    /// Empty unless the lock is shared.
    readers: Vec<Reader>,
}

/// A reader of a shared lock at one poll.
#[derive(Debug)]
struct Reader {
    owner_token: OwnerToken,
    label: String,
    expiry: ExpiryRange,
}

/// Bounds on when a lock expires. The server measured the remaining time at an unknown point during the request.
#[derive(Clone, Copy, Debug)]
struct ExpiryRange {
    earliest: Instant,
    latest: Instant,
}

impl ExpiryRange {
    fn is_later_than(self, other: Self) -> bool {
        self.earliest > other.latest
    }

    fn may_have_passed(self, now: Instant) -> bool {
        self.earliest <= now
    }
}

impl Snapshot {
    /// `started` is when the request that returned `status` was sent.
    fn new(status: &LockStatus, sent_at: Instant) -> Self {
        let observed_at = Instant::now();
        let state = HoldState::from_status(status);
        let expiry = |status: &LockStatus| {
            status.expires_in().map(|remaining| ExpiryRange {
                earliest: sent_at + remaining,
                latest: observed_at + remaining,
            })
        };
        let reader = |status: &LockStatus| {
            Some(Reader {
                owner_token: status.owner_token()?.clone(),
                label: ReaderInfo::from_status(status)?.held_by,
                expiry: expiry(status)?,
            })
        };
        let holder = status.owner_token().map(|token| Holder {
            owner_token: token.clone(),
            state,
            info: HolderInfo::from_status(status).unwrap_or_default(),
            fencing_counter: status.fencing_token().map(u64::from),
            fencing_token: holder::fencing_token(status),
            expiry: expiry(status),
            readers: status.readers().iter().filter_map(reader).collect(),
        });
        Self { holder, observed_at }
    }

    /// The events that explain the change from `previous` to this snapshot.
    fn events_since(&self, previous: Option<&Self>) -> Vec<WatchEvent> {
        let Some(previous) = previous else {
            return vec![self.holder.as_ref().map_or(WatchEvent::Free, Holder::held_event)];
        };
        match (&previous.holder, &self.holder) {
            (None, None) => Vec::new(),
            (None, Some(new)) => vec![new.taken_event()],
            (Some(old), None) => old.end_events(self.observed_at),
            (Some(old), Some(new)) if old.info.is_shared() && new.info.is_shared() => {
                new.readers_event_since(old, self.observed_at).into_iter().collect()
            }
            (Some(old), Some(new)) if old.is_same(new) => {
                let was_renewed = matches!(
                    (old.expiry, new.expiry), (Some(old), Some(new)) if new.is_later_than(old)
                );
                was_renewed.then(|| new.renewed_event()).into_iter().collect()
            }
            // The owner is the same but the state has changed: the lock was released, and its key is kept.
            (Some(old), Some(new)) if old.owner_token == new.owner_token => {
                old.end_events(previous.observed_at).into_iter().chain([new.held_event()]).collect()
            }
            (Some(old), Some(new)) => {
                old.end_events(self.observed_at).into_iter().chain([new.taken_event()]).collect()
            }
        }
    }
}

impl Holder {
    /// Whether both are the same acquisition, in the same state.
    fn is_same(&self, other: &Self) -> bool {
        (&self.owner_token, self.state) == (&other.owner_token, other.state)
            && self.fencing_counter == other.fencing_counter
    }

    fn held_event(&self) -> WatchEvent {
        WatchEvent::Held { holding: self.info.clone(), fencing_token: self.fencing_token }
    }

    fn taken_event(&self) -> WatchEvent {
        WatchEvent::Taken { holding: self.info.clone(), fencing_token: self.fencing_token }
    }

    fn renewed_event(&self) -> WatchEvent {
        WatchEvent::Renewed { holding: self.info.clone() }
    }

    /// The event that explains the change from the readers of `old` to these, if there is one.
    fn readers_event_since(&self, old: &Self, observed_at: Instant) -> Option<WatchEvent> {
        let (before, after) = (old.reader_expiries(), self.reader_expiries());
        let joined = self.readers.iter().filter(|reader| !before.contains_key(&reader.owner_token));
        let joined: Vec<_> = joined.map(|reader| reader.label.clone()).collect();
        let gone = old.readers.iter().filter(|reader| !after.contains_key(&reader.owner_token));
        let (expired, left) = partition_expired(gone, observed_at);
        if !(joined.is_empty() && left.is_empty() && expired.is_empty()) {
            return Some(WatchEvent::ReadersChanged {
                holding: self.info.clone(),
                joined,
                left,
                expired,
            });
        }
        let was_renewed = |reader: &Reader| {
            before.get(&reader.owner_token).is_some_and(|old| reader.expiry.is_later_than(*old))
        };
        self.readers.iter().any(was_renewed).then(|| self.renewed_event())
    }

    fn reader_expiries(&self) -> HashMap<&OwnerToken, ExpiryRange> {
        self.readers.iter().map(|reader| (&reader.owner_token, reader.expiry)).collect()
    }

    /// The events to print when this holder, or all these readers, are found to be gone at `observed_at`.
    fn end_events(&self, observed_at: Instant) -> Vec<WatchEvent> {
        if self.info.is_shared() {
            let (expired, left) = partition_expired(self.readers.iter(), observed_at);
            let lost =
                expired.first().cloned().map(|held_by| WatchEvent::Lost { held_by, expired });
            let released =
                left.first().cloned().map(|held_by| WatchEvent::Released { held_by, left });
            return lost.into_iter().chain(released).collect();
        }
        let held_by = self.info.held_by.clone().unwrap_or_default();
        let has_expired = self.expiry.is_some_and(|expiry| expiry.may_have_passed(observed_at));
        vec![match self.state {
            HoldState::Held if has_expired => WatchEvent::Lost { held_by, expired: Vec::new() },
            HoldState::Held | HoldState::Data => WatchEvent::Released { held_by, left: Vec::new() },
            HoldState::Kept | HoldState::Done => WatchEvent::Free,
        }]
    }
}

/// Splits readers that are gone at `observed_at` into the labels of those that expired and of those that left earlier.
fn partition_expired<'a>(
    gone: impl Iterator<Item = &'a Reader>,
    observed_at: Instant,
) -> (Vec<String>, Vec<String>) {
    let (mut expired, mut left) = (Vec::new(), Vec::new());
    for reader in gone {
        let labels =
            if reader.expiry.may_have_passed(observed_at) { &mut expired } else { &mut left };
        labels.push(reader.label.clone());
    }
    (expired, left)
}

#[derive(Debug, Serialize)]
struct WatchLine<'a> {
    #[serde(flatten)]
    news: WatchEvent,
    key: &'a str,
}

/// A change of a lock. In JSON, the `event` field holds the name of the variant.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
enum WatchEvent {
    /// The lock is held at the first poll, or its key is kept after a release.
    Held {
        #[serde(flatten)]
        holding: HolderInfo,
        fencing_token: Option<u64>,
    },
    /// The lock is free at the first poll, or its kept key is gone.
    Free,
    /// A new holder acquired the lock.
    Taken {
        #[serde(flatten)]
        holding: HolderInfo,
        fencing_token: Option<u64>,
    },
    Renewed {
        #[serde(flatten)]
        holding: HolderInfo,
    },
    /// The lock is still shared, but by other readers.
    ReadersChanged {
        #[serde(flatten)]
        holding: HolderInfo,
        joined: Vec<String>,
        left: Vec<String>,
        expired: Vec<String>,
    },
    /// The lock disappeared before its expiry. `left` has the last readers of a shared lock.
    Released {
        held_by: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        left: Vec<String>,
    },
    /// The lock expired. `expired` has the last readers of a shared lock.
    Lost {
        held_by: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        expired: Vec<String>,
    },
    /// Too few servers are reachable.
    Unknown { message: String },
}

impl Display for WatchLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", printable(self.key))?;
        let names = |held_by: &str, readers: &[String]| {
            if readers.is_empty() { held_by.to_owned() } else { format_names(readers) }
        };
        match &self.news {
            WatchEvent::Held { holding, .. } => write!(f, "is {holding}"),
            WatchEvent::Free => f.write_str("is free"),
            WatchEvent::Taken { holding, .. } if holding.is_shared() => {
                write!(
                    f,
                    "was taken, and is {}: {}",
                    holding.summary(),
                    format_reader_names(&holding.readers)
                )
            }
            WatchEvent::Taken { holding, fencing_token } => {
                write!(f, "was taken by {}", holding.held_by.as_deref().unwrap_or_default())?;
                fencing_token.map_or(Ok(()), |token| write!(f, ", fencing token {token}"))
            }
            WatchEvent::Renewed { holding } => write!(f, "was renewed: it is {holding}"),
            WatchEvent::ReadersChanged { holding, joined, left, expired } => {
                let changes = [(joined, "joined"), (left, "left"), (expired, "expired")];
                let changes = changes.iter().filter(|(names, _)| !names.is_empty());
                let changes: Vec<_> = changes
                    .map(|(names, verb)| format!("{} {verb}", format_names(names)))
                    .collect();
                write!(f, "is {}: {}", holding.summary(), changes.join("; "))
            }
            WatchEvent::Released { held_by, left } => {
                write!(f, "was released by {}", names(held_by, left))
            }
            WatchEvent::Lost { held_by, expired } => {
                write!(f, "was lost by {}: it expired", names(held_by, expired))
            }
            WatchEvent::Unknown { message } => write!(f, "cannot be inspected: {message}"),
        }
    }
}
