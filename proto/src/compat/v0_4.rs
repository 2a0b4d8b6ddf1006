//! Derives the file system limits that were not measured.
//!
//! Stored state: the registry has no symlink limit and no time limit for a volume that a release up
//! to 0.4.0 created.
//!
//! Old peers: those of the same releases report neither limit for a new brick.
//!
//! Test: `volumes_stored_by_every_release_open_intact`.

use crate::registry::Limits;

impl Limits {
    /// Returns these file system limits with the symlink length and the latest timestamp filled in,
    /// if an older release has not measured them. The symlink length is inferred from
    /// `xattr_bytes`, which identifies the file system: it is half a block, or 64 KiB on XFS.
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
}
