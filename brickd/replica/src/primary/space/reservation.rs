//! Reserves the space of a large change on every replica before the change is ordered.
//!
//! A disk may be shared by bricks of any set, volume or brickd process, and by other programs. The
//! only account that they all share is the file system's. So each replica first allocates the
//! blocks in the file, without changing its size or content. Nobody else can take them afterwards.
//!
//! A reservation is an ordered change, but the only one that may fail on an in-sync replica. The
//! primary learns of a failure from a heartbeat reply. It then frees the blocks on all replicas,
//! and the operation fails with ENOSPC. After a failover in between, they stay with the file.

use std::ops::Range;
use std::time::Duration;

use brickd_namespace::plan::{Planned, Space};
use brickd_store::brick::BrickError;
use mortar_common::destruction::Site;
use mortar_common::{BrickId, Gfid};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, Extent, FallocateStep, SetAttrStep};
use mortar_sys::now_ms;

use super::disk_full::is_disk_full;
use super::{REFRESH_POLL, REFRESH_TIMEOUT, SpaceManager, SpaceTracker};
use crate::core::{NotServing, Role};
use crate::primary::order::ChangeError;

const KEEP_SIZE: u32 = libc::FALLOC_FL_KEEP_SIZE.cast_unsigned();
const PUNCH_HOLE: u32 = libc::FALLOC_FL_PUNCH_HOLE.cast_unsigned();

/// Number of failed reservations that a replica remembers and reports.
const FAILURES_MAX: usize = 256;
/// With more free space than this, a copy reserves none. It is small, and may only share blocks.
const COPY_RESERVES_BELOW: u64 = 4 << 30;
/// Maximum number of extents and holes that are examined to undo a reservation. Blocks in later
/// holes stay with the file, as they do after a failed fallocate(2) on ext4.
const UNDO_EXTENTS_MAX: usize = 1024;

/// The steps that reserve the space of one change.
struct Reservation {
    file: Gfid,
    steps: Vec<FallocateStep>,
}

impl Reservation {
    /// Returns the steps that preallocate disk blocks for the large change `planned`, or `None` if
    /// it needs no preallocation. `bytes_left` returns the replicas' free space; a range copy
    /// preallocates only if that is low.
    fn of(planned: &Planned, bytes_left: impl FnOnce() -> u64) -> Option<Self> {
        let is_large = |bytes| bytes > Space::UNRESERVED_BYTES_MAX;
        let steps = match planned.step()? {
            Step::Fallocate(step) if step.mode & PUNCH_HOLE == 0 && is_large(step.len) => {
                vec![FallocateStep {
                    mode: KEEP_SIZE,
                    reserve: true,
                    ..*step
                }]
            }
            Step::CopyRange(step) if is_large(step.len) && bytes_left() < COPY_RESERVES_BELOW => {
                vec![FallocateStep {
                    new_mode: step.new_mode,
                    drop_capability: step.drop_capability,
                    ..reserve_step(step.to?, step.to_offset..step.to_offset + step.len)
                }]
            }
            Step::TakeOver(step) if is_large(planned.space_bytes) => {
                let file = step.object?.gfid?;
                let ranges = step.reserved.iter().map(range_of);
                ranges.map(|range| reserve_step(file, range)).collect()
            }
            _ => return None,
        };
        let file = steps.first()?.gfid?;
        Some(Reservation { file, steps })
    }
}

fn range_of(extent: &Extent) -> Range<u64> {
    extent.offset..extent.offset.saturating_add(extent.len)
}

fn reserve_step(file: Gfid, range: Range<u64>) -> FallocateStep {
    FallocateStep {
        gfid: Some(file),
        mode: KEEP_SIZE,
        offset: range.start,
        len: range.end - range.start,
        reserve: true,
        ..FallocateStep::default()
    }
}

/// Returns the parts of `range` outside of the sorted ranges `kept`.
fn without(range: Range<u64>, kept: &[Extent]) -> Vec<Range<u64>> {
    let mut parts = Vec::new();
    let mut at = range.start;
    for kept in kept.iter().map(range_of) {
        parts.push(at..kept.start.min(range.end));
        at = at.max(kept.end);
    }
    parts.push(at..range.end);
    parts.retain(|it| !it.is_empty());
    parts
}

impl SpaceTracker {
    /// Returns whether `change` preallocates space for a large change and `failure` says that the
    /// disk is full. If so, also records the change number, to be reported to the primary.
    pub(crate) fn record_if_failed_reservation(
        &self,
        change: &Change,
        failure: &BrickError,
    ) -> bool {
        let has_failed = matches!(&change.step, Some(Step::Fallocate(step)) if step.reserve)
            && is_disk_full(failure);
        if has_failed {
            let failed = &mut self.lock().failed_reservations;
            if failed.len() == FAILURES_MAX {
                failed.pop_front();
            }
            failed.push_back(change.number);
        }
        has_failed
    }

    /// Returns the change numbers of the latest preallocations for large changes that did not fit
    /// on the local disk.
    pub(crate) fn failed_reservations(&self) -> Vec<u64> {
        self.lock().failed_reservations.iter().copied().collect()
    }

    /// Returns whether the preallocations with the change `numbers` succeeded on the local disk and
    /// on the bricks `others`, or `None` if that is not known yet. `since_ms` is the time by which
    /// they were applied.
    fn did_fit(&self, numbers: &[u64], others: &[BrickId], since_ms: u64) -> Option<bool> {
        let inner = self.lock();
        let mut fits = !inner
            .failed_reservations
            .iter()
            .any(|it| numbers.contains(it));
        for brick in others {
            let report = inner
                .others
                .get(brick)
                .filter(|it| it.queried_ms > since_ms)?;
            fits &= !report
                .failed_reservations
                .iter()
                .any(|it| numbers.contains(it));
        }
        Some(fits)
    }
}

