//! Queries for the state of locks and the health of nodes.
//!
//! Everything here is read-only, except for [`remove`].

pub(crate) mod evidence;
pub(crate) mod list;
mod readers;
pub(crate) mod remove;

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures_util::{Stream, future::join_all, stream::FuturesUnordered};

use crate::{
    claim::{
        command::{Command, Identity, KeyState, Response},
        tally::RoundSummary,
    },
    engine::Engine,
    error::{NodeError, Result},
    rt::clock,
    types::{
        attempt_id::AttemptId,
        key::{DEFAULT_RETENTION, Key},
        readers::ReaderList,
        stamp::Stamp,
        token::{FencingToken, Mark, OwnerToken},
        validity::majority_size,
        value_form::{ValueForm, is_same_lock},
    },
};

/// How far the holder's clock may be ahead of the local one before its acquisition time is ignored.
const MAX_CLOCK_SKEW_MICROS: u64 = 60_000_000;

/// Who holds a lock and for how long, according to a majority of nodes: see
/// [`LockManager::inspect`](crate::LockManager::inspect).
///
/// For a [shared](crate::LockRequest::shared) lock, [`readers`](Self::readers) has a status for each reader, and the
/// other methods describe the reader that expires last.
///
/// The status is a snapshot, and may be out of date by the time you read it.
#[derive(Clone, Debug)]
pub struct LockStatus {
    holder: Option<Holder>,
    /// The readers of a shared lock. `holder` is then that of the first.
    readers: Vec<Self>,
    votes: Vec<NodeVote>,
    /// Number of connections that are subscribed to the lock's release channel.
    subscriber_count: Option<u64>,
    /// When the request of the oldest writer that has the turn on any node began, in microseconds.
    writer_since: Option<u64>,
}

/// The owner whose value is stored on a majority of the nodes.
#[derive(Clone, Debug)]
struct Holder {
    /// The raw value of the key, including any kept or done mark.
    value: OwnerToken,
    /// `value` without its mark.
    owner_token: OwnerToken,
    /// How long until fewer than a majority of the nodes have the key. `None` if it has no expiry.
    expires_in: Option<Duration>,
    fencing_token: Option<FencingToken>,
    /// The acquisition time and renewal schedule encoded in a generated owner token.
    stamp: Option<Stamp>,
}

impl Holder {
    fn has_mark(&self, mark: Mark) -> bool {
        self.value.mark() == Some(mark)
    }

    /// Returns when the lock was acquired according to the holder's clock, capped at the local time.
    fn taken_at(&self) -> Option<SystemTime> {
        let taken_at = self.stamp?.acquired_at;
        let now = clock::wall_micros();
        // A time far in the future means that the clocks differ too much for it to be useful.
        let is_plausible = taken_at < now + MAX_CLOCK_SKEW_MICROS;
        is_plausible.then(|| UNIX_EPOCH + Duration::from_micros(taken_at.min(now)))
    }
}

impl LockStatus {
    #[cfg(test)]
    pub(crate) fn from_votes(votes: Vec<NodeVote>) -> Self {
        Self::on_nodes(majority_size(votes.len()), votes, |_| false)
    }

    /// The status in which an owner counts as a holder if at least `needed` nodes have it, unless `is_ignored` returns
    /// `true` for it.
    fn on_nodes(
        needed: usize,
        votes: Vec<NodeVote>,
        is_ignored: impl Fn(&OwnerToken) -> bool,
    ) -> Self {
        let mut readers = readers::on_nodes(needed, &votes);
        readers.retain(|reader| !reader.owner_token().is_some_and(&is_ignored));
        let holder = match readers.first() {
            Some(reader) => reader.holder.clone(),
            None => holder(&votes, needed).filter(|holder| !is_ignored(&holder.value)),
        };
        Self { holder, readers, votes, subscriber_count: None, writer_since: None }
    }

