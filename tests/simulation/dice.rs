//! The random source of a schedule. All tasks share one [`Rng`], so the same seed gives the same schedule.

use std::{ops::Range, sync::Mutex, time::Duration};

use super::rng::Rng;
use crate::rt::lock;

#[derive(Debug)]
pub(super) struct SimRng(Mutex<Rng>);

impl SimRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(Mutex::new(Rng::new(seed.wrapping_mul(0x2545_f491_4f6c_dd1d))))
    }

    pub(super) fn next(&self) -> u64 {
        lock(&self.0).next()
    }

    pub(super) fn range(&self, range: Range<u64>) -> u64 {
        range.start + lock(&self.0).below(range.end - range.start)
    }

    pub(super) fn index(&self, len: usize) -> usize {
        lock(&self.0).index(len)
    }

    pub(super) fn pick<'a, T>(&self, items: &'a [T]) -> &'a T {
        &items[self.index(items.len())]
    }

    /// Returns `true` with a probability of `percent` %.
    pub(super) fn chance(&self, percent: u64) -> bool {
        self.range(0..100) < percent
    }

    /// A duration in whole milliseconds, which is the resolution of tokio's timers.
    pub(super) fn millis(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.range(range))
    }
}
