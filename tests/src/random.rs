//! Seeded randomness for workloads and faults.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::scale;

/// A deterministic, seeded random number generator.
#[derive(Debug)]
pub struct Random(StdRng);

impl Random {
    /// Creates a generator from `seed`. The same seed gives the same sequence.
    pub fn new(seed: u64) -> Self {
        Random(StdRng::seed_from_u64(seed))
    }

    /// Creates a generator from this test run's seed (`MORTAR_TEST_SEED`), and prints the seed.
    ///
    /// # Panics
    /// Panics if `MORTAR_TEST_SEED` is not a number.
    pub fn of_this_run() -> Self {
        let seed = scale::seed("MORTAR_TEST_SEED");
        println!("MORTAR_TEST_SEED={seed}");
        Self::new(seed)
    }

    /// Returns a random non-zero 64-bit value.
    pub fn id(&mut self) -> u64 {
        self.0.next_u64().max(1)
    }

    /// Returns a random number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.0.next_u64() % (high - low + 1)
    }

    /// Returns a random number in `0..bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        (self.0.next_u64() % bound as u64) as usize
    }

    /// Returns `true` with a probability of `percent` in 100.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.0.next_u64() % 100 < percent
    }
}