    /// Returns the status in which an owner also counts as a holder if the nodes that failed could complete its
    /// majority. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn with_possible_holders(self) -> Self {
        // A lower threshold would only make the expiry and the fencing token of this holder less exact.
        if self.is_held() && self.readers.is_empty() {
            return self;
        }
        let failed_count = self.votes.iter().filter_map(NodeVote::error).count();
        let needed = majority_size(self.votes.len()).saturating_sub(failed_count).max(1);
        Self { writer_since: self.writer_since, ..Self::on_nodes(needed, self.votes, |_| false) }
    }

    /// Returns the readers of a [shared](crate::LockRequest::shared) lock, starting with the one that expires last. The
    /// list is empty for any other lock. A reader counts if a majority of the nodes has it.
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// let _reader = manager.lock("schema").shared().holder("report").await?;
    /// let status = manager.inspect("schema").await?;
    /// assert_eq!(status.readers()[0].holder(), Some("report"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn readers(&self) -> &[Self] {
        &self.readers
    }

    /// Whether one owner, or at least one reader, holds the lock on a majority of nodes.
    #[must_use]
    pub const fn is_held(&self) -> bool {
        self.holder.is_some()
    }

    /// Whether the lock was released but its key is kept until its [`min_hold`](crate::LockRequest::min_hold) is over.
    /// Such a lock counts as held, and its owner token is that of the last holder.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.has_mark(Mark::Kept))
    }

    /// Whether the key is marked as [done](crate::LockGuard::complete). Such a lock counts as held, and its owner token
    /// is that of the holder that finished the work.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// manager.lock("nightly").await?.complete(Duration::from_hours(1)).await?;
    /// assert!(manager.inspect("nightly").await?.is_done());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.has_mark(Mark::Done))
    }

    /// Returns the holder's owner token.
    #[must_use]
    pub fn owner_token(&self) -> Option<&OwnerToken> {
        self.holder.as_ref().map(|holder| &holder.owner_token)
    }

    /// Returns the holder's [name](crate::LockRequest::holder), if it has one.
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// let _guard = manager.lock("nightly").holder("db1").await?;
    /// assert_eq!(manager.inspect("nightly").await?.holder(), Some("db1"));
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn holder(&self) -> Option<&str> {
        self.owner_token().and_then(OwnerToken::holder)
    }

    /// Returns how long the lock lasts if its holder does not extend it, or `None` for a key without an expiry.
    #[must_use]
    pub fn expires_in(&self) -> Option<Duration> {
        self.holder.as_ref().and_then(|holder| holder.expires_in)
    }

    /// Returns the holder's fencing token. An unfenced lock, or a lock of another library, has no token of its own. In
    /// that case this returns the token of the last fenced holder, provided that the key's fencing counter still exists
    /// and this manager uses fencing. Returns `None` for a shared lock, because the tokens of readers are not stored.
    ///
    /// The result is too high if the failed attempts of rivals have moved the counters of the nodes on which the lock was
    /// [healed](crate::guide::using#healing), so that too few nodes still have its token.
    #[must_use]
    pub fn fencing_token(&self) -> Option<FencingToken> {
        self.holder.as_ref().and_then(|holder| holder.fencing_token)
    }

    /// Returns approximately when the lock was acquired, according to its holder's clock. Extending or renewing the
    /// lock does not change this time.
    ///
    /// Returns `None` if the time is unknown: for unfenced and shared locks, locks of other libraries, locks with a
    /// caller-supplied [owner token](crate::LockRequest::owner), keys that are kept or done, and if the time is more
    /// than a minute ahead of the local clock.
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// let manager = LockManager::in_memory();
    /// let _guard = manager.lock("nightly").await?;
    /// let since = manager.inspect("nightly").await?.held_since().expect("it is fenced");
    /// assert!(since <= SystemTime::now());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn held_since(&self) -> Option<SystemTime> {
        let holder = self.holder.as_ref().filter(|holder| holder.value.mark().is_none())?;
        holder.taken_at()
    }

    /// Like [`held_since`](Self::held_since), but also for a key that is kept or done. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn taken_at(&self) -> Option<SystemTime> {
        self.holder.as_ref().and_then(Holder::taken_at)
    }

    /// Whether the holder's auto-renewal is on schedule. `None` if the lock has no expiry, no renewal or only an implied one, or if
    /// that is unknown. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn is_renewed(&self) -> Option<bool> {
        let holder = self.holder.as_ref().filter(|holder| holder.value.mark().is_none())?;
        let min_remaining = holder.stamp?.min_remaining?;
        Some(holder.expires_in? >= min_remaining)
    }

    /// Whether another client wrote the key's value. The fencing counter, if there is one, is then that of an earlier
    /// holder. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn is_foreign(&self) -> bool {
        // A caller-supplied owner token can have any form, but its attempt is recorded beside the fencing counter.
        self.readers.is_empty()
            && self.holder.as_ref().is_some_and(|holder| !ValueForm::of(&holder.value).is_own())
            && !self.holder_votes().any(NodeVote::has_live_attempt)
    }

    /// Returns how many processes wait for the lock or watch it, if that is known. Only a status from
    /// [`LockManager::list`](crate::LockManager::list) has this count. It is not available from a cluster, from an
    /// in-memory node, or if the Redis user may not run `PUBSUB`. It includes the waiters for the same key in other
    /// databases, because all databases of a server share their channels.
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// # let manager = LockManager::in_memory();
    /// for (key, status) in manager.list("invoice:*", 100).await? {
    ///     if let Some(waiting @ 10..) = status.waiting() {
    ///         println!("{waiting} processes wait for {key}");
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub const fn waiting(&self) -> Option<u64> {
        self.subscriber_count
    }

    /// If a writer is [next in line](crate::guide::using#fairness) for the lock, returns when it began to wait, by its
    /// own clock but no later than now. New readers are refused meanwhile. A writer is any request that is not
    /// [shared](crate::LockRequest::shared).
    ///
    /// A writer that takes part in [the order](crate::guide::using#fairness) shows once it has waited for 100 ms, or for about
    /// 2 s if the waiter ahead of it in its own manager has the lock. It does not show if a reader has waited longer, and still shows for up to
    /// 3 seconds after a crash. Only a status from [`LockManager::inspect`](crate::LockManager::inspect) has this time, and only if a node
    /// lets the user read the key that records the oldest waiter.
    ///
    /// ```
    /// # use redlatch::LockManager;
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> redlatch::Result<()> {
    /// # let manager = LockManager::in_memory();
    /// if let Some(since) = manager.inspect("schema").await?.writer_waiting_since() {
    ///     println!("a migration has been waiting for {:?}", since.elapsed().unwrap_or_default());
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn writer_waiting_since(&self) -> Option<SystemTime> {
        Some(UNIX_EPOCH + Duration::from_micros(self.writer_since?.min(clock::wall_micros())))
    }

    /// Returns the state of the key on each node, in the order in which the nodes were configured.
    #[must_use]
    pub fn votes(&self) -> &[NodeVote] {
        &self.votes
    }
}

