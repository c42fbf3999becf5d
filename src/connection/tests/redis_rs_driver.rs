//! The redis-rs driver: which requests it starts, and what happens to them when the connection ends.

use std::sync::Weak;

use futures_util::future::{AbortHandle, abortable};
use redis::{AsyncConnectionConfig, RedisConnectionInfo, aio::MultiplexedConnection};

use super::*;
use crate::{
    connection::redis_rs_driver::RedisRsDriver, rt, transport::redis_rs::RedisRsConnection,
};

/// Returns a connection limited to two calls in flight, the server's end of it, and a handle to abort its driver.
pub(super) async fn redis_rs_connection() -> (Arc<Connection>, DuplexStream, AbortHandle) {
    let (client, server) = duplex(1 << 10);
    let info = RedisConnectionInfo::default().set_skip_set_lib_name();
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let (multiplexed, task) =
        MultiplexedConnection::new_with_config(&info, client, config).await.unwrap();
    let connection = driverless(SINGLE_SERVER);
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
    assert!(matches!(first.await, Err(Failure::TimedOut(_))));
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
    assert!(matches!(timeout(TICK, call).await, Ok(Err(Failure::Disconnected(_)))));
}

#[cfg(feature = "cluster")]
#[test]
fn cluster_query_fails_only_if_no_server_replies() {
    let io_error = || Err(std::io::Error::other("no route").into());
    let replies =
        crate::transport::redis_rs::merge_replies(vec![io_error(), Ok(Value::Nil)]).unwrap();
    assert!(matches!(replies[..], [Err(_), Ok(Value::Nil)]));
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
