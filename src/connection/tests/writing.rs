//! Who writes when, and when the driver is needed for it.

use std::task::{Context, Waker};

use tokio::io::{BufWriter, sink};

use super::*;

/// TLS keeps what the socket has no room for, as this buffer does.
#[tokio::test(start_paused = true)]
async fn bytes_are_out_only_when_the_writer_keeps_none() {
    let (ours, mut server) = duplex(4);
    let mut bytes = Bytes::new(Box::new(BufWriter::new(ours)));
    let mut cx = Context::from_waker(Waker::noop());
    bytes.outgoing.extend(b"12345678");
    assert!(!bytes.are_out(8));
    assert!(bytes.write(8, &mut cx).is_pending() && !bytes.are_out(8));
    server.read_u32().await.unwrap();
    assert!(bytes.write(8, &mut cx).is_ready() && bytes.are_out(bytes.place_of(8)));
}

#[test]
fn what_is_written_is_forgotten_once_it_is_the_larger_part() {
    let mut bytes = Bytes::new(Box::new(sink()));
    bytes.outgoing.extend([0; 100]);
    for (until, kept) in [(30, 100), (50, 100), (51, 49)] {
        assert!(bytes.write(until, &mut Context::from_waker(Waker::noop())).is_ready());
        assert_eq!((bytes.outgoing.len(), bytes.end()), (kept, 100));
    }
    assert!(bytes.outgoing.capacity() >= 100, "the next commands need no allocation");
}

#[tokio::test(start_paused = true)]
async fn a_poster_that_has_written_wakes_the_driver_only_to_start_its_clock() {
    let connection =
        Connection::new(site(), 0, FIT, true, None, Some(Bytes::new(Box::new(sink()))));
    for is_woken in [true, false] {
        lock(&connection.queue).driver = Some(Waker::noop().clone());
        drop(get(&connection, &[1]));
        let queue = lock(&connection.queue);
        assert_eq!(queue.driver.is_none(), is_woken);
        assert_eq!(queue.rings_at, Some(clock::now() + NODE_TIMEOUT));
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_to_be_written_later_leaves_with_the_flush() {
    let (connection, _server) = connection(1 << 10);
    assert!(connection.post(entry(), Write::Later).is_ok());
    assert!(lock(&connection.queue).has_to_write());
    connection.flush();
    assert!(!lock(&connection.queue).has_to_write());
}

#[tokio::test(start_paused = true)]
async fn in_a_crowd_the_driver_lets_others_post_before_it_writes() {
    for (calls, turns) in [(CROWD - 1, 1), (CROWD, 2)] {
        let (reader, _server) = duplex(1);
        let bytes = Bytes::new(Box::new(sink()));
        let connection = Connection::new(site(), 0, FIT, true, None, Some(bytes));
        let mut driver = pin!(Driver::new(connection.clone(), reader, Vec::new()).run());
        assert!((0..calls).all(|_| connection.post(entry(), Write::Later).is_ok()));
        for turn in 1..=turns {
            assert!(driver.as_mut().now_or_never().is_none());
            assert_eq!(lock(&connection.queue).has_to_write(), turn < turns, "{calls} calls");
        }
    }
}
