//! Free space across the replicas, as used by the planner and by `statfs`.

use mortar_proto::data::{DiskSpace, StatFs};

/// The part of the reserve that pointers must leave for heals. Pointers may use only the first
/// quarter of the reserve.
const KEPT_FOR_HEALS: DiskSpace = DiskSpace {
    bytes: 32 << 20,
    objects: 128,
};

/// The free space above the reserve on the fullest in-sync replica, minus in-flight changes.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// Free bytes, for data and metadata.
    pub bytes_left: u64,
    /// Free inodes.
    pub objects_left: u64,
    /// The `statfs` figures of the smallest disk among the other replicas, if any are known.
    pub others: Option<StatFs>,
    /// Whether every other replica has space for a pointer in its reserve.
    pub others_fit_pointer: bool,
}

impl Space {
    /// The size above which a change must reserve its blocks on every replica before it is ordered.
    pub const UNRESERVED_BYTES_MAX: u64 = 1 << 20;
}

/// Returns whether a nearly full replica can still store a directory entry that points to another
/// replica set. Such entries may use the reserved space, but must leave `KEPT_FOR_HEALS` for
/// self-heal. `for_heal` is the free bytes and inodes that heals may currently use.
pub fn reserve_fits_pointer(for_heal: DiskSpace) -> bool {
    for_heal.bytes > KEPT_FOR_HEALS.bytes && for_heal.objects > KEPT_FOR_HEALS.objects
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
///
/// Older releases report only free space (`blocks` is 0). Such a report caps the free space of the
/// other disk.
pub fn min_statfs(one: StatFs, other: StatFs) -> StatFs {
    let free = |disk: &StatFs| disk.blocks_available.saturating_mul(disk.block_size);
    let (mut less, more) = match free(&one) <= free(&other) {
        true => (one, other),
        false => (other, one),
    };
    if less.blocks == 0 && more.block_size > 0 {
        let excess = (free(&more) - free(&less)).div_ceil(more.block_size);
        less = StatFs {
            blocks_free: more.blocks_free.saturating_sub(excess),
            blocks_available: more.blocks_available.saturating_sub(excess),
            ..more
        };
    }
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

    #[test]
    fn older_release_reports_only_free_space() {
        let reported = StatFs {
            block_size: 1,
            blocks_available: 100 * 4096 + 1,
            ..StatFs::default()
        };
        let whole = disk(1000, 900, 50, 10);
        let shown = StatFs {
            blocks_free: 105,
            blocks_available: 100,
            ..whole
        };
        assert_eq!(min_statfs(whole, reported), shown);
        let full = disk(1000, 7, 50, 10);
        assert_eq!(min_statfs(full, reported), full);
    }
}
