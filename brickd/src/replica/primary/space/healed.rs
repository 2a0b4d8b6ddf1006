//! Free space on a heal target: how the primary tracks it, and which changes the target rejects.

use mortar_common::{BrickId, FsError};
use mortar_proto::data::change::Step;
use mortar_proto::data::{Change, DiskSpace};

use super::{Disks, take};
use crate::brick::{BrickError, RoomFor};
use crate::replica::core::Role;
use crate::replica::{Replica, now_ms};
use crate::steps::facts;

/// Interval between free space queries to a heal target while data is sent to it.
const ASKED_EVERY_MS: u64 = 250;
/// How long a report stays valid. After that, the target is assumed to have space.
const SAID_AGE_MS: u64 = 5_000;
/// A heal is considered blocked below this many free bytes.
const HEAL_BYTES_MIN: u64 = 1 << 20;
const HEAL_OBJECTS_MIN: u64 = 2;

impl Disks {
    /// Reserves `bytes` and inodes (`objects`) for a heal from the cached free space of brick
    /// `copy`. Returns whether they fit, and whether the brick is due to be queried again. Without
    /// a recent report, everything fits.
    fn take_for_heal(&self, copy: BrickId, bytes: u64, objects: u64, now_ms: u64) -> (bool, bool) {
        let mut inner = self.lock();
        let asked_ms = inner.asked_ms.entry(copy).or_default();
        let asks = now_ms >= *asked_ms + ASKED_EVERY_MS;
        if asks {
            *asked_ms = now_ms;
        }
        let said = inner.others.get_mut(&copy);
        let said = said.filter(|said| now_ms < said.asked_ms + SAID_AGE_MS);
        let Some(room) = said.and_then(|said| said.for_heal.as_mut()) else {
            return (true, asks);
        };
        let fits = bytes <= room.bytes && objects <= room.objects;
        if fits {
            take(room, bytes, objects);
        }
        (fits, asks)
    }
}

impl Replica {
    /// Reserves `bytes` and inodes (`objects`) on the heal target `copy`, and returns whether they
    /// fit. Periodically requests a fresh free space report from the target.
    pub(in crate::replica) fn take_for_heal(
        &self,
        copy: BrickId,
        bytes: u64,
        objects: u64,
    ) -> bool {
        let now_ms = now_ms();
        let (fits, asks) = self.disks.take_for_heal(copy, bytes, objects, now_ms);
        if asks {
            // The heartbeat reply carries the free space.
            self.ports.send(copy, self.beacon(copy, now_ms));
        }
        fits
    }

    /// Returns the local free space that a heal may use, or `None` if it cannot be measured.
    pub(in crate::replica) fn room_for_heal(&self) -> Option<DiskSpace> {
        self.store.room(RoomFor::Heal).ok()
    }

    /// Returns the name of the resource (disk space or inodes) that is too low on the local disk
    /// for a heal to continue, if any. Used in status messages.
    pub fn lacks_room(&self) -> Option<&'static str> {
        let room = self.room_for_heal()?;
        if room.bytes < HEAL_BYTES_MIN {
            Some("free space")
        } else if room.objects < HEAL_OBJECTS_MIN {
            Some("inodes")
        } else {
            None
        }
    }

    /// Rejects `change` with ENOSPC if this replica is still syncing and the change does not fit on
    /// its disk. The primary then marks it dirty again and heals it once there is space.
    pub(in crate::replica) fn check_room_while_healed(
        &self,
        change: &Change,
    ) -> Result<(), BrickError> {
        let needs = change.step.as_ref().map(|step| facts(step).takes);
        let needs = needs.unwrap_or_default();
        if needs == DiskSpace::default() || *self.lock_core().role() != Role::Syncing {
            return Ok(());
        }
        let room = self.store.room(RoomFor::Following)?;
        let has_inodes = needs.objects <= room.objects || self.has_what_it_heals(change);
        if needs.bytes <= room.bytes && has_inodes {
            return Ok(());
        }
        Err(BrickError::Refused {
            what: format!("change {} on a replica that is being healed", change.number).into(),
            error: FsError::NoSpace,
        })
    }

    /// Returns whether `change` heals the attributes of an object that already exists locally, and
    /// so needs no inode. Rejecting such a change would keep the heal from reaching the removals
    /// that free space.
    fn has_what_it_heals(&self, change: &Change) -> bool {
        let Some(Step::HealObject(step)) = &change.step else {
            return false;
        };
        let gfid = step.object.as_ref().and_then(|object| object.gfid);
        gfid.is_some_and(|gfid| self.store.object(gfid).is_ok())
    }
}
