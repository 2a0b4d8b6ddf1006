//! Decides from the replies to heartbeats whether a session needs keepalives of its own. This is plain
//! data without clock or I/O.

use mortar_common::BrickId;
use mortar_proto::control::Standing;

/// How long a renewal covers a session that is in use: its heartbeat interval and one second.
const BUSY_COVER_MS: u64 = 2_000;
/// The same for an idle session. It has time for a failover, so that idle clients do not all connect.
const IDLE_COVER_MS: u64 = 4_000;
/// After this long, even an idle session should have been renewed again.
const OVERDUE_MS: u64 = 2_500;

/// Whether a session has had a recent request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    Busy,
    Idle,
}

/// What the hosts have last reported about one session.
#[derive(Debug, Default)]
pub struct Liveness {
    renewed_ms: u64,
    covered_until_ms: u64,
    /// The recent reports of the bricks that have not renewed the session, with their times.
    others: Vec<(BrickId, Standing, u64)>,
}

impl Liveness {
    /// Records that the session was opened or renewed.
    pub fn renew(&mut self, activity: Activity, now_ms: u64) {
        let cover_ms = match activity {
            Activity::Busy => BUSY_COVER_MS,
            Activity::Idle => IDLE_COVER_MS,
        };
        (self.renewed_ms, self.covered_until_ms) = (now_ms, now_ms + cover_ms);
    }

    /// Records the reply of `brick` to a heartbeat.
    pub fn record(&mut self, brick: BrickId, standing: Standing, activity: Activity, now_ms: u64) {
        self.others
            .retain(|it| it.0 != brick && now_ms < it.2 + IDLE_COVER_MS);
        match standing {
            Standing::Renewed => self.renew(activity, now_ms),
            // A keepalive reopens it.
            Standing::Lost => *self = Liveness::default(),
            Standing::Elsewhere | Standing::Paused => self.others.push((brick, standing, now_ms)),
            Standing::Unknown => {}
        }
    }

    /// Returns whether a renewal is late, so that the other hosts should be asked often.
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        now_ms > self.renewed_ms + OVERDUE_MS
    }

    /// Returns whether the session must look for its primary itself, possibly through a relay. An idle
    /// session need not while its replica set has none.
    pub fn needs_keepalives(&self, activity: Activity, now_ms: u64) -> bool {
        let mut recent = self
            .others
            .iter()
            .filter(|it| now_ms < it.2 + OVERDUE_MS)
            .peekable();
        let is_paused = recent.peek().is_some() && recent.all(|it| it.1 == Standing::Paused);
        now_ms >= self.covered_until_ms && (activity == Activity::Busy || !is_paused)
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{Busy, Idle};
    use super::*;

    fn renewed_while_idle() -> Liveness {
        let mut liveness = Liveness::default();
        liveness.record(BrickId(1), Standing::Renewed, Idle, 0);
        liveness
    }

    #[test]
    fn idle_session_waits_for_a_failover_and_a_busy_one_does_not() {
        let mut liveness = renewed_while_idle();
        liveness.record(BrickId(2), Standing::Paused, Idle, 3_500);
        assert!(!liveness.needs_keepalives(Idle, 5_000));
        assert!(liveness.needs_keepalives(Busy, 5_000));
        assert!(
            liveness.needs_keepalives(Idle, 6_000),
            "the backup is silent too"
        );
    }

    #[test]
    fn idle_session_looks_for_a_primary_that_any_backup_hears() {
        let mut liveness = renewed_while_idle();
        liveness.record(BrickId(3), Standing::Elsewhere, Idle, 3_000);
        liveness.record(BrickId(2), Standing::Paused, Idle, 3_500);
        assert!(!liveness.needs_keepalives(Idle, 3_999));
        assert!(liveness.needs_keepalives(Idle, 4_000));
    }

    #[test]
    fn lost_session_is_reopened_at_once() {
        let mut liveness = renewed_while_idle();
        liveness.record(BrickId(2), Standing::Paused, Idle, 10);
        liveness.record(BrickId(1), Standing::Lost, Idle, 20);
        assert!(liveness.needs_keepalives(Idle, 20));
    }
}
