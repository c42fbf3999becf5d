//! Tests of candidate selection, scans and the merging of failures.

use std::{assert_matches, collections::BTreeSet, io, slice::from_ref};

use super::{
    scan::{SlotStatus, fetch_expiries, scan},
    *,
};
use crate::{
    LockGuard, LockManager, Node,
    acquire::{
        params::Fanout,
        tests::{params, spec},
    },
    claim::tally::RoundSummary,
    engine::queue::slots::Slot,
    error::NodeError,
    types::key::FencingConfig,
};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn keys(engine: &Engine, names: &[&str]) -> Vec<Arc<Key>> {
    let key = |name: &&str| {
        Arc::new(engine.build_key((*name).to_owned(), FencingConfig::default()).unwrap())
    };
    names.iter().map(key).collect()
}

#[tokio::test]
async fn cached_candidate_prefers_free_slots_and_skips_locally_held_ones() {
    let manager = LockManager::in_memory();
    let (engine, keys) = (manager.engine(), keys(manager.engine(), &["a", "b", "c", "d"]));
    let mut held = vec![manager.lock("a").await.unwrap(), manager.lock("c").await.unwrap()];
    let slots = Slots::new(&keys);
    let candidates = || {
        let spec = spec(&keys[0]);
        let params = params(Fanout::All);
        let mut turns = RequestedTurns::new(Instant::now());
        let search = SlotSearch::new(&keys, engine, &spec, params, slots.clone(), &mut turns);
        (0..100)
            .map(|_| search.cached_candidate())
            .map(|candidate| {
                candidate.map(|candidate| (candidate.index, candidate.has_alternative))
            })
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(candidates(), BTreeSet::from([Some((1, true)), Some((3, true))]));
    // Slot 0 is held by this manager, so it is skipped even though it is cached as free.
    for index in [0, 1] {
        slots.set(index, Slot::Free);
    }
    assert_eq!(candidates(), BTreeSet::from([Some((1, false))]));
    slots.begin_scan();
    assert_eq!(
        candidates(),
        BTreeSet::from([None]),
        "unknown slots are not candidates after a scan"
    );
    slots.set(3, Slot::Free);
    assert_eq!(candidates(), BTreeSet::from([Some((3, false))]));
    held.push(manager.lock("d").await.unwrap());
    assert_eq!(candidates(), BTreeSet::from([None]));
}

/// Locks `k` on each node separately, with TTLs of 100 s, 101 s and so on.
async fn hold(nodes: &[Node]) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for (node, secs) in nodes.iter().zip(100..) {
        let manager = LockManager::single(node.clone()).build().unwrap();
        guards.push(manager.lock("k").ttl(secs * SECOND).await.unwrap());
    }
    guards
}

#[tokio::test]
async fn scan_reports_held_if_no_majority_is_free() {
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
        let (statuses, health, _) = scan(engine, &keys, &params(Fanout::AllWithHealth)).await;
        assert_matches!(health, QuorumHealth::Available);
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
        // With `ProbeFirst`, the first node alone determines the status.
        let first = engine.quorum.probe_order(&keys[0])[0];
        let (statuses, health, _) = scan(engine, &keys, &params(Fanout::ProbeFirst)).await;
        assert_matches!(health, QuorumHealth::Unknown);
        match &statuses[..] {
            [SlotStatus::Free] => assert!(!held_at.contains(&first)),
            [SlotStatus::Held(_, node)] => assert!(held_at.contains(&first) && *node == first),
            _ => panic!("{count} {held_at:?}"),
        }
    }
}

fn held(key: &str, secs: u64, health: QuorumHealth) -> AttemptError {
    let (key, retry_after) = (key.to_owned(), Some(Duration::from_secs(secs)));
    let error =
        Error::AlreadyHeld { key, retry_after, holder: None, is_done: false, yielded_to: None };
    AttemptError { health, ..error.into() }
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
fn merged_failure_is_lock_that_expires_first() {
    let unavailable = || AttemptError::from(outage_summary().into_error("d"));
    for order in [[0, 1, 2, 3], [3, 2, 1, 0]] {
        let failures = order.map(|index| match index {
            0 => unavailable(),
            index => held(["", "a", "b", "c"][index], [0, 3, 1, 2][index], QuorumHealth::Available),
        });
        assert_eq!(merge(failures).error.key(), Some("b"));
    }
    // On a tie, the first failure wins.
    let same = ["a", "b"].map(|key| held(key, 1, QuorumHealth::Available));
    assert_eq!(merge(same).error.key(), Some("a"));
    assert!(merge(from_ref(&()).iter().map(|()| unavailable())).error.is_unavailable());
}

#[test]
fn merged_failure_retries_soon_if_any_failure_does() {
    for retry_index in 0..3 {
        let failures = (0..3).map(|index| AttemptError {
            hints: Hints { retry_soon: index == retry_index, ..Hints::default() },
            ..held("a", 1, QuorumHealth::Available)
        });
        assert!(merge(failures).hints.retry_soon);
    }
    assert!(!merge([held("a", 1, QuorumHealth::Available)]).hints.retry_soon);
    let all = ["a", "b"].map(|key| AttemptError {
        hints: Hints { retry_soon: true, ..Hints::default() },
        ..held(key, 1, QuorumHealth::Available)
    });
    assert!(merge(all).hints.retry_soon);
}

#[test]
fn merged_failure_is_not_split_among_others() {
    let failure = merge([AttemptError {
        hints: Hints { is_split_among_others: true, ..Hints::default() },
        is_split: true,
        ..held("a", 1, QuorumHealth::Available)
    }]);
    assert!(failure.is_split && !failure.hints.is_split_among_others);
}

/// A waiter would lose its last poll, although a search can stay inconclusive for as long as a cluster's shard is down.
#[test]
fn inconclusive_search_is_not_a_split() {
    let mut merged = Failures::default();
    merged.add(held("a", 1, QuorumHealth::Available));
    merged.mark_inconclusive();
    let failure = merged.into_error();
    assert!(failure.hints.retry_soon && failure.may_be_free() && !failure.is_split);
}

/// An error on a key still applies after a rescan, but the holder of a key may have released it.
#[test]
fn clear_contended_keeps_other_errors() {
    for (first, reported) in [
        (held("a", 1, QuorumHealth::Available), "b"),
        (outage_summary().into_error("a").into(), "a"),
    ] {
        let mut merged = Failures::default();
        merged.add(first);
        merged.clear_contended();
        if merged.earliest_failure.is_none() {
            merged.add(held("b", 2, QuorumHealth::Available));
        }
        assert_eq!(merged.into_error().error.key(), Some(reported));
    }
}

#[test]
fn merged_health_is_available_if_any_lock_reached_majority() {
    let merge_healths =
        |healths: Vec<QuorumHealth>| merge(healths.into_iter().map(|health| held("a", 1, health)));
    let outage =
        |needed| QuorumHealth::Outage(Box::new(RoundSummary { needed, ..outage_summary() }));
    for healths in
        [vec![QuorumHealth::Available, outage(1)], vec![outage(1), QuorumHealth::Available]]
    {
        assert_matches!(merge_healths(healths).health, QuorumHealth::Available);
    }
    // The first outage is reported.
    let QuorumHealth::Outage(reported) =
        merge_healths(vec![QuorumHealth::Unknown, outage(1), outage(2)]).health
    else {
        panic!()
    };
    assert_eq!(reported.needed, 1);
    assert_matches!(merge_healths(vec![QuorumHealth::Unknown]).health, QuorumHealth::Unknown);
}
