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
        // A file of the history migrates with its lost ranges.
        let check_sound = || match replica.is_in_conflict(file)?
            || replica.is_damaged(file) && !file.is_pointer()
        {
            true => Err(SkipReason::Damaged),
            false => Ok(()),
        };
        check_sound()?;
        // Data appended from now on is not verified, because the file may grow indefinitely.
        let (mut at, size) = (0, store.object(file)?.size);
        while at < size
            && let Some((start, len, is_hole)) = store.next_extent(file, at)?
        {
            at = start.saturating_add(if is_hole { len } else { len.min(PIECE_BYTES) });
            if !is_hole {
                let began = mortar_sys::now();
                match verifier.verify(replica, file, start..at, None) {
                    Ok(()) => throttle(began.elapsed())?,
                    Err(ScrubError::Brick(failure)) => return Err(failure.into()),
                    Err(_) => return Err(FsError::Again.into()),
                }
            }
        }
        check_sound()
    }

    /// Sleeps in proportion to `work`, the time just spent migrating, and returns for how long. Fails
    /// if rebalancing is disabled or the replica stops.
    fn pause_after(&self, work: Duration) -> Result<Duration, SkipReason> {
        let settings = self
            .rebalancer
            .settings
            .lock()
            .ok_or(FsError::Interrupted)?;
        let activity = self.replica.client_activity();
        let pause = settings.pace.pause_after(work, activity);
        match !pause.is_zero() && self.replica.stops_within(pause) {
            true => Err(FsError::Interrupted.into()),
            false => Ok(pause),
        }
    }
}
