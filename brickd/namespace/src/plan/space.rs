//! Free space across the replicas, as used by the planner and by `statfs`.

use brickd_store::brick::SpaceClass;
use mortar_common::FsError;
use mortar_proto::data::{DiskSpace, Object, StatFs};

use super::context::{bytes_allocated, gfid_of};
use super::{Context, PlanError};

/// Half of the first quarter of the default reserve.
const HALF_OF_QUARTER: DiskSpace = DiskSpace {
    bytes: 32 << 20,
    objects: 128,
};
/// A disk with few inodes reserves fewer. Half of the first quarter is then its inodes divided by this.
const HALF_OF_QUARTER_SHARE: u64 = 128;

/// Work that may use the first quarter of the reserve on a full disk. Each kind may take more than the one
/// before it, so that whatever has filled the disk, the work that frees space can still run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReserveUse {
    /// A directory entry for an object in another replica set.
    Pointer,
    /// Saving what a removal, a truncation or a change of attributes destroys.
    Removal,
    /// An overwrite that needs no space on the primary, but may on a disk that copies on write.
    Overwrite,
    /// The folder of a new snapshot. A schedule deletes its oldest snapshot only after that.
    Snapshot,
    /// The folder for a round of geo-replication, which releases the previous round.
    Round,
    /// A copy whose original is freed next.
    Move,
}

impl ReserveUse {
    /// Returns how much of the disk's reserve (free space withheld from ordinary writes) this kind
    /// of work must leave free, in quarters of [`HALF_OF_QUARTER`]. The lower the number, the more
    /// of the reserve the work may use.
    fn quarters_left(self) -> u64 {
        match self {
            ReserveUse::Pointer | ReserveUse::Removal => 4,
            ReserveUse::Overwrite => 3,
            ReserveUse::Snapshot => 2,
            ReserveUse::Round => 1,
            ReserveUse::Move => 0,
        }
    }

    /// Returns the bytes and inodes that this kind of work may use, given `for_heal`, the space
    /// that a heal may use. `inodes` is the disk's total number of inodes.
    fn share_of(self, for_heal: DiskSpace, inodes: u64) -> DiskSpace {
        let objects = HALF_OF_QUARTER.objects.min(inodes / HALF_OF_QUARTER_SHARE);
        let above = |free: u64, half: u64| free.saturating_sub(half * self.quarters_left() / 4);
        DiskSpace {
            bytes: above(for_heal.bytes, HALF_OF_QUARTER.bytes),
            objects: above(for_heal.objects, objects),
        }
    }
}

/// The free space above the reserve on the fullest in-sync replica, minus in-flight changes.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// Free bytes, for data and metadata.
    pub bytes_left: u64,
    /// Free inodes.
    pub objects_left: u64,
    /// The `statfs` figures of the smallest disk among the other replicas, if any are known.
    pub others: Option<StatFs>,
    /// The least space that a heal may use on one of the other replicas.
    pub others_for_heal: DiskSpace,
    /// Whether an overwrite may need new blocks on some replica.
    pub copies_on_write: bool,
}

impl Space {
    /// No free space. It stands in for the real figures when an operation stores nothing.
    pub const NONE: Space = Space {
        bytes_left: 0,
        objects_left: 0,
        others: None,
        others_for_heal: DiskSpace {
            bytes: 0,
            objects: 0,
        },
        copies_on_write: false,
    };

    /// The size above which a change must reserve its blocks on every replica before it is ordered.
    pub const UNRESERVED_BYTES_MAX: u64 = 1 << 20;
}

