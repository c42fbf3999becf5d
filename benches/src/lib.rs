//! What the benchmark, the soak and the tests with other libraries share.

pub mod certificate;
#[path = "../../tests/support/self_signed.rs"]
mod self_signed;
#[path = "../../tests/support/server_process.rs"]
mod server_process;
pub mod servers;

/// What may go wrong in a run; the messages are for people.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
