//! End-to-end tests of the `redlatch` binary against real servers.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their helpers fail by panicking"
)]
#![allow(clippy::disallowed_methods, reason = "tests read the clock directly, like user code")]
#![allow(
    clippy::future_not_send,
    clippy::large_futures,
    reason = "test futures stay on the test's thread"
)]
#![allow(dead_code, unused_imports, unused_macros, reason = "`support` is shared between suites")]

#[path = "../support/certificate.rs"]
mod certificate;
#[path = "../topology/cluster_fixture.rs"]
mod cluster_fixture;
#[path = "../topology/sentinel_fixture.rs"]
mod sentinel_fixture;
#[path = "../support/mod.rs"]
mod support;

mod break_foreign;
mod break_hint;
mod break_lock;
#[cfg(target_os = "linux")]
mod cleanup;
mod command_lines;
mod contention;
mod conventions;
mod cron;
#[cfg(target_os = "linux")]
mod daemons;
#[cfg(target_os = "linux")]
mod descendants;
mod doctor;
mod doctor_cluster;
mod exit_codes;
mod forgotten_key;
mod inherited;
mod inspect;
mod isolation;
mod lead;
#[cfg(target_os = "linux")]
mod leftovers;
mod list;
mod lock_without_expiry;
mod loss;
mod lost_prefix;
mod messages;
mod min_hold;
mod nested;
mod no_wait;
mod nodes;
mod old_mark;
mod once;
mod password;
mod process;
mod progress;
mod quarantine;
mod settings;
mod shared;
mod signals;
#[cfg(target_os = "linux")]
mod terminal;
mod tls;
#[cfg(target_os = "linux")]
mod valgrind;
mod warnings;
mod workdir;
