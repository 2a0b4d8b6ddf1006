//! Decides from the replies to heartbeats whether a session needs keepalives of its own. This is plain
//! data without clock or I/O.

use mortar_proto::control::Standing;

/// A renewal is overdue this long after the heartbeat interval has passed. That exceeds the time for
/// which a backup vouches for a dead primary.
const GRACE_MS: u64 = 1_500;
/// How long a renewal covers a session that is in use: its heartbeat interval and one second.
const BUSY_COVER_MS: u64 = 2_000;

/// How a session or a mount is used, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Activity {
    /// No recent request, and no open file. An eviction would cost nothing.
    Dormant,
    /// No recent request.
    Idle,
    Busy,
}

impl Activity {
    /// Returns the interval between heartbeats. A longer one also delays the eviction of a dead client.
    pub fn interval_ms(self) -> u32 {
        match self {
            Activity::Dormant => 5_000,
            Activity::Idle => 2_000,
            Activity::Busy => 1_000,
        }
    }
}

/// When a heartbeat was sent, and when the next one follows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Beat {
    pub sent_ms: u64,
    pub interval_ms: u32,
}

/// What the hosts have reported about one session since its last renewal.
#[derive(Debug, Default)]
pub struct Liveness {
    overdue_ms: u64,
    busy_until_ms: u64,
    /// Whether a host has reported a problem that only a keepalive can cure.
    is_in_trouble: bool,
}

impl Liveness {
    /// Records that the session was opened or renewed, and is next renewed after `interval_ms`.
    pub fn renew(&mut self, interval_ms: u32, now_ms: u64) {
        *self = Liveness {
            overdue_ms: now_ms + u64::from(interval_ms) + GRACE_MS,
            busy_until_ms: now_ms + BUSY_COVER_MS,
            is_in_trouble: false,
        };
    }

    /// Records that an idle session is in use again. Unless its renewal is overdue, the session
    /// needs no keepalives of its own for a short time, until the heartbeats have sped up.
    pub fn wake(&mut self, now_ms: u64) {
        let until_ms = self.overdue_ms.min(now_ms + BUSY_COVER_MS);
        self.busy_until_ms = self.busy_until_ms.max(until_ms);
    }

    /// Records `standing`, the session's state as a brick has reported it in reply to the heartbeat
    /// `beat`.
    pub fn record(&mut self, standing: Standing, beat: Beat, now_ms: u64) {
        match standing {
            Standing::Renewed => self.renew(beat.interval_ms, now_ms),
            Standing::Lost => self.is_in_trouble = true,
            Standing::Elsewhere => self.is_in_trouble |= self.is_overdue(beat.sent_ms),
            Standing::Paused | Standing::Unknown => {}
        }
    }

    /// Returns whether a renewal is late, so that the other hosts should be asked often.
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        now_ms > self.overdue_ms
    }

    /// Returns whether the session must look for its primary itself, possibly through a relay.
    ///
    /// An idle session does not do so merely because heartbeats go unanswered. After a failure, the
    /// keepalives of all idle clients would overload the remaining hosts, and so prolong the
    /// silence.
    pub fn needs_keepalives(&self, activity: Activity, now_ms: u64) -> bool {
        self.is_in_trouble || activity == Activity::Busy && now_ms >= self.busy_until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{Busy, Idle};
    use super::*;

    fn beat(sent_ms: u64) -> Beat {
        let interval_ms = Idle.interval_ms();
        Beat {
            sent_ms,
            interval_ms,
        }
    }

    fn renewed_while_idle() -> Liveness {
        let mut liveness = Liveness::default();
        liveness.record(Standing::Renewed, beat(0), 0);
        liveness
    }

    #[test]
    fn idle_session_waits_for_a_slow_failover_and_a_busy_one_does_not() {
        let mut liveness = renewed_while_idle();
        liveness.record(Standing::Elsewhere, beat(2_750), 4_000);
        liveness.record(Standing::Paused, beat(4_000), 4_500);
        assert!(!liveness.needs_keepalives(Idle, 60_000));
        liveness.wake(5_000);
        assert!(liveness.needs_keepalives(Busy, 5_000));
    }

    #[test]
    fn session_that_wakes_waits_for_its_next_heartbeat() {
        let mut liveness = renewed_while_idle();
        liveness.wake(1_900);
        assert!(!liveness.needs_keepalives(Busy, 3_000));
        assert!(liveness.needs_keepalives(Busy, 3_500));
    }

    #[test]
    fn idle_session_looks_for_a_primary_that_only_a_backup_hears() {
        let mut liveness = renewed_while_idle();
        liveness.record(Standing::Elsewhere, beat(4_000), 4_000);
        assert!(liveness.needs_keepalives(Idle, 4_000));
        liveness.record(Standing::Renewed, beat(5_000), 5_000);
        assert!(!liveness.needs_keepalives(Idle, 9_000));
    }

    #[test]
    fn lost_session_is_reopened_at_once() {
        let mut liveness = renewed_while_idle();
        liveness.record(Standing::Lost, beat(10), 20);
        assert!(liveness.needs_keepalives(Idle, 20));
    }
}