/// The state of a lock's key on one node. A lock is held if a majority of these votes name the same owner.
#[derive(Clone, Debug)]
pub struct NodeVote {
    node: String,
    state: Result<KeyState, NodeError>,
    /// The key's value without its kept or done mark, or the owner token of the reader whose lease ends last.
    owner_token: Option<OwnerToken>,
    /// The key's value, if it is a shared lock.
    reader_list: Option<ReaderList>,
}

impl NodeVote {
    pub(crate) fn new(node: String, state: Result<KeyState, NodeError>) -> Self {
        let value = state.as_ref().ok().and_then(|state| state.value.as_ref());
        // Like the scripts, take a list without an expiry for the value of another client.
        let has_expiry = state.as_ref().is_ok_and(|state| state.expires_in.is_some());
        let reader_list = value.filter(|_| has_expiry).and_then(ReaderList::parse);
        let owner_token = match &reader_list {
            Some(list) => list.readers.last().map(|reader| reader.owner.clone()),
            None => value.map(|value| value.unmarked().unwrap_or_else(|| value.clone())),
        };
        Self { node, state, owner_token, reader_list }
    }

    /// Returns the live readers on this node, each with the remaining time of its lease.
    fn readers(&self) -> impl Iterator<Item = (&OwnerToken, Duration)> {
        let key_ttl = self.expires_in().unwrap_or_default();
        self.reader_list.iter().flat_map(move |list| list.live_readers(key_ttl))
    }

