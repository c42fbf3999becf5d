//! Removes what an inspection has found, without a guard: a lock, readers, or marked keys.
//!
//! Each release names the value and the attempt ID that were read, so it cannot delete a lock that was acquired later.
//! Unlike the release of a guard, it is not retried.

use std::sync::Arc;

use futures_util::future::join_all;

use super::{LockStatus, NodeVote, check_majority, inspect, inspect_key};
use crate::{
    claim::{
        command::{Command, Identity, KeyState, ReleaseReply, Response},
        release::hashed_release_id,
    },
    engine::{Engine, outage},
    error::{Error, NodeError, Result},
    types::{attempt_id::AttemptId, key::Key, token::OwnerToken},
};

/// Releases the lock that `owner` holds on `key`, alone or as a reader.
pub(crate) async fn release_by_owner(
    engine: &Engine,
    key: String,
    owner: &OwnerToken,
) -> Result<()> {
    engine.check_open()?;
    let read = async |is_unfenced| {
        let key = Arc::new(engine.build_key(key.clone(), engine.settings.fencing(is_unfenced))?);
        Ok::<_, Error>((inspect_key(engine, key.clone()).await?, key))
    };
    // The attempt ID of a chosen owner is in the fence, so even an unfenced manager reads that if it can.
    let may_skip_fence = |error: &Error| {
        let is_permanent = error.is_config() || outage::is_permanent(error);
        engine.settings.unfenced && owner.looks_generated() && is_permanent
    };
    let (status, key) = match read(false).await {
        Err(error) if may_skip_fence(&error) => read(true).await?,
        result => result?,
    };
    if status.votes().iter().any(|vote| vote.readers().any(|(reader, _)| reader == owner)) {
        return release_reader(engine, reader_key(engine, &key.name)?, owner, &status).await;
    }
    if owner.mark().is_some() {
        return Err(Error::not_held(&key.name));
    }
    release_value(engine, key, owner, &status).await
}

/// Releases the holder in `status`, and no later one. That may be a kept or done key, or the lock of another library.
pub(crate) async fn release_holder(engine: &Engine, key: &str, status: &LockStatus) -> Result<()> {
    engine.check_runtime()?;
    let holder = status.holder.as_ref().ok_or_else(|| Error::not_held(key))?;
    let key =
        engine.build_key(key.to_owned(), engine.settings.fencing(engine.settings.unfenced))?;
    release_value(engine, Arc::new(key), &holder.value, status).await
}

/// Releases the lock whose key has the value `owner` in `status`.
async fn release_value(
    engine: &Engine,
    key: Arc<Key>,
    owner: &OwnerToken,
    status: &LockStatus,
) -> Result<()> {
    let attempt_ids = attempt_ids_to_release(engine, status, owner);
    let count = |id: &AttemptId| attempt_ids.iter().flatten().filter(|other| *other == id).count();
    let Some(attempt_id) = attempt_ids.iter().flatten().copied().max_by_key(count) else {
        return Err(Error::not_held(&key.name));
    };
    let identity = Identity { key, owner: owner.clone(), attempt_id };
    // The counter is this lock's token only if the lock has written it.
    let is_fenced =
        status.votes().iter().any(NodeVote::is_marked_held) || status.taken_at().is_some();
    let token = status.fencing_token().filter(|_| is_fenced && status.owner_token() == Some(owner));
    let release_id = token.map_or_else(|| hashed_release_id(&identity), u64::from);
    // The other nodes get the release too, because the holder may have healed them since the read.
    let identity_on = |node: usize| Identity {
        owner: status.votes()[node].value_of_lock(owner).unwrap_or(owner).clone(),
        attempt_id: attempt_ids[node].unwrap_or(attempt_id),
        ..identity.clone()
    };
    release_on_nodes(engine, status, identity_on, release_id).await
}

