//! Stored data stays readable: its forms as literal data, and the released scripts beside the current ones.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their helpers fail by panicking"
)]
#![allow(clippy::disallowed_methods, reason = "tests read clocks as applications do")]
#![allow(
    clippy::future_not_send,
    clippy::large_futures,
    reason = "test futures stay on the test's thread"
)]
#![allow(dead_code, unused_imports, unused_macros, reason = "other suites share `support`")]

#[path = "../cli/isolation.rs"]
mod isolation;
#[path = "../cli/process.rs"]
mod process;
#[path = "../support/mod.rs"]
mod support;

mod scripts;
mod stored;
mod tickets;
