//! Polls briefly for input before a thread sleeps.
//!
//! Waking a thread on an idle CPU takes about as long as the wait for a backup's ack, or for the next
//! FUSE request of a system call. Polling backs off while it finds nothing: the sender is then far
//! away, or needs this CPU.

use std::time::Duration;

use crate::{CpuLatency, cpu_latency};

const SPIN_MAX: Duration = Duration::from_micros(50);
/// Maximum number of waits that do not poll after a miss.
const BACKOFF_MAX: u32 = 127;

/// The polling history of one waiter.
#[derive(Default)]
pub struct BusyPoll {
    backoff: u32,
    skips_left: u32,
}

impl BusyPoll {
    /// Busy-polls `is_ready` for a short time, and returns whether it became true. Returns `false`
    /// without polling if the CPU latency policy forbids it, or to back off after earlier polls
    /// have timed out.
    pub fn spin_until(&mut self, mut is_ready: impl FnMut() -> bool) -> bool {
        if self.skips_left > 0 || cpu_latency::policy() == CpuLatency::Any {
            self.skips_left = self.skips_left.saturating_sub(1);
            return false;
        }
        let began = mortar_sys::now();
        while !is_ready() {
            if began.elapsed() > SPIN_MAX {
                self.skips_left = self.backoff;
                self.backoff = BACKOFF_MAX.min(2 * self.backoff + 1);
                return false;
            }
        }
        self.backoff /= 2;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_backs_off_after_misses_and_resumes_after_a_hit() {
        let mut busy_poll = BusyPoll::default();
        let mut polls_in_1000_waits = |is_ready| {
            let mut polled = std::collections::HashSet::new();
            for wait in 0..1_000 {
                busy_poll.spin_until(|| {
                    polled.insert(wait);
                    is_ready
                });
            }
            polled.len() as u32
        };
        assert!(polls_in_1000_waits(false) < 20);
        assert!(polls_in_1000_waits(true) >= 1_000 - BACKOFF_MAX);
    }
}
