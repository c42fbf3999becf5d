//! Fuzzes the RESP parser with arbitrary bytes, because the peer may not be a Redis server.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlatch::internals::parsers::reply_length;

fuzz_target!(|received: &[u8]| {
    let Some(length) = reply_length(received) else { return };
    assert_eq!(reply_length(&received[..length]), Some(length), "trailing bytes are ignored");
    assert_eq!(reply_length(&received[..length - 1]), None, "a truncated reply is incomplete");
});