    /// Whether the key is a shared lock on this node.
    pub(crate) const fn is_shared(&self) -> bool {
        self.reader_list.is_some()
    }

    /// Returns the node's name.
    #[must_use]
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Returns the owner token under the key at this node, or `None` if there is none or the node did not answer. For a
    /// shared lock, it is that of the reader that expires last.
    #[must_use]
    pub fn owner_token(&self) -> Option<&OwnerToken> {
        self.owner_token.as_ref()
    }

    /// Returns the holder's name at this node, if it has one: see [`LockRequest::holder`](crate::LockRequest::holder).
    #[must_use]
    pub fn holder(&self) -> Option<&str> {
        self.owner_token().and_then(OwnerToken::holder)
    }

    /// Whether the lock was released, but this node keeps the key until its `min_hold` is over.
    #[must_use]
    pub fn is_kept(&self) -> bool {
        self.value().and_then(OwnerToken::mark) == Some(Mark::Kept)
    }

    /// Whether the key is marked as done at this node.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.value().and_then(OwnerToken::mark) == Some(Mark::Done)
    }

    /// If the key is kept or done on this node, returns the marked value, the attempt ID and the fencing counter.
    fn mark(&self) -> Option<(OwnerToken, AttemptId, u64)> {
        let KeyState { value, attempt_id: id, token, .. } = self.state.as_ref().ok()?;
        let value = value.clone().filter(|value| value.mark().is_some())?;
        Some((value, *id, *token))
    }

    /// Whether the node has recorded, beside the fencing counter, that the lock's attempt succeeded.
    fn is_marked_held(&self) -> bool {
        self.state.as_ref().is_ok_and(|state| state.is_held)
    }

    /// Whether the counter has the ID of an attempt that has not been released.
    fn has_live_attempt(&self) -> bool {
        self.state.as_ref().is_ok_and(|state| !state.attempt_id.is_empty() && !state.has_ended)
    }

    /// Returns the raw value of the key, including any mark. Returns `None` for a shared lock.
    fn value(&self) -> Option<&OwnerToken> {
        self.state
            .as_ref()
            .ok()
            .and_then(|state| state.value.as_ref())
            .filter(|_| !self.is_shared())
    }

    /// Returns the raw value of the key, if it belongs to the same lock as `value`.
    fn value_of_lock(&self, value: &OwnerToken) -> Option<&OwnerToken> {
        self.value().filter(|own| is_same_lock(own, value))
    }

    /// Returns how long the key still lives at this node, or `None` for a key without an expiry.
    #[must_use]
    pub fn expires_in(&self) -> Option<Duration> {
        self.state.as_ref().ok().and_then(|state| state.expires_in)
    }

    /// Returns this node's fencing counter for the key, which is the highest token that it has stored, if any.
    #[must_use]
    pub fn fencing_token(&self) -> Option<FencingToken> {
        let token = self.state.as_ref().ok().map(|state| state.token).filter(|token| *token > 0);
        token.map(FencingToken::new)
    }

    /// For a marked key, a lower bound of the time since its lock ended, if the counter shows one. It assumes the default retention
    /// and renewal interval, and no extend to a longer TTL. Only for the CLI.
    #[doc(hidden)]
    #[must_use]
    pub fn min_mark_age(&self) -> Option<Duration> {
        let stamp = self.owner_token()?.stamp(self.fencing_token()?)?;
        // Each renewal has reset the counter's expiry, and the last one was at most a TTL before the lock ended.
        let counter_ttl = self.state.as_ref().ok()?.counter_expires_in?;
        let age = DEFAULT_RETENTION.saturating_sub(counter_ttl).saturating_sub(stamp.max_ttl()?);
        // If the lock seems to have ended before it began, its manager has a shorter retention.
        let max_age =
            (clock::wall_micros() + MAX_CLOCK_SKEW_MICROS).checked_sub(stamp.acquired_at)?;
        (age <= Duration::from_micros(max_age)).then_some(age)
    }

    /// Returns the error if this node could not be queried.
    #[must_use]
    pub fn error(&self) -> Option<&NodeError> {
        self.state.as_ref().err()
    }
}

