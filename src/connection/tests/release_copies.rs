//! The copies of releases that wait for a health check.

use super::*;
use crate::connection::reconnect::MAX_RELEASE_COPIES;

/// Queues a release of each key behind a health check of `connection`. Returns the number of copies.
async fn queue_releases(
    connection: &Arc<Connection>,
    keys: impl IntoIterator<Item = usize>,
    write_mode: WriteMode,
) -> usize {
    let mut state = ConnectionState::new();
    state.phase = Phase::Checking(connection.clone());
    for (index, key) in keys.into_iter().enumerate() {
        state.route(command(&claim_for(&key.to_string(), 1), RELEASE), write_mode);
        assert_eq!(state.waiting_requests.len(), index + 1, "the original must stay queued");
        sleep(TICK).await;
    }
    lock(&connection.pipeline).queue.in_flight_count()
}

#[tokio::test(start_paused = true)]
async fn only_first_drop_of_each_key_on_native_connection_is_copied() {
    let (native, _server) = connection(1 << 20);
    assert_eq!(queue_releases(&native, [1], WriteMode::Now).await, 0);
    assert_eq!(queue_releases(&driverless(SINGLE_SERVER), [1], WriteMode::NowOrCopy).await, 0);
    assert_eq!(queue_releases(&native, [1, 2, 1], WriteMode::NowOrCopy).await, 2);
}

#[tokio::test(start_paused = true)]
async fn copies_for_one_health_check_are_limited() {
    let (connection, _server) = connection(1 << 20);
    assert_eq!(queue_releases(&connection, 0..50, WriteMode::NowOrCopy).await, MAX_RELEASE_COPIES);
}

#[tokio::test(start_paused = true)]
async fn unanswered_copies_do_not_make_node_unresponsive() {
    let (connection, _server) = connection(1 << 20);
    queue_releases(&connection, 0..MAX_RELEASE_COPIES, WriteMode::NowOrCopy).await;
    sleep(2 * NODE_TIMEOUT).await;
    assert_eq!(lock(&connection.pipeline).queue.timed_out_count(), MAX_RELEASE_COPIES);
    assert!(connection.is_open());
}
