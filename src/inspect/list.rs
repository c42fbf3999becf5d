//! Looking at many locks: those whose keys are like a pattern, and those of a request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::join_all;

use super::{LockStatus, check_majority, inspect_key};
use crate::{
    engine::Engine,
    error::Result,
    node::read::{Peek, Search},
    types::key::Key,
};

/// So many locks are looked at at a time.
const AT_ONCE: usize = 64;

/// Finds the locks that are held whose keys are like a pattern, and counts who waits for them.
pub(crate) async fn list(
    keeper: &Engine,
    pattern: &str,
    most: usize,
) -> Result<BTreeMap<String, LockStatus>> {
    keeper.check_runtime()?;
    let search = Search { prefix: &keeper.settings.key_prefix, pattern, limit: most };
    let nodes = &keeper.quorum;
    let found = join_all((0..nodes.len()).map(|node| nodes.client(node).search(&search))).await;
    let errors = found.iter().filter_map(|found| found.as_ref().err().cloned()).collect();
    check_majority(keeper, errors, &pattern.into())?;
    let names: BTreeSet<String> = found.into_iter().flatten().flatten().collect();
    let fencing = keeper.settings.fencing(keeper.settings.unfenced);
    // A key that no lock can have here is none.
    let keys = names.into_iter().filter_map(|name| keeper.key(name, fencing).ok()).map(Arc::new);
    let mut held = held(keeper, &keys.collect::<Vec<_>>(), most).await?;
    let names: Vec<_> = held.keys().cloned().collect();
    let audience = audience(keeper, names).await;
    for (status, audience) in held.values_mut().zip(audience) {
        status.audience = audience;
    }
    Ok(held)
}

/// Finds those of some locks that are held. Most of a large semaphore are free, and one look is enough for them.
pub(crate) async fn among(
    keeper: &Engine,
    keys: &[Arc<Key>],
) -> Result<BTreeMap<String, LockStatus>> {
    keeper.check_runtime()?;
    let nodes = &keeper.quorum;
    let seen = join_all((0..nodes.len()).map(|node| nodes.client(node).values(keys))).await;
    let errors = seen.iter().filter_map(|seen| seen.as_ref().err().cloned()).collect();
    check_majority(keeper, errors, &keys[0].name)?;
    let is_taken =
        |at: usize| seen.iter().flatten().any(|values| values.get(at) != Some(&Peek::Missing));
    let taken = keys.iter().enumerate().filter(|(at, _)| is_taken(*at));
    held(keeper, &taken.map(|(_, key)| key.clone()).collect::<Vec<_>>(), keys.len()).await
}

/// Asks all nodes about each of these locks, since a majority that has it need not be the nodes that have told of it.
async fn held(
    keeper: &Engine,
    keys: &[Arc<Key>],
    most: usize,
) -> Result<BTreeMap<String, LockStatus>> {
    let mut held = BTreeMap::new();
    for some in keys.chunks(AT_ONCE) {
        let looks = join_all(some.iter().map(|key| inspect_key(keeper, key.clone()))).await;
        for (key, status) in some.iter().zip(looks) {
            let status = status?;
            if status.is_held() && held.len() < most {
                held.insert(key.name.to_string(), status);
            }
        }
    }
    Ok(held)
}

/// How many connections listen for the release of each of these locks, as far as some node knows.
async fn audience(keeper: &Engine, names: Vec<String>) -> Vec<Option<u64>> {
    let count = names.len();
    let fencing = keeper.settings.fencing(false);
    let keys = names.into_iter().map(|name| keeper.key(name, fencing));
    let Ok(keys) = keys.collect::<Result<Vec<_>>>() else { return vec![None; count] };
    let nodes = &keeper.quorum;
    let counts =
        join_all((0..nodes.len()).map(|node| nodes.client(node).subscriber_counts(&keys))).await;
    // A waiter listens at every node that it can reach.
    let most = |at: usize| counts.iter().flatten().filter_map(|counts| counts.get(at)).max();
    (0..count).map(|at| most(at).copied()).collect()
}
