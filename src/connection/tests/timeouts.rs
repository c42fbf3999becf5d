//! When requests time out, and whether the driver or a caller detects it.

use std::task::{Context, Waker};

use super::*;
use crate::connection::{
    pipeline::Pipeline,
    timeouts::{NextTimeout, RequestTimer},
};

/// Checks the timer, and returns how many requests timed out.
fn check(timer: &mut RequestTimer, connection: &Connection) -> usize {
    let mut deferred = Deferred::default();
    let mut cx = Context::from_waker(Waker::noop());
    timer.check(connection, &mut lock(&connection.pipeline), &mut cx, &mut deferred);
    deferred.timeout_count
}

#[tokio::test(start_paused = true)]
async fn late_timer_extends_timeout_three_times() {
    let quarter = NODE_TIMEOUT / 4;
    for (late_by, extensions) in [(quarter, 0), (quarter + TICK, 3)] {
        let connection = driverless(SINGLE_SERVER);
        let mut timer = RequestTimer::new();
        send(&connection, query_request());
        assert_eq!(check(&mut timer, &connection), 0);
        sleep(NODE_TIMEOUT + late_by).await;
        for _ in 0..extensions {
            assert_eq!(check(&mut timer, &connection), 0);
            assert_eq!(
                lock(&connection.pipeline).timeouts.timer_deadline,
                Some(clock::now() + quarter)
            );
            sleep(quarter + late_by).await;
        }
        assert_eq!(check(&mut timer, &connection), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn driver_counts_as_stalled_only_if_late_and_not_receiving() {
    for (received_after, grace) in
        [(Duration::ZERO, NODE_TIMEOUT * 3 / 2), (NODE_TIMEOUT, NODE_TIMEOUT)]
    {
        let connection = driverless(SINGLE_SERVER);
        send(&connection, query_request());
        sleep(received_after).await;
        lock(&connection.pipeline).timeouts.on_received(clock::now());
        for (time, is_retired) in [(grace, false), (TICK, true)] {
            sleep(time).await;
            connection.time_out_if_driver_stalled();
            assert_eq!(connection.retirement().is_some(), is_retired, "{received_after:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_reply_restarts_timeout_only_for_unstarted_requests() {
    let connection = driverless(CLUSTER);
    let after = |halves| clock::now() + NODE_TIMEOUT / 2 * halves;
    (0..2).for_each(|_| send(&connection, query_request()));
    let mut pipeline = lock(&connection.pipeline);
    let Pipeline { queue, timeouts, .. } = &mut *pipeline;
    queue.start_next().unwrap();
    timeouts.on_received(after(1));
    assert!(
        matches!(timeouts.next_timeout(queue, after(1), false), NextTimeout::At(deadline) if deadline == after(3))
    );
    assert!(
        matches!(timeouts.next_timeout(queue, after(1), true), NextTimeout::At(deadline) if deadline == after(2))
    );
    for (now, next) in [(2, 3), (3, 5)] {
        assert!(matches!(timeouts.next_timeout(queue, after(now), true), NextTimeout::TimedOut(_)));
        assert!(
            matches!(timeouts.next_timeout(queue, after(now), true), NextTimeout::At(deadline) if deadline == after(next))
        );
    }
}

/// Waits for the node timeout, expires overdue requests, and returns the deferred work.
async fn time_out(connection: &Connection) -> Deferred {
    sleep(NODE_TIMEOUT).await;
    let mut deferred = Deferred::default();
    connection.time_out_requests(&mut lock(&connection.pipeline), clock::now(), &mut deferred);
    deferred
}

#[tokio::test(start_paused = true)]
async fn timeouts_mark_single_server_down_but_not_cluster() {
    for is_single_server in [SINGLE_SERVER, CLUSTER] {
        let connection = driverless(is_single_server);
        for is_down in [false, false, is_single_server] {
            send(&connection, query_request());
            assert_eq!(time_out(&connection).await.node_down.is_some(), is_down);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn undo_timeout_does_not_fail_release() {
    let connection = driverless(SINGLE_SERVER);
    send(
        &connection,
        OutgoingRequest::Command(command(&claim(), RELEASE).as_release().unwrap().to_undo()),
    );
    let deferred = time_out(&connection).await;
    assert!(deferred.timeout_count == 1 && deferred.claims.is_empty());
}

#[tokio::test(start_paused = true)]
async fn send_is_rejected_after_idle_limit() {
    let connection = Connection::new(node_context(), 0, ADMITTED, true, Some(NODE_TIMEOUT), None);
    sleep(NODE_TIMEOUT).await;
    send(&connection, query_request());
    sleep(TICK).await;
    assert!(matches!(connection.send(query_request(), WriteMode::Now), Err(SendError::Idle(_))));
}

#[test]
fn node_timeout_of_months_is_not_capped() {
    let node_timeout = Duration::from_secs(10_000_000);
    assert_eq!(
        NodeContext { node_timeout, ..Arc::into_inner(node_context()).unwrap() }.node_timeout,
        node_timeout
    );
}
