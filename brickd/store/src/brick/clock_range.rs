//! The range of wall-clock times in which a brick has applied its unsynced changes.
//!
//! Crash recovery finds the objects that may have lost their change counters by their on-disk ctime.
//! The clock may step in either direction, also while the host is down. So `.mortar/volume` records a
//! range that contains the time of a change before the change is applied.

/// How far the range extends beyond the clock. A busy brick writes `.mortar/volume` at this interval.
const RESERVED_MS: u64 = 60_000;

/// A closed range of times, in ms since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ClockRange {
    pub from_ms: u64,
    pub to_ms: u64,
}

impl ClockRange {
    fn at(now_ms: u64) -> Self {
        ClockRange {
            from_ms: now_ms,
            to_ms: now_ms,
        }
    }

    fn contains(self, now_ms: u64) -> bool {
        (self.from_ms..=self.to_ms).contains(&now_ms)
    }

    fn including(self, now_ms: u64) -> Self {
        ClockRange {
            from_ms: self.from_ms.min(now_ms),
            to_ms: self.to_ms.max(now_ms),
        }
    }

    /// Returns this time range, extended to include `now_ms` and the next `RESERVED_MS`
    /// milliseconds, so that it also covers the timestamps of upcoming changes.
    pub fn reserving(self, now_ms: u64) -> Self {
        self.including(now_ms).including(now_ms + RESERVED_MS)
    }
}

/// Decides when the recorded range must widen, and how far a sync lets it shrink.
#[derive(Debug, Default)]
pub(super) struct ChangeTimes {
    /// A part of the range that is on disk.
    recorded: Option<ClockRange>,
    /// The times of the changes since the oldest running sync began.
    during_sync: Option<ClockRange>,
    running_syncs: usize,
}

impl ChangeTimes {
    /// Records that the brick is modified at `now_ms`. Returns whether the time range of unsynced
    /// changes that is saved on disk for crash recovery already contains `now_ms`.
    pub fn note_change(&mut self, now_ms: u64) -> bool {
        self.during_sync = self.during_sync.map(|it| it.including(now_ms));
        self.recorded.is_some_and(|it| it.contains(now_ms))
    }

    /// Records that `range` has been saved on disk as the time range of unsynced changes.
    pub fn set_recorded(&mut self, range: ClockRange) {
        self.recorded = Some(range);
    }

    /// Records that a sync of the whole brick begins at `now_ms`. The caller must call
    /// [`Self::end_sync`] when the sync has ended.
    pub fn begin_sync(&mut self, now_ms: u64) {
        let range = self.during_sync.unwrap_or(ClockRange::at(now_ms));
        self.during_sync = Some(range.including(now_ms));
        self.running_syncs += 1;
    }

    /// Records the end of a sync of the whole brick. `stored` is the saved time range of unsynced
    /// changes. Returns a narrower range that, if the sync has succeeded, still covers all changes
    /// that are not durable. A later change outside that range must widen it again.
    pub fn end_sync(&mut self, stored: ClockRange) -> ClockRange {
        let Some(unsynced) = self.during_sync else {
            return stored;
        };
        self.running_syncs -= 1;
        if self.running_syncs == 0 {
            self.during_sync = None;
        }
        let remaining = ClockRange {
            from_ms: unsynced.from_ms,
            to_ms: stored.to_ms.min(unsynced.to_ms + RESERVED_MS),
        };
        self.recorded = self.recorded.map(|it| ClockRange {
            from_ms: it.from_ms.max(remaining.from_ms),
            to_ms: it.to_ms.min(remaining.to_ms),
        });
        remaining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_000_000_000;
    const DAY: u64 = 86_400_000;

    #[test]
    fn a_step_in_either_direction_must_be_recorded() {
        let mut times = ChangeTimes::default();
        assert!(!times.note_change(NOON));
        times.set_recorded(ClockRange::at(NOON).reserving(NOON));
        assert!(times.note_change(NOON + RESERVED_MS));
        assert!(!times.note_change(NOON - 1) && !times.note_change(NOON + DAY));
    }

    #[test]
    fn a_sync_keeps_the_changes_that_overlap_it() {
        let stored = ClockRange::at(NOON - DAY).reserving(NOON + DAY);
        let mut times = ChangeTimes::default();
        times.set_recorded(stored);
        times.begin_sync(NOON);
        assert!(times.note_change(NOON - 20_000));
        let remaining = times.end_sync(stored);
        assert_eq!(remaining, ClockRange::at(NOON - 20_000).reserving(NOON));
        assert!(!times.note_change(NOON - DAY) && !times.note_change(NOON + DAY));
    }
}
