//! The clocks.

use std::time::{Duration, Instant, SystemTime};

use rustix::time::{ClockId, clock_gettime};

use crate::simulation::simulator;

/// Returns the time of the monotonic clock, which stops during suspend.
#[inline]
pub fn now() -> Instant {
    Instant::now()
}

/// Returns `CLOCK_BOOTTIME`. This clock is monotonic and keeps running during suspend.
#[inline]
pub fn since_boot() -> Duration {
    match simulator() {
        Some(simulator) => simulator.since_boot(),
        None => Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default(),
    }
}

/// Returns [`since_boot`] in milliseconds. Leases and failure detection use it.
#[inline]
pub fn now_ms() -> u64 {
    let now = since_boot();
    now.as_secs() * 1_000 + u64::from(now.subsec_millis())
}

/// Returns the time of day. It can jump, so it must not decide correctness.
#[inline]
pub fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// Returns the coarse time of day with which the kernel stamps files, as the time since 1970.
#[inline]
pub fn file_clock() -> Duration {
    match simulator() {
        Some(simulator) => simulator.file_clock(),
        None => Duration::try_from(clock_gettime(ClockId::RealtimeCoarse)).unwrap_or_default(),
    }
}

/// The timestamps of a file on a local disk, in seconds since 1970 and nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct FileTimes {
    /// The mtime.
    pub modified: (i64, u32),
    /// The ctime.
    pub changed: (i64, u32),
}

impl FileTimes {
    /// Returns the times in `stat`. Those that the kernel has set follow [`file_clock`].
    #[inline]
    pub fn of(stat: &rustix::fs::Stat) -> Self {
        let times = FileTimes {
            modified: (stat.st_mtime, stat.st_mtime_nsec as u32),
            changed: (stat.st_ctime, stat.st_ctime_nsec as u32),
        };
        simulator().map_or(times, |it| it.file_times(times))
    }
}
