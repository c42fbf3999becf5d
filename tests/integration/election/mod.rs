//! Leader elections.

mod campaign;
mod failover;
#[cfg(feature = "test-util")]
mod observers;
mod warnings;
