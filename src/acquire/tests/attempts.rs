//! One attempt among nodes that are slow or away: whom it waits for, and whom it blames.

use super::*;
use crate::{
    Faults, OwnerToken,
    acquire::adopt,
    claim::command::{Command, Identity, TouchMode},
    engine::tests::Rig,
    types::attempt_id::AttemptId,
};

const MILLI: Duration = Duration::from_millis(1);

/// What a future comes to, and after how many milliseconds.
async fn timed<T>(future: impl Future<Output = T>) -> (T, u128) {
    let began = Instant::now();
    (future.await, began.elapsed().as_millis())
}

/// The nodes that an error blames, and how many were not waited for.
fn blamed(refusal: &Refusal) -> (Vec<&str>, usize) {
    let Error::Unavailable { nodes, unheard, .. } = &refusal.error else { panic!("{refusal:?}") };
    (nodes.iter().map(NodeError::node).collect(), *unheard)
}

#[tokio::test(start_paused = true)]
async fn the_first_node_speaks_for_all_unless_it_is_slow() {
    for once in [false, true] {
        let rig = Rig::of(3);
        let spec = LockSpec { once, ..spec(&rig.key) };
        let wins = async || attempt(&rig.keeper, &spec, AskOrder::OneFirst, None).await.is_ok();
        assert!(wins().await);
        let first = rig.keeper.quorum.order_of(&rig.key)[0];
        let _leftover = rig.stranger(&[first]).lock("k").await.unwrap();
        for (delay, outcome) in [(10, (false, 10)), (30, (true, 20))] {
            rig.faults[first].delay(delay * MILLI);
            assert_eq!(timed(wins()).await, outcome);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_census_waits_for_a_majority_once_half_of_the_nodes_have_refused() {
    let rig = Rig::of(4);
    let _held = rig.stranger(&[0, 1, 2, 3]).lock("k").await.unwrap();
    rig.faults[2..].iter().for_each(|node| node.delay(100 * MILLI));
    let spec = LockSpec { joins: true, ..spec(&rig.key) };
    for (ask_order, millis) in [(AskOrder::AllAtOnce, 0), (AskOrder::Census, 100)] {
        let (outcome, took) = timed(attempt(&rig.keeper, &spec, ask_order, None)).await;
        assert_eq!(took, millis);
        assert!(!outcome.unwrap_err().is_brief, "a stranger's lock cannot be joined soon");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_attempt_hears_the_others_out_and_blames_them_only_when_its_time_is_over() {
    for (delay, time, failed, unheard) in [(10, 99, 2, 0), (30, 99, 2, 1), (30, 10, 3, 0)] {
        let rig = Rig::of(3);
        rig.faults[..2].iter().for_each(Faults::down);
        rig.faults[2].delay(delay * MILLI);
        let until = Some(Instant::now() + time * MILLI);
        let refusal =
            attempt(&rig.keeper, &spec(&rig.key), AskOrder::Census, until).await.unwrap_err();
        let (nodes, not_waited_for) = blamed(&refusal);
        assert_eq!((nodes.len(), not_waited_for), (failed, unheard), "{delay} ms of {time}");
    }
}

/// Its proposal would be like that of a slow clock.
#[tokio::test(start_paused = true)]
async fn an_attempt_may_take_a_tenth_of_the_time_that_counters_are_kept() {
    for (delay, wins) in [(100, true), (101, false)] {
        let rig = Rig::of(1);
        let key = rig.keeper.key("k".to_owned(), Fencing { retention: Some(SECOND) }).unwrap();
        rig.faults[0].delay(delay * MILLI);
        let outcome = attempt(&rig.keeper, &spec(&key.into()), AskOrder::Census, None).await;
        assert_eq!(outcome.is_ok(), wins);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_joined_that_a_bare_majority_has_and_one_node_has_marked() {
    let rig = Rig::of(3);
    let owner = OwnerToken::new("me").unwrap();
    let whose = Identity { key: rig.key.clone(), owner: owner.clone(), id: AttemptId::random() };
    let grant = Command::Acquire { ttl: SECOND, proposal: 7 };
    let mark = Command::Touch { ttl: None, token: 7, mode: TouchMode::Extend };
    for (node, command, is_joined) in [(1, grant, false), (2, grant, false), (2, mark, true)] {
        rig.keeper.quorum.client(node).execute(&whose, command).await.unwrap();
        let joined = adopt::join(&rig.keeper, &spec(&rig.key), &owner, None).await;
        assert_eq!(joined.unwrap().is_some(), is_joined);
    }
}

#[tokio::test(start_paused = true)]
async fn a_join_whose_time_is_over_names_the_silent_nodes() {
    let rig = Rig::of(3);
    let guard = rig.manager.lock("k").await.unwrap();
    let spec = spec(&rig.key);
    let join = |millis| {
        let until = Instant::now() + MILLI * millis;
        adopt::join(&rig.keeper, &spec, guard.owner_token(), Some(until))
    };
    rig.faults[1..].iter().for_each(|node| node.delay(100 * MILLI));
    let slow = [1, 2].map(|node| rig.keeper.quorum.node(node).name());
    // The time ends during the look, and then during the proof.
    for millis in [50, 150] {
        assert_eq!(blamed(&join(millis).await.unwrap_err()), (slow.to_vec(), 0));
    }
    rig.faults.iter().for_each(Faults::down);
    assert!(join(50).await.unwrap().is_none(), "the attempt that follows tells of the outage");
}

#[tokio::test(start_paused = true)]
async fn one_node_of_three_cannot_say_that_a_ticket_is_void() {
    let rig = Rig::of(3);
    let ticket = rig.manager.lock("k").await.unwrap().into_ticket();
    rig.faults[0].lose("k");
    rig.faults[1].down();
    assert!(rig.manager.adopt(ticket).await.unwrap_err().is_unavailable());
}
