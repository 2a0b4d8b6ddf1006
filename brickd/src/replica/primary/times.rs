//! Timestamps of changes: identical on every replica, and strictly increasing.

use mortar_proto::data::Time;

const NS_PER_SEC: i128 = 1_000_000_000;

/// A clock that remembers the latest timestamp this replica has assigned or seen. Timestamps keep
/// increasing even if the wall clock is set back or the previous primary's clock was ahead.
///
/// The state is not persisted: if all replicas restart, only the wall clocks remain.
#[derive(Debug, Default)]
pub struct ChangeClock {
    last_ns: i128,
}

impl ChangeClock {
    /// Advances the clock and returns the timestamp for the next change. That is the wall clock
    /// `wall_ns` (ns since 1970), or 1 ns after the latest known timestamp if that is later.
    pub fn next(&mut self, wall_ns: i128) -> Time {
        self.last_ns = wall_ns.max(self.last_ns + 1);
        Time {
            secs: self.last_ns.div_euclid(NS_PER_SEC) as i64,
            nanos: self.last_ns.rem_euclid(NS_PER_SEC) as u32,
        }
    }

    /// Advances the clock to `time`, the timestamp of an observed change, so that later changes get
    /// later timestamps. Never moves the clock back.
    pub fn observe(&mut self, time: Time) {
        let seen_ns = i128::from(time.secs) * NS_PER_SEC + i128::from(time.nanos);
        self.last_ns = seen_ns.max(self.last_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_never_go_backwards() {
        let mut here = ChangeClock::default();
        let first = here.next(5 * NS_PER_SEC);
        assert_eq!((first.secs, first.nanos), (5, 0));
        let after_a_step_back = here.next(3 * NS_PER_SEC);
        assert_eq!((after_a_step_back.secs, after_a_step_back.nanos), (5, 1));
        let mut next_primary = ChangeClock::default();
        next_primary.observe(after_a_step_back);
        next_primary.observe(first);
        let behind = next_primary.next(0);
        assert_eq!((behind.secs, behind.nanos), (5, 2));
        let ahead = next_primary.next(7 * NS_PER_SEC);
        assert_eq!((ahead.secs, ahead.nanos), (7, 0));
    }
}
