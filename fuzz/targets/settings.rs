//! Fuzzes the parsers of configuration files and environment variables.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlatch::internals::config::{ListSource, read, time, urls};

fuzz_target!(|text: &str| {
    if let Some(text) = read(text) {
        assert!(!text.is_empty());
    }
    for (line, url) in urls(text, ListSource::File).unwrap_or_default() {
        assert!(line > 0 && !url.contains(['\r', '\n']), "{url:?} in line {line}");
    }
    let _duration = time::parse(text);
});
