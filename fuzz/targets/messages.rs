//! Fuzzes the parser of release notifications, which any client can publish on redlatch's channels.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlatch::internals::parsers::release;

fuzz_target!(|payload: &[u8]| {
    let Some((token, database)) = release(payload) else { return };
    let text = match database {
        Some(database) => format!("{token} {database}"),
        None => token.to_string(),
    };
    assert_eq!(release(text.as_bytes()), Some((token, database)));
});
