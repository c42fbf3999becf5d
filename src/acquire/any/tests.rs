//! Which of several locks is tried, what a look says of one, and which refusal stands for all.

use std::{collections::BTreeSet, io, slice::from_ref};

use super::{
    scan::{Look, ends, look},
    *,
};
use crate::{
    LockGuard, LockManager, Node, acquire::tests::spec, claim::tally::RoundSummary,
    engine::queue::slots::Slot, error::NodeError, types::key::Fencing,
};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn keys(keeper: &Keeper, names: &[&str]) -> Vec<Arc<Key>> {
    let key = |name: &&str| Arc::new(keeper.key((*name).to_owned(), Fencing::default()).unwrap());
    names.iter().map(key).collect()
}

pub(super) const fn tactics(ask_order: AskOrder) -> Tactics<'static> {
    Tactics { number: 1, ask_order, until: None, place: None }
}

#[tokio::test]
async fn what_looks_free_is_tried_first_or_any_if_nobody_has_looked_but_none_that_is_held_here() {
    let manager = LockManager::in_memory();
    let (keeper, keys) = (manager.keeper(), keys(manager.keeper(), &["a", "b", "c", "d"]));
    let mut held = vec![manager.lock("a").await.unwrap(), manager.lock("c").await.unwrap()];
    let slots = Slots::new(&keys);
    let guesses = || {
        let spec = spec(&keys[0]);
        let tactics = tactics(AskOrder::AllAtOnce);
        let search = SlotSearch::new(&keys, keeper, &spec, tactics, slots.clone());
        (0..100)
            .map(|_| search.guess())
            .map(|guess| guess.map(|it| (it.place, it.has_more)))
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(guesses(), BTreeSet::from([Some((1, true)), Some((3, true))]));
    // What is held here was not released after all.
    for place in [0, 1] {
        slots.set(place, Slot::Free);
    }
    assert_eq!(guesses(), BTreeSet::from([Some((1, false))]));
    slots.look();
    assert_eq!(guesses(), BTreeSet::from([None]), "whoever has looked knows better than to guess");
    slots.set(3, Slot::Free);
    assert_eq!(guesses(), BTreeSet::from([Some((3, false))]));
    held.push(manager.lock("d").await.unwrap());
    assert_eq!(guesses(), BTreeSet::from([None]));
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
    for (of, held_at) in (3..6).flat_map(|of| {
        let until = move |from| (from..=of).map(move |until| (of, from..until));
        (0..of).flat_map(until)
    }) {
        let nodes: Vec<_> = (0..of).map(|_| Node::in_memory()).collect();
        let _held = hold(&nodes[held_at.clone()]).await;
        let manager = LockManager::quorum(nodes).build().unwrap();
        let keeper = manager.keeper();
        let keys = keys(keeper, &["k"]);
        let may_be_had = of - held_at.len() > of / 2;
        let (looks, health) = look(keeper, &keys, &tactics(AskOrder::Census)).await;
        assert!(matches!(health, Health::Answering));
        match &looks[..] {
            [Look::Free] => assert!(may_be_had, "{of} {held_at:?}"),
            [Look::Held(_, node)] => {
                assert!(!may_be_had && held_at.contains(node), "{of} {held_at:?}");
                let held = [(keys[0].clone(), *node)];
                let end = ends(keeper, &held, &tactics(AskOrder::Census)).await[0].unwrap();
                let secs = u32::try_from(100 + node - held_at.start).unwrap();
                let left = end - Instant::now();
                assert!(left > (secs - 1) * SECOND && left <= secs * SECOND, "{left:?}");
            }
            _ => panic!("{of} {held_at:?}"),
        }
        // One node alone speaks for itself.
        let first = keeper.quorum.order_of(&keys[0])[0];
        let (looks, health) = look(keeper, &keys, &tactics(AskOrder::OneFirst)).await;
        assert!(matches!(health, Health::Unknown));
        match &looks[..] {
            [Look::Free] => assert!(!held_at.contains(&first)),
            [Look::Held(_, node)] => assert!(held_at.contains(&first) && *node == first),
            _ => panic!("{of} {held_at:?}"),
        }
    }
}

fn held(key: &str, secs: u64, health: Health) -> Refusal {
    let (key, retry_after) = (key.to_owned(), Some(Duration::from_secs(secs)));
    let error = Error::AlreadyHeld { key, retry_after, holder: None, is_done: false };
    Refusal { error, is_brief: false, is_split: false, blocker: None, health }
}

fn out() -> RoundSummary {
    let errors = vec![NodeError::new(&"a:1".into(), io::Error::other("no route"))];
    RoundSummary { needed: 1, reached: 0, errors, unheard: 0 }
}

fn missed(refusals: impl IntoIterator<Item = Refusal>) -> Refusal {
    let mut missed = Missed::default();
    refusals.into_iter().for_each(|refusal| missed.add(refusal));
    missed.into_refusal()
}

#[test]
fn of_all_refusals_that_counts_which_ends_first() {
    let unavailable = || Refusal::from(out().into_error("d"));
    for order in [[0, 1, 2, 3], [3, 2, 1, 0]] {
        let refusals = order.map(|index| match index {
            0 => unavailable(),
            index => held(["", "a", "b", "c"][index], [0, 3, 1, 2][index], Health::Answering),
        });
        assert_eq!(missed(refusals).error.key(), Some("b"));
    }
    // Of two that end at the same time the first.
    let same = ["a", "b"].map(|key| held(key, 1, Health::Answering));
    assert_eq!(missed(same).error.key(), Some("a"));
    assert!(missed(from_ref(&()).iter().map(|()| unavailable())).error.is_unavailable());
}

#[test]
fn one_brief_refusal_makes_all_worth_another_look() {
    for brief in 0..3 {
        let refusals = (0..3)
            .map(|index| Refusal { is_brief: index == brief, ..held("a", 1, Health::Answering) });
        assert!(missed(refusals).is_brief);
    }
    assert!(!missed([held("a", 1, Health::Answering)]).is_brief);
    let all = ["a", "b"].map(|key| Refusal { is_brief: true, ..held(key, 1, Health::Answering) });
    assert!(missed(all).is_brief);
}

/// What is wrong with one of the keys stays so; who holds another may have gone.
#[test]
fn a_second_look_forgets_who_held_the_locks_and_nothing_else() {
    for (first, told) in
        [(held("a", 1, Health::Answering), "b"), (out().into_error("a").into(), "a")]
    {
        let mut missed = Missed::default();
        missed.add(first);
        missed.look_again();
        if missed.soonest.is_none() {
            missed.add(held("b", 2, Health::Answering));
        }
        assert_eq!(missed.into_refusal().error.key(), Some(told));
    }
}

#[test]
fn whoever_reached_a_majority_for_one_lock_has_seen_no_outage() {
    let of = |healths: Vec<Health>| missed(healths.into_iter().map(|health| held("a", 1, health)));
    let outage = |needed| Health::Out(Box::new(RoundSummary { needed, ..out() }));
    for healths in [vec![Health::Answering, outage(1)], vec![outage(1), Health::Answering]] {
        assert!(matches!(of(healths).health, Health::Answering));
    }
    // The first outage is told.
    let Health::Out(told) = of(vec![Health::Unknown, outage(1), outage(2)]).health else {
        panic!()
    };
    assert_eq!(told.needed, 1);
    assert!(matches!(of(vec![Health::Unknown]).health, Health::Unknown));
}