impl SpaceManager<'_> {
    /// Preallocates disk blocks for `planned` on all in-sync replicas, if it is a large change.
    /// Returns whether it did. The caller must hold the change's request locks, and have recalled
    /// the client leases that it breaks.
    ///
    /// # Errors
    /// [`ChangeError::NoSpace`] if a replica lacks the space. The file's size, content and mtime
    /// are then unchanged.
    pub(in crate::primary) fn reserve(self, planned: &Planned) -> Result<bool, ChangeError> {
        let Some(reservation) = Reservation::of(planned, || self.left().bytes_left) else {
            return Ok(false);
        };
        let file = reservation.file;
        let size = || {
            self.replica
                .store
                .object(file)
                .map(|it| it.size)
                .map_err(|_| ChangeError::Failed)
        };
        let size_before = size()?;
        let undo = self
            .undo_steps(&reservation)
            .map_err(|_| ChangeError::Failed)?;
        let steps = reservation.steps.into_iter().map(Step::Fallocate);
        let numbers = steps.map(|step| self.replica.order_internal(step));
        if self.wait_until_reported(&numbers.collect::<Result<Vec<_>, _>>()?)? {
            return Ok(true);
        }
        // The steps truncate the file to its former size. A successor of this primary may have
        // extended it.
        let is_unchanged = size()? == size_before;
        if !is_unchanged && self.replica.role().0 != Role::Primary {
            return Err(ChangeError::NotNow(NotServing::Wait));
        }
        if Site::FailedReservation.confirm(is_unchanged, file).is_ok() {
            for step in undo {
                self.replica.order_internal(step)?;
            }
        }
        // Otherwise other changes would be refused until the next heartbeat.
        self.refresh_local_disk();
        self.request_reports();
        Err(ChangeError::NoSpace)
    }

    /// Waits until all in-sync replicas have reported on the preallocations with the change
    /// `numbers`, and returns whether those fit everywhere. Fails if a replica neither reports nor
    /// is evicted in time, or if this replica is no longer primary. The client then retries.
    fn wait_until_reported(self, numbers: &[u64]) -> Result<bool, ChangeError> {
        let begin = mortar_sys::now();
        let applied_ms = now_ms();
        self.refresh_local_disk();
        let mut pause = Duration::from_millis(1);
        let mut is_requested = false;
        while begin.elapsed() < REFRESH_TIMEOUT
            && !self.replica.is_stopped()
            && self.replica.role().0 == Role::Primary
        {
            let mut others = self.in_sync_bricks();
            others.retain(|it| *it != self.replica.setting.me);
            if let Some(fits) = self.tracker.did_fit(numbers, &others, applied_ms) {
                return Ok(fits);
            }
            // Only a request from a later millisecond is known to follow the reservation.
            if !is_requested && now_ms() > applied_ms {
                self.request_reports();
                is_requested = true;
            }
            self.replica.wait_for_core_change(pause);
            pause = (pause + pause / 4).min(REFRESH_POLL);
        }
        Err(ChangeError::NotNow(NotServing::Wait))
    }

    /// Returns the steps that will free the blocks preallocated by `reservation`. They spare the
    /// blocks that the file already has now.
    fn undo_steps(self, reservation: &Reservation) -> Result<Vec<Step>, BrickError> {
        let file = reservation.file;
        let object = self.replica.store.object(file)?;
        let kept = self.replica.store.preallocated_ranges(file)?;
        let mut steps = Vec::new();
        let mut extents = 0..UNDO_EXTENTS_MAX;
        for step in &reservation.steps {
            let mut at = step.offset;
            let end = step.offset + step.len;
            while at < end
                && extents.next().is_some()
                && let Some((start, len, is_hole)) = self.replica.store.next_extent(file, at)?
            {
                at = start.saturating_add(len);
                let holes = is_hole.then(|| without(start..at.min(end), &kept));
                steps.extend(holes.into_iter().flatten().map(|hole| {
                    Step::Fallocate(FallocateStep {
                        mode: PUNCH_HOLE | KEEP_SIZE,
                        reserve: false,
                        ..reserve_step(file, hole)
                    })
                }));
            }
        }
        let set = |size| {
            Step::Setattr(SetAttrStep {
                gfid: Some(file),
                size,
                mtime: object.mtime,
                ..SetAttrStep::default()
            })
        };
        if reservation
            .steps
            .iter()
            .any(|it| it.offset + it.len > object.size)
        {
            // ext4 punches no holes past the end of a file. A truncation frees all blocks there.
            steps.push(set(Some(object.size)));
            let past_end = kept.iter().map(range_of).filter(|it| it.end > object.size);
            steps.extend(
                past_end.map(|it| {
                    Step::Fallocate(reserve_step(file, it.start.max(object.size)..it.end))
                }),
            );
        }
        steps.push(set(None));
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::primary::scrub::test_fixture::TestReplica;

    #[test_macros::needs_root]
    #[test]
    fn a_missing_report_is_not_a_full_disk() {
        let node = TestReplica::with_others(&[]);
        assert!(matches!(
            node.replica.space().wait_until_reported(&[1]),
            Ok(true)
        ));
        node.replica.halt();
        let outcome = node.replica.space().wait_until_reported(&[1]);
        assert!(
            matches!(outcome, Err(ChangeError::NotNow(_))),
            "{outcome:?}"
        );
    }

    #[test]
    fn preallocated_ranges_are_left_out_of_a_hole() {
        let kept = [(0, 12), (20, 5), (40, 10)].map(|(offset, len)| Extent { offset, len });
        assert_eq!(without(10..30, &kept), [12..20, 25..30]);
        assert_eq!(without(41..45, &kept), []);
    }
}
