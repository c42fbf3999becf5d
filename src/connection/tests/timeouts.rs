//! When an answer has had its time, and who finds that out.

use std::task::{Context, Waker};

use super::*;
use crate::connection::{dispatch::Clock, pipeline::Late};

/// Has the clock looked at, and returns how many calls it gives up.
fn check(clock: &mut Clock, connection: &Connection) -> usize {
    let mut untold = Untold::default();
    let mut cx = Context::from_waker(Waker::noop());
    clock.check(connection, &mut lock(&connection.queue), &mut cx, &mut untold);
    untold.silent
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_rings_late_excuses_the_node_three_times() {
    let quarter = NODE_TIMEOUT / 4;
    for (late_by, excuses) in [(quarter, 0), (quarter + TICK, 3)] {
        let connection = undriven(TO_ONE_SERVER);
        let mut clock = Clock::new();
        post(&connection, entry());
        assert_eq!(check(&mut clock, &connection), 0);
        sleep(NODE_TIMEOUT + late_by).await;
        for _ in 0..excuses {
            assert_eq!(check(&mut clock, &connection), 0);
            assert_eq!(lock(&connection.queue).rings_at, Some(clock::now() + quarter));
            sleep(quarter + late_by).await;
        }
        assert_eq!(check(&mut clock, &connection), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn callers_stand_in_only_for_a_driver_that_is_late_and_reads_nothing() {
    for (heard_after, patience) in
        [(Duration::ZERO, NODE_TIMEOUT * 3 / 2), (NODE_TIMEOUT, NODE_TIMEOUT)]
    {
        let connection = undriven(TO_ONE_SERVER);
        post(&connection, entry());
        sleep(heard_after).await;
        lock(&connection.queue).hear(clock::now());
        for (time, is_given_up) in [(patience, false), (TICK, true)] {
            sleep(time).await;
            connection.give_up_for_driver();
            assert_eq!(connection.end().is_some(), is_given_up, "{heard_after:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_cluster_the_answers_of_others_excuse_only_what_has_not_begun() {
    let connection = undriven(TO_A_CLUSTER);
    let after = |halves| clock::now() + NODE_TIMEOUT / 2 * halves;
    (0..2).for_each(|_| post(&connection, entry()));
    let mut queue = lock(&connection.queue);
    queue.begin().unwrap();
    queue.hear(after(1));
    assert!(matches!(queue.next_late(after(1), false), Late::At(at) if at == after(3)));
    assert!(matches!(queue.next_late(after(1), true), Late::At(at) if at == after(2)));
    for (now, next) in [(2, 3), (3, 5)] {
        assert!(matches!(queue.next_late(after(now), true), Late::This(_)));
        assert!(matches!(queue.next_late(after(now), true), Late::At(at) if at == after(next)));
    }
}

/// Waits for as long as an answer may take, and returns what is to be told then.
async fn time_out(connection: &Connection) -> Untold {
    sleep(NODE_TIMEOUT).await;
    let mut untold = Untold::default();
    connection.give_up_late(&mut lock(&connection.queue), clock::now(), &mut untold);
    untold
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_is_away_but_not_the_cluster_that_it_belongs_to() {
    for is_to_one in [TO_ONE_SERVER, TO_A_CLUSTER] {
        let connection = undriven(is_to_one);
        for is_away in [false, false, is_to_one] {
            post(&connection, entry());
            assert_eq!(time_out(&connection).await.absence.is_some(), is_away);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_that_is_not_answered_is_no_failure_of_the_release() {
    let connection = undriven(TO_ONE_SERVER);
    post(&connection, Entry::Command(command(&claim(), RELEASE).release().unwrap().undo()));
    let untold = time_out(&connection).await;
    assert!(untold.silent == 1 && untold.claims.is_empty());
}

#[tokio::test(start_paused = true)]
async fn nothing_is_posted_after_the_longest_silence() {
    let connection = Connection::new(site(), 0, FIT, true, Some(NODE_TIMEOUT), None);
    sleep(NODE_TIMEOUT).await;
    post(&connection, entry());
    sleep(TICK).await;
    assert!(matches!(connection.post(entry(), Write::Now), Err(Unposted::Silent(_))));
}

#[test]
fn a_node_timeout_of_months_is_taken_as_it_is() {
    let node_timeout = Duration::from_secs(10_000_000);
    assert_eq!(Site { node_timeout, ..Arc::into_inner(site()).unwrap() }.patience(), node_timeout);
}
