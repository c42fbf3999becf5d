//! `redlatch watch`: prints a line whenever a lock is acquired, renewed, released or lost.
//!
//! A key can be *kept* after its release: until the minimum hold time is over, or to mark the work as done (`--once`).

use std::{
    convert::Infallible,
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
        holder::{HoldState, HolderInfo},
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

async fn watch_one(
    key: &str,
    manager: &LockManager,
    options: &Options,
) -> Result<Infallible, Failure> {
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

/// The holder of a lock at one poll.
#[derive(Debug)]
struct Holder {
    owner_token: OwnerToken,
    state: HoldState,
    info: HolderInfo,
    fencing_token: Option<u64>,
    /// `None` if the key has no expiry.
    expiry: Option<ExpiryRange>,
}

/// Bounds on when a lock expires. The server measured the remaining time at an unknown point during the request.
#[derive(Clone, Copy, Debug)]
struct ExpiryRange {
    earliest: Instant,
    latest: Instant,
}

impl Snapshot {
    /// `started` is when the request that returned `status` was sent.
    fn new(status: &LockStatus, sent_at: Instant) -> Self {
        let observed_at = Instant::now();
        let state = HoldState::from_status(status);
        let holder = status.owner_token().map(|token| Holder {
            owner_token: token.clone(),
            state,
            info: HolderInfo::from_status(status).unwrap_or_default(),
            fencing_token: status.fencing_token().map(u64::from),
            expiry: status.expires_in().map(|remaining| ExpiryRange {
                earliest: sent_at + remaining,
                latest: observed_at + remaining,
            }),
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
            (Some(old), None) => vec![old.end_event(self.observed_at)],
            (Some(old), Some(new)) if old.is_same(new) => {
                let was_renewed = matches!(
                    (old.expiry, new.expiry), (Some(old), Some(new)) if new.earliest > old.latest
                );
                was_renewed.then(|| new.renewed_event()).into_iter().collect()
            }
            // The owner is the same but the state has changed: the lock was released, and its key is kept.
            (Some(old), Some(new)) if old.owner_token == new.owner_token => {
                vec![old.end_event(previous.observed_at), new.held_event()]
            }
            (Some(old), Some(new)) => vec![old.end_event(self.observed_at), new.taken_event()],
        }
    }
}

impl Holder {
    /// Whether both are the same acquisition, in the same state.
    fn is_same(&self, other: &Self) -> bool {
        (&self.owner_token, self.state) == (&other.owner_token, other.state)
            && self.fencing_token == other.fencing_token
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

    /// The event to print when this holder is found to be gone at `observed_at`.
    fn end_event(&self, observed_at: Instant) -> WatchEvent {
        let held_by = self.info.held_by.clone().unwrap_or_default();
        let has_expired = self.expiry.is_some_and(|expiry| expiry.earliest <= observed_at);
        match self.state {
            HoldState::Held if has_expired => WatchEvent::Lost { held_by },
            HoldState::Held => WatchEvent::Released { held_by },
            HoldState::Kept | HoldState::Done => WatchEvent::Free,
        }
    }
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
    /// The lock disappeared before its expiry.
    Released { held_by: String },
    /// The lock expired.
    Lost { held_by: String },
    /// Too few servers are reachable.
    Unknown { message: String },
}

impl Display for WatchLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", printable(self.key))?;
        match &self.news {
            WatchEvent::Held { holding, .. } => write!(f, "is {holding}"),
            WatchEvent::Free => f.write_str("is free"),
            WatchEvent::Taken { holding, fencing_token } => {
                write!(f, "was taken by {}", holding.held_by.as_deref().unwrap_or_default())?;
                fencing_token.map_or(Ok(()), |token| write!(f, ", fencing token {token}"))
            }
            WatchEvent::Renewed { holding } => write!(f, "was renewed: it is {holding}"),
            WatchEvent::Released { held_by } => write!(f, "was released by {held_by}"),
            WatchEvent::Lost { held_by } => write!(f, "was lost by {held_by}: it expired"),
            WatchEvent::Unknown { message } => write!(f, "cannot be inspected: {message}"),
        }
    }
}