/// The health of a node: see [`LockManager::ping`](crate::LockManager::ping).
#[derive(Clone, Debug)]
pub struct NodeHealth {
    name: String,
    round_trip: Result<Duration, NodeError>,
}

impl NodeHealth {
    /// Returns the node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns how long a `PING` took, including connecting.
    ///
    /// # Errors
    ///
    /// The reason why the node did not answer within the node timeout.
    pub const fn round_trip(&self) -> Result<Duration, &NodeError> {
        match &self.round_trip {
            Ok(round_trip) => Ok(*round_trip),
            Err(error) => Err(error),
        }
    }
}

/// Reads the state of a key and its waiting writer from every node, using the manager's fencing mode.
pub(crate) async fn inspect(engine: &Engine, key: String) -> Result<LockStatus> {
    let key = engine.build_key(key, engine.settings.fencing(engine.settings.unfenced))?;
    engine.check_runtime()?;
    let identity = Identity::without_owner(key.into());
    // Each node's turn is read right after its vote, so that a slow node delays no other, and only if the node reports
    // that there may be one.
    let read_node = async |node: usize| {
        let vote = read_vote(engine, &identity, node).await;
        if !vote.state.as_ref().is_ok_and(|state| state.has_turn_flag) {
            return (vote, None);
        }
        (vote, engine.quorum.client(node).fetch_writer_turn(&identity.key).await)
    };
    let replies = join_all((0..engine.quorum.node_count()).map(read_node)).await;
    let writer_since = replies.iter().filter_map(|(_, since)| *since).min();
    let votes = replies.into_iter().map(|(vote, _)| vote).collect();
    Ok(LockStatus { writer_since, ..status_from_votes(engine, &identity, votes)? })
}

/// Reads the state of `key` from every node. Fails unless a majority replies.
pub(crate) async fn inspect_key(engine: &Engine, key: Arc<Key>) -> Result<LockStatus> {
    engine.check_runtime()?;
    let identity = Identity::without_owner(key);
    let reads = (0..engine.quorum.node_count()).map(|node| read_vote(engine, &identity, node));
    status_from_votes(engine, &identity, join_all(reads).await)
}

/// Reads the state of `key` from every node, and yields the votes as they arrive.
pub(crate) fn stream_votes(engine: &Engine, key: String) -> Result<impl Stream<Item = NodeVote>> {
    let key = Arc::new(engine.build_key(key, engine.settings.fencing(engine.settings.unfenced))?);
    let read = |node| {
        let identity = Identity::without_owner(key.clone());
        async move { read_vote(engine, &identity, node).await }
    };
    Ok((0..engine.quorum.node_count()).map(read).collect::<FuturesUnordered<_>>())
}

async fn read_vote(engine: &Engine, identity: &Identity, node: usize) -> NodeVote {
    let nodes = &engine.quorum;
    let state = match nodes.client(node).execute(identity, Command::Inspect).await {
        Ok(Response::Inspected(state)) => Ok(state),
        Ok(_) => Err(nodes.node(node).unexpected_reply_error()),
        Err(error) => Err(error),
    };
    NodeVote::new(nodes.node(node).name().to_owned(), state)
}

/// Combines the votes of all nodes. Fails unless a majority has replied.
fn status_from_votes(
    engine: &Engine,
    identity: &Identity,
    votes: Vec<NodeVote>,
) -> Result<LockStatus> {
    let errors = votes.iter().filter_map(|vote| vote.error().cloned()).collect();
    check_majority(engine, errors, &identity.key.name)?;
    // An attempt of this manager may have set the key without getting the lock: it is still in flight, or it failed and
    // is being rolled back. Do not report it as the holder.
    let attempts = engine.registry.unheld_attempts(&identity.key);
    Ok(LockStatus::on_nodes(engine.quorum.majority_size(), votes, |owner| attempts.contains(owner)))
}

