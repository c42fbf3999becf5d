//! Connections of redis-rs: what is passed on to them, and what becomes of it when they end.

use std::sync::Weak;

use futures_util::future::{AbortHandle, abortable};
use redis::{AsyncConnectionConfig, RedisConnectionInfo, aio::MultiplexedConnection};

use super::*;
use crate::{
    connection::redis_rs_driver::LibraryDriver,
    rt,
    transport::redis_rs::{self, RedisRsConnection},
};

/// A connection with room for two calls, the server's end of it, and what ends its driver.
pub(super) async fn adapted() -> (Arc<Connection>, DuplexStream, AbortHandle) {
    let (ours, theirs) = duplex(1 << 10);
    let info = RedisConnectionInfo::default().set_skip_set_lib_name();
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let (wire, task) = MultiplexedConnection::new_with_config(&info, ours, config).await.unwrap();
    let connection = undriven(TO_ONE_SERVER);
    let driver =
        LibraryDriver::new(Weak::new(), connection.clone(), RedisRsConnection::Server(wire), 2);
    let (driver, end) = abortable(driver.run());
    rt::spawn(&Handle::current(), task);
    rt::spawn(&Handle::current(), driver.map(drop));
    (connection, theirs, end)
}

#[tokio::test(start_paused = true)]
async fn calls_wait_for_room_and_those_that_were_given_up_take_none() {
    let (connection, mut server, _) = adapted().await;
    let [first, ..] = [0, 1, 2].map(|key| get(&connection, &[key]));
    hears(&mut server, 0..2).await;
    assert_hears_no_more(&mut server).await;
    assert!(matches!(first.await, Err(Failure::TimedOut(_))));
    let _next = get(&connection, &[3]);
    timeout(TICK, hears(&mut server, 2..4)).await.unwrap();
    assert!(!lock(&connection.queue).has_to_write());
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_is_withdrawn_before_the_drivers_turn_is_not_sent() {
    let (connection, mut server, _) = adapted().await;
    let claim = claim();
    post(&connection, command(&claim, ACQUIRE));
    claim.withdraw();
    assert_hears_no_more(&mut server).await;
    assert!(connection.end().is_none());
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_finds_the_connection_ended_needs_no_undo() {
    let (connection, server, _) = adapted().await;
    drop(server);
    sleep(TICK).await;
    let claim = claim();
    post(&connection, command(&claim, ACQUIRE));
    sleep(TICK).await;
    claim.withdraw();
    assert!(connection.end().is_some() && claim.nodes_to_release().is_empty());
}

#[tokio::test(start_paused = true)]
async fn callers_are_told_when_the_driver_ends_with_its_runtime() {
    let (connection, _server, end) = adapted().await;
    let waits = get(&connection, &[1]);
    end.abort();
    assert!(matches!(timeout(TICK, waits).await, Ok(Err(Failure::NotConnected))));
}

#[cfg(feature = "cluster")]
#[test]
fn a_cluster_has_failed_only_if_none_of_its_servers_replies() {
    let silence = || Err(std::io::Error::other("no route").into());
    let replies = redis_rs::merge_replies(vec![silence(), Ok(Value::Nil)]).unwrap();
    assert!(matches!(replies[..], [Err(_), Ok(Value::Nil)]));
    assert!(redis_rs::merge_replies(vec![silence(), silence()]).is_err());
}

#[test]
fn what_was_taken_out_of_the_queue_is_not_begun() {
    let connection = undriven(TO_ONE_SERVER);
    (0..3).for_each(|_| post(&connection, entry()));
    let mut queue = lock(&connection.queue);
    queue.take(1).unwrap();
    let begun = [(); 3].map(|()| queue.begin().map(|(number, _)| number));
    assert_eq!(begun, [Some(0), Some(2), None]);
}
