//! Measures for how long no primary has served a session. This is plain data without clock or I/O.
//!
//! A primary cannot tell that alone, because it counts only the time in which it serves. This host's clock stands still
//! in a paused VM, so the timer also follows the clocks of the bricks.

use std::time::Duration;

use mortar_common::BrickId;

use crate::connection::BrickClock;

/// A reading that lags by less than this is taken as it is. A later one has waited in the network or in a socket.
const JITTER_MS: i64 = 1_000;
/// A reading that lags by more than this comes from a host that has rebooted.
const REBOOT_MS: i64 = 60_000;
/// Beyond this number, the oldest clock is forgotten. Its brick has been replaced.
const CLOCKS_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct OutageTimer {
    /// When a primary last served the session.
    served_ms: u64,
    /// For each brick, its last timely reading, and how far its clock has gained on this host's since `served_ms`.
    clocks: Vec<(BrickId, BrickClock, u64)>,
    /// Whether a brick's clock has restarted since then.
    has_lost_clock: bool,
}

impl OutageTimer {
    /// Records that a primary has served the session.
    pub fn reset(&mut self, now_ms: u64) {
        (self.served_ms, self.has_lost_clock) = (now_ms, false);
        self.clocks.iter_mut().for_each(|it| it.2 = 0);
    }

    pub fn record(&mut self, brick: BrickId, clock: BrickClock) {
        if clock.read_ms == 0 {
            return;
        }
        let Some((_, last, gained_ms)) = self.clocks.iter_mut().find(|it| it.0 == brick) else {
            self.clocks
                .drain(..(self.clocks.len() + 1).saturating_sub(CLOCKS_MAX));
            return self.clocks.push((brick, clock, 0));
        };
        let gain_ms = clock.offset_ms().saturating_sub(last.offset_ms());
        if clock.received_ms > last.received_ms && !(-REBOOT_MS..-JITTER_MS).contains(&gain_ms) {
            self.has_lost_clock |= gain_ms < -REBOOT_MS;
            (*last, *gained_ms) = (clock, gained_ms.saturating_add_signed(gain_ms));
        }
    }

    /// Returns the time since a primary last served the session, by this host's clock or by that of
    /// `brick`, whichever is longer. Another brick's clock may jump while the primary serves, as
    /// when it moves to another host.
    pub fn elapsed(&self, brick: Option<BrickId>, now_ms: u64) -> Duration {
        let clock = self.clocks.iter().find(|it| Some(it.0) == brick);
        let gained_ms = clock.map_or(0, |it| it.2);
        Duration::from_millis(
            now_ms
                .saturating_sub(self.served_ms)
                .saturating_add(gained_ms),
        )
    }

    /// Returns whether [`OutageTimer::elapsed`] may understate the outage, because it may have
    /// missed a time in which this host was paused.
    pub fn has_lost_clock(&self) -> bool {
        self.has_lost_clock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRICK: Option<BrickId> = Some(BrickId(1));

    /// Returns a timer that was reset at 1 s, when the brick's clock showed 500 s, and that has had these readings since.
    fn after(readings: &[(u64, u64)]) -> OutageTimer {
        let mut timer = OutageTimer::default();
        timer.reset(1_000);
        for (received, read) in [(1, 500)].iter().chain(readings) {
            let (read_ms, received_ms) = (read * 1_000, received * 1_000);
            timer.record(
                BrickId(1),
                BrickClock {
                    read_ms,
                    received_ms,
                },
            );
        }
        timer
    }

    #[test]
    fn the_clock_of_a_brick_shows_a_pause_of_this_host() {
        let mut timer = after(&[(2, 545), (1, 500), (3, 546)]);
        assert_eq!(timer.elapsed(BRICK, 3_000).as_secs(), 46);
        assert_eq!(timer.elapsed(Some(BrickId(2)), 3_000).as_secs(), 2);
        assert!(!timer.has_lost_clock());
        timer.reset(3_000);
        assert_eq!(timer.elapsed(BRICK, 4_000).as_secs(), 1);
    }

    #[test]
    fn a_late_reply_counts_once() {
        assert_eq!(
            after(&[(20, 501), (21, 520)])
                .elapsed(BRICK, 21_000)
                .as_secs(),
            20
        );
    }

    #[test]
    fn a_reboot_may_hide_a_pause() {
        assert!(after(&[(2, 30)]).has_lost_clock());
    }
}
