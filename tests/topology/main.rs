//! All kinds of Redis: a cluster, a master behind Sentinel, sockets, and servers that know less.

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
#![allow(dead_code, unused_imports, unused_macros, reason = "the support serves other suites too")]

#[path = "../support/certificate.rs"]
mod certificate;
#[path = "../support/mod.rs"]
mod support;

mod auth;
mod cluster;
mod cluster_fixture;
mod connections;
mod contention;
mod failover;
mod notices;
mod pools;
mod preflight;
mod resharding;
mod sentinel;
mod sentinel_fixture;
mod standalone;
#[cfg(feature = "cli")]
mod tls;
