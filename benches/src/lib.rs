//! Code shared by the benchmark, the soak test and the interoperability tests.

pub mod certificate;
#[path = "../../tests/support/self_signed.rs"]
mod self_signed;
#[path = "../../tests/support/server_process.rs"]
mod server_process;
pub mod servers;

/// A result whose error is only printed, never matched on.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
