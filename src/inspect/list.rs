//! Inspects many locks at once: those that match a pattern, or the keys of a `lock_any` request.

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

/// Number of locks that are inspected concurrently.
const BATCH_SIZE: usize = 64;

/// Returns up to `limit` held locks whose keys match `pattern`. Each status includes the number of subscribers to the
/// lock's release channel, which approximates the number of waiting processes.
pub(crate) async fn list(
    engine: &Engine,
    pattern: &str,
    limit: usize,
) -> Result<BTreeMap<String, LockStatus>> {
    engine.check_runtime()?;
    let search = Search { settings: &engine.settings, pattern, limit };
    let nodes = &engine.quorum;
    let search_results =
        join_all((0..nodes.node_count()).map(|node| nodes.client(node).search(&search))).await;
    let errors = search_results
        .iter()
        .filter_map(|search_results| search_results.as_ref().err().cloned())
        .collect();
    check_majority(engine, errors, &pattern.into())?;
    let names: BTreeSet<String> = search_results.into_iter().flatten().flatten().collect();
    let fencing = engine.settings.fencing(engine.settings.unfenced);
    // Skip names that are not valid lock keys for this manager.
    let keys =
        names.into_iter().filter_map(|name| engine.build_key(name, fencing).ok()).map(Arc::new);
    let mut held = inspect_held(engine, &keys.collect::<Vec<_>>(), limit).await?;
    let names: Vec<_> = held.keys().cloned().collect();
    let subscribers = subscriber_counts(engine, names).await;
    for (status, subscribers) in held.values_mut().zip(subscribers) {
        status.subscriber_count = subscribers;
    }
    Ok(held)
}

/// Returns the held locks among `keys`, which must not be empty. Most keys of a large `lock_any` request (a semaphore)
/// are free, so one bulk read per node filters those out before the rest are inspected individually.
pub(crate) async fn list_keys(
    engine: &Engine,
    keys: &[Arc<Key>],
) -> Result<BTreeMap<String, LockStatus>> {
    engine.check_runtime()?;
    let nodes = &engine.quorum;
    let replies =
        join_all((0..nodes.node_count()).map(|node| nodes.client(node).fetch_values(keys))).await;
    let errors = replies.iter().filter_map(|replies| replies.as_ref().err().cloned()).collect();
    check_majority(engine, errors, &keys[0].name)?;
    let exists_on_any_node = |index: usize| {
        replies.iter().flatten().any(|values| values.get(index) != Some(&Peek::Missing))
    };
    let existing_keys = keys.iter().enumerate().filter(|(index, _)| exists_on_any_node(*index));
    inspect_held(engine, &existing_keys.map(|(_, key)| key.clone()).collect::<Vec<_>>(), keys.len())
        .await
}

/// Inspects each key on all nodes, and returns up to `limit` held locks. An earlier read that found the key on some
/// nodes does not prove that one owner holds it on a majority.
async fn inspect_held(
    engine: &Engine,
    keys: &[Arc<Key>],
    limit: usize,
) -> Result<BTreeMap<String, LockStatus>> {
    let mut held = BTreeMap::new();
    for batch in keys.chunks(BATCH_SIZE) {
        let statuses = join_all(batch.iter().map(|key| inspect_key(engine, key.clone()))).await;
        for (key, status) in batch.iter().zip(statuses) {
            let status = status?;
            if status.is_held() && held.len() < limit {
                held.insert(key.name.to_string(), status);
            }
        }
    }
    Ok(held)
}

/// Returns the number of subscribers to each lock's release channel, or `None` if no node reports it.
async fn subscriber_counts(engine: &Engine, names: Vec<String>) -> Vec<Option<u64>> {
    let count = names.len();
    // `false` means fenced. Only the channel names are used here, and they do not depend on fencing.
    let fencing = engine.settings.fencing(false);
    let keys = names.into_iter().map(|name| engine.build_key(name, fencing));
    let Ok(keys) = keys.collect::<Result<Vec<_>>>() else { return vec![None; count] };
    let nodes = &engine.quorum;
    let counts = join_all(
        (0..nodes.node_count()).map(|node| nodes.client(node).fetch_subscriber_counts(&keys)),
    )
    .await;
    // A waiter subscribes on every node that it can reach, so take the maximum and not the sum.
    let max_count =
        |index: usize| counts.iter().flatten().filter_map(|counts| counts.get(index)).max();
    (0..count).map(|index| max_count(index).copied()).collect()
}
