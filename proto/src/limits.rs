//! The limits of the file systems under a volume's bricks.

use crate::data::Time;
use crate::registry::Limits;

impl Limits {
    /// The longest symlink target that Linux accepts.
    pub const SYMLINK_BYTES_MAX: u32 = 4_095;
    /// The latest time that any brick stores, which is in the year 2446.
    pub const TIME_SECS_MAX: u64 = 0x3_7fff_ffff;

    /// Returns these limits with the symlink length and the latest timestamp filled in, if they are
    /// unknown. The symlink length is inferred from `xattr_bytes`, which identifies the file system:
    /// that is half a block, or 64 KiB on XFS.
    #[must_use]
    pub fn completed(self) -> Limits {
        const XFS_SYMLINK_BYTES: u32 = 1_023;
        let symlink_bytes = match (self.symlink_bytes, self.xattr_bytes) {
            (0, 0) => 0,
            (0, half @ ..=2_048) => 2 * half - 1,
            (0, _) => XFS_SYMLINK_BYTES,
            (measured, _) => measured,
        };
        let time_secs = match self.time_secs {
            0 => Limits::TIME_SECS_MAX,
            measured => measured,
        };
        Limits {
            symlink_bytes,
            time_secs,
            ..self
        }
    }

    /// Returns whether a disk with these limits cannot store everything that `other` allows.
    pub fn is_below(self, other: Limits) -> bool {
        let mut allowed = other.completed();
        if allowed.acl_entries == 0 {
            // The kernel passes no larger ACL to a mount than any disk with the same room for xattrs holds.
            allowed.acl_entries = self.acl_entries;
        }
        allowed.intersect(self.completed()) != allowed
    }

    /// Returns `time`, or the latest time that all disks store if that is earlier.
    pub fn clamp_time(self, time: Time) -> Time {
        let secs = self.completed().time_secs.cast_signed();
        match time.secs < secs {
            true => time,
            false => Time { secs, nanos: 0 },
        }
    }

    /// Combines two sets of file system limits, taking the smaller value of each. A limit of 0 means
    /// unknown and is ignored.
    #[must_use]
    pub fn intersect(self, other: Limits) -> Limits {
        fn smaller<T: Ord + Default>(one: T, other: T) -> T {
            match one == T::default() || (other != T::default() && other < one) {
                true => other,
                false => one,
            }
        }
        Limits {
            links: smaller(self.links, other.links),
            xattr_bytes: smaller(self.xattr_bytes, other.xattr_bytes),
            file_bytes: smaller(self.file_bytes, other.file_bytes),
            // The registry's state machine calls this, so the result for a stored log must not change.
            symlink_bytes: match (self.symlink_bytes, other.symlink_bytes) {
                (0, 0) => 0,
                _ => smaller(
                    self.completed().symlink_bytes,
                    other.completed().symlink_bytes,
                ),
            },
            acl_entries: smaller(self.acl_entries, other.acl_entries),
            time_secs: smaller(self.time_secs, other.time_secs),
        }
    }
}
