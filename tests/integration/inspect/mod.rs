//! Inspecting locks and nodes, metrics and tracing.

mod held_since;
mod list;
mod log_output;
#[cfg(feature = "metrics")]
mod metrics;
mod panics;
mod preflight;
#[cfg(feature = "metrics")]
mod prometheus;
mod span_panics;
mod status;
mod tracing;
