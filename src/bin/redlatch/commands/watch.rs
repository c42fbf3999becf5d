//! `redlatch watch`: what becomes of locks.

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
        holder::{Holding, Standing},
    },
};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Tells of each change of these locks, until the process ends or an error says that it cannot be told.
pub(crate) async fn watch(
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

/// The locks of these names, and the permits that are taken now where a name is that of a semaphore.
async fn with_permits(names: &[String], manager: &LockManager) -> Vec<String> {
    let permits = join_all(names.iter().map(|name| inspect::held(name, manager))).await;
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
    let tell = |news: News| output::answer(&Told { key, news }, options);
    // It is woken by releases. Who holds the lock is looked up, since not every holder is a leader.
    let mut releases = manager.election(key).observe();
    let mut known = None;
    let mut is_out = false;
    loop {
        let asked = Instant::now();
        match manager.inspect(key).await {
            Ok(status) => {
                is_out = false;
                let seen = Seen::new(&status, asked);
                seen.news(known.as_ref()).into_iter().for_each(tell);
                known = Some(seen);
            }
            Err(error @ (Error::Config { .. } | Error::Closed)) => return Err(error.into()),
            Err(error) => {
                if !std::mem::replace(&mut is_out, true) {
                    tell(News::Unknown { message: format::chain(&error) });
                }
                // Nobody can tell what happens meanwhile.
                known = None;
            }
        }
        let end =
            known.as_ref().and_then(|seen| seen.holder.as_ref()?.ends).map(|ends| ends.latest);
        let next = asked + LOOK_EVERY;
        let next = end.filter(|end| *end > Instant::now()).map_or(next, |end| next.min(end));
        rest(next, &mut releases).await?;
    }
}

/// Waits until it is time to look, or a release is heard.
async fn rest(next: Instant, releases: &mut LeaderWatch) -> Result<(), Failure> {
    select! {
        change = releases.changed() => change.map(drop).map_err(Failure::from),
        () = sleep_until(next) => Ok(()),
    }
}

/// How a lock stood when it was looked at.
#[derive(Debug)]
struct Seen {
    holder: Option<Holder>,
    at: Instant,
}

#[derive(Debug)]
struct Holder {
    token: OwnerToken,
    standing: Standing,
    holding: Holding,
    fencing_token: Option<u64>,
    ends: Option<Ends>,
}

/// When a lock ends, as far as that can be known: somewhere between the two.
#[derive(Clone, Copy, Debug)]
struct Ends {
    earliest: Instant,
    latest: Instant,
}

impl Seen {
    fn new(status: &LockStatus, asked: Instant) -> Self {
        let at = Instant::now();
        let standing = Standing::of(status);
        let holder = status.owner_token().map(|token| Holder {
            token: token.clone(),
            standing,
            holding: Holding::of(status).unwrap_or_default(),
            fencing_token: status.fencing_token().map(u64::from),
            ends: status
                .expires_in()
                .map(|left| Ends { earliest: asked + left, latest: at + left }),
        });
        Self { holder, at }
    }

    /// What has happened since the lock was looked at before.
    fn news(&self, before: Option<&Self>) -> Vec<News> {
        let Some(before) = before else {
            return vec![self.holder.as_ref().map_or(News::Free, Holder::held)];
        };
        match (&before.holder, &self.holder) {
            (None, None) => Vec::new(),
            (None, Some(new)) => vec![new.taken()],
            (Some(old), None) => vec![old.gone(self.at)],
            (Some(old), Some(new)) if old.is_same(new) => {
                let was_renewed = matches!(
                    (old.ends, new.ends), (Some(old), Some(new)) if new.earliest > old.latest
                );
                was_renewed.then(|| new.renewed()).into_iter().collect()
            }
            // It was released, but its key is kept.
            (Some(old), Some(new)) if old.token == new.token => {
                vec![old.gone(before.at), new.held()]
            }
            (Some(old), Some(new)) => vec![old.gone(self.at), new.taken()],
        }
    }
}

impl Holder {
    fn is_same(&self, other: &Self) -> bool {
        (&self.token, self.standing) == (&other.token, other.standing)
            && self.fencing_token == other.fencing_token
    }

    fn held(&self) -> News {
        News::Held { holding: self.holding.clone(), fencing_token: self.fencing_token }
    }

    fn taken(&self) -> News {
        News::Taken { holding: self.holding.clone(), fencing_token: self.fencing_token }
    }

    fn renewed(&self) -> News {
        News::Renewed { holding: self.holding.clone() }
    }

    /// How it came to an end, of which we know since `at`.
    fn gone(&self, at: Instant) -> News {
        let held_by = self.holding.held_by.clone().unwrap_or_default();
        let has_expired = self.ends.is_some_and(|ends| ends.earliest <= at);
        match self.standing {
            Standing::Held if has_expired => News::Lost { held_by },
            Standing::Held => News::Released { held_by },
            Standing::Kept | Standing::Done => News::Free,
        }
    }
}

#[derive(Debug, Serialize)]
struct Told<'a> {
    #[serde(flatten)]
    news: News,
    key: &'a str,
}

/// What is told of a lock; in JSON its name is in `event`.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
enum News {
    /// It is held at the beginning, or kept after a release.
    Held {
        #[serde(flatten)]
        holding: Holding,
        fencing_token: Option<u64>,
    },
    /// It is free at the beginning, or after it was kept.
    Free,
    Taken {
        #[serde(flatten)]
        holding: Holding,
        fencing_token: Option<u64>,
    },
    Renewed {
        #[serde(flatten)]
        holding: Holding,
    },
    /// It ended before its time was over.
    Released { held_by: String },
    /// It expired.
    Lost { held_by: String },
    /// Too few servers answer.
    Unknown { message: String },
}

impl Display for Told<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ", printable(self.key))?;
        match &self.news {
            News::Held { holding, .. } => write!(f, "is {holding}"),
            News::Free => f.write_str("is free"),
            News::Taken { holding, fencing_token } => {
                write!(f, "was taken by {}", holding.held_by.as_deref().unwrap_or_default())?;
                fencing_token.map_or(Ok(()), |token| write!(f, ", fencing token {token}"))
            }
            News::Renewed { holding } => write!(f, "was renewed: it is {holding}"),
            News::Released { held_by } => write!(f, "was released by {held_by}"),
            News::Lost { held_by } => write!(f, "was lost by {held_by}: it expired"),
            News::Unknown { message } => write!(f, "cannot be seen: {message}"),
        }
    }
}
