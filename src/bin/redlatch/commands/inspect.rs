//! `redlatch inspect`: shows the holder of a lock, or the holders of a semaphore's permits (`api#0`, `api#1`, ...).

use std::{
    fmt::{self, Display},
    time::Duration,
};

use redlatch::{LockManager, LockStatus, NodeVote};
use serde::Serialize;

use crate::{
    args::Options,
    exit::{self, Failure},
    output::{
        self,
        format::{Timestamp, error_chain, millis, printable, short_duration},
        holder::{self, HoldState, HolderInfo},
        readers::{self, ReaderInfo},
    },
};

/// The largest number of permits that a semaphore can have.
const MAX_PERMITS: usize = 1_024;

/// How many readers the text output lists. JSON has all of them.
const MAX_LISTED_READERS: usize = 20;

/// Prints the status of the lock, and returns the exit code.
pub(super) async fn inspect(
    key: &str,
    manager: &LockManager,
    options: &Options,
) -> Result<u8, Failure> {
    let mut lock = LockReport::new(key, &manager.inspect(key).await?);
    if !lock.held {
        lock.prefix_note = prefix_note(key, options);
        let permits = held_permits(key, manager).await;
        lock.permits = permits.iter().map(|(key, status)| PermitReport::new(key, status)).collect();
    }
    output::print_report(&lock, options);
    Ok(if lock.held { 0 } else { exit::FREE })
}

/// Text to append to "is free" if `key` begins with the key prefix, as when it was copied from `redis-cli`.
pub(super) fn prefix_note(key: &str, options: &Options) -> &'static str {
    match options.key_prefix.as_deref() {
        Some(prefix) if !prefix.is_empty() && key.starts_with(prefix) => {
            " (the name begins with the key prefix, which redlatch adds itself; try it without)"
        }
        _ => "",
    }
}

/// The status of a lock, as text or JSON.
#[derive(Debug, Serialize)]
pub(super) struct LockReport {
    key: String,
    held: bool,
    #[serde(flatten)]
    /// The current holder. All its fields are empty if the lock is free.
    holding: HolderInfo,
    fencing_token: Option<u64>,
    /// When the writer that is next in line began to wait.
    writer_waiting_since: Option<Timestamp>,
    /// The state of the lock on each node.
    votes: Vec<VoteReport>,
    /// The held permits, if the key is the name of a semaphore.
    permits: Vec<PermitReport>,
    /// See [`prefix_note`].
    #[serde(skip)]
    prefix_note: &'static str,
}

/// A permit that is held.
#[derive(Debug, Serialize)]
struct PermitReport {
    key: String,
    #[serde(flatten)]
    holding: HolderInfo,
    fencing_token: Option<u64>,
}

/// The state of the lock on one node.
#[derive(Debug, Serialize)]
struct VoteReport {
    node: String,
    held_by: Option<String>,
    expires_in_ms: Option<u64>,
    fencing_token: Option<u64>,
    error: Option<String>,
    /// `2 of 3 readers`, if the node has any of the lock's readers. The text shows it in place of `held_by`.
    #[serde(skip)]
    reader_count: Option<String>,
}

impl LockReport {
    pub(super) fn new(key: &str, status: &LockStatus) -> Self {
        Self {
            key: key.to_owned(),
            held: status.is_held(),
            holding: HolderInfo::from_status(status).unwrap_or_default(),
            fencing_token: holder::fencing_token(status),
            writer_waiting_since: status.writer_waiting_since().map(Timestamp),
            votes: status
                .votes()
                .iter()
                .enumerate()
                .map(|(node, vote)| VoteReport::new(vote, readers_on_node(status, node)))
                .collect(),
            permits: Vec::new(),
            prefix_note: "",
        }
    }
}

impl PermitReport {
    fn new(key: &str, status: &LockStatus) -> Self {
        Self {
            key: key.to_owned(),
            holding: HolderInfo::from_status(status).unwrap_or_default(),
            fencing_token: holder::fencing_token(status),
        }
    }
}

impl VoteReport {
    fn new(vote: &NodeVote, reader_count: Option<String>) -> Self {
        let label = |token| holder::format_label(vote.holder(), token, HoldState::from_vote(vote));
        Self {
            node: vote.node().to_owned(),
            held_by: vote.owner_token().map(label),
            expires_in_ms: vote.expires_in().map(millis),
            fencing_token: vote.fencing_token().map(u64::from),
            error: vote.error().map(|error| error_chain(error)),
            reader_count,
        }
    }
}

