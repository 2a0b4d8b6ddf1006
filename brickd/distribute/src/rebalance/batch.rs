//! Verifies and migrates one batch, at the pace that the throttle allows.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use brickd_replica::primary::scrub::{ScrubError, Verifier};
use mortar_common::placement::SetIndex;
use mortar_common::{FsError, Gfid, ids};

use crate::Distributor;
use crate::core::migration::{self, Batch, Migrated, PIECE_BYTES, SkipReason, Unit};

/// Cap on the work time from which a throttling pause is computed. Any excess was spent waiting.
const WORK_MAX: Duration = Duration::from_secs(1);

type Throttle<'a> = &'a dyn Fn(Duration) -> Result<(), SkipReason>;

impl From<ScrubError> for SkipReason {
    fn from(error: ScrubError) -> Self {
        match error {
            ScrubError::Brick(failure) => failure.into(),
            _ => FsError::Again.into(),
        }
    }
}

impl Distributor {
    /// Migrates `units` to replica set `to`, pausing in proportion to the time taken.
    pub(super) fn migrate_batch(
        &self,
        units: &[Unit],
        to: SetIndex,
        verifier: &RefCell<Verifier>,
    ) -> Result<Migrated, SkipReason> {
        let began = mortar_sys::now();
        // The pauses so far, and the work that they followed.
        let throttled = Cell::new(Duration::ZERO);
        let throttle = |work| {
            throttled.set(throttled.get() + work + self.pause_after(work)?);
            Ok(())
        };
        let batch = Batch {
            units,
            to,
            attempt: ids::random_id(),
            precopy_bytes: migration::SMALL_FILE_BYTES,
            verify: &|file| {
                self.verify_before_migration(file, &mut verifier.borrow_mut(), &throttle)
            },
            throttle: &throttle,
        };
        let result = migration::migrate(self, &batch);
        let work = began.elapsed().saturating_sub(throttled.get());
        // The cause of an interrupted pause is detected before the next batch.
        let _ = self.pause_after(work.min(WORK_MAX));
        result
    }

    /// Verifies and repairs the primary's data of a file, and fails if the file is damaged or in
    /// conflict. The migration frees all replicas in this set, so it must not copy corrupt data.
    fn verify_before_migration(
        &self,
        file: Gfid,
        verifier: &mut Verifier,
        throttle: Throttle<'_>,
    ) -> Result<(), SkipReason> {
        let (replica, store) = (&self.replica, self.replica.store());
        let check_sound = || match (
            replica.split_brain().is_in_conflict(file)?,
            replica.damaged_files().contains(file),
        ) {
            (false, false) => Ok(()),
            // A file of the history migrates with its lost ranges.
            (false, true) if file.is_pointer() => Ok(()),
            (true, _) | (false, true) => Err(SkipReason::Damaged),
        };
        check_sound()?;
        if !verifier.has_one_size(replica, file)? {
            return Err(SkipReason::SizesDiffer);
        }
        // Data appended from now on is not verified, because the file may grow indefinitely.
        let (mut at, size) = (0, store.object(file)?.size);
        while let Some(start) = verifier.next_data(replica, file, at..size)?
            && let Some((_, len, _)) = store.next_extent(file, start)?
        {
            at = start.saturating_add(len.min(PIECE_BYTES));
            let began = mortar_sys::now();
            verifier.verify(replica, file, start..at, None)?;
            throttle(began.elapsed())?;
        }
        check_sound()
    }

    /// Sleeps in proportion to `work`, the time just spent migrating, and returns for how long. Fails
    /// if rebalancing is disabled or the replica stops.
    fn pause_after(&self, work: Duration) -> Result<Duration, SkipReason> {
        let settings = self.round_settings().ok_or(FsError::Interrupted)?;
        if self.rebalancer.spill.are_writers_waiting() {
            return Ok(Duration::ZERO);
        }
        let activity = self.replica.client_activity();
        let pause = settings.pace.pause_after(work, activity);
        match !pause.is_zero() && self.replica.stops_within(pause) {
            true => Err(FsError::Interrupted.into()),
            false => Ok(pause),
        }
    }
}
