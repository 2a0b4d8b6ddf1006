//! Timestamps of changes: identical on every replica, and increasing until a wrong clock is corrected.
//!
//! If the wall clock is behind the latest timestamp, either may be wrong. Timestamps then continue
//! from the latest one, until another peer confirms the wall clock.

use mortar_proto::data::Time;

const NS_PER_MS: i128 = 1_000_000;
const NS_PER_SEC: i128 = 1_000_000_000;
/// Wall clocks that differ by at most this many ns agree.
const SKEW_MAX_NS: i128 = 2 * NS_PER_SEC;

/// One reading of a host's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// The wall clock, in ns since 1970.
    pub wall_ns: i128,
    /// The monotonic clock, in ms.
    pub monotonic_ms: u64,
}

impl Clocks {
    /// Returns whether this wall clock reading is within `SKEW_MAX_NS` of `other_wall_ns`, which
    /// another host read at about the same time.
    pub fn agrees_with(self, other_wall_ns: i128) -> bool {
        (self.wall_ns - other_wall_ns).abs() <= SKEW_MAX_NS
    }
}

/// The place of a change in its replica set's history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Position {
    /// The number of the epoch in which the change was ordered.
    pub epoch: u64,
    /// The change's number.
    pub number: u64,
}

/// A clock that remembers the timestamp of the latest change that this replica has ordered or applied.
///
/// The state is not persisted: if all replicas restart, only the wall clocks remain.
#[derive(Debug, Default)]
pub struct ChangeClock {
    last_ns: i128,
    /// The monotonic clock when `last_ns` was set.
    last_at_ms: u64,
    last_change: Position,
}

impl ChangeClock {
    /// Returns the timestamp for a new change, which is later than that of the previous change.
    /// `position` is the change's epoch and sequence number, and `now` the host's clock reading.
    pub fn next(&mut self, position: Position, now: Clocks) -> Time {
        self.set(self.read(now).as_ns(), now.monotonic_ms);
        self.last_change = position;
        Time::from_ns(self.last_ns)
    }

    /// Returns the timestamp that a change would get at `now`.
    pub fn read(&self, now: Clocks) -> Time {
        let next_ns = match self.lead_ns(now) {
            // Times that stand still would hide changes from programs such as rsync.
            Some(_) => {
                let elapsed_ms = now.monotonic_ms.saturating_sub(self.last_at_ms);
                self.last_ns + i128::from(elapsed_ms) * NS_PER_MS
            }
            None => now.wall_ns,
        };
        Time::from_ns(next_ns.max(self.last_ns + 1))
    }

    /// Sets the clock that timestamps changes to `time`, the timestamp of the applied change at
    /// `position`, unless a later change is known. This may move the clock backwards, if the
    /// primary has corrected its own.
    pub fn observe(&mut self, position: Position, time: Time, monotonic_ms: u64) {
        if position > self.last_change {
            self.set(time.as_ns(), monotonic_ms);
            self.last_change = position;
        }
    }

    /// Returns how far the latest timestamp is ahead of the wall clock, if ordinary skew between
    /// hosts does not explain it.
    pub fn lead_ns(&self, now: Clocks) -> Option<i128> {
        Some(self.last_ns - now.wall_ns).filter(|lead_ns| *lead_ns > SKEW_MAX_NS)
    }

    /// Moves the clock that timestamps changes back to `confirmed`, a wall clock reading that
    /// another peer agrees with. Returns the size of the correction in seconds, or `None` if none
    /// was needed.
    pub fn step_back(&mut self, confirmed: Clocks) -> Option<i128> {
        let lead_ns = self.lead_ns(confirmed)?;
        self.set(confirmed.wall_ns, confirmed.monotonic_ms);
        Some(lead_ns / NS_PER_SEC)
    }

    fn set(&mut self, time_ns: i128, monotonic_ms: u64) {
        (self.last_ns, self.last_at_ms) = (time_ns, monotonic_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn clocks(wall_s: i64, monotonic_s: u64) -> Clocks {
        Clocks {
            wall_ns: i128::from(wall_s) * NS_PER_SEC,
            monotonic_ms: monotonic_s * 1_000,
        }
    }

    fn at(number: u64) -> Position {
        Position { epoch: 1, number }
    }

    fn time(secs: i64, nanos: u32) -> Time {
        Time { secs, nanos }
    }

    #[test]
    fn ordinary_skew_never_makes_timestamps_go_back() {
        let mut here = ChangeClock::default();
        assert_eq!(here.next(at(1), clocks(5, 0)), time(5, 0));
        assert_eq!(here.next(at(2), clocks(3, 9)), time(5, 1));
        assert_eq!(here.step_back(clocks(4, 9)), None);
        let mut next_primary = ChangeClock::default();
        next_primary.observe(at(2), time(5, 1), 0);
        next_primary.observe(at(1), time(5, 0), 0);
        assert_eq!(next_primary.next(at(3), clocks(4, 0)), time(5, 2));
        assert_eq!(next_primary.next(at(4), clocks(7, 0)), time(7, 0));
    }

    #[test]
    fn an_unconfirmed_wall_clock_does_not_stop_the_timestamps() {
        let mut clock = ChangeClock::default();
        clock.next(at(1), clocks(DAY, 10));
        assert_eq!(clock.next(at(2), clocks(3, 13)), time(DAY + 3, 0));
        assert_eq!(clock.next(at(3), clocks(3, 13)), time(DAY + 3, 1));
    }

    #[test]
    fn a_step_back_survives_changes_in_flight_and_a_failover() {
        let (mut primary, mut backup) = (ChangeClock::default(), ChangeClock::default());
        let wrong = primary.next(at(1), clocks(DAY + 100, 0));
        assert_eq!(primary.step_back(clocks(100, 1)), Some(DAY.into()));
        primary.observe(at(1), wrong, 1_000);
        let right = primary.next(at(2), clocks(101, 2));
        assert_eq!(right, time(101, 0));
        backup.observe(at(2), right, 0);
        backup.observe(at(1), wrong, 0);
        assert_eq!(backup.next(at(3), clocks(102, 1)), time(102, 0));
    }
}
