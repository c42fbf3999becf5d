//! Which of several locks is tried, what a look says of one, and which refusal stands for all.

use std::{collections::BTreeSet, io, slice::from_ref};

use super::{
    scan::{SlotStatus, fetch_expiries, scan},
    *,
};
use crate::{
    LockGuard, LockManager, Node, acquire::tests::spec, claim::tally::RoundSummary,
    engine::queue::slots::Slot, error::NodeError, types::key::Fencing,
};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn keys(engine: &Engine, names: &[&str]) -> Vec<Arc<Key>> {
    let key = |name: &&str| Arc::new(engine.key((*name).to_owned(), Fencing::default()).unwrap());
    names.iter().map(key).collect()
}

pub(super) const fn params(fanout: Fanout) -> AttemptParams<'static> {
    AttemptParams { number: 1, fanout, deadline: None, queue_guard: None }
}

#[tokio::test]
async fn what_looks_free_is_tried_first_or_any_if_nobody_has_looked_but_none_that_is_held_here() {
    let manager = LockManager::in_memory();
    let (engine, keys) = (manager.engine(), keys(manager.engine(), &["a", "b", "c", "d"]));
    let mut held = vec![manager.lock("a").await.unwrap(), manager.lock("c").await.unwrap()];
    let slots = Slots::new(&keys);
    let candidates = || {
        let spec = spec(&keys[0]);
        let params = params(Fanout::All);
        let search = SlotSearch::new(&keys, engine, &spec, params, slots.clone());
        (0..100)
            .map(|_| search.cached_candidate())
            .map(|candidate| candidate.map(|candidate| (candidate.index, candidate.has_more)))
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(candidates(), BTreeSet::from([Some((1, true)), Some((3, true))]));
    // What is held here was not released after all.
    for index in [0, 1] {
        slots.set(index, Slot::Free);
    }
    assert_eq!(candidates(), BTreeSet::from([Some((1, false))]));
    slots.begin_scan();
    assert_eq!(
        candidates(),
        BTreeSet::from([None]),
        "whoever has looked knows better than to guess"
    );
    slots.set(3, Slot::Free);
    assert_eq!(candidates(), BTreeSet::from([Some((3, false))]));
    held.push(manager.lock("d").await.unwrap());
    assert_eq!(candidates(), BTreeSet::from([None]));
}

/// Takes a lock at each of these nodes alone, for more seconds at each.
async fn hold(nodes: &[Node]) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for (node, secs) in nodes.iter().zip(100..) {
        let manager = LockManager::single(node.clone()).build().unwrap();
        guards.push(manager.lock("k").ttl(secs * SECOND).await.unwrap());
    }
    guards
}

#[tokio::test]
async fn a_lock_is_held_where_no_majority_of_the_nodes_can_grant_it() {
    for (count, held_at) in (3..6).flat_map(|count| {
        let until = move |from| (from..=count).map(move |until| (count, from..until));
        (0..count).flat_map(until)
    }) {
        let nodes: Vec<_> = (0..count).map(|_| Node::in_memory()).collect();
        let _held = hold(&nodes[held_at.clone()]).await;
        let manager = LockManager::quorum(nodes).build().unwrap();
        let engine = manager.engine();
        let keys = keys(engine, &["k"]);
        let is_free = count - held_at.len() > count / 2;
        let (statuses, health) = scan(engine, &keys, &params(Fanout::AllWithHealth)).await;
        assert!(matches!(health, QuorumHealth::Available));
        match &statuses[..] {
            [SlotStatus::Free] => assert!(is_free, "{count} {held_at:?}"),
            [SlotStatus::Held(_, node)] => {
                assert!(!is_free && held_at.contains(node), "{count} {held_at:?}");
                let held = [(keys[0].clone(), *node)];
                let expiry =
                    fetch_expiries(engine, &held, &params(Fanout::AllWithHealth)).await[0].unwrap();
                let secs = u32::try_from(100 + node - held_at.start).unwrap();
                let remaining = expiry - Instant::now();
                assert!(
                    remaining > (secs - 1) * SECOND && remaining <= secs * SECOND,
                    "{remaining:?}"
                );
            }
            _ => panic!("{count} {held_at:?}"),
        }
        // One node alone speaks for itself.
        let first = engine.quorum.probe_order(&keys[0])[0];
        let (statuses, health) = scan(engine, &keys, &params(Fanout::ProbeFirst)).await;
        assert!(matches!(health, QuorumHealth::Unknown));
        match &statuses[..] {
            [SlotStatus::Free] => assert!(!held_at.contains(&first)),
            [SlotStatus::Held(_, node)] => assert!(held_at.contains(&first) && *node == first),
            _ => panic!("{count} {held_at:?}"),
        }
    }
}

