//! Test scale: small workloads that fit in CI, or full-size ones.

use std::time::Duration;

const CI_SEED: u64 = 1;
const PACE: Duration = Duration::from_millis(20);

/// Returns `full` if `MORTAR_TEST_SCALE=full`, otherwise `ci`.
pub fn pick<T>(ci: T, full: T) -> T {
    if is_full() { full } else { ci }
}

/// Pauses a background workload between two steps, except at full scale. An unthrottled workload
/// would slow down the event that the test waits for, and the slower the machine, the more data it
/// would leave to verify.
pub fn pace() {
    if !is_full() {
        std::thread::sleep(PACE);
    }
}

/// Returns whether `MORTAR_TEST_SCALE=full`.
pub fn is_full() -> bool {
    std::env::var_os("MORTAR_TEST_SCALE").is_some_and(|scale| scale == "full")
}

/// Returns a test's seed from the environment variable `variable`. The default is random at full
/// scale and fixed at CI scale, so that a CI result depends only on the change under test.
///
/// # Panics
/// If the variable is not a number.
pub fn seed(variable: &str) -> u64 {
    match std::env::var(variable) {
        Ok(seed) => seed
            .parse()
            .unwrap_or_else(|_| panic!("{variable}={seed} is not a number")),
        Err(_) if is_full() => rand::random(),
        Err(_) => CI_SEED,
    }
}

/// Scales a throughput-bound time limit, given for a release build, by three in a debug build. Do
/// not use this for stall limits, which depend on timeouts rather than speed.
pub fn adjust_for_debug_build(limit: Duration) -> Duration {
    if cfg!(debug_assertions) {
        limit * 3
    } else {
        limit
    }
}
