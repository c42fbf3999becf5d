//! What a server, or whatever listens at its address, replies.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlatch::internals::readers::reply_length;

fuzz_target!(|received: &[u8]| {
    let Some(length) = reply_length(received) else { return };
    assert_eq!(reply_length(&received[..length]), Some(length), "what follows does not matter");
    assert_eq!(reply_length(&received[..length - 1]), None, "a part waits for the rest");
});
