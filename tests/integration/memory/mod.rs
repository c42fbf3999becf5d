//! In-memory nodes.

#[cfg(feature = "test-util")]
mod client_faults;
#[cfg(feature = "test-util")]
mod fault_injection;
#[cfg(feature = "test-util")]
mod partitions;
mod paused_clock;
