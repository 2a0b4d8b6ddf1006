//! Decides when the quarantine looks at what. Pure: times and results in, the next pass out.

use std::collections::BTreeSet;

use bytes::Bytes;

/// Between two full scans, unless something has happened.
const SCAN_EVERY_MS: u64 = 600_000;
/// A pointer must be missing for this long. A shorter gap is a create or a rename in flight.
const CONFIRM_AFTER_MS: u64 = 20_000;
/// A scan that was cut short is repeated after this. It is also the least pause between two.
const RETRY_MS: u64 = 10_000;
/// A pass rests this many times as long as it took.
const REST: u64 = 10;

/// What to do now.
#[derive(Debug, PartialEq, Eq)]
pub enum Pass {
    /// Check the pointers of all objects, and of those in quarantine.
    Scan,
    /// Check these names again, and quarantine what still has no pointer.
    Confirm(BTreeSet<Bytes>),
    /// Count the quarantined objects: root may have removed them.
    Count,
}

/// Whether every replica set has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    Complete,
    Partial,
}

/// The state of one primary.
#[derive(Default)]
pub struct Schedule {
    scan_ms: u64,
    earliest_scan_ms: u64,
    count_ms: u64,
    suspects: Option<(u64, BTreeSet<Bytes>)>,
    epochs: u64,
}

impl Schedule {
    /// The sum of the epoch numbers of the volume's sets. It changes when one of them is restored
    /// or given up.
    pub fn epochs(&mut self, sum: u64) {
        if std::mem::replace(&mut self.epochs, sum) != sum {
            self.scan_ms = 0;
        }
    }

    /// The pass that is due. A scan waits for the suspects of the last one.
    pub fn next(&mut self, now_ms: u64, quarantined: u64) -> Option<Pass> {
        if let Some((due_ms, _)) = &self.suspects {
            let suspects = (now_ms >= *due_ms).then(|| self.suspects.take())?;
            // Its scan releases what has got a pointer after all.
            self.scan_ms = self.scan_ms.min(now_ms + RETRY_MS);
            return suspects.map(|(_, names)| Pass::Confirm(names));
        }
        if now_ms >= self.scan_ms.max(self.earliest_scan_ms) {
            self.scan_ms = now_ms + SCAN_EVERY_MS;
            return Some(Pass::Scan);
        }
        (quarantined > 0 && now_ms >= self.count_ms).then_some(Pass::Count)
    }

    /// A scan has ended, with these names without a pointer.
    pub fn scanned(
        &mut self,
        (began_ms, now_ms): (u64, u64),
        suspects: BTreeSet<Bytes>,
        coverage: Coverage,
    ) {
        self.earliest_scan_ms =
            now_ms + RETRY_MS.max((now_ms - began_ms) * REST).min(SCAN_EVERY_MS);
        if coverage == Coverage::Partial {
            // Its time went into waiting for the silent set.
            (self.scan_ms, self.earliest_scan_ms) = (0, now_ms + RETRY_MS);
        }
        self.suspects = (!suspects.is_empty()).then_some((now_ms + CONFIRM_AFTER_MS, suspects));
    }

    /// A count has ended.
    pub fn counted(&mut self, (began_ms, now_ms): (u64, u64)) {
        self.count_ms = now_ms + (RETRY_MS / 2).max((now_ms - began_ms) * REST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&'static str]) -> BTreeSet<Bytes> {
        names.iter().map(|name| Bytes::from(*name)).collect()
    }

    #[test]
    fn a_missing_pointer_is_confirmed_later_and_scanned_once_more() {
        let mut schedule = Schedule::default();
        assert_eq!(schedule.next(1_000, 0), Some(Pass::Scan));
        schedule.scanned((1_000, 1_010), names(&["a"]), Coverage::Complete);
        schedule.epochs(5);
        assert_eq!(schedule.next(1_000 + CONFIRM_AFTER_MS, 0), None);
        assert_eq!(schedule.next(30_000, 0), Some(Pass::Confirm(names(&["a"]))));
        assert_eq!(schedule.next(40_000, 1), Some(Pass::Scan));
        schedule.scanned((40_000, 40_010), names(&[]), Coverage::Complete);
        assert_eq!(schedule.next(60_000, 1), Some(Pass::Count));
        assert_eq!(schedule.next(60_000, 0), None);
    }

    #[test]
    fn a_new_epoch_or_a_silent_set_brings_the_scan_forward() {
        let mut schedule = Schedule::default();
        assert_eq!(schedule.next(0, 0), Some(Pass::Scan));
        schedule.scanned((0, 5_000), names(&[]), Coverage::Partial);
        assert_eq!(schedule.next(15_000, 0), Some(Pass::Scan));
        schedule.scanned((15_000, 20_000), names(&[]), Coverage::Complete);
        schedule.epochs(1);
        assert_eq!(schedule.next(60_000, 0), None, "it rests");
        assert_eq!(schedule.next(70_000, 0), Some(Pass::Scan));
        schedule.scanned((70_000, 70_001), names(&[]), Coverage::Complete);
        assert_eq!(schedule.next(600_000, 0), None);
        assert_eq!(schedule.next(670_000, 0), Some(Pass::Scan));
    }
}