/// Formats the state of the key on each node, on one line.
pub(super) fn format_votes(status: &LockStatus) -> String {
    let format_vote = |(index, vote): (usize, &NodeVote)| {
        let report = VoteReport::new(vote, readers_on_node(status, index));
        let state = match report.reader_count.or(report.held_by) {
            _ if vote.error().is_some() => "failed".to_owned(),
            _ if HoldState::from_vote(vote) == HoldState::Done => "marked as done".to_owned(),
            Some(holder) => format!("held by {holder}"),
            None => "free".to_owned(),
        };
        format!("{}: {state}", vote.node())
    };
    status.votes().iter().enumerate().map(format_vote).collect::<Vec<_>>().join(", ")
}

/// Formats how many of the lock's readers the node with index `node` has. Returns `None` if it has none of them.
fn readers_on_node(status: &LockStatus, node: usize) -> Option<String> {
    let votes = status.readers().iter().filter_map(|reader| reader.votes().get(node));
    let count = votes.filter(|vote| vote.owner_token().is_some()).count();
    (count > 0).then(|| format!("{count} of {}", readers::format_count(status.readers().len())))
}

/// Writes a line for each of the first `MAX_LISTED_READERS` readers, and the number of the others.
fn write_readers(f: &mut fmt::Formatter<'_>, readers: &[ReaderInfo]) -> fmt::Result {
    for reader in readers.iter().take(MAX_LISTED_READERS) {
        let remaining = short_duration(Duration::from_millis(reader.expires_in_ms));
        write!(f, "\n  reader {}, expires in {remaining}", reader.held_by)?;
    }
    match readers.len().saturating_sub(MAX_LISTED_READERS) {
        0 => Ok(()),
        omitted => write!(f, "\n  and {omitted} more (`redlatch inspect --json` lists all)"),
    }
}

impl Display for LockReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = printable(&self.key);
        match self.permits.len() {
            _ if self.held => write!(f, "{key} is {}", self.holding)?,
            0 if self.votes.iter().any(|vote| vote.held_by.is_some()) => {
                write!(f, "{key} is free, but a minority of the servers has a holder")?;
            }
            0 => write!(f, "{key} is free{}", self.prefix_note)?,
            1 => write!(f, "{key} is a semaphore, of which 1 permit is taken")?,
            taken => write!(f, "{key} is a semaphore, of which {taken} permits are taken")?,
        }
        if let Some(token) = self.fencing_token {
            write!(f, ", fencing token {token}")?;
        }
        if !self.permits.is_empty() {
            return self.permits.iter().try_for_each(|permit| write!(f, "\n  {permit}"));
        }
        if let Some(since) = self.writer_waiting_since {
            write!(f, "\n  a writer has been waiting since {since}")?;
        }
        write_readers(f, &self.holding.readers)?;
        let width = self.votes.iter().map(|vote| vote.node.len()).max().unwrap_or_default();
        self.votes.iter().try_for_each(|vote| write!(f, "\n  {:width$}  {vote}", vote.node))
    }
}

impl Display for PermitReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}  {}", printable(&self.key), self.holding)?;
        self.fencing_token.map_or(Ok(()), |token| write!(f, ", fencing token {token}"))
    }
}

impl Display for VoteReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (
            &self.error,
            self.reader_count.as_ref().or(self.held_by.as_ref()),
            self.expires_in_ms,
        ) {
            (Some(error), ..) => f.write_str(error)?,
            (None, Some(holder), Some(remaining)) => {
                write!(
                    f,
                    "{holder}, expires in {}",
                    short_duration(Duration::from_millis(remaining))
                )?;
            }
            (None, Some(holder), None) => write!(f, "{holder}, no expiry")?,
            (None, None, _) => f.write_str("free")?,
        }
        self.fencing_token.map_or(Ok(()), |token| write!(f, ", fencing counter {token}"))
    }
}

/// The held permits of the semaphore `name`, in numeric order. Returns an empty list on error.
pub(super) async fn held_permits(name: &str, manager: &LockManager) -> Vec<(String, LockStatus)> {
    try_held_permits(name, manager).await.unwrap_or_default()
}

/// Like [`held_permits`], but returns the error.
pub(super) async fn try_held_permits(
    name: &str,
    manager: &LockManager,
) -> redlatch::Result<Vec<(String, LockStatus)>> {
    // The semaphore's size is not stored in Redis, and any of its permits may be held, so inspect the maximum number.
    let permits = manager.semaphore(name, MAX_PERMITS).inspect().await?;
    let mut permits: Vec<_> = permits.into_iter().collect();
    // `api#9` comes before `api#10`.
    permits.sort_by(|(a, _), (b, _)| a.len().cmp(&b.len()).then_with(|| a.cmp(b)));
    Ok(permits)
}
