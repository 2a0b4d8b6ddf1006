//! Random numbers, and hash tables whose order follows from them.

use std::hash::BuildHasher;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::SharedSeed;
use foldhash::fast::{FoldHasher, SeedableRandomState};

/// Returns 64 random bits.
pub fn random() -> u64 {
    rand::random()
}

/// Returns a random number below `limit`, or 0 if `limit` is 0.
pub fn random_below(limit: u64) -> u64 {
    rand::random_range(0..limit.max(1))
}

/// A map with a fast hash function.
pub type HashMap<K, V> = std::collections::HashMap<K, V, SeededHasher>;
/// A set with a fast hash function.
pub type HashSet<K> = std::collections::HashSet<K, SeededHasher>;

/// Seeds foldhash from [`random`]. Its own seed depends on addresses, which no simulation can repeat.
#[derive(Clone, Debug)]
pub struct SeededHasher(SeedableRandomState);

impl Default for SeededHasher {
    fn default() -> Self {
        static SHARED: LazyLock<SharedSeed> = LazyLock::new(|| SharedSeed::from_u64(random()));
        // Filling one table from another with the same seed would take quadratic time.
        static TABLES: AtomicU64 = AtomicU64::new(0);
        let seed = TABLES.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        SeededHasher(SeedableRandomState::with_seed(seed, &SHARED))
    }
}

impl BuildHasher for SeededHasher {
    type Hasher = FoldHasher;

    #[inline]
    fn build_hasher(&self) -> FoldHasher {
        self.0.build_hasher()
    }
}
