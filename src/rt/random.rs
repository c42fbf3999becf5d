//! The crate's only source of randomness, so that the deterministic simulation tests can seed it.

use std::{
    array,
    cell::RefCell,
    hash::{BuildHasher, RandomState},
};

use rand::{
    RngExt, SeedableRng, TryRng,
    rngs::{StdRng, SysRng},
};
use uuid::Uuid;

/// Calls `draw` with this thread's generator, or with a new one if the thread is exiting.
///
/// Dropping a guard needs random numbers, and may happen in the destructor of a thread-local. `rand::rng` can panic
/// there, which aborts the process.
fn with_generator<T>(draw: impl Fn(&mut StdRng) -> T) -> T {
    thread_local!(static GENERATOR: RefCell<StdRng> = RefCell::new(new_generator()));
    GENERATOR
        .try_with(|generator| draw(&mut generator.borrow_mut()))
        .unwrap_or_else(|_| draw(&mut new_generator()))
}

/// Seeds a generator from `RandomState`, which has keys from the operating system and works at thread exit.
fn new_generator() -> StdRng {
    let keys = RandomState::new();
    StdRng::from_seed(array::from_fn(|index| keys.hash_one(index).to_le_bytes()[0]))
}

/// A random number in `[0, 1)`.
pub(crate) fn unit() -> f64 {
    #[cfg(test)]
    if let Some(number) = seeded::draw(|generator| generator.random()) {
        return number;
    }
    with_generator(RngExt::random)
}

/// A random number below `len`, or 0 if `len` is 0.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "`len` is small, and the product is in `[0, len)`"
)]
pub(crate) fn index(len: usize) -> usize {
    (unit() * len as f64) as usize
}

/// 64 random bits.
pub(crate) fn bits() -> u64 {
    #[cfg(test)]
    if let Some(bits) = seeded::draw(|generator| generator.random()) {
        return bits;
    }
    with_generator(RngExt::random)
}

/// 122 random bits from the operating system, for owner tokens and attempt IDs.
///
/// A generator in the process would be copied by `fork`. Two children would then draw the same owner token, and a node would
/// take the second child's acquire for a repetition of the first's, and grant it.
pub(crate) fn uuid() -> Uuid {
    #[cfg(test)]
    if let Some(bytes) = seeded::draw(|generator| generator.random()) {
        return uuid::Builder::from_random_bytes(bytes).into_uuid();
    }
    let mut bytes = [0; 16];
    if SysRng.try_fill_bytes(&mut bytes).is_err() {
        bytes = new_generator().random();
    }
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

/// A thread-local generator that is deterministic for a given seed.
#[cfg(test)]
pub(crate) mod seeded {
    use std::cell::RefCell;

    use rand::{SeedableRng, rngs::StdRng};

    thread_local! {
        static GENERATOR: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    }

    /// Seeds this thread's randomness. `None` restores the system's generator.
    pub(crate) fn seed(seed: Option<u64>) {
        GENERATOR.set(seed.map(StdRng::seed_from_u64));
    }

    /// Calls `draw` with this thread's seeded generator. Returns `None` if the thread has not been seeded.
    pub(super) fn draw<T>(draw: impl FnOnce(&mut StdRng) -> T) -> Option<T> {
        GENERATOR.with_borrow_mut(|generator| generator.as_mut().map(draw))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_seed_gives_same_values() {
        let draw = || {
            seeded::seed(Some(7));
            (unit().to_bits(), uuid())
        };
        assert_eq!(draw(), draw());
        seeded::seed(None);
        assert_ne!(uuid(), uuid());
    }
}
