//! Decides from the replies to heartbeats whether a session needs keepalives of its own. This is plain
//! data without clock or I/O.

use mortar_proto::control::Standing;

/// How long a renewal covers a session that is in use: its heartbeat interval and one second.
const BUSY_COVER_MS: u64 = 2_000;
/// After this long, even an idle session should have been renewed again.
const OVERDUE_MS: u64 = 2_500;

/// Whether a session has had a recent request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    Busy,
    Idle,
}

/// What the hosts have reported about one session since its last renewal.
#[derive(Debug, Default)]
pub struct Liveness {
    renewed_ms: u64,
    covered_until_ms: u64,
    /// Whether a host has reported a problem that only a keepalive can cure.
    is_in_trouble: bool,
}

impl Liveness {
    /// Records that the session was opened or renewed.
    pub fn renew(&mut self, activity: Activity, now_ms: u64) {
        let cover_ms = match activity {
            Activity::Busy => BUSY_COVER_MS,
            Activity::Idle => OVERDUE_MS,
        };
        *self = Liveness {
            renewed_ms: now_ms,
            covered_until_ms: now_ms + cover_ms,
            is_in_trouble: false,
        };
    }

    /// Records a brick's reply to the heartbeat that was sent at `sent_ms`.
    pub fn record(&mut self, standing: Standing, activity: Activity, sent_ms: u64, now_ms: u64) {
        match standing {
            Standing::Renewed => self.renew(activity, now_ms),
            Standing::Lost => (self.is_in_trouble, self.covered_until_ms) = (true, 0),
            Standing::Elsewhere => self.is_in_trouble |= self.is_overdue(sent_ms),
            Standing::Paused | Standing::Unknown => {}
        }
    }

    /// Returns whether a renewal is late, so that the other hosts should be asked often.
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        now_ms > self.renewed_ms + OVERDUE_MS
    }

    /// Returns whether the session must look for its primary itself, possibly through a relay.
    ///
    /// Silence is no reason for an idle session. After a failure, the keepalives of all idle clients
    /// would overload the remaining hosts, and so prolong the silence.
    pub fn needs_keepalives(&self, activity: Activity, now_ms: u64) -> bool {
        now_ms >= self.covered_until_ms && (activity == Activity::Busy || self.is_in_trouble)
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{Busy, Idle};
    use super::*;

    fn renewed_while_idle() -> Liveness {
        let mut liveness = Liveness::default();
        liveness.record(Standing::Renewed, Idle, 0, 0);
        liveness
    }

    #[test]
    fn idle_session_waits_for_a_slow_failover_and_a_busy_one_does_not() {
        let mut liveness = renewed_while_idle();
        liveness.record(Standing::Elsewhere, Idle, 1_900, 4_000);
        liveness.record(Standing::Paused, Idle, 4_000, 4_500);
        assert!(!liveness.needs_keepalives(Idle, 60_000));
        assert!(liveness.needs_keepalives(Busy, 5_000));
    }

    #[test]
    fn idle_session_looks_for_a_primary_that_only_a_backup_hears() {
        let mut liveness = renewed_while_idle();
        liveness.record(Standing::Elsewhere, Idle, 3_000, 3_000);
        assert!(liveness.needs_keepalives(Idle, 3_000));
        liveness.record(Standing::Renewed, Idle, 4_000, 4_000);
        assert!(!liveness.needs_keepalives(Idle, 9_000));
    }

    #[test]
    fn lost_session_is_reopened_at_once() {
        let mut liveness = renewed_while_idle();
        liveness.record(Standing::Lost, Idle, 10, 20);
        assert!(liveness.needs_keepalives(Idle, 20));
    }
}
