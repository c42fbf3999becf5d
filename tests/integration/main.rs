//! Integration tests of the public API, against real servers and in-memory nodes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their helpers fail by panicking"
)]
#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "tests log, spawn tasks and read clocks directly, as user code does"
)]
#![allow(
    clippy::future_not_send,
    clippy::large_futures,
    reason = "test futures are awaited on the thread that creates them"
)]

#[allow(dead_code, reason = "shared with the topology tests")]
#[path = "../support/mod.rs"]
mod support;

#[cfg(feature = "tls-rustls")]
#[allow(dead_code, reason = "shared with the TLS tests")]
#[path = "../support/certificate.rs"]
mod certificate;

mod auto_traits;
mod config;
mod connection;
mod durations;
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
