//! Inspecting locks and nodes, metrics and tracing.

mod held_since;
mod list;
mod log_output;
#[cfg(feature = "metrics")]
mod metrics;
#[cfg(feature = "metrics-025")]
mod metrics_025;
mod panics;
mod preflight;
mod span_panics;
mod status;
mod tracing;
