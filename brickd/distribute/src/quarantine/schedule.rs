//! Schedules the quarantine passes. Pure logic: takes times and results, and returns the next pass.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::core::quarantine::Coverage;

/// Maximum pause between two scans. Scans follow events only, so an undisturbed set is never scanned.
const PAUSE_MAX_MS: u64 = 600_000;
/// How long a pointer must be missing before its object is quarantined. A shorter gap may be a
/// create or rename in flight.
const CONFIRM_AFTER_MS: u64 = 20_000;
/// Delay before an incomplete scan is retried. Also the minimum pause between scans.
const RETRY_MS: u64 = 10_000;
/// The pause after a pass is this multiple of its duration.
const PAUSE_FACTOR: u64 = 10;

/// The kinds of quarantine pass.
#[derive(Debug, PartialEq, Eq)]
pub enum QuarantinePass {
    /// Check the pointers of all objects, including quarantined ones.
    Scan,
    /// Recheck these names, and quarantine the objects that still have no pointer.
    Confirm(BTreeSet<Bytes>),
    /// Recount the quarantined objects, because root may have removed some.
    Count,
}

/// The due times of one primary's quarantine passes, and the suspects awaiting confirmation.
#[derive(Default)]
pub struct Schedule {
    scan_ms: u64,
    earliest_scan_ms: u64,
    count_ms: u64,
    suspects: Option<(u64, BTreeSet<Bytes>)>,
    epochs: u64,
}

impl Schedule {
    /// Schedules an early scan for objects without a directory entry if any replica set's epoch has
    /// changed. Such a set may have lost entries, for example through a restore from backup. `sum`
    /// is the sum of all sets' epoch numbers, and is compared with that of the previous call.
    pub fn epochs(&mut self, sum: u64) {
        if std::mem::replace(&mut self.epochs, sum) != sum {
            self.request_scan();
        }
    }

    /// Requests a scan for objects without a directory entry. It runs as soon as the minimum pause
    /// after the previous scan has passed.
    pub fn request_scan(&mut self) {
        self.scan_ms = 0;
    }

    /// Returns the quarantine task that is due at `now_ms`, if any, and advances the schedule. The
    /// quarantine holds objects that have lost their directory entry. The tasks are:
    ///
    /// - `Scan`: search for such objects.
    /// - `Confirm`: recheck the objects found. No other task runs between a scan and its recheck.
    /// - `Count`: recount the objects in quarantine, unless their number, `quarantined`, is 0.
    pub fn next_pass(&mut self, now_ms: u64, quarantined: u64) -> Option<QuarantinePass> {
        if let Some((due_ms, _)) = &self.suspects {
            let suspects = (now_ms >= *due_ms).then(|| self.suspects.take())?;
            // Scan again soon, to restore objects whose pointer appears late.
            self.scan_ms = self.scan_ms.min(now_ms + RETRY_MS);
            return suspects.map(|(_, names)| QuarantinePass::Confirm(names));
        }
        if now_ms >= self.scan_ms.max(self.earliest_scan_ms) {
            self.scan_ms = u64::MAX;
            return Some(QuarantinePass::Scan);
        }
        if quarantined > 0 {
            // A pointer may reappear late, when a stalled operation completes.
            self.scan_ms = self.scan_ms.min(now_ms + PAUSE_MAX_MS);
        }
        (quarantined > 0 && now_ms >= self.count_ms).then_some(QuarantinePass::Count)
    }

    /// Schedules the follow-up to a scan for objects without a directory entry. `suspects` names
    /// the objects found, which are rechecked after a delay and only then quarantined. The pause
    /// before the next scan grows with this scan's duration, but an incomplete scan is retried
    /// soon.
    pub fn scan_finished(
        &mut self,
        (began_ms, now_ms): (u64, u64),
        suspects: BTreeSet<Bytes>,
        coverage: Coverage,
    ) {
        self.earliest_scan_ms = now_ms
            + RETRY_MS
                .max((now_ms - began_ms) * PAUSE_FACTOR)
                .min(PAUSE_MAX_MS);
        if coverage == Coverage::Partial {
            // No long pause: the scan spent its time waiting for an unresponsive set.
            (self.scan_ms, self.earliest_scan_ms) = (0, now_ms + RETRY_MS);
        }
        self.suspects = (!suspects.is_empty()).then_some((now_ms + CONFIRM_AFTER_MS, suspects));
    }

    /// Records a finished count of the quarantined objects and schedules the next one.
    pub fn count_finished(&mut self, (began_ms, now_ms): (u64, u64)) {
        self.count_ms = now_ms + (RETRY_MS / 2).max((now_ms - began_ms) * PAUSE_FACTOR);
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
        assert_eq!(schedule.next_pass(1_000, 0), Some(QuarantinePass::Scan));
        schedule.scan_finished((1_000, 1_010), names(&["a"]), Coverage::Complete);
        schedule.epochs(5);
        assert_eq!(schedule.next_pass(1_000 + CONFIRM_AFTER_MS, 0), None);
        assert_eq!(
            schedule.next_pass(30_000, 0),
            Some(QuarantinePass::Confirm(names(&["a"])))
        );
        assert_eq!(schedule.next_pass(40_000, 1), Some(QuarantinePass::Scan));
        schedule.scan_finished((40_000, 40_010), names(&[]), Coverage::Complete);
        assert_eq!(schedule.next_pass(60_000, 1), Some(QuarantinePass::Count));
        assert_eq!(schedule.next_pass(60_000, 0), None);
    }

    #[test]
    fn new_epoch_or_unresponsive_set_triggers_an_early_scan() {
        let mut schedule = Schedule::default();
        assert_eq!(schedule.next_pass(0, 0), Some(QuarantinePass::Scan));
        schedule.scan_finished((0, 5_000), names(&[]), Coverage::Partial);
        assert_eq!(schedule.next_pass(15_000, 0), Some(QuarantinePass::Scan));
        schedule.scan_finished((15_000, 20_000), names(&[]), Coverage::Complete);
        schedule.epochs(1);
        assert_eq!(
            schedule.next_pass(60_000, 0),
            None,
            "the pause after a scan still applies"
        );
        assert_eq!(schedule.next_pass(70_000, 0), Some(QuarantinePass::Scan));
        schedule.scan_finished((70_000, 70_001), names(&[]), Coverage::Complete);
        assert_eq!(schedule.next_pass(1 << 40, 0), None);
    }
}
