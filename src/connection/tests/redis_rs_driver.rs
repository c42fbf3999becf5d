//! The redis-rs driver: which requests it starts, and what happens to them when the connection ends.

use std::{assert_matches, sync::Weak};

use futures_util::future::{AbortHandle, abortable};
use redis::{AsyncConnectionConfig, RedisConnectionInfo, aio::MultiplexedConnection};

use super::*;
use crate::{
    connection::redis_rs_driver::RedisRsDriver,
    rt,
    transport::{TCP_USER_TIMEOUT, redis_rs::RedisRsConnection},
};

/// When the cluster client gives up a call: after seven tries of two node timeouts each.
const CLUSTER_CALL_TIMEOUT: Duration = NODE_TIMEOUT.saturating_mul(14);

/// Returns a connection limited to two calls in flight, the server's end of it, and a handle to abort its driver.
pub(super) async fn redis_rs_connection() -> (Arc<Connection>, DuplexStream, AbortHandle) {
    with_driver(driverless(SINGLE_SERVER), None).await
}

async fn with_driver(
    connection: Arc<Connection>,
    response_timeout: Option<Duration>,
) -> (Arc<Connection>, DuplexStream, AbortHandle) {
    let (client, server) = duplex(1 << 10);
    let info = RedisConnectionInfo::default().set_skip_set_lib_name();
    let config = AsyncConnectionConfig::new().set_response_timeout(response_timeout);
    let (multiplexed, task) =
        MultiplexedConnection::new_with_config(&info, client, config).await.unwrap();
    let driver = RedisRsDriver::new(
        Weak::new(),
        connection.clone(),
        RedisRsConnection::Server(multiplexed),
        2,
    );
    let (driver, abort_handle) = abortable(driver.run());
    rt::spawn(&Handle::current(), task);
    rt::spawn(&Handle::current(), driver.map(drop));
    (connection, server, abort_handle)
}

#[tokio::test(start_paused = true)]
async fn timed_out_calls_do_not_count_towards_in_flight_limit() {
    let (connection, mut server, _) = redis_rs_connection().await;
    let [first, ..] = [0, 1, 2].map(|key| get(&connection, &[key]));
    assert_receives(&mut server, 0..2).await;
    assert_receives_nothing(&mut server).await;
    assert_matches!(first.await, Err(Failure::TimedOut(_)));
    let _next = get(&connection, &[3]);
    timeout(TICK, assert_receives(&mut server, 2..4)).await.unwrap();
    assert!(!lock(&connection.pipeline).has_unwritten());
}

#[tokio::test(start_paused = true)]
async fn acquire_withdrawn_before_driver_runs_is_not_sent() {
    let (connection, mut server, _) = redis_rs_connection().await;
    let claim = claim();
    send(&connection, command(&claim, ACQUIRE));
    claim.withdraw();
    assert_receives_nothing(&mut server).await;
    assert!(connection.retirement().is_none());
}

#[tokio::test(start_paused = true)]
async fn acquire_on_closed_connection_needs_no_undo() {
    let (connection, server, _) = redis_rs_connection().await;
    drop(server);
    sleep(TICK).await;
    let claim = claim();
    send(&connection, command(&claim, ACQUIRE));
    sleep(TICK).await;
    claim.withdraw();
    assert!(connection.retirement().is_some() && claim.nodes_to_release().is_empty());
}

#[tokio::test(start_paused = true)]
async fn dropped_driver_fails_pending_requests() {
    let (connection, _server, abort_handle) = redis_rs_connection().await;
    let call = get(&connection, &[1]);
    abort_handle.abort();
    assert_matches!(timeout(TICK, call).await, Ok(Err(Failure::Disconnected(_))));
}

/// Returns a retired cluster connection on which redis-rs has just timed out `request`, and the server's end of it.
async fn after_redis_rs_timeout(request: Command) -> (Arc<Connection>, DuplexStream) {
    let (connection, server, _) =
        with_driver(driverless(CLUSTER), Some(CLUSTER_CALL_TIMEOUT)).await;
    send(&connection, command(&claim(), request));
    sleep(CLUSTER_CALL_TIMEOUT + TICK).await;
    connection.mark_replaced();
    sleep(NODE_TIMEOUT + TICK).await;
    assert_eq!(lock(&connection.pipeline).queue.in_flight_count(), 0);
    (connection, server)
}

#[tokio::test(start_paused = true)]
async fn retired_connection_stays_open_while_kernel_may_retransmit_acquire() {
    let (connection, mut server) = after_redis_rs_timeout(ACQUIRE).await;
    sleep(TCP_USER_TIMEOUT.saturating_sub(2 * NODE_TIMEOUT)).await;
    assert!(!connection.is_broken());
    sleep(3 * NODE_TIMEOUT).await;
    assert!(connection.is_broken());
    timeout(TICK, server.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn closed_connection_does_not_wait_for_retransmission() {
    for retention in [Retention::UntilExpiry, Retention::None] {
        let (connection, _server) = after_redis_rs_timeout(ACQUIRE).await;
        assert!(!connection.is_broken());
        connection.close(retention);
        sleep(TICK).await;
        assert!(connection.is_broken());
    }
}

#[tokio::test(start_paused = true)]
async fn retired_connection_stays_open_while_kernel_may_retransmit_undo() {
    let (connection, mut server, _) =
        with_driver(driverless(CLUSTER), Some(CLUSTER_CALL_TIMEOUT)).await;
    let claim = claim();
    send(&connection, command(&claim, ACQUIRE));
    sleep(2 * NODE_TIMEOUT).await;
    claim.withdraw();
    send(&connection, command(&claim, RELEASE));
    connection.mark_replaced();
    server.write_all(b"+OK\r\n").await.unwrap();
    sleep(TCP_USER_TIMEOUT).await;
    assert!(!connection.is_broken());
    sleep(2 * CLUSTER_CALL_TIMEOUT).await;
    assert!(connection.is_broken());
}

#[tokio::test(start_paused = true)]
async fn retired_connection_does_not_wait_for_retransmission_of_release_alone() {
    let (connection, _server) = after_redis_rs_timeout(RELEASE).await;
    assert!(connection.is_broken());
}

#[cfg(feature = "cluster")]
#[test]
fn cluster_query_fails_only_if_no_server_replies() {
    let io_error = || Err(std::io::Error::other("no route").into());
    let replies =
        crate::transport::redis_rs::merge_replies(vec![io_error(), Ok(Value::Nil)]).unwrap();
    assert_matches!(replies[..], [Err(_), Ok(Value::Nil)]);
    assert!(crate::transport::redis_rs::merge_replies(vec![io_error(), io_error()]).is_err());
}

#[test]
fn start_next_skips_removed_requests() {
    let connection = driverless(SINGLE_SERVER);
    (0..3).for_each(|_| send(&connection, query_request()));
    let mut pipeline = lock(&connection.pipeline);
    pipeline.queue.take(1).unwrap();
    let started = [(); 3].map(|()| pipeline.queue.start_next().map(|(seq, _)| seq));
    assert_eq!(started, [Some(0), Some(2), None]);
}
