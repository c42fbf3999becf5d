//! Inspecting locks and nodes, metrics and tracing.

mod held_since;
mod list;
#[cfg(feature = "metrics")]
mod metrics;
mod preflight;
mod status;
mod tracing;
