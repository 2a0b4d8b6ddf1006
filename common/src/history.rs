//! The names and gfids in `.mortar-history`, where a replica set saves old states for its
//! snapshots.
//!
//! That directory has one *folder* per snapshot, named by its number. A folder has up to two files
//! per object. One directory holds only some millions of names. So a folder that grows is
//! *divided*: further files go into its subdirectories, the *groups*, by a hash of their owner. A
//! file is either in its folder or in its group.

use crate::Gfid;
use crate::placement::name_hash;

/// The name of [`Gfid::HISTORY`] in the root of a brick.
pub const DIRECTORY: &str = ".mortar-history";
/// Number of groups (hashed subdirectories) that a snapshot folder can have.
pub const GROUPS: u8 = 64;
const KEPT_SUFFIX: &str = ".kept";
/// Bit offset of a group's index in its gfid. That gfid is the snapshot folder's, with the index
/// plus one stored from this bit on.
const GROUP_SHIFT: u32 = 34;

impl Gfid {
    /// The gfid of [`DIRECTORY`], which holds all snapshot folders.
    pub const HISTORY: Gfid = Gfid::folder(0);

    /// Returns the gfid of the snapshot folder `number`, the directory that holds what is saved for
    /// that snapshot. The gfid is the same in every replica set.
    pub const fn folder(number: u32) -> Gfid {
        Gfid {
            hi: 3,
            lo: 1 << 63 | (number as u64) << 2 | 1,
        }
    }

    /// Returns the gfid of the subdirectory (group) `index` of the snapshot folder `number`.
    pub const fn folder_group(number: u32, index: u8) -> Gfid {
        let folder = Gfid::folder(number);
        Gfid {
            lo: folder.lo | (index as u64 + 1) << GROUP_SHIFT,
            ..folder
        }
    }

    /// Returns the snapshot number if this is the gfid of a snapshot folder, and otherwise `None`.
    pub fn folder_number(self) -> Option<u32> {
        Some((self.lo >> 2) as u32).filter(|it| *it != 0 && self == Gfid::folder(*it))
    }

    /// Returns whether this is the gfid of a group, a hashed subdirectory of a snapshot folder.
    pub fn is_folder_group(self) -> bool {
        let index = ((self.lo >> GROUP_SHIFT) as u8).wrapping_sub(1);
        index < GROUPS && self == Gfid::folder_group((self.lo >> 2) as u32, index)
    }

    /// Returns whether this is the gfid of a directory that stores snapshot data:
    /// [`Gfid::HISTORY`], a snapshot folder, or a subdirectory of one.
    pub fn is_history_dir(self) -> bool {
        self == Gfid::HISTORY || self.folder_number().is_some() || self.is_folder_group()
    }
}

/// The kind of a file in a snapshot folder.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FileKind {
    /// A version file: the old content of those parts of an object that have changed since the
    /// snapshot.
    Version,
    /// A kept file: the inode of a regular file that has been removed, but that a snapshot may
    /// contain.
    Kept,
}

/// Identifies one file of saved snapshot data in [`DIRECTORY`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct HistoryName {
    /// The object whose old state the file holds.
    pub owner: Gfid,
    /// The number of the snapshot folder that contains the file.
    pub number: u32,
    /// Whether the file holds changed parts of `owner`, or its whole removed inode.
    pub kind: FileKind,
}

impl HistoryName {
    /// Returns the gfid of the snapshot folder that contains the file, directly or in a
    /// subdirectory.
    pub fn folder(self) -> Gfid {
        Gfid::folder(self.number)
    }

    /// Returns the index of the subdirectory (group) to which the file's owner hashes.
    pub fn group_index(self) -> u8 {
        (name_hash(Gfid::HISTORY, &self.owner.to_bytes()) % u64::from(GROUPS)) as u8
    }

    /// Returns the gfid of the subdirectory (group) to which the file's owner hashes. That
    /// directory may not exist.
    pub fn group(self) -> Gfid {
        Gfid::folder_group(self.number, self.group_index())
    }

    /// Returns the file's name in its snapshot folder or group.
    pub fn entry(self) -> String {
        match self.kind {
            FileKind::Version => self.owner.to_string(),
            FileKind::Kept => format!("{}{KEPT_SUFFIX}", self.owner),
        }
    }

    /// Parses a file name in the snapshot folder `number`. Returns `None` unless it is a result of
    /// [`HistoryName::entry`].
    pub fn from_entry(number: u32, entry: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(entry).ok()?;
        let (owner, kind) = text
            .strip_suffix(KEPT_SUFFIX)
            .map_or((text, FileKind::Version), |it| (it, FileKind::Kept));
        Some(HistoryName {
            owner: owner.parse().ok()?,
            number,
            kind,
        })
    }

    /// Returns the name under which the file is linked in the directory that tracks a migration,
    /// while it migrates to another replica set.
    pub fn link(self) -> String {
        format!("{} {}", self.entry(), self.number)
    }

    /// Parses the result of [`HistoryName::link`]. Returns `None` for any other name.
    pub fn from_link(link: &[u8]) -> Option<Self> {
        let (entry, number) = std::str::from_utf8(link).ok()?.split_once(' ')?;
        Self::from_entry(number.parse().ok()?, entry.as_bytes())
    }

    /// Returns the gfid for a new file of this name. The file keeps that gfid when it moves to the
    /// folder of an older snapshot.
    pub fn new_gfid(self) -> Gfid {
        self.owner
            .pointer(name_hash(Gfid::HISTORY, self.link().as_bytes()))
    }

    /// Returns the gfid for a new snapshot file of this name, with the timestamp `clock_us` in
    /// place of that of the object which the file belongs to. See [`HistoryName::new_gfid`].
    pub fn new_gfid_at(self, clock_us: u64) -> Gfid {
        let gfid = self.new_gfid();
        // The gfids with a lower timestamp and no slot are reserved.
        Gfid::new(gfid.slot(), clock_us.max(Gfid::HISTORY.hi + 1), gfid.lo)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_and_groups_are_told_apart() {
        for number in [1, 77, u32::MAX] {
            let folder = Gfid::folder(number);
            assert_eq!(folder.folder_number(), Some(number));
            assert!(folder.is_history_dir() && !folder.is_folder_group());
            for group in (0..GROUPS).map(|it| Gfid::folder_group(number, it)) {
                assert!(group.is_history_dir() && group.is_folder_group() && group.is_pointer());
                assert_eq!(group.folder_number(), None);
            }
            assert!(!Gfid::folder_group(number, GROUPS).is_history_dir());
        }
        assert!(Gfid::HISTORY.is_history_dir() && Gfid::HISTORY.folder_number().is_none());
    }
}
