//! What a connection learns from replies, and what it still owes to claims.

use std::io;

use redis::{ErrorKind, RedisError, parse_redis_value};

use super::*;

const RELEASED: &str = "<id>\r\n";
const UNANNOUNCED: &str = "*2\r\n<id>\r\n:5\r\n";

/// Has a command answered so. Returns in which form it went.
fn exchange(connection: &Connection, asked: Entry, reply: &str) -> Encoding {
    post(connection, asked);
    let mut queue = lock(&connection.queue);
    let Some((number, Entry::Command(posted))) = queue.begin() else { panic!("it was posted") };
    let encoding = posted.encoding;
    let id = posted.request_id.get().to_string();
    let reply = reply.replace("<id>", &format!("${}\r\n{id}", id.len()));
    drop(queue);
    let reply = parse_redis_value(reply.as_bytes()).unwrap().extract_error();
    let replies = Ok([reply.map_err(Failure::from)].into());
    connection.take_replies(number, replies, clock::now(), &mut Untold::default()).unwrap();
    encoding
}

#[test]
fn a_release_goes_as_text_until_this_very_server_has_run_one() {
    for (is_to_one, later) in [(TO_ONE_SERVER, Encoding::Hash), (TO_A_CLUSTER, Encoding::Text)] {
        let connection = undriven(is_to_one);
        let ask = |asked, reply| exchange(&connection, command(&claim(), asked), reply);
        assert_eq!(ask(ACQUIRE, "+OK\r\n"), Encoding::PlainSet);
        assert_eq!(ask(RELEASE, "-BUSY\r\n"), Encoding::Text);
        assert_eq!(ask(RELEASE, RELEASED), Encoding::Text);
        assert_eq!(ask(RELEASE, RELEASED), later);
    }
}

#[test]
fn a_user_that_may_not_announce_releases_does_not_try_again() {
    let connection = undriven(TO_ONE_SERVER);
    for (reply, announces) in [(RELEASED, true), (UNANNOUNCED, false), (RELEASED, false)] {
        exchange(&connection, command(&claim(), RELEASE), reply);
        assert_eq!(lock(&connection.queue).announces, announces);
    }
}

#[test]
fn a_server_that_was_demoted_is_left_unless_a_cluster_finds_the_next() {
    for is_to_one in [TO_ONE_SERVER, TO_A_CLUSTER] {
        let connection = undriven(is_to_one);
        exchange(&connection, command(&claim(), ACQUIRE), "-READONLY replica\r\n");
        assert_eq!(connection.end().is_some(), is_to_one);
        assert_eq!(connection.failures(), u32::from(is_to_one));
    }
}

#[test]
fn one_broken_server_of_a_cluster_is_no_reason_to_back_off() {
    let broken = || RedisError::from(io::Error::from(io::ErrorKind::BrokenPipe));
    let none_found = RedisError::from((ErrorKind::ClusterConnectionNotFound, "none"));
    for (is_to_one, error, failures) in
        [(TO_ONE_SERVER, broken(), 1), (TO_A_CLUSTER, broken(), 0), (TO_A_CLUSTER, none_found, 1)]
    {
        let connection = undriven(is_to_one);
        post(&connection, entry());
        connection
            .take_replies(0, Err(error.into()), clock::now(), &mut Untold::default())
            .unwrap();
        assert_eq!(connection.end().unwrap().failures, failures);
        assert_eq!(connection.is_broken(), is_to_one, "other servers may still answer");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_out_of_use_stays_only_for_an_acquire_that_may_need_its_undo() {
    for (asked, stays) in [(ACQUIRE, true), (RELEASE, false)] {
        let connection = undriven(TO_ONE_SERVER);
        let claim = claim();
        post(&connection, command(&claim, asked));
        sleep(2 * NODE_TIMEOUT).await;
        connection.give_up_for_driver();
        let mut queue = lock(&connection.queue);
        assert_eq!((queue.owes(claim.id), queue.is_done()), (stays, !stays));
        claim.finish();
        assert!(queue.is_done());
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_that_is_too_large_is_named_as_the_cause() {
    let (connection, mut server) = connection(32);
    let waits = get(&connection, &[1]);
    server.write_all(b"$99000000\r\n").await.unwrap();
    assert!(waits.await.unwrap_err().to_string().contains("larger than 16 MiB"));
}

#[tokio::test(start_paused = true)]
async fn push_is_not_taken_for_a_reply() {
    let (connection, mut server) = connection(1 << 10);
    let waits = get(&connection, &[1]);
    server.write_all(b">2\r\n$4\r\nnews\r\n:1\r\n*3\r\n$1\r\na\r\n_\r\n_\r\n").await.unwrap();
    assert!(matches!(waits.await.unwrap()[0], Ok(Value::Array(_))));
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
        metrics::with_local_recorder(&sum, || site().refuse(entry(), failure));
        assert_eq!(sum.0.load(Ordering::Relaxed), counted);
    }
}
