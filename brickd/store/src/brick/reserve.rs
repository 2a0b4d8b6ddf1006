//! The free-space reserve of a brick, and how much of it each kind of writer may use.

use mortar_proto::data::{DiskSpace, StatFs};
use rustix::fs::StatVfs;

/// Minimum number of reserved inodes.
const OBJECTS_MIN: u64 = 1_024;
/// On a small file system, the minimum is capped at the total inode count divided by this.
const OBJECTS_SHARE: u64 = 16;
/// The reserve is apportioned in quarters.
const QUARTERS: u64 = 4;

/// Disk space that is never available to users (`storage.reserve`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reserve {
    /// Percentage of the file system's bytes and inodes to reserve.
    pub percent: u8,
    /// Minimum number of bytes to reserve.
    pub bytes_min: u64,
}

/// The kind of writer that needs space. Each variant may use more of the reserve than the previous
/// one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceClass {
    /// User writes, which may not use the reserve.
    Users,
    /// Heals, which may use a quarter of the reserve: the same files take slightly different space
    /// on each replica, and a replaced file is freed only after its replacement is linked.
    Heal,
    /// Changes sent to an out-of-sync replica. They leave the last quarter for the brick's own
    /// metadata.
    OutOfSync,
}

impl SpaceClass {
    fn quarters_left(self) -> u64 {
        match self {
            SpaceClass::Users => QUARTERS,
            SpaceClass::Heal => 3,
            SpaceClass::OutOfSync => 1,
        }
    }
}

impl Default for Reserve {
    fn default() -> Self {
        Reserve {
            percent: 1,
            bytes_min: 256 << 20,
        }
    }
}

impl Reserve {
    /// Returns the number of bytes to reserve on a file system of `disk_bytes`: the configured
    /// percentage, but at least `bytes_min`.
    pub fn bytes_of(&self, disk_bytes: u64) -> u64 {
        (disk_bytes / 100 * u64::from(self.percent)).max(self.bytes_min)
    }

    /// Returns the number of inodes to reserve on a file system with `disk_objects` inodes: the
    /// configured percentage, but at least `min(1024, disk_objects / 16)`.
    ///
    /// Users cannot allocate the reserved inodes. The brick needs them for its own files in
    /// `.mortar` and for heals.
    pub fn objects_of(&self, disk_objects: u64) -> u64 {
        let least = OBJECTS_MIN.min(disk_objects / OBJECTS_SHARE);
        (disk_objects / 100 * u64::from(self.percent)).max(least)
    }

    /// Returns the statfs figures of `disk` with the brick's reserved space subtracted from the
    /// free space. `purpose` selects how much is subtracted: the whole reserve for users, and a
    /// part for heals and out-of-sync replicas. `held` is the space in the brick's preallocated
    /// emergency files, which counts toward the reserve.
    pub(super) fn adjust_stat_fs(
        &self,
        disk: &StatVfs,
        held: DiskSpace,
        purpose: SpaceClass,
    ) -> StatFs {
        let block_size = disk.f_frsize.max(1);
        let left = |reserved: u64| reserved / QUARTERS * purpose.quarters_left();
        let bytes = left(self.bytes_of(disk.f_blocks * block_size)).saturating_sub(held.bytes);
        let blocks = bytes.div_ceil(block_size);
        let objects = left(self.objects_of(disk.f_files)).saturating_sub(held.objects);
        StatFs {
            block_size,
            blocks: disk.f_blocks,
            blocks_free: disk.f_bfree.saturating_sub(blocks),
            blocks_available: disk.f_bavail.saturating_sub(blocks),
            files: disk.f_files,
            files_free: disk.f_ffree.saturating_sub(objects),
            sharers: 0,
        }
    }

    /// Returns the bytes and inodes that would be available to a new brick on the file system
    /// `disk`, after subtracting the reserved space. `purpose` says who writes: heals and
    /// out-of-sync replicas may use part of the reserve, but users may not.
    pub(super) fn free_space(&self, disk: &StatVfs, purpose: SpaceClass) -> DiskSpace {
        free_space_of(&self.adjust_stat_fs(disk, DiskSpace::default(), purpose))
    }
}

/// Returns the available bytes and inodes according to the statfs figures `disk`. The inode count
/// is `u64::MAX` if the file system does not count inodes.
pub fn free_space_of(disk: &StatFs) -> DiskSpace {
    DiskSpace {
        bytes: disk.blocks_available.saturating_mul(disk.block_size),
        objects: match disk.files {
            // The file system (btrfs, for example) does not count inodes: no limit.
            0 => u64::MAX,
            _ => disk.files_free,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inodes_are_reserved_by_share_and_a_small_disk_keeps_most_of_them() {
        let reserve = Reserve::default();
        assert_eq!(reserve.objects_of(0), 0);
        assert_eq!(reserve.objects_of(4_096), 256);
        assert_eq!(reserve.objects_of(65_536), 1_024);
        assert_eq!(reserve.objects_of(10_000_000), 100_000);
        let none = Reserve {
            percent: 0,
            ..reserve
        };
        assert_eq!(none.objects_of(10_000_000), 1_024);
    }

    #[test]
    fn each_space_class_leaves_part_of_the_reserve_to_the_next() {
        let mut disk = rustix::fs::statvfs("/").unwrap();
        (disk.f_frsize, disk.f_blocks, disk.f_bavail) = (1 << 20, 1_000, 200);
        (disk.f_files, disk.f_ffree) = (4_096, 200);
        let free_space = |purpose| {
            let free_space = Reserve::default().free_space(&disk, purpose);
            (free_space.bytes >> 20, free_space.objects)
        };
        assert_eq!(free_space(SpaceClass::Users), (0, 0));
        assert_eq!(free_space(SpaceClass::Heal), (8, 8));
        assert_eq!(free_space(SpaceClass::OutOfSync), (136, 136));
        disk.f_files = 0;
        let free_space = Reserve::default().free_space(&disk, SpaceClass::Users);
        assert_eq!(free_space.objects, u64::MAX);
    }
}
