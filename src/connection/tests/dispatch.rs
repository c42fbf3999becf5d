//! What a connection learns from replies, and what it still owes to claims.

use std::io;

use redis::{ErrorKind, RedisError, parse_redis_value};

use super::*;

const RELEASED: &str = "<id>\r\n";
const UNANNOUNCED: &str = "*2\r\n<id>\r\n:5\r\n";

/// Has a command answered so. Returns in which form it went.
fn exchange(connection: &Connection, request: Entry, reply: &str) -> Encoding {
    send(connection, request);
    let mut pipeline = lock(&connection.pipeline);
    let Some((seq, Entry::Command(claim_cmd))) = pipeline.start_next() else {
        panic!("it was posted")
    };
    let encoding = claim_cmd.encoding;
    let id = claim_cmd.request_id.get().to_string();
    let reply = reply.replace("<id>", &format!("${}\r\n{id}", id.len()));
    drop(pipeline);
    let reply = parse_redis_value(reply.as_bytes()).unwrap().extract_error();
    let replies = Ok([reply.map_err(Failure::from)].into());
    connection.on_replies(seq, replies, clock::now(), &mut Deferred::default()).unwrap();
    encoding
}

#[test]
fn a_release_goes_as_text_until_this_very_server_has_run_one() {
    for (is_single_server, later) in [(SINGLE_SERVER, Encoding::Hash), (CLUSTER, Encoding::Text)] {
        let connection = driverless(is_single_server);
        let round_trip = |request, reply| exchange(&connection, command(&claim(), request), reply);
        assert_eq!(round_trip(ACQUIRE, "+OK\r\n"), Encoding::PlainSet);
        assert_eq!(round_trip(RELEASE, "-BUSY\r\n"), Encoding::Text);
        assert_eq!(round_trip(RELEASE, RELEASED), Encoding::Text);
        assert_eq!(round_trip(RELEASE, RELEASED), later);
    }
}

#[test]
fn a_user_that_may_not_announce_releases_does_not_try_again() {
    let connection = driverless(SINGLE_SERVER);
    for (reply, can_publish) in [(RELEASED, true), (UNANNOUNCED, false), (RELEASED, false)] {
        exchange(&connection, command(&claim(), RELEASE), reply);
        assert_eq!(lock(&connection.pipeline).can_publish, can_publish);
    }
}

#[test]
fn a_server_that_was_demoted_is_left_unless_a_cluster_finds_the_next() {
    for is_single_server in [SINGLE_SERVER, CLUSTER] {
        let connection = driverless(is_single_server);
        exchange(&connection, command(&claim(), ACQUIRE), "-READONLY replica\r\n");
        assert_eq!(connection.disconnect_reason().is_some(), is_single_server);
        assert_eq!(connection.failures(), u32::from(is_single_server));
    }
}

#[test]
fn one_broken_server_of_a_cluster_is_no_reason_to_back_off() {
    let broken = || RedisError::from(io::Error::from(io::ErrorKind::BrokenPipe));
    let none_found = RedisError::from((ErrorKind::ClusterConnectionNotFound, "none"));
    for (is_single_server, error, failures) in
        [(SINGLE_SERVER, broken(), 1), (CLUSTER, broken(), 0), (CLUSTER, none_found, 1)]
    {
        let connection = driverless(is_single_server);
        send(&connection, entry());
        connection
            .on_replies(0, Err(error.into()), clock::now(), &mut Deferred::default())
            .unwrap();
        assert_eq!(connection.disconnect_reason().unwrap().failures, failures);
        assert_eq!(connection.is_broken(), is_single_server, "other servers may still answer");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_out_of_use_stays_only_for_an_acquire_that_may_need_its_undo() {
    for (request, stays_open) in [(ACQUIRE, true), (RELEASE, false)] {
        let connection = driverless(SINGLE_SERVER);
        let claim = claim();
        send(&connection, command(&claim, request));
        sleep(2 * NODE_TIMEOUT).await;
        connection.expire_if_driver_stalled();
        let mut pipeline = lock(&connection.pipeline);
        assert_eq!(
            (pipeline.take_needs_undo(claim.id), pipeline.is_done()),
            (stays_open, !stays_open)
        );
        claim.finish();
        assert!(pipeline.is_done());
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_that_is_too_large_is_named_as_the_cause() {
    let (connection, mut server) = connection(32);
    let call = get(&connection, &[1]);
    server.write_all(b"$99000000\r\n").await.unwrap();
    assert!(call.await.unwrap_err().to_string().contains("larger than 16 MiB"));
}

#[tokio::test(start_paused = true)]
async fn push_is_not_taken_for_a_reply() {
    let (connection, mut server) = connection(1 << 10);
    let call = get(&connection, &[1]);
    server.write_all(b">2\r\n$4\r\nnews\r\n:1\r\n*3\r\n$1\r\na\r\n_\r\n_\r\n").await.unwrap();
    assert!(matches!(call.await.unwrap()[0], Ok(Value::Array(_))));
}

#[cfg(feature = "metrics")]
#[test]
fn what_was_never_sent_is_not_counted_against_the_node() {
    use std::sync::atomic::{AtomicU64, Ordering};

    use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, SharedString, Unit};

    struct Sum(Arc<AtomicU64>);
    impl metrics::Recorder for Sum {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
            Counter::from_arc(self.0.clone())
        }
        fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::noop()
        }
        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }
    for (failure, counted) in [(Failure::Withdrawn, 0), (Failure::TimedOut(NODE_TIMEOUT), 1)] {
        let sum = Sum(Arc::default());
        metrics::with_local_recorder(&sum, || node_context().reject(entry(), failure));
        assert_eq!(sum.0.load(Ordering::Relaxed), counted);
    }
}
