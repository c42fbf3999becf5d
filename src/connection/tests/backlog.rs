//! Requests that wait for room in the pipeline: which are shed, and what happens when the connection ends.

use tokio::time::advance;

use super::*;
use crate::claim::command::{Outcome, TouchMode};

/// A connection that has no room for another request.
fn full_connection() -> Arc<Connection> {
    let connection = driverless(SINGLE_SERVER);
    (0..MAX_IN_FLIGHT).for_each(|_| send(&connection, query_request()));
    connection
}

/// Completes `count` requests and drains the backlog, as a driver does.
fn complete(connection: &Connection, count: usize) {
    let mut deferred = Deferred::default();
    let mut pipeline = lock(&connection.pipeline);
    for _ in 0..count {
        let (seq, _) = pipeline.queue.start_next().unwrap();
        pipeline.queue.take(seq).unwrap();
    }
    connection.drain_backlog(&mut pipeline, &mut deferred);
    drop(pipeline);
    connection.context.run_deferred(&mut deferred);
}

fn backlog_len(connection: &Connection) -> usize {
    lock(&connection.pipeline).backlog.requests.len()
}

/// Sends an acquire for a claim on three nodes, which `grants` of the other nodes have already granted.
fn send_quorum_acquire(connection: &Connection, grants: usize) -> Arc<Claim> {
    let claim = claim_on(3);
    let request =
        Request { command: ACQUIRE, round: claim.begin_round(0..3), sent_at: clock::now() };
    send(connection, OutgoingRequest::Command(ClaimCommand::new(claim.clone(), request)));
    for node in 1..=grants {
        assert!(claim.begin_send(node, ACQUIRE));
        let granted = Outcome::Replied(Response::Granted { token: 7 });
        drop(claim.record_outcome(node, request, ConnectionId::default(), granted));
    }
    claim
}

#[tokio::test(start_paused = true)]
async fn acquire_is_shed_only_if_overdue_and_lock_is_held_without_it() {
    for (is_held, age, is_sent) in
        [(true, NODE_TIMEOUT, false), (true, TICK, true), (false, NODE_TIMEOUT, true)]
    {
        let connection = full_connection();
        let claim = send_quorum_acquire(&connection, 2);
        if is_held {
            assert!(claim.try_hold(7, TTL));
        }
        advance(age).await;
        complete(&connection, 1);
        assert_eq!(!claim.can_skip_node(0), is_sent, "{is_held}, {age:?}");
        assert_eq!(backlog_len(&connection), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn adoption_of_forgotten_claim_is_shed_only_if_overdue() {
    let command = Command::Touch { ttl: Some(TTL), token: 7, mode: TouchMode::Adopt };
    for (age, is_sent) in [(NODE_TIMEOUT, false), (TICK, true)] {
        let (connection, claim) = (full_connection(), claim_on(3));
        let request = Request { command, round: claim.begin_round(0..3), sent_at: clock::now() };
        send(&connection, OutgoingRequest::Command(ClaimCommand::new(claim.clone(), request)));
        for node in 1..3 {
            assert!(claim.begin_send(node, command));
            let extended = Outcome::Replied(Response::AlreadyOwned { token: 7, expires_in: TTL });
            drop(claim.record_outcome(node, request, ConnectionId::default(), extended));
        }
        claim.forget();
        advance(age).await;
        complete(&connection, 1);
        let in_flight_count = lock(&connection.pipeline).queue.in_flight_count();
        assert_eq!((in_flight_count == MAX_IN_FLIGHT, backlog_len(&connection)), (is_sent, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn withdrawn_acquires_do_not_pile_up_behind_needed_request() {
    let connection = full_connection();
    let needed = send_quorum_acquire(&connection, 0);
    for _ in 0..10 * MAX_IN_FLIGHT {
        let claim = send_quorum_acquire(&connection, 0);
        claim.withdraw();
        assert!(claim.nodes_to_release().is_empty());
        complete(&connection, 0);
        assert!(backlog_len(&connection) < 2 * MAX_IN_FLIGHT);
    }
    complete(&connection, 1);
    assert!(!needed.can_skip_node(0));
}

#[tokio::test(start_paused = true)]
async fn acquire_started_after_retirement_still_gets_undo() {
    let connection = full_connection();
    let claim = send_quorum_acquire(&connection, 0);
    connection.mark_replaced();
    assert!(!lock(&connection.pipeline).take_needs_undo(claim.id));
    complete(&connection, 0);
    assert!(lock(&connection.pipeline).take_needs_undo(claim.id));
}

#[tokio::test(start_paused = true)]
async fn callers_in_backlog_fail_when_server_hangs_or_disconnects() {
    for is_disconnected in [false, true] {
        let (connection, server) = connection(32);
        let mut calls: Vec<_> = (0..=MAX_IN_FLIGHT).map(|key| get(&connection, &[key])).collect();
        let _server = (!is_disconnected).then_some(server);
        let failure = timeout(2 * NODE_TIMEOUT, calls.pop().unwrap()).await.unwrap().unwrap_err();
        assert_eq!(matches!(failure, Failure::TimedOut(_)), !is_disconnected, "{failure}");
    }
}
