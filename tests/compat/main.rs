//! What earlier versions rely on: programs and settings that were written for them, and data that they have stored. Programs
//! are in `programs.md`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking, in its helpers too"
)]
#![allow(clippy::disallowed_methods, reason = "tests are callers: they read clocks as callers do")]
#![allow(
    clippy::future_not_send,
    clippy::large_futures,
    reason = "tests await on the thread they run on"
)]
#![allow(dead_code, unused_imports, unused_macros, reason = "the support serves other suites too")]

#[path = "../cli/process.rs"]
mod process;
#[path = "../support/mod.rs"]
mod support;

mod command;
mod scripts;
mod settings;
mod stored;
mod tickets;