impl Context<'_> {
    /// Returns the free space that this kind of `work` may use on every in-sync replica, including
    /// its share of the space that is withheld from ordinary writes.
    ///
    /// # Errors
    /// The failure to measure the local disk.
    pub fn space_for(&self, work: ReserveUse) -> Result<DiskSpace, PlanError> {
        let (own, others) = (
            self.store.free_space(SpaceClass::Heal)?,
            self.space.others_for_heal,
        );
        let for_heal = DiskSpace {
            bytes: own.bytes.min(others.bytes),
            objects: own.objects.min(others.objects),
        };
        let disks = self.space.others.into_iter().chain([self.store.stat_fs()?]);
        let inodes = disks.map(|it| it.files).filter(|it| *it != 0).min();
        let share = work.share_of(for_heal, inodes.unwrap_or(0));
        Ok(DiskSpace {
            bytes: share.bytes.max(self.space.bytes_left),
            objects: share.objects.max(self.space.objects_left),
        })
    }

    /// Checks that every in-sync replica has the `needed` space, counting the part of the disk's
    /// reserve (space withheld from ordinary writes) that this kind of `work` may use.
    ///
    /// # Errors
    /// ENOSPC, or the failure to measure the local disk.
    pub fn check_reserve(&self, work: ReserveUse, needed: DiskSpace) -> Result<(), PlanError> {
        if self.check_space(needed.bytes, needed.objects).is_ok() {
            return Ok(());
        }
        let free = self.space_for(work)?;
        match needed.bytes <= free.bytes && needed.objects <= free.objects {
            true => Ok(()),
            false => Err(FsError::NoSpace.into()),
        }
    }

    /// Estimates the disk space that a write of `len` bytes at `offset` in `object` takes.
    ///
    /// On a copy-on-write disk, an overwrite counts in full. If it exceeds the free space, it
    /// counts as 0 provided that its blocks are not shared on this brick and some of the space
    /// reserved for overwrites is left. The latter is required because another replica may share
    /// the blocks.
    pub(super) fn bytes_for_write(
        &self,
        object: &Object,
        offset: u64,
        len: u64,
    ) -> Result<u64, PlanError> {
        let bytes = bytes_allocated(object, offset, len);
        if bytes != 0 || !self.space.copies_on_write {
            return Ok(bytes);
        }
        let is_free = len > self.space.bytes_left
            && self.space_for(ReserveUse::Overwrite)?.bytes > 0
            && !self
                .store
                .has_shared_blocks(gfid_of(object)?, offset..offset + len)?;
        Ok(if is_free { 0 } else { len })
    }
}

/// Divides a disk's `statfs` figures equally among the replica sets that share the disk, so that
/// the sizes of a volume's sets add up to those of its disks.
pub fn per_set_share(disk: StatFs) -> StatFs {
    let sharers = u64::from(disk.sharers.max(1));
    StatFs {
        block_size: disk.block_size,
        blocks: disk.blocks / sharers,
        blocks_free: disk.blocks_free / sharers,
        blocks_available: disk.blocks_available / sharers,
        files: disk.files / sharers,
        files_free: disk.files_free / sharers,
        sharers: 0,
    }
}

/// Combines the `statfs` figures of two replicas: block counts come from the disk with less free
/// space, inode counts from the disk with fewer free inodes.
pub fn min_statfs(one: StatFs, other: StatFs) -> StatFs {
    let free = |disk: &StatFs| disk.blocks_available.saturating_mul(disk.block_size);
    let less = if free(&one) <= free(&other) {
        one
    } else {
        other
    };
    // A total of 0 inodes means that the file system does not count them.
    let fewer = match (one.files, other.files) {
        (0, _) => other,
        (_, 0) => one,
        _ if one.files_free <= other.files_free => one,
        _ => other,
    };
    StatFs {
        files: fewer.files,
        files_free: fewer.files_free,
        ..less
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(blocks: u64, available: u64, files: u64, files_free: u64) -> StatFs {
        StatFs {
            block_size: 4096,
            blocks,
            blocks_free: available + 5,
            blocks_available: available,
            files,
            files_free,
            ..StatFs::default()
        }
    }

    #[test]
    fn work_that_frees_space_may_take_more_of_the_reserve() {
        use ReserveUse::{Move, Removal, Round, Snapshot};
        let share = |work: ReserveUse, objects, inodes| {
            let bytes = 64 << 20;
            let share = work.share_of(DiskSpace { bytes, objects }, inodes);
            (share.bytes >> 20, share.objects)
        };
        let all = [Removal, Snapshot, Round, Move];
        assert_eq!(
            all.map(|it| share(it, 256, 1 << 20)),
            [(32, 128), (48, 192), (56, 224), (64, 256)]
        );
        assert_eq!(all.map(|it| share(it, 32, 2_048).1), [16, 24, 28, 32]);
    }

    #[test]
    fn sets_on_one_disk_share_its_capacity() {
        let shared = StatFs {
            sharers: 2,
            ..disk(1000, 500, 90, 70)
        };
        let part = per_set_share(shared);
        let blocks = (part.blocks, part.blocks_available);
        assert_eq!((blocks, part.files, part.files_free), ((500, 250), 45, 35));
        assert_eq!(
            per_set_share(part),
            part,
            "the figures are divided only once"
        );
    }

    #[test]
    fn smaller_disk_is_reported_separately_for_blocks_and_inodes() {
        let large = disk(1000, 900, 50, 10);
        let small = disk(400, 300, 90, 80);
        let shown = disk(400, 300, 50, 10);
        assert_eq!(min_statfs(large, small), shown);
        assert_eq!(min_statfs(small, large), shown);
        let uncounted = disk(400, 300, 0, 0);
        assert_eq!(min_statfs(large, uncounted), shown);
        assert_eq!(min_statfs(uncounted, uncounted), uncounted);
    }
}
