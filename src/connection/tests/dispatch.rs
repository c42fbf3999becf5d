//! How replies change a connection's state, and when a retired connection stays open.

use std::{assert_matches, io};

use redis::{ErrorKind, RedisError, parse_redis_value};

use super::*;

const RELEASED: &str = "<id>\r\n";
const UNANNOUNCED: &str = "*2\r\n<id>\r\n:5\r\n";

/// Sends `request` and delivers `reply` to it. Returns the encoding that the request used.
fn exchange(connection: &Connection, request: OutgoingRequest, reply: &str) -> Encoding {
    send(connection, request);
    let mut pipeline = lock(&connection.pipeline);
    let Some((seq, OutgoingRequest::Command(claim_cmd))) = pipeline.queue.start_next() else {
        panic!("the command was not enqueued")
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
fn release_is_sent_as_text_until_server_has_run_script() {
    for (is_single_server, later) in [(SINGLE_SERVER, Encoding::EvalSha), (CLUSTER, Encoding::Eval)]
    {
        let connection = driverless(is_single_server);
        let round_trip = |request, reply| exchange(&connection, command(&claim(), request), reply);
        assert_eq!(round_trip(ACQUIRE, "+OK\r\n"), Encoding::PlainSet);
        assert_eq!(round_trip(RELEASE, "-BUSY\r\n"), Encoding::Eval);
        assert_eq!(round_trip(RELEASE, RELEASED), Encoding::Eval);
        assert_eq!(round_trip(RELEASE, RELEASED), later);
    }
}

#[test]
fn grant_after_withdrawal_requires_another_release_only_on_cluster() {
    for is_single_server in [SINGLE_SERVER, CLUSTER] {
        let (connection, claim) = (driverless(is_single_server), claim());
        send(&connection, command(&claim, ACQUIRE));
        let mut pipeline = lock(&connection.pipeline);
        let Some((seq, OutgoingRequest::Command(acquire))) = pipeline.queue.start_next() else {
            panic!("the command was not enqueued")
        };
        assert!(acquire.may_send());
        drop(pipeline);
        claim.withdraw();
        exchange(&connection, command(&claim, RELEASE), RELEASED);
        assert!(claim.nodes_to_release().is_empty());

        let granted = Ok([Ok(Value::Okay)].into());
        connection.on_replies(seq, granted, clock::now(), &mut Deferred::default()).unwrap();
        assert_eq!(claim.nodes_to_release().is_empty(), is_single_server);
    }
}

#[test]
fn denied_publish_disables_publishing_on_connection() {
    let connection = driverless(SINGLE_SERVER);
    for (reply, can_publish) in [(RELEASED, true), (UNANNOUNCED, false), (RELEASED, false)] {
        exchange(&connection, command(&claim(), RELEASE), reply);
        assert_eq!(lock(&connection.pipeline).server.can_publish, can_publish);
    }
}

#[test]
fn readonly_reply_retires_connection_except_on_cluster() {
    for is_single_server in [SINGLE_SERVER, CLUSTER] {
        let connection = driverless(is_single_server);
        exchange(&connection, command(&claim(), ACQUIRE), "-READONLY replica\r\n");
        assert_eq!(connection.retirement().is_some(), is_single_server);
        assert_eq!(connection.failure_count(), u32::from(is_single_server));
    }
}

#[test]
fn broken_cluster_shard_causes_no_backoff() {
    let broken = || RedisError::from(io::Error::from(io::ErrorKind::BrokenPipe));
    let none_found = RedisError::from((ErrorKind::ClusterConnectionNotFound, "none"));
    for (is_single_server, error, failures) in
        [(SINGLE_SERVER, broken(), 1), (CLUSTER, broken(), 0), (CLUSTER, none_found, 1)]
    {
        let connection = driverless(is_single_server);
        send(&connection, query_request());
        connection
            .on_replies(0, Err(error.into()), clock::now(), &mut Deferred::default())
            .unwrap();
        assert_eq!(connection.retirement().unwrap().failure_count, failures);
        assert_eq!(connection.is_broken(), is_single_server, "other servers may still answer");
    }
}

#[tokio::test(start_paused = true)]
async fn retired_connection_stays_open_for_acquire_but_not_for_release_alone() {
    for (request, stays_open) in [(ACQUIRE, true), (RELEASE, false)] {
        let connection = driverless(SINGLE_SERVER);
        let claim = claim();
        send(&connection, command(&claim, request));
        sleep(2 * NODE_TIMEOUT).await;
        connection.time_out_if_driver_stalled();
        let mut pipeline = lock(&connection.pipeline);
        assert_eq!(
            (pipeline.take_needs_undo(claim.id), pipeline.is_done()),
            (stays_open, !stays_open)
        );
        claim.finish();
        assert_eq!(pipeline.is_done(), !stays_open, "the server may still grant the acquire");
    }
}

#[tokio::test(start_paused = true)]
async fn retired_connection_stays_open_until_undo_is_answered() {
    for is_sent_before_retirement in [true, false] {
        let ((connection, mut server), claim) = (connection(1 << 16), claim());
        send(&connection, command(&claim, ACQUIRE));
        sleep(2 * NODE_TIMEOUT).await;
        claim.withdraw();
        let release = command(&claim, RELEASE);
        if is_sent_before_retirement {
            send(&connection, release);
            connection.mark_replaced();
        } else {
            connection.mark_replaced();
            connection.send_undo(release.as_release().unwrap());
        }
        sleep(2 * TTL).await;
        server.write_all(b"+OK\r\n").await.unwrap();
        sleep(TTL).await;
        assert!(!connection.is_broken());

        let pipeline = || lock(&connection.pipeline);
        let undo = pipeline().queue.requests().find_map(OutgoingRequest::as_release).cloned();
        let id = undo.unwrap().request_id.get().to_string();
        server.write_all(format!("${}\r\n{id}\r\n", id.len()).as_bytes()).await.unwrap();
        sleep(TICK).await;
        assert!(connection.is_broken());
    }
}

#[tokio::test(start_paused = true)]
async fn closed_connection_waits_for_undo_until_ttl_has_passed() {
    let ((connection, mut server), claim) = (connection(1 << 16), claim());
    send(&connection, command(&claim, ACQUIRE));
    claim.withdraw();
    send(&connection, command(&claim, RELEASE));
    connection.close(Retention::UntilExpiry);
    sleep(2 * NODE_TIMEOUT).await;
    server.write_all(b"+OK\r\n").await.unwrap();
    sleep(TTL / 2).await;
    assert!(!connection.is_broken());
    sleep(TTL).await;
    assert!(connection.is_broken());
}

#[tokio::test(start_paused = true)]
async fn closed_connection_waits_for_acquire_until_ttl_has_passed() {
    let (connection, _server) = connection(1 << 10);
    send(&connection, command(&claim(), ACQUIRE));
    connection.close(Retention::UntilExpiry);
    sleep(TTL / 2).await;
    assert!(!connection.is_broken());
    sleep(TTL).await;
    assert!(connection.is_broken());
}

#[tokio::test(start_paused = true)]
async fn close_resets_socket_only_if_acquire_is_unanswered() {
    for (request, resets) in [(ACQUIRE, true), (RELEASE, false)] {
        let setting = Arc::new(Mutex::new(None));
        let recorded = setting.clone();
        let set_reset_on_close = Box::new(move |is_on| *lock(&recorded) = Some(is_on));
        let buffer = WriteBuffer::new(Box::new(tokio::io::sink()), Some(set_reset_on_close));
        let connection =
            Connection::new(node_context(), 0, ADMITTED, SINGLE_SERVER, None, Some(buffer));
        send(&connection, command(&claim(), request));
        connection.fail_all(&Failure::closed(), &mut Deferred::default());
        assert_eq!(*lock(&setting), Some(resets));
    }
}

#[tokio::test(start_paused = true)]
async fn clusterdown_replaces_only_old_connection_and_without_backoff() {
    let connection = driverless(CLUSTER);
    for seq in 0..2 {
        assert!(connection.is_open());
        send(&connection, query_request());
        let error = redis::make_extension_error("CLUSTERDOWN".into(), None);
        let replies = Ok([Err(error.into())].into());
        connection.on_replies(seq, replies, clock::now(), &mut Deferred::default()).unwrap();
        sleep(crate::connection::dispatch::MIN_CLUSTER_CONNECTION_AGE).await;
    }
    assert_eq!(connection.retirement().unwrap().failure_count, 0);
}

#[tokio::test(start_paused = true)]
async fn oversized_reply_is_reported_as_cause() {
    let (connection, mut server) = connection(32);
    let call = get(&connection, &[1]);
    server.write_all(b"$99000000\r\n").await.unwrap();
    assert!(call.await.unwrap_err().to_string().contains("larger than 16 MiB"));
}

#[tokio::test(start_paused = true)]
async fn push_message_is_not_treated_as_reply() {
    let (connection, mut server) = connection(1 << 10);
    let call = get(&connection, &[1]);
    server.write_all(b">2\r\n$4\r\nnews\r\n:1\r\n*3\r\n$1\r\na\r\n_\r\n_\r\n").await.unwrap();
    assert_matches!(call.await.unwrap()[0], Ok(Value::Array(_)));
}

#[cfg(feature = "metrics")]
#[test]
fn withdrawn_request_is_not_counted_as_node_failure() {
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
        metrics::with_local_recorder(&sum, || node_context().reject(query_request(), failure));
        assert_eq!(sum.0.load(Ordering::Relaxed), counted);
    }
}

const REQUEST_TURN: Command =
    Command::Acquire { ttl: TTL, proposal: 7, precedence: Precedence::Request { since: 1 } };

/// Starts the next queued command as the driver would, and returns its sequence number.
fn start_next(connection: &Connection) -> u64 {
    lock(&connection.pipeline).queue.start_next().expect("a command is queued").0
}

fn reject(connection: &Connection, seq: u64, error: &str) {
    let reply = parse_redis_value(format!("-{error}\r\n").as_bytes()).unwrap().extract_error();
    let replies = Ok([reply.map_err(Failure::from)].into());
    connection.on_replies(seq, replies, clock::now(), &mut Deferred::default()).unwrap();
}

#[test]
fn turn_key_error_after_withdrawal_requires_another_release_only_on_cluster() {
    for is_single_server in [SINGLE_SERVER, CLUSTER] {
        let (connection, claim) = (driverless(is_single_server), claim());
        send(&connection, command(&claim, REQUEST_TURN));
        let seq = start_next(&connection);
        claim.withdraw();
        exchange(&connection, command(&claim, RELEASE), RELEASED);
        reject(&connection, seq, "TRYAGAIN Multiple keys request during rehashing of slot");
        assert!(
            lock(&connection.pipeline).queue.start_next().is_none(),
            "the acquire was repeated"
        );
        assert_eq!(claim.nodes_to_release().is_empty(), is_single_server);
    }
}

#[test]
fn repeat_that_is_withdrawn_in_queue_requires_another_release_on_cluster() {
    let (connection, claim) = (driverless(CLUSTER), claim());
    send(&connection, command(&claim, REQUEST_TURN));
    reject(&connection, start_next(&connection), "TRYAGAIN Multiple keys request");
    let repeat = start_next(&connection);
    claim.withdraw();
    exchange(&connection, command(&claim, RELEASE), RELEASED);
    assert!(claim.nodes_to_release().is_empty());
    let deferred = &mut Deferred::default();
    connection.on_replies(repeat, Err(Failure::Withdrawn), clock::now(), deferred).unwrap();
    assert!(!claim.nodes_to_release().is_empty());
}

#[test]
fn error_that_recurs_without_turn_key_is_final_and_does_not_disable_turns() {
    let connection = driverless(SINGLE_SERVER);
    for _ in 0..20 {
        send(&connection, command(&claim(), REQUEST_TURN));
        for _ in 0..2 {
            reject(&connection, start_next(&connection), "ERR keys must route to same node");
        }
    }
    let mut pipeline = lock(&connection.pipeline);
    assert!(pipeline.queue.start_next().is_none());
    assert!(!pipeline.server.is_turn_key_unusable && !pipeline.breaker.is_open());
}
