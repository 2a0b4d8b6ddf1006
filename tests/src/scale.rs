//! How much the tests do: the sizes that CI has time for, or the full ones.

use std::time::Duration;

const CI_SEED: u64 = 1;
const PACE: Duration = Duration::from_millis(20);

/// The full sizes when `MORTAR_TEST_SCALE=full`, else those of CI.
pub fn pick<T>(ci: T, full: T) -> T {
    if is_full() { full } else { ci }
}

/// Pauses a background workload between two steps, except at full scale. Unpaced, it would slow
/// down what the test waits for, and leave more to verify the slower the machine is.
pub fn pace() {
    if !is_full() {
        std::thread::sleep(PACE);
    }
}

/// Whether `MORTAR_TEST_SCALE=full`.
pub fn is_full() -> bool {
    std::env::var_os("MORTAR_TEST_SCALE").is_some_and(|scale| scale == "full")
}

/// The seed of a test: what `variable` says, else of the full sizes a new one. The sizes of CI do
/// the same in every run, so that a change is judged by what it did itself.
///
/// # Panics
/// When `variable` is not a number.
pub fn seed(variable: &str) -> u64 {
    match std::env::var(variable) {
        Ok(seed) => seed
            .parse()
            .unwrap_or_else(|_| panic!("{variable}={seed} is not a number")),
        Err(_) if is_full() => rand::random(),
        Err(_) => CI_SEED,
    }
}

/// A limit on throughput work, stated for a release build: three times as long in a debug
/// build. Limits on stalls are not stretched: they are timeouts, not speed.
pub fn build_time(limit: Duration) -> Duration {
    if cfg!(debug_assertions) {
        limit * 3
    } else {
        limit
    }
}