fn held(key: &str, secs: u64, health: QuorumHealth) -> AttemptError {
    let (key, retry_after) = (key.to_owned(), Some(Duration::from_secs(secs)));
    let error = Error::AlreadyHeld { key, retry_after, holder: None, is_done: false };
    AttemptError { error, retry_soon: false, is_split: false, blocker: None, health }
}

fn outage_summary() -> RoundSummary {
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    RoundSummary { needed: 1, reached: 0, errors, unheard: 0 }
}

fn merge(failures: impl IntoIterator<Item = AttemptError>) -> AttemptError {
    let mut merged = Failures::default();
    failures.into_iter().for_each(|failure| merged.add(failure));
    merged.into_error()
}

#[test]
fn of_all_refusals_that_counts_which_ends_first() {
    let unavailable = || AttemptError::from(outage_summary().into_error("d"));
    for order in [[0, 1, 2, 3], [3, 2, 1, 0]] {
        let failures = order.map(|index| match index {
            0 => unavailable(),
            index => held(["", "a", "b", "c"][index], [0, 3, 1, 2][index], QuorumHealth::Available),
        });
        assert_eq!(merge(failures).error.key(), Some("b"));
    }
    // Of two that end at the same time the first.
    let same = ["a", "b"].map(|key| held(key, 1, QuorumHealth::Available));
    assert_eq!(merge(same).error.key(), Some("a"));
    assert!(merge(from_ref(&()).iter().map(|()| unavailable())).error.is_unavailable());
}

#[test]
fn one_brief_refusal_makes_all_worth_another_look() {
    for retry_index in 0..3 {
        let failures = (0..3).map(|index| AttemptError {
            retry_soon: index == retry_index,
            ..held("a", 1, QuorumHealth::Available)
        });
        assert!(merge(failures).retry_soon);
    }
    assert!(!merge([held("a", 1, QuorumHealth::Available)]).retry_soon);
    let all = ["a", "b"]
        .map(|key| AttemptError { retry_soon: true, ..held(key, 1, QuorumHealth::Available) });
    assert!(merge(all).retry_soon);
}

/// What is wrong with one of the keys stays so; who holds another may have gone.
#[test]
fn a_second_look_forgets_who_held_the_locks_and_nothing_else() {
    for (first, reported) in [
        (held("a", 1, QuorumHealth::Available), "b"),
        (outage_summary().into_error("a").into(), "a"),
    ] {
        let mut merged = Failures::default();
        merged.add(first);
        merged.clear_contended();
        if merged.earliest.is_none() {
            merged.add(held("b", 2, QuorumHealth::Available));
        }
        assert_eq!(merged.into_error().error.key(), Some(reported));
    }
}

#[test]
fn whoever_reached_a_majority_for_one_lock_has_seen_no_outage() {
    let merge_healths =
        |healths: Vec<QuorumHealth>| merge(healths.into_iter().map(|health| held("a", 1, health)));
    let outage =
        |needed| QuorumHealth::Outage(Box::new(RoundSummary { needed, ..outage_summary() }));
    for healths in
        [vec![QuorumHealth::Available, outage(1)], vec![outage(1), QuorumHealth::Available]]
    {
        assert!(matches!(merge_healths(healths).health, QuorumHealth::Available));
    }
    // The first outage is told.
    let QuorumHealth::Outage(reported) =
        merge_healths(vec![QuorumHealth::Unknown, outage(1), outage(2)]).health
    else {
        panic!()
    };
    assert_eq!(reported.needed, 1);
    assert!(matches!(merge_healths(vec![QuorumHealth::Unknown]).health, QuorumHealth::Unknown));
}
