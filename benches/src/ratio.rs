//! Compares a measurement with a reference measured in the same rounds.

use crate::measure::{median, percentile};

/// One ratio per round. Noise in a round affects both sides, so it largely cancels out.
pub struct Ratio(Vec<f64>);

impl Ratio {
    pub fn new(values: &[f64], references: &[f64]) -> Self {
        Self(values.iter().zip(references).map(|(value, reference)| value / reference).collect())
    }

    pub fn median(&self) -> f64 {
        median(self.0.iter().copied())
    }
    /// Formats the median as a multiple of the reference named `to`, with the 10th and 90th percentiles in brackets.
    pub fn describe(&self, to: &str) -> String {
        let end = |percent| percentile(&self.0, percent, f64::total_cmp).unwrap_or(f64::NAN);
        format!("{:.2} x {to} ({:.2}..{:.2})", self.median(), end(10), end(90))
    }
}
