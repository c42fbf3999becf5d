//! The write buffer, and when the sender or the driver writes.

use std::task::{Context, Waker};

use tokio::io::{BufWriter, sink};

use super::*;

/// `BufWriter` stands in for TLS, which buffers bytes that the socket cannot take yet.
#[tokio::test(start_paused = true)]
async fn buffer_is_not_flushed_while_writer_holds_bytes() {
    let (client, mut server) = duplex(4);
    let mut buffer = WriteBuffer::new(Box::new(BufWriter::new(client)), None);
    let mut cx = Context::from_waker(Waker::noop());
    buffer.outgoing.extend(b"12345678");
    assert!(!buffer.is_flushed());
    assert!(buffer.write(&mut cx).is_pending() && !buffer.is_flushed());
    server.read_u32().await.unwrap();
    assert!(buffer.write(&mut cx).is_ready() && buffer.is_flushed());
}

#[tokio::test]
async fn buffer_is_compacted_once_more_than_half_is_written() {
    let (client, mut server) = duplex(25);
    let mut buffer = WriteBuffer::new(Box::new(client), None);
    buffer.outgoing.extend([0; 100]);
    for retained in [100, 100, 25] {
        assert!(buffer.write(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(buffer.outgoing.len(), retained);
        server.read_exact(&mut [0; 25]).await.unwrap();
    }
    assert!(buffer.outgoing.capacity() >= 100, "the next commands need no allocation");
}

#[tokio::test(start_paused = true)]
async fn inline_write_wakes_driver_only_to_start_timer() {
    let connection = Connection::new(
        node_context(),
        0,
        ADMITTED,
        true,
        None,
        Some(WriteBuffer::new(Box::new(sink()), None)),
    );
    for is_woken in [true, false] {
        lock(&connection.pipeline).driver_waker = Some(Waker::noop().clone());
        drop(get(&connection, &[1]));
        let pipeline = lock(&connection.pipeline);
        assert_eq!(pipeline.driver_waker.is_none(), is_woken);
        assert_eq!(pipeline.timeouts.timer_deadline, Some(clock::now() + NODE_TIMEOUT));
    }
}

#[tokio::test(start_paused = true)]
async fn write_mode_later_buffers_until_flush() {
    let (connection, _server) = connection(1 << 10);
    assert!(connection.send(query_request(), WriteMode::Later).is_ok());
    assert!(lock(&connection.pipeline).has_unwritten());
    connection.flush();
    assert!(!lock(&connection.pipeline).has_unwritten());
}

#[tokio::test(start_paused = true)]
async fn driver_yields_once_before_writing_batch() {
    for (calls, polls) in [(BATCH_THRESHOLD - 1, 1), (BATCH_THRESHOLD, 2)] {
        let (reader, _server) = duplex(1);
        let buffer = WriteBuffer::new(Box::new(sink()), None);
        let connection = Connection::new(node_context(), 0, ADMITTED, true, None, Some(buffer));
        let mut driver = pin!(NativeDriver::new(connection.clone(), reader, Vec::new()).run());
        assert!((0..calls).all(|_| connection.send(query_request(), WriteMode::Later).is_ok()));
        for poll in 1..=polls {
            assert!(driver.as_mut().now_or_never().is_none());
            assert_eq!(lock(&connection.pipeline).has_unwritten(), poll < polls, "{calls} calls");
        }
    }
}
