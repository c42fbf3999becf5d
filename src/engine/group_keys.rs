//! The keys of the groups (`lock_any` and semaphores) that are in use. Concurrent requests for one group share them, so
//! that the memory of a waiter does not grow with the group.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex, Weak},
};

use crate::{
    error::{Error, Result},
    rt::lock,
    types::key::Key,
};

const MAX_PERMITS: usize = 1024;

/// The names of a group's locks, as the caller gave them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum GroupNames {
    Listed(Arc<BTreeSet<String>>),
    /// The locks `name#0` to `name#(permits - 1)`.
    Permits {
        name: String,
        permits: usize,
    },
}

impl GroupNames {
    /// Returns the sorted names. Fails if there are none, or too many permits.
    fn expand(&self) -> Result<BTreeSet<String>> {
        match self {
            Self::Listed(names) if names.is_empty() => {
                Err(Error::config("`lock_any` needs at least one key"))
            }
            Self::Listed(names) => Ok(BTreeSet::clone(names)),
            Self::Permits { name, permits: permits @ 1..=MAX_PERMITS } => {
                Ok((0..*permits).map(|index| format!("{name}#{index}")).collect())
            }
            Self::Permits { permits, .. } => Err(Error::config(format!(
                "a semaphore must have 1 to {MAX_PERMITS} permits, not {permits}"
            ))),
        }
    }
}

/// A group's names, and whether its locks are unfenced.
type CacheKey = (GroupNames, bool);

#[derive(Debug, Default)]
pub(crate) struct GroupKeys(Mutex<HashMap<CacheKey, Weak<[Arc<Key>]>>>);

impl GroupKeys {
    /// Returns the sorted keys of a group. Builds them with `build_key` unless another request has them.
    pub(crate) fn get_or_build(
        &self,
        names: &GroupNames,
        is_unfenced: bool,
        build_key: impl Fn(String) -> Result<Arc<Key>>,
    ) -> Result<Arc<[Arc<Key>]>> {
        let cache_key = (names.clone(), is_unfenced);
        let cached = lock(&self.0).get(&cache_key).and_then(Weak::upgrade);
        if let Some(keys) = cached {
            return Ok(keys);
        }
        let keys: Arc<[_]> = names.expand()?.into_iter().map(build_key).collect::<Result<_>>()?;
        let mut groups = lock(&self.0);
        // Remove the unused entries before the table grows, and leave room for as many as remain.
        if groups.len() == groups.capacity() {
            groups.retain(|_, keys| keys.strong_count() > 0);
            let used = groups.len();
            groups.shrink_to(2 * used);
            groups.reserve(used);
        }
        groups.insert(cache_key, Arc::downgrade(&keys));
        drop(groups);
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::key::FencingConfig;

    fn permits(cache: &GroupKeys, name: &str, is_unfenced: bool) -> Arc<[Arc<Key>]> {
        let names = GroupNames::Permits { name: name.to_owned(), permits: 3 };
        let build_key = |name| Key::new("", name, FencingConfig::default()).map(Arc::new);
        cache.get_or_build(&names, is_unfenced, build_key).unwrap()
    }

    #[test]
    fn only_requests_for_same_group_and_fencing_share_keys() {
        let cache = GroupKeys::default();
        let first = permits(&cache, "a", false);
        assert!(Arc::ptr_eq(&first, &permits(&cache, "a", false)));
        assert!(!Arc::ptr_eq(&first, &permits(&cache, "a", true)));
        assert!(!Arc::ptr_eq(&first, &permits(&cache, "b", false)));
    }

    #[test]
    fn unused_groups_do_not_accumulate() {
        let cache = GroupKeys::default();
        let used = permits(&cache, "used", false);
        (0..1_000).for_each(|name| drop(permits(&cache, &name.to_string(), false)));
        assert!(lock(&cache.0).len() < 10);
        assert!(Arc::ptr_eq(&used, &permits(&cache, "used", false)));
    }
}
