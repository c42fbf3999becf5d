//! Marks that a release has left for nobody, and how they are removed before their time.

use std::sync::Arc;

use futures_util::future::join_all;

use crate::{
    claim::command::{Answer, Command, Identity, Released},
    engine::Keeper,
    error::Result,
    inspect::{NodeVote, inspect},
};

/// Removes the marks under a key from every node, a minority too, and returns from how many. A mark is nobody's vote, so
/// that no claim can have counted on it; what an owner holds stays.
pub(crate) async fn forget(keeper: &Keeper, key: String) -> Result<usize> {
    let status = inspect(keeper, key.clone()).await?;
    let fencing = keeper.settings.fencing(keeper.settings.unfenced);
    let key = Arc::new(keeper.key(key, fencing)?);
    let nodes = &keeper.quorum;
    let forgets = async |(node, vote): (usize, &NodeVote)| {
        let Some((value, id, token)) = vote.mark() else { return false };
        // What was seen is named, so that nothing else is removed.
        let whose = Identity { key: key.clone(), owner: value, id };
        let release = Command::Release { announced: Some(token), keep: None };
        let answer = nodes.client(node).ask(&whose, release).await;
        matches!(answer, Ok(Answer::Released(Released::Deleted)))
    };
    let forgotten = join_all(status.votes().iter().enumerate().map(forgets)).await;
    Ok(forgotten.into_iter().filter(|is_forgotten| *is_forgotten).count())
}
