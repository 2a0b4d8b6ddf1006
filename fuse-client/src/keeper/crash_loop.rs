//! Decides what follows the death of a worker. This is plain data without clock or I/O.

use std::time::{Duration, Instant};

/// A worker that crashes sooner has failed to start.
const STABLE_AFTER: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// After this many crashes of a new executable, the previous executable is tried.
const FAILURES_BEFORE_ROLLBACK: u32 = 3;
/// The mount is given up when workers have failed for this long.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

/// How a worker has ended.
#[derive(Clone, Copy)]
pub enum Death {
    /// By itself, before it served.
    AtStart,
    /// By SIGKILL or for an unknown reason, before it served. That is a failure, because the OOM killer
    /// may end every start.
    /// The pause does not grow: no heartbeat is sent during it, so the mount could lose its locks.
    KilledAtStart,
    /// By itself, at this age.
    Crash(Duration),
    /// On request, or by SIGKILL. That is no evidence against its executable.
    Imposed,
}

/// The present series of failures.
#[derive(Default)]
pub struct CrashLoop {
    failures: u32,
    /// Those of all series, and the other crashes.
    crashes: u32,
    since: Option<Instant>,
}

impl CrashLoop {
    /// Records the death of the worker, the process that serves the mount. Returns how long to wait
    /// before the next worker is started.
    pub fn record(&mut self, death: Death, now: Instant) -> Duration {
        self.crashes += u32::from(!matches!(death, Death::Imposed));
        if matches!(death, Death::Imposed)
            || matches!(death, Death::Crash(age) if age >= STABLE_AFTER)
        {
            (self.failures, self.since) = (0, None);
            return Duration::ZERO;
        }
        self.since.get_or_insert(now);
        self.failures += 1;
        if matches!(death, Death::KilledAtStart) {
            return BACKOFF_MIN;
        }
        BACKOFF_MAX.min(BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(self.failures - 1)))
    }

    pub fn calls_for_rollback(&self) -> bool {
        self.crashes >= FAILURES_BEFORE_ROLLBACK
    }

    /// Returns whether restarts of the mount's client process have failed so often, and for so
    /// long, that the supervising process (keeper) should give up. Call it only while no client
    /// process serves. Time alone does not decide, because the keeper may have been frozen.
    pub fn is_hopeless(&self, now: Instant) -> bool {
        self.failures > FAILURES_BEFORE_ROLLBACK
            && self.since.is_some_and(|it| now - it >= GIVE_UP_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_third_crash_rolls_back_whatever_lies_between() {
        let mut series = CrashLoop::default();
        for death in [
            Death::AtStart,
            Death::Imposed,
            Death::Crash(STABLE_AFTER),
            Death::Crash(STABLE_AFTER),
        ] {
            assert!(!series.calls_for_rollback());
            series.record(death, Instant::now());
        }
        assert!(series.calls_for_rollback());
    }

    #[test]
    fn kills_at_the_start_give_up_without_a_growing_pause() {
        let (mut series, now) = (CrashLoop::default(), Instant::now());
        for _ in 0..10 {
            assert_eq!(series.record(Death::KilledAtStart, now), BACKOFF_MIN);
        }
        assert!(series.is_hopeless(now + GIVE_UP_AFTER));
    }

    #[test]
    fn failures_back_off_then_give_up_but_kills_never_do() {
        let (mut series, now) = (CrashLoop::default(), Instant::now());
        for ending in [Death::Imposed, Death::Crash(STABLE_AFTER)] {
            for (count, pause_ms) in (1..).zip([100, 200, 400, 800, 1600, 3200, 5000, 5000]) {
                let death = [Death::AtStart, Death::Crash(STABLE_AFTER / 2)][count % 2];
                assert_eq!(series.record(death, now).as_millis(), pause_ms);

                assert_eq!(series.is_hopeless(now + GIVE_UP_AFTER), count > 3);
                assert!(!series.is_hopeless(now + GIVE_UP_AFTER / 2));
            }
            assert!(series.record(ending, now).is_zero());
        }
    }
}
