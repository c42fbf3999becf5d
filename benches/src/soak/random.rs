//! Random choices for the soak test, from an [`Rng`] seeded with the process ID.

use std::time::Duration;

use crate::rng::Rng;

pub struct Random(Rng);

impl Random {
    /// Creates a generator whose sequence depends on both `number` and the process ID.
    pub fn new(number: usize) -> Self {
        Self(Rng::new((u64::from(std::process::id()) << 32) ^ number as u64))
    }

    /// A number in `0..end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.0.index(end)
    }

    /// A duration between `from` and `to` milliseconds, with microsecond resolution.
    pub fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from) + self.0.duration(Duration::from_millis(to - from))
    }
}
