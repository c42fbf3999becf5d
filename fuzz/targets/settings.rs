//! Fuzzes the parsers of configuration files and environment variables.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlatch::internals::config::{ListSource, decode, read, time, urls};

fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = decode(bytes.to_vec()) else { return };
    if let Some(text) = read(&text) {
        assert!(!text.is_empty());
    }
    for (line, url) in urls(&text, ListSource::File).unwrap_or_default() {
        assert!(line > 0 && !url.contains(['\r', '\n']), "{url:?} in line {line}");
    }
    let _duration = time::parse(&text);
});
