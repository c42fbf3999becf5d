//! The command `redlatch`, run as people run it, on real servers.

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

#[path = "../support/certificate.rs"]
mod certificate;
#[path = "../support/mod.rs"]
mod support;

mod break_lock;
mod contention;
mod conventions;
mod cron;
#[cfg(target_os = "linux")]
mod descendants;
mod doctor;
mod exit_codes;
mod inspect;
mod lead;
mod list;
mod loss;
mod nodes;
mod once;
mod password;
mod process;
mod progress;
mod settings;
mod signals;
#[cfg(target_os = "linux")]
mod terminal;
mod tls;
mod workdir;
