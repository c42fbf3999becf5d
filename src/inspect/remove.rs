//! Removes what an inspection has found, without a guard: a lock by its owner token, readers, or marked keys.
//!
//! Each release names the value and the attempt ID that were read, so it cannot delete a lock that was acquired later.
//! Unlike the release of a guard, it is not retried.

use std::sync::Arc;

use futures_util::future::join_all;

use super::{LockStatus, NodeVote, inspect, inspect_key};
use crate::{
    claim::{
        command::{Command, Identity, ReleaseReply, Response},
        release::hashed_release_id,
        tally::RoundSummary,
    },
    engine::{Engine, outage::QuorumHealth},
    error::{Error, Result},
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
        let is_permanent =
            error.is_config() || matches!(error.into(), QuorumHealth::PermanentFailure);
        engine.settings.unfenced && owner.looks_generated() && is_permanent
    };
    let (status, key) = match read(false).await {
        Err(error) if may_skip_fence(&error) => read(true).await?,
        result => result?,
    };
    if status.readers().iter().any(|reader| reader.owner_token() == Some(owner)) {
        return release_reader(engine, reader_key(engine, &key.name)?, owner).await;
    }
    let attempt_id = find_attempt(engine, &key, &status, owner)?;
    let identity = Identity { key, owner: owner.clone(), attempt_id };
    // The counter is this lock's token only if the lock has written it.
    let is_fenced =
        status.votes().iter().any(NodeVote::is_marked_held) || status.taken_at().is_some();
    let token = status.fencing_token().filter(|_| is_fenced);
    let release_id = token.map_or_else(|| hashed_release_id(&identity), u64::from);
    release_on_majority(engine, &identity, release_id).await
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
    for result in join_all(owners.map(|owner| release_reader(engine, key.clone(), owner))).await {
        match result {
            Ok(()) => released_count += 1,
            Err(Error::NotHeld { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(released_count)
}

/// Deletes a kept or done key from every node that has it, even if those are a minority. Returns the number of nodes on
/// which it was deleted.
///
/// This is safe because a marked key belongs to a released lock, so no holder relies on it for its majority. A held
/// lock is left untouched.
pub(crate) async fn forget_marks(engine: &Engine, key: String) -> Result<usize> {
    let status = inspect(engine, key.clone()).await?;
    let fencing = engine.settings.fencing(engine.settings.unfenced);
    let key = Arc::new(engine.build_key(key, fencing)?);
    let nodes = &engine.quorum;
    let delete_mark = async |(node, vote): (usize, &NodeVote)| {
        let Some((value, id, token)) = vote.mark() else { return false };
        let identity = Identity { key: key.clone(), owner: value, attempt_id: id };
        let release = Command::Release { release_id: Some(token), keep_marked: None };
        let response = nodes.client(node).execute(&identity, release).await;
        matches!(response, Ok(Response::Released(ReleaseReply::Deleted)))
    };
    let deleted = join_all(status.votes().iter().enumerate().map(delete_mark)).await;
    Ok(deleted.into_iter().filter(|is_deleted| *is_deleted).count())
}

fn reader_key(engine: &Engine, name: &str) -> Result<Arc<Key>> {
    let key = engine.build_key(name.to_owned(), engine.settings.fencing(false))?;
    Ok(Arc::new(key.into_shared()))
}

async fn release_reader(engine: &Engine, key: Arc<Key>, owner: &OwnerToken) -> Result<()> {
    let identity = Identity { key, owner: owner.clone(), attempt_id: AttemptId::EMPTY };
    release_on_majority(engine, &identity, hashed_release_id(&identity)).await
}

/// Returns the ID of the attempt with which `owner` holds the key exclusively on a majority of the nodes.
fn find_attempt(
    engine: &Engine,
    key: &Key,
    status: &LockStatus,
    owner: &OwnerToken,
) -> Result<AttemptId> {
    let needed = engine.quorum.majority_size();
    let states = status.votes().iter().filter_map(|vote| vote.state.as_ref().ok());
    let own_states = states.filter(|state| state.value.as_ref() == Some(owner));
    let ids: Vec<_> = own_states.map(|state| state.attempt_id).collect();
    let count = |id: &AttemptId| ids.iter().filter(|other| *other == id).count();
    if let Some(id) = ids.iter().find(|id| count(id) >= needed && owner.mark().is_none()) {
        return Ok(*id);
    }
    let errors: Vec<_> = status.votes().iter().filter_map(NodeVote::error).cloned().collect();
    let has_owner = |vote: &&NodeVote| {
        vote.value() == Some(owner) || vote.readers().any(|(reader, _)| reader == owner)
    };
    let reached = status.votes().iter().filter(has_owner).count();
    // The nodes that did not reply may complete the owner's majority.
    if !errors.is_empty() && reached + errors.len() >= needed {
        return Err(RoundSummary { needed, reached, errors, unheard: 0 }.into_error(&key.name));
    }
    Err(Error::NotHeld { key: key.name.to_string() })
}

/// Sends the release to all nodes. Succeeds if a majority has deleted the lock.
async fn release_on_majority(engine: &Engine, identity: &Identity, release_id: u64) -> Result<()> {
    let nodes = &engine.quorum;
    let release = Command::Release { release_id: Some(release_id), keep_marked: None };
    // All replies are awaited, because a node that lacks the script needs the command again.
    let replies = (0..nodes.node_count()).map(|node| nodes.client(node).execute(identity, release));
    let (mut deleted_count, mut errors) = (0, Vec::new());
    for reply in join_all(replies).await {
        match reply {
            Ok(Response::Released(ReleaseReply::Deleted)) => deleted_count += 1,
            Ok(_) => {}
            Err(error) => errors.push(error),
        }
    }
    let (key, needed) = (&identity.key.name, nodes.majority_size());
    engine.queues.resync(key);
    if deleted_count >= needed {
        Ok(())
    } else if deleted_count + errors.len() >= needed {
        Err(RoundSummary { needed, reached: deleted_count, errors, unheard: 0 }.into_error(key))
    } else {
        Err(Error::NotHeld { key: key.to_string() })
    }
}