/// Releases the readers in `status`, and no later ones. Returns how many of them still had the lock.
pub(crate) async fn release_readers(
    engine: &Engine,
    key: &str,
    status: &LockStatus,
) -> Result<usize> {
    engine.check_runtime()?;
    let key = reader_key(engine, key)?;
    let owners = status.readers().iter().filter_map(LockStatus::owner_token);
    let mut released_count = 0;
    for result in
        join_all(owners.map(|owner| release_reader(engine, key.clone(), owner, status))).await
    {
        match result {
            Ok(()) => released_count += 1,
            Err(Error::NotHeld { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(released_count)
}

/// Like [`delete_marks`], but fails if the mark may remain on enough nodes to block an acquire.
pub(crate) async fn forget_marks(engine: &Engine, key: String) -> Result<usize> {
    // An unfenced lock with a chosen owner token leaves a mark whose only evidence is its expiry.
    let may_delete = |vote: &NodeVote| vote.expires_in().is_some() || vote.has_lock_evidence();
    let MarkDeletion { key, deleted_count, errors } = delete_marks(engine, key, may_delete).await?;
    check_majority(engine, errors, &key.name)?;
    Ok(deleted_count)
}

/// The result of [`delete_marks`].
pub(crate) struct MarkDeletion {
    key: Arc<Key>,
    /// The number of nodes on which the key was deleted.
    pub(crate) deleted_count: usize,
    /// The errors of the nodes that may still have the mark, because their read or their deletion failed.
    errors: Vec<NodeError>,
}

/// Deletes a kept or done key from every node whose vote `may_delete` accepts, even if those are a minority.
///
/// This is safe because a marked key belongs to a released lock, so no holder relies on it for its majority. A held
/// lock is left untouched.
pub(crate) async fn delete_marks(
    engine: &Engine,
    key: String,
    may_delete: fn(&NodeVote) -> bool,
) -> Result<MarkDeletion> {
    let status = inspect(engine, key.clone()).await?;
    let fencing = engine.settings.fencing(engine.settings.unfenced);
    let key = Arc::new(engine.build_key(key, fencing)?);
    let nodes = &engine.quorum;
    let delete_mark = async |(node, vote): (usize, &NodeVote)| {
        if let Some(error) = vote.error() {
            return Err(error.clone());
        }
        let Some((value, id, token)) = vote.mark().filter(|_| may_delete(vote)) else {
            return Ok(false);
        };
        let identity = Identity { key: key.clone(), owner: value, attempt_id: id };
        let release = Command::Release { release_id: Some(token), keep_marked: None };
        let response = nodes.client(node).execute(&identity, release).await?;
        Ok(matches!(response, Response::Released(ReleaseReply::Deleted)))
    };
    let results = join_all(status.votes().iter().enumerate().map(delete_mark)).await;
    let deleted_count = results.iter().filter(|result| matches!(result, Ok(true))).count();
    let errors = results.into_iter().filter_map(Result::err).collect();
    Ok(MarkDeletion { key, deleted_count, errors })
}

fn reader_key(engine: &Engine, name: &str) -> Result<Arc<Key>> {
    let key = engine.build_key(name.to_owned(), engine.settings.fencing(false))?;
    Ok(Arc::new(key.into_shared()))
}

async fn release_reader(
    engine: &Engine,
    key: Arc<Key>,
    owner: &OwnerToken,
    status: &LockStatus,
) -> Result<()> {
    let identity = Identity { key, owner: owner.clone(), attempt_id: AttemptId::EMPTY };
    release_on_nodes(engine, status, |_| identity.clone(), hashed_release_id(&identity)).await
}

/// Returns, for each node on which `owner` has the key, the attempt ID that the node shows.
///
/// An unfinished attempt is left out, unless the nodes that failed could complete its majority. It may still win, with a
/// vote that must then exist.
fn attempt_ids_to_release(
    engine: &Engine,
    status: &LockStatus,
    owner: &OwnerToken,
) -> Vec<Option<AttemptId>> {
    let own_states = status
        .votes()
        .iter()
        .map(|vote| vote.value_of_lock(owner).and_then(|_| vote.state.as_ref().ok()));
    let failed_count = status.votes().iter().filter_map(NodeVote::error).count();
    let may_be_lock = |state: &&KeyState| {
        let same_attempt =
            own_states.clone().flatten().filter(|other| other.attempt_id == state.attempt_id);
        // An unfenced lock does not write the fence, which may have the ID of an earlier attempt.
        state.attempt_id.is_empty()
            || state.has_ended
            || same_attempt.clone().any(|other| other.is_held)
            || same_attempt.count() + failed_count >= engine.quorum.majority_size()
    };
    own_states.clone().map(|state| Some(state.filter(may_be_lock)?.attempt_id)).collect()
}

/// Sends the release to all nodes. Succeeds if a majority has replied, and those that have deleted the lock are a majority
/// together with those that have failed.
///
/// The nodes that failed to reply in `status` are not awaited, so that a hung node does not cost a second timeout.
async fn release_on_nodes(
    engine: &Engine,
    status: &LockStatus,
    identity_on: impl Fn(usize) -> Identity + Send + Sync,
    release_id: u64,
) -> Result<()> {
    let release = Command::Release { release_id: Some(release_id), keep_marked: None };
    // The guard of an unfenced lock has no attempt ID, whichever one the fence shows.
    let unfenced = Identity { attempt_id: AttemptId::EMPTY, ..identity_on(0) };
    let identities = (0..engine.quorum.node_count()).map(&identity_on).chain([unfenced]);
    let _in_flight: Vec<_> =
        identities.map(|identity| engine.registry.begin_owner_release(identity)).collect();
    let release_on = async |(node, vote): (usize, &NodeVote)| {
        let (client, identity) = (engine.quorum.client(node), identity_on(node));
        if let Some(error) = vote.error() {
            drop(client.post(&identity, release));
            return Err(error.clone());
        }
        client.execute(&identity, release).await
    };
    // Waiting for a majority is not enough, because a node that lacks the script needs the command again.
    let (mut deleted_count, mut errors) = (0, Vec::new());
    for reply in join_all(status.votes().iter().enumerate().map(release_on)).await {
        match reply {
            Ok(Response::Released(ReleaseReply::Deleted)) => deleted_count += 1,
            Ok(_) => {}
            Err(error) => errors.push(error),
        }
    }
    let (key, needed) = (&identity_on(0).key.name, engine.quorum.majority_size());
    engine.queues.resync(key);
    if deleted_count + errors.len() < needed {
        return Err(Error::not_held(key));
    }
    check_majority(engine, errors, key)
}
