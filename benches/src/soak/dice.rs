//! The draws of the soak, from an [`Rng`] seeded by the process id.

use std::time::Duration;

use crate::rng::Rng;

pub struct Dice(Rng);

impl Dice {
    /// Dice of their own for each number; different ones in each process.
    pub fn new(number: usize) -> Self {
        Self(Rng::new((u64::from(std::process::id()) << 32) ^ number as u64))
    }

    /// A number in `0..end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.0.index(end)
    }

    /// A time between the two, in milliseconds and to the microsecond.
    pub fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from) + self.0.duration(Duration::from_millis(to - from))
    }
}
