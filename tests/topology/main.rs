//! Tests against each Redis topology: Cluster, Sentinel, Unix sockets, and servers without RESP3.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their helpers fail by panicking"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "tests spawn tasks and read clocks as applications do"
)]
#![allow(
    clippy::future_not_send,
    clippy::large_futures,
    reason = "test futures stay on the test's thread"
)]
#![allow(dead_code, unused_imports, unused_macros, reason = "other suites share `support`")]

#[path = "../support/certificate.rs"]
mod certificate;
#[path = "../support/mod.rs"]
mod support;

mod auth;
mod closed_sockets;
mod cluster;
mod cluster_fixture;
mod connections;
mod contention;
mod done_marks;
mod error_texts;
mod failover;
mod list;
mod lookups;
mod notices;
mod pools;
mod preflight;
mod proxied_cluster;
#[cfg(feature = "cli")]
mod renewed_certificates;
mod resharding;
mod reused_address;
mod sentinel;
mod sentinel_fixture;
mod silent_master;
mod stall;
mod standalone;
#[cfg(feature = "cli")]
mod tls;
#[cfg(all(feature = "cli", feature = "tls-native-tls"))]
mod tls_both_features;
#[cfg(feature = "cli")]
mod tls_handshake;
#[cfg(any(
    feature = "cli",
    all(feature = "tls-native-tls", not(feature = "tls-rustls"), not(target_os = "macos"))
))]
mod tls_single_endpoint;
#[cfg(feature = "cli")]
mod tls_stub;
// The TLS library of macOS ignores `SSL_CERT_FILE`.
#[cfg(all(feature = "tls-native-tls", not(feature = "tls-rustls"), not(target_os = "macos")))]
mod tls_system_library;
#[cfg(feature = "cli")]
mod trust_store;
mod trust_store_fixture;
