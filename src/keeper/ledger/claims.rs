//! The claims of a ledger, found by number and by key.

use std::{
    collections::{BTreeMap, HashMap, hash_map::Entry},
    sync::Arc,
};

use crate::{claim::Claim, types::Few};

#[derive(Debug, Default)]
pub(super) struct Claims {
    by_id: BTreeMap<u64, Arc<Claim>>,
    /// The numbers of those that are about the same key, sorted: hardly ever more than one.
    by_key: HashMap<Arc<str>, Few<u64>>,
}

impl Claims {
    pub(super) fn insert(&mut self, claim: Arc<Claim>) {
        let same = self.by_key.entry(claim.identity.key.name.clone()).or_default();
        let place = same.partition_point(|id| *id < claim.id);
        same.insert(place, claim.id);
        self.by_id.insert(claim.id, claim);
    }

    pub(super) fn remove(&mut self, claim: &Claim) {
        if let Entry::Occupied(mut same) = self.by_key.entry(claim.identity.key.name.clone()) {
            if let Ok(place) = same.get().binary_search(&claim.id) {
                same.get_mut().remove(place);
            }
            if same.get().is_empty() {
                same.remove();
            }
        }
        self.by_id.remove(&claim.id);
    }

    pub(super) fn get(&self, id: u64) -> Option<&Arc<Claim>> {
        self.by_id.get(&id)
    }

    /// In the order in which they were made.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Claim>> {
        self.by_id.values()
    }

    /// Those that are about this key.
    pub(super) fn about(&self, key: &str) -> impl Iterator<Item = &Arc<Claim>> {
        let same = self.by_key.get(key).into_iter().flatten();
        same.filter_map(|id| self.by_id.get(id))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        claim::{
            command::Identity,
            options::{Offer, Origin},
        },
        types::{
            attempt_id::AttemptId,
            key::{Fencing, Key},
            token::OwnerToken,
            validity::ClockDrift,
        },
    };

    /// Two threads may number their claims in one order, and enter them in another.
    #[test]
    fn claims_are_found_in_whatever_order_they_came() {
        let key = Arc::new(Key::new("", "k".into(), Fencing::default()).unwrap());
        let claim = |id| {
            let identity =
                Identity { key: key.clone(), owner: OwnerToken::random(), id: AttemptId::EMPTY };
            let offer = Offer::new(Origin::Own, None, None);
            Arc::new(Claim::new(id, identity, 1, ClockDrift::default(), offer))
        };
        let (mut claims, all) = (Claims::default(), [2, 3, 1].map(claim));
        all.iter().for_each(|claim| claims.insert(claim.clone()));
        let about = |claims: &Claims| claims.about("k").map(|claim| claim.id).collect::<Vec<_>>();
        assert_eq!((about(&claims), claims.is_empty()), (vec![1, 2, 3], false));
        for claim in &all {
            assert!(claims.get(claim.id).is_some());
            claims.remove(claim);
            assert!(claims.get(claim.id).is_none());
            claims.remove(claim);
        }
        assert!(claims.is_empty() && about(&claims).is_empty() && claims.by_key.is_empty());
    }
}
