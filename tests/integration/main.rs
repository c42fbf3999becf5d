//! The crate's promises, tested through its public API against real servers and in-memory nodes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking, in its helpers too"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests are callers: they spawn tasks and read clocks as callers do"
)]
#![allow(
    clippy::future_not_send,
    clippy::large_futures,
    reason = "tests await on the thread they run on"
)]

#[allow(dead_code, reason = "shared with the tests on other kinds of Redis")]
#[path = "../support/mod.rs"]
mod support;

#[cfg(feature = "tls-rustls")]
#[allow(dead_code, reason = "shared with the tests of TLS")]
#[path = "../support/certificate.rs"]
mod certificate;

mod auto_traits;
mod config;
mod connection;
mod election;
mod examples;
mod fencing;
mod from_env;
mod guide;
mod harness;
mod inspect;
mod lock;
mod memory;
mod owner;
mod properties;
mod renewal;
mod runtime;
mod server;
mod waiting;