/// Fails unless a majority of the nodes replied. `errors` has one entry per failed node.
fn check_majority(engine: &Engine, errors: Vec<NodeError>, name: &Arc<str>) -> Result<()> {
    let needed = engine.quorum.majority_size();
    let reached = engine.quorum.node_count() - errors.len();
    if reached >= needed {
        return Ok(());
    }
    Err(RoundSummary { needed, reached, errors, unheard: 0 }.into_error(name))
}

/// Pings every node.
pub(crate) async fn ping(engine: &Engine) -> Vec<NodeHealth> {
    let nodes = &engine.quorum;
    let ping_node = async |node: usize| {
        let round_trip = nodes.client(node).ping().await;
        NodeHealth { name: nodes.node(node).name().to_owned(), round_trip }
    };
    join_all((0..nodes.node_count()).map(ping_node)).await
}

/// Returns the holder whose value is stored on at least `majority_size` nodes.
fn holder(votes: &[NodeVote], majority_size: usize) -> Option<Holder> {
    let votes_for = |value: &OwnerToken| -> Vec<&NodeVote> {
        votes.iter().filter(|vote| vote.value_of_lock(value).is_some()).collect()
    };
    let values = votes.iter().filter_map(NodeVote::value);
    let (value, holder_votes) = values
        .map(|value| (value, votes_for(value)))
        .find(|(_, holder_votes)| holder_votes.len() >= majority_size)?;
    let mut ttls: Vec<Option<Duration>> =
        holder_votes.iter().map(|vote| vote.expires_in()).collect();
    // Sort the longest TTL first, counting no expiry as the longest. The lock lasts until the `majority_size`-th key in
    // this order expires.
    ttls.sort_unstable_by_key(|ttl| std::cmp::Reverse(ttl.unwrap_or(Duration::MAX)));
    let tokens: Vec<FencingToken> =
        holder_votes.iter().filter_map(|vote| vote.fencing_token()).collect();
    // A counter that is marked as held is exactly the lock's token, unless it is left from another attempt. Without one,
    // prefer the counter on which a majority agrees, and then the highest.
    let states = holder_votes.iter().filter_map(|vote| vote.state.as_ref().ok());
    let has_majority =
        |id| states.clone().filter(|state| state.attempt_id == id).count() >= majority_size;
    let marked = states.clone().find(|state| state.is_held && has_majority(state.attempt_id));
    let marked_token = marked.map(|state| FencingToken::new(state.token));
    let majority_token =
        tokens.iter().find(|token| tokens.iter().filter(|t| t == token).count() >= majority_size);
    let fencing_token =
        marked_token.or_else(|| majority_token.copied()).or_else(|| tokens.iter().max().copied());
    let owner_token = value.unmarked().unwrap_or_else(|| value.clone());
    Some(Holder {
        stamp: fencing_token.and_then(|token| owner_token.stamp(token)),
        owner_token,
        value: value.clone(),
        expires_in: ttls[majority_size - 1],
        fencing_token,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(value: OwnerToken, token: u64) -> NodeVote {
        let (value, expires_in, id) = (Some(value), None, AttemptId::EMPTY);
        NodeVote::new(
            "a:1".into(),
            Ok(KeyState {
                value,
                expires_in,
                token,
                counter_expires_in: None,
                attempt_id: id,
                is_held: false,
                has_ended: false,
                has_turn_flag: false,
            }),
        )
    }

    #[test]
    fn holder_token_is_majority_value_or_else_highest() {
        let owner = OwnerToken::random();
        let token = |tokens: [u64; 3]| {
            let votes = tokens.map(|token| vote(owner.clone(), token));
            holder(&votes, 2).unwrap().fencing_token.unwrap().get()
        };
        assert_eq!([token([9, 7, 7]), token([7, 9, 7]), token([7, 9, 8])], [7, 7, 9]);
    }

    #[test]
    fn node_vote_reports_kept_and_done_marks() {
        let owner = OwnerToken::random();
        let marks = |value| {
            let vote = vote(value, 7);
            (vote.is_kept(), vote.is_done())
        };
        assert_eq!(marks(owner.marked(Mark::Kept)), (true, false));
        assert_eq!(marks(owner.marked(Mark::Done)), (false, true));
        assert_eq!(marks(owner), (false, false));
    }
}
