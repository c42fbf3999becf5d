//! Fuzzes the parser of node URLs, and checks that no name, `Debug` output or error leaks the password.
#![no_main]

use libfuzzer_sys::fuzz_target;
use redlatch::Node;

const PASSWORD: &str = "correct-horse-battery";

fuzz_target!(|text: &str| {
    let _listed = Node::list(text);
    if text.contains(PASSWORD) {
        // The input could use it as a host name, which is printed.
        return;
    }
    for url in [format!("redis://ann:{PASSWORD}@{text}"), format!("{text}{PASSWORD}@host")] {
        let output = match Node::open(&url) {
            Ok(node) => format!("{node:?} {}", node.name()),
            Err(error) => format!("{error:?} {error}"),
        };
        assert!(!output.contains(PASSWORD) || is_outside_userinfo(&url), "{output}");
    }
});

/// Whether `PASSWORD` is outside the URL's userinfo, for example after the host or in text that is not a URL.
fn is_outside_userinfo(url: &str) -> bool {
    let (_, rest) = url.split_once("://").unwrap_or_default();
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    !authority.rsplit_once('@').is_some_and(|(userinfo, _)| userinfo.contains(PASSWORD))
}
